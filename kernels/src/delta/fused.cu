// Chunked gated DeltaNet in bf16 on tensor cores, forward and backward. `scan.rs` has the formulas, README.md the kernels' order.
#include "../cuda/device.h"
#include "../cuda/tensor_core.h"

namespace fused_delta {

// Tokens per chunk, the maximum number of convolution taps, and the two sizes to which heads are padded with zeros.
constexpr int CHUNK = 64, TAPS = 4, NARROW = 32, WIDE = 128;
constexpr int THREADS = 128, WARPS = THREADS / WARP, GRADIENT_THREADS = 256;

struct Chunk {
    i64 row, count, branch;
    // The rows before the chunk in its sequence, oldest first. -1 is the newest entry of the initial conv state.
    i64 earlier[TAPS - 1];
};

// Branches are numbered breadth first, so those of a depth, and the children of one, are adjacent.
struct Branch {
    i64 chunk, chunks, parent, child, children;
};

// A row that later chunks convolve, and its range in `Layer::edge_sources`.
struct Edge {
    i64 row, first, end;
};

// β, γ, and two decays of each token: `since` is `decay_from_start` of `scan.rs`, and `until` is its `decay_to_end`.
// Padding neither writes nor decays.
struct alignas(16) Decays {
    float beta[CHUNK], gamma[CHUNK], since[CHUNK], until[CHUNK];
};

// The arguments of every kernel. Arrays of u16 are bf16, and `dim` is the padded head size.
struct Layer {
    const Chunk *chunks;
    const Branch *branches;
    const Edge *edges;
    const i64 *edge_sources;
    Floats factors, log_rate, bias, norm;
    // [rows, width], its gradient, and the output or its gradient, [rows, heads, value_dim].
    u16 *projected, *d_projected, *out;
    // Q, K and V, [rows, 2 key_heads + heads, dim]. The gradient of V replaces V.
    u16 *mixed;
    // Rows of (I + A)⁻¹ and of Q Kᵀ ⊙ D, [rows, heads, 2, CHUNK], and [chunks, heads].
    u16 *triangles;
    Decays *decays;
    // Each [rows, heads, dim]: O, replaced by its gradient and then by Q's; U, replaced by K's gradient; the gradient of
    // β (V − e^γ K S).
    u16 *read, *written, *d_wanted;
    // Sᵀ before each chunk and its gradient after it, [chunks, heads, dim, dim]. Like `written`, null in a forward pass.
    u16 *states, *d_states;
    // Final states of parents, or gradients of the children's initial states: [branches, heads, dim, dim].
    float *carried;
    // Each branch's state in the layout of decoding, or null.
    float *const *cached;
    // Each chunk's part of a gradient: [chunks, TAPS - 1, channels], [chunks, channels, taps], [chunks, 2 warps, 2, heads] for
    // `log_rate` and `bias`, and [chunks, heads, value_dim].
    float *d_earlier, *d_factors, *d_decays, *d_norm;
    // Heads of earlier layers in `cached`, the first branch of a scan, and the branches without a parent.
    i64 before, first_branch, roots;
    i64 key_heads, heads, key_dim, value_dim, taps, dim;
    float unit_eps, eps;
    // Whether the output's gate is σ(x) rather than SiLU's x · σ(x).
    i64 has_sigmoid_gate;

    DEVICE i64 channels() const { return 2 * key_heads * key_dim + heads * value_dim; }
    DEVICE i64 width() const { return channels() + heads * (value_dim + 2); }
    DEVICE i64 mixed_heads() const { return 2 * key_heads + heads; }
    DEVICE int share() const { return int(heads) / int(key_heads); }
    DEVICE u16 *queries(i64 row, i64 head) const { return mixed + (row * mixed_heads() + int(head) / share()) * dim; }
    DEVICE u16 *keys(i64 row, i64 head) const { return queries(row, head) + key_heads * dim; }
    DEVICE u16 *values(i64 row, i64 head) const { return mixed + (row * mixed_heads() + 2 * key_heads + head) * dim; }

    // The index of a token's β in the projection; its decay is `heads` elements later.
    DEVICE i64 beta_at(i64 row, i64 head) const { return (row + 1) * width() - 2 * heads + head; }
    DEVICE float strength(i64 row, i64 head) const { return from_bf16(projected[beta_at(row, head) + heads]) + bias.get(head); }

    DEVICE float *cached_state(i64 branch, i64 head) const {
        return cached[branch] + (before + head) * (key_dim * value_dim + (taps - 1) * (2 * key_dim + value_dim));
    }

    // The conv state of a head's channel `own`, counted over its query, key and value.
    DEVICE float *cached_window(i64 branch, i64 head, i64 own) const {
        return cached_state(branch, head) + key_dim * value_dim + own * (taps - 1);
    }
};

DEVICE int lane() { return threadIdx.x % WARP; }
DEVICE int warp() { return threadIdx.x / WARP; }
DEVICE float sigmoid(float x) { return 1 / (1 + exponential(min_of(-x, 88.0f))); }
DEVICE float softplus(float x) { return max_of(x, 0.0f) + log1pf(exponential(-fabsf(x))); }
DEVICE float silu_gradient(float x, float sigmoid) { return sigmoid * fmaf(x, 1 - sigmoid, 1.0f); }

// ---- Token-wise kernels: a warp walks through one head of a chunk, and a lane takes four channels.

DEVICE Four load(u16 *at, i64 count) { return Floats{at, BF16}.get_four(0, count); }
DEVICE void store(u16 *at, i64 count, Four four) { Floats{at, BF16}.set_four(0, count, four); }

DEVICE float warp_dot(Four a, Four b) {
    float sum = 0;
    UNROLL for (int i = 0; i < 4; i++) sum = fmaf(a.x[i], b.x[i], sum);
    return warp_reduce(sum, Sum());
}

// The causal convolution of a lane's channels in one of `Layer::mixed_heads`. Missing channels and taps have zero weights.
struct Convolution {
    // The first channel, and how many from there on the head has without and with padding.
    i64 channel;
    int count, padded;
    bool is_unit;
    // Factor of a query or key after its normalisation.
    float scale;
    Four factors[TAPS], window[TAPS];

    DEVICE Convolution(const Layer &a, const Chunk &chunk, i64 head) {
        const i64 pairs = 2 * a.key_heads, first = 4 * lane();
        is_unit = head < pairs;
        scale = head < a.key_heads ? 1 / sqrtf(float(a.key_dim)) : 1.0f;
        channel = (is_unit ? head * a.key_dim : pairs * a.key_dim + (head - pairs) * a.value_dim) + first;
        count = int((is_unit ? a.key_dim : a.value_dim) - first);
        padded = int(a.dim - first);

        // The first value head whose conv state has these channels, and their place in it.
        const int part = head < a.key_heads ? 0 : is_unit ? 1 : 2;
        const i64 owner = (head - part * a.key_heads) * (is_unit ? a.share() : 1), own = part * a.key_dim + first;
        UNROLL for (int tap = 0; tap < TAPS; tap++) {
            const i64 real = tap - TAPS + a.taps;
            UNROLL for (int i = 0; i < 4; i++) factors[tap].x[i] = i < count && real >= 0 ? a.factors.get((channel + i) * a.taps + real) : 0;
        }

        UNROLL for (int tap = 1; tap < TAPS; tap++) {
            const i64 row = chunk.earlier[tap - 1], held = a.taps - 1 + row;
            window[tap] = load(a.projected + row * a.width() + channel, row >= 0 ? count : 0);
            if (row >= 0 || held < 0 || !a.cached) continue;
            UNROLL for (int i = 0; i < 4; i++)
                if (i < count) window[tap].x[i] = a.cached_window(chunk.branch, owner, own + i)[held];
        }
    }

    // Moves the window on to `row`, and returns the convolution there.
    DEVICE Four next(const Layer &a, i64 row) {
        UNROLL for (int tap = 1; tap < TAPS; tap++) window[tap - 1] = window[tap];
        window[TAPS - 1] = load(a.projected + row * a.width() + channel, count);
        Four sum = {};
        UNROLL for (int tap = 0; tap < TAPS; tap++)
            UNROLL for (int i = 0; i < 4; i++) sum.x[i] = fmaf(window[tap].x[i], factors[tap].x[i], sum.x[i]);
        return sum;
    }
};

// The gradient of a lane's channels of Q, K or V. A query or key sums over the heads that share it.
DEVICE Four mixed_gradient(const Layer &a, const Convolution &conv, i64 row, i64 head) {
    if (!conv.is_unit) return load(a.values(row, head - 2 * a.key_heads) + 4 * lane(), conv.padded);

    const bool is_query = head < a.key_heads;
    const i64 first = row * a.heads + (is_query ? head : head - a.key_heads) * a.share();
    Four sum = {};
    for (i64 at = first; at < first + a.share(); at++) {
        const Four part = load((is_query ? a.read : a.written) + at * a.dim + 4 * lane(), conv.padded);
        UNROLL for (int i = 0; i < 4; i++) sum.x[i] += part.x[i];
    }
    return sum;
}

// A lane's channels of one token in the gated RMSNorm.
struct Gated {
    i64 read_at, gate_at, out_at;
    Four normed, gate;
    float inv_norm;

    DEVICE Gated(const Layer &a, i64 row, i64 head) {
        const int first = 4 * lane();
        read_at = (row * a.heads + head) * a.dim + first;
        gate_at = row * a.width() + a.channels() + head * a.value_dim + first;
        out_at = (row * a.heads + head) * a.value_dim + first;
        normed = load(a.read + read_at, a.dim - first);
        gate = load(a.projected + gate_at, a.value_dim - first);
        inv_norm = 1 / sqrtf(warp_dot(normed, normed) / a.value_dim + a.eps);
        UNROLL for (int i = 0; i < 4; i++) normed.x[i] *= inv_norm;
    }
};

// ---- Matrices in blocks of 16 x 16.

// A matrix in shared memory. The padding spreads the rows of an ldmatrix over all banks.
template <int ROWS, int COLUMNS> struct alignas(16) Tile {
    u16 x[ROWS][COLUMNS + 8];

    // Starts to copy `rows` rows that are `stride` apart, and zeros for the others.
    template <int BLOCK> DEVICE void fetch(const u16 *from, i64 stride, i64 rows, i64 columns = COLUMNS) {
        constexpr int PIECES = COLUMNS / 8;
        const int column = threadIdx.x % PIECES * 8;
        if (column >= columns) return;
        for (int row = threadIdx.x / PIECES; row < ROWS; row += BLOCK / PIECES)
            copy_async(&x[row][column], row < rows ? from + row * stride + column : from, row < rows);
    }

    // A lane's row for ldmatrix, which takes the four quarters of block (i, j) column by column, or row by row.
    DEVICE const u16 *down(int i, int j) const { return &x[16 * i + lane() % 16][16 * j + lane() / 16 * 8]; }
    DEVICE const u16 *across(int i, int j) const { return &x[16 * i + lane() % 8 + lane() / 16 * 8][16 * j + lane() / 8 % 2 * 8]; }

    // Block (i, j), or its transpose, as the left or the right factor of a product.
    DEVICE FragmentA left(int i, int j) const { return load_matrices(down(i, j)); }
    DEVICE FragmentA left_transposed(int i, int j) const { return load_matrices_transposed(across(i, j)); }
    DEVICE FragmentA right(int i, int j) const { return load_matrices_transposed(down(i, j)); }
    DEVICE FragmentA right_transposed(int i, int j) const { return load_matrices(across(i, j)); }
};

// The position of a lane's element `e`, 0 to 7, in a block. Left factors and sums have the same layout.
DEVICE int row_of(int e) { return lane() / 4 + e / 2 % 2 * 8; }
DEVICE int column_of(int e) { return lane() % 4 * 2 + e % 2 + e / 4 * 8; }
DEVICE float element(const FragmentA &left, int e) { return float_of(e % 2 ? left.x[e / 2] & 0xffff0000u : left.x[e / 2] << 16); }

// A block of f32 sums in a warp's registers.
struct Sums {
    Accumulator halves[2];

    DEVICE float &operator[](int e) { return halves[e / 4].x[e % 4]; }

    DEVICE void add_product(const FragmentA &left, const FragmentA &right) {
        mma(halves[0], left, {{right.x[0], right.x[1]}});
        mma(halves[1], left, {{right.x[2], right.x[3]}});
    }

    // The block in bf16, as a left factor.
    DEVICE FragmentA rounded() {
        FragmentA left;
        UNROLL for (int i = 0; i < 4; i++) left.x[i] = pack_bf16((*this)[2 * i], (*this)[2 * i + 1]);
        return left;
    }
};

// Writes the first `rows` rows of a block to a matrix whose rows are `stride` apart.
DEVICE void store_block(u16 *to, int stride, int rows, const FragmentA &block) {
    UNROLL for (int e = 0; e < 8; e += 2)
        if (row_of(e) < rows) *reinterpret_cast<u32 *>(to + row_of(e) * stride + column_of(e)) = block.x[e / 2];
}

// Writes the first `rows` rows of a block's transpose to a matrix whose rows are `stride` apart.
DEVICE void store_transposed(u16 *to, int stride, int rows, const FragmentA &block) {
    UNROLL for (int e = 0; e < 8; e++)
        if (column_of(e) < rows) to[column_of(e) * stride + row_of(e)] = u16(block.x[e / 2] >> e % 2 * 16);
}

DEVICE void fetch_decays(Decays &to, const Decays *from) {
    if (threadIdx.x < sizeof(Decays) / 16)
        copy_async(reinterpret_cast<Four *>(&to) + threadIdx.x, reinterpret_cast<const Four *>(from) + threadIdx.x, true);
}

// Waits for the copies of the whole thread block.
DEVICE void await_copies() {
    commit_copies();
    wait_copies<0>();
    __syncthreads();
}

// Element (i, j) of the decay matrix D.
DEVICE float between(const Decays &decays, int i, int j) {
    return j <= i ? exponential(min_of(decays.gamma[i] - decays.gamma[j], 0.0f)) : 0;
}

struct TrianglesShared {
    Tile<CHUNK, WIDE> q, k;
    Decays decays;
    float log_decay[CHUNK];
    // Aᵀ.
    alignas(16) float system[CHUNK][CHUNK + 4];
};

// ---- The scans. A warp keeps 16 rows of Sᵀ in registers and works on transposes, so its sums are the next product's left factor.

// The columns of V that a thread block takes.
template <int DIM> constexpr int SLICE = DIM < 64 ? DIM : 64;

// K and the decays are read throughout a chunk, so they have two buffers. The triangles arrive during a chunk's first half, the
// next chunk's other inputs during its second half.
template <int DIM> struct ScanShared {
    Tile<CHUNK, DIM> q, k[2];
    Tile<CHUNK, SLICE<DIM>> v;
    Tile<CHUNK, 2 * CHUNK> triangles;
    Decays decays[2];
};

template <int DIM> struct Scan {
    static constexpr int BLOCK = 2 * SLICE<DIM>, SLICES = DIM / SLICE<DIM>, KEYS = DIM / 16, TOKENS = CHUNK / 16;
    const Layer &a;
    ScanShared<DIM> &shared;
    // `value` is the warp's first row of Sᵀ.
    int branch, head, slice, value;
    Sums state[KEYS];

    DEVICE Scan(const Layer &a) : a(a), shared(dynamic_shared<ScanShared<DIM>>()), state{} {
        branch = int(a.first_branch) + blockIdx.x / SLICES / int(a.heads);
        head = blockIdx.x / SLICES % int(a.heads);
        slice = blockIdx.x % SLICES * SLICE<DIM>;
        value = slice + 16 * warp();
    }

    DEVICE float *carried(i64 index) const { return a.carried + (index * a.heads + head) * DIM * DIM; }

    // Calls `each` with the warp's elements of the state and their places in a matrix [keys, values].
    template <class Each> DEVICE void with_state(float *matrix, int keys, int values, Each each) {
        UNROLL for (int d = 0; d < KEYS; d++)
            UNROLL for (int e = 0; e < 8; e++) {
                const int i = 16 * d + column_of(e), j = value + row_of(e);
                if (i < keys && j < values) each(state[d][e], matrix[i * values + j]);
            }
    }

    DEVICE void add_state(float *from, int keys, int values) {
        with_state(from, keys, values, [](float &own, float &stored) { own += stored; });
    }

    DEVICE void store_state(float *to, int keys, int values) {
        with_state(to, keys, values, [](float &own, float &stored) { stored = own; });
    }

    // Starts to copy a chunk's Q, K and decays, and the slice of `v`, whose rows are `stride` apart.
    DEVICE void fetch(i64 index, const u16 *v, i64 stride) {
        const i64 row = a.chunks[index].row, count = a.chunks[index].count;
        shared.q.template fetch<BLOCK>(a.queries(row, head), a.mixed_heads() * DIM, count);
        shared.k[index % 2].template fetch<BLOCK>(a.keys(row, head), a.mixed_heads() * DIM, count);
        shared.v.template fetch<BLOCK>(v + row * stride + slice, stride, count);
        fetch_decays(shared.decays[index % 2], a.decays + index * a.heads + head);
    }

    DEVICE void fetch_triangles(i64 row, i64 count) {
        shared.triangles.template fetch<BLOCK>(a.triangles + (row * a.heads + head) * 2 * CHUNK, a.heads * 2 * CHUNK, count);
    }

    // Block `d` of the state in bf16, which also goes to `states` unless that is null.
    DEVICE FragmentA rounded_state(int d, u16 *states, i64 index) {
        const FragmentA block = state[d].rounded();
        if (states) store_block(states + ((index * a.heads + head) * DIM + value) * DIM + 16 * d, DIM, 16, block);
        return block;
    }

    // Writes block `t` of a chunk's tokens to [rows, heads, DIM].
    DEVICE void store_tokens(u16 *to, i64 row, i64 count, int t, const FragmentA &block) const {
        store_transposed(to + ((row + 16 * t) * a.heads + head) * DIM + value, int(a.heads) * DIM, int(count) - 16 * t, block);
    }

    DEVICE void decay(const Decays &decays) {
        UNROLL for (int d = 0; d < KEYS; d++)
            UNROLL for (int e = 0; e < 8; e++) state[d][e] *= decays.since[CHUNK - 1];
    }

    // Adds `left` times block `t` of the tokens of Q or K to the state.
    DEVICE void add_tokens(const FragmentA &left, const Tile<CHUNK, DIM> &tile, int t) {
        UNROLL for (int d = 0; d < KEYS; d++) state[d].add_product(left, tile.right(t, d));
    }

    DEVICE void forward() {
        const Branch &own = a.branches[branch];
        const i64 end = own.chunk + own.chunks;
        fetch(own.chunk, a.values(0, head), a.mixed_heads() * DIM);
        if (a.cached) add_state(a.cached_state(branch, head), int(a.key_dim), int(a.value_dim));
        else if (own.parent >= 0) add_state(carried(own.parent), DIM, DIM);

        for (i64 index = own.chunk; index < end; index++) {
            const i64 row = a.chunks[index].row, count = a.chunks[index].count;
            const Tile<CHUNK, DIM> &k = shared.k[index % 2];
            const Decays &decays = shared.decays[index % 2];
            await_copies();
            fetch_triangles(row, count);

            Sums known[TOKENS] = {}, read[TOKENS] = {};
            UNROLL for (int d = 0; d < KEYS; d++) {
                const FragmentA before = rounded_state(d, a.states, index);
                UNROLL for (int t = 0; t < TOKENS; t++) {
                    known[t].add_product(before, k.right_transposed(t, d));
                    read[t].add_product(before, shared.q.right_transposed(t, d));
                }
            }

            FragmentA wanted[TOKENS], written[TOKENS];
            UNROLL for (int t = 0; t < TOKENS; t++) {
                const FragmentA v = shared.v.left_transposed(t, warp());
                UNROLL for (int e = 0; e < 8; e++) {
                    const int token = 16 * t + column_of(e);
                    known[t][e] = decays.beta[token] * fmaf(-decays.since[token], known[t][e], element(v, e));
                    read[t][e] *= decays.since[token];
                }
                wanted[t] = known[t].rounded();
            }

            await_copies();
            if (index + 1 < end) fetch(index + 1, a.values(0, head), a.mixed_heads() * DIM);
            decay(decays);
            UNROLL for (int t = 0; t < TOKENS; t++) {
                Sums u = {};
                UNROLL for (int s = 0; s <= t; s++) u.add_product(wanted[s], shared.triangles.right_transposed(t, s));
                written[t] = u.rounded();
                UNROLL for (int s = 0; s <= t; s++) read[t].add_product(written[s], shared.triangles.right_transposed(t, TOKENS + s));
                store_tokens(a.read, row, count, t, read[t].rounded());
                if (a.written) store_tokens(a.written, row, count, t, written[t]);
                UNROLL for (int e = 0; e < 8; e++) u[e] *= decays.until[16 * t + column_of(e)];
                add_tokens(u.rounded(), k, t);
            }
        }

        if (a.cached) store_state(a.cached_state(branch, head), int(a.key_dim), int(a.value_dim));
        else if (own.children > 0) store_state(carried(branch), DIM, DIM);
    }

    // The backward scan. Here `state` holds the state's gradient, and `shared.v` the gradient of O.
    DEVICE void backward() {
        const Branch &own = a.branches[branch];
        const i64 first = own.chunk, last = first + own.chunks - 1;
        fetch(last, a.read + head * DIM, a.heads * DIM);
        for (i64 child = own.child; child < own.child + own.children; child++) add_state(carried(child - a.roots), DIM, DIM);

        for (i64 index = last; index >= first; index--) {
            const i64 row = a.chunks[index].row, count = a.chunks[index].count;
            const Tile<CHUNK, DIM> &k = shared.k[index % 2];
            const Decays &decays = shared.decays[index % 2];
            await_copies();
            fetch_triangles(row, count);

            Sums d_u[TOKENS] = {};
            UNROLL for (int d = 0; d < KEYS; d++) {
                const FragmentA d_after = rounded_state(d, a.d_states, index);
                UNROLL for (int t = 0; t < TOKENS; t++) d_u[t].add_product(d_after, k.right_transposed(t, d));
            }
            decay(decays);

            FragmentA d_read[TOKENS], d_written[TOKENS];
            UNROLL for (int t = 0; t < TOKENS; t++) {
                d_read[t] = shared.v.left_transposed(t, warp());
                Sums decayed;
                UNROLL for (int e = 0; e < 8; e++) {
                    const int token = 16 * t + column_of(e);
                    decayed[e] = element(d_read[t], e) * decays.since[token];
                    d_u[t][e] *= decays.until[token];
                }
                add_tokens(decayed.rounded(), shared.q, t);
            }

            await_copies();
            if (index > first) fetch(index - 1, a.read + head * DIM, a.heads * DIM);
            UNROLL for (int t = TOKENS - 1; t >= 0; t--) {
                UNROLL for (int s = t; s < TOKENS; s++) d_u[t].add_product(d_read[s], shared.triangles.right(s, TOKENS + t));
                d_written[t] = d_u[t].rounded();
                Sums d_wanted = {};
                UNROLL for (int s = t; s < TOKENS; s++) d_wanted.add_product(d_written[s], shared.triangles.right(s, t));
                store_tokens(a.d_wanted, row, count, t, d_wanted.rounded());
                UNROLL for (int e = 0; e < 8; e++) {
                    const int token = 16 * t + column_of(e);
                    d_wanted[e] *= -decays.beta[token] * decays.since[token];
                }
                add_tokens(d_wanted.rounded(), k, t);
            }
        }

        if (own.parent >= 0) store_state(carried(branch - a.roots), DIM, DIM);
    }
};

// ---- The gradients within one head of a chunk. A warp takes 16 tokens and half of the columns of every product.

// NARROW value columns of the operands whose products sum over values.
template <int DIM> struct ValueSlice {
    Tile<CHUNK, NARROW> d_read, written, d_wanted;
    Tile<NARROW, DIM> before, d_after;
};

// Partial gradients that the threads exchange after the last slice.
struct GradientParts {
    // The gradients of Q Kᵀ and K Kᵀ, and that of log D.
    Tile<CHUNK, CHUNK> d_qk, d_kk;
    float d_between[CHUNK][CHUNK + 1];
    // Each thread's part of a token's gradients of β, log `since` and log `until`, and of the whole chunk's log decay.
    float d_beta[12][CHUNK], d_since[8][CHUNK], d_until[8][CHUNK], d_whole[4][CHUNK];
    // Each token's sums of the parts of log decays.
    float of_later[CHUNK], of_earlier[CHUNK], of_all[CHUNK];
};

template <int DIM> struct GradientShared {
    Tile<CHUNK, DIM> q, k;
    Decays decays;
    union {
        ValueSlice<DIM> slices[2];
        GradientParts parts;
    };
};

// Eight bf16, read or written at once.
struct alignas(16) Eight {
    FragmentA pairs;
};

DEVICE float dot(const Eight a, const Eight b, float sum) {
    UNROLL for (int e = 0; e < 8; e++) sum = fmaf(element(a.pairs, e), element(b.pairs, e), sum);
    return sum;
}

DEVICE Eight &eight(u16 *at) { return *reinterpret_cast<Eight *>(at); }

// Sums the parts, and writes the gradients of the projection's β and decay, and the chunk's of `log_rate` and `bias`.
DEVICE void decay_gradients(const Layer &a, const Chunk &chunk, const Decays &decays, GradientParts &parts) {
    const int token = threadIdx.x, head = blockIdx.y;
    float d_beta = 0;
    if (token < CHUNK) {
        float later = 0, earlier = 0, all = 0;
        for (int i = 0; i < CHUNK; i++) later += parts.d_between[token][i] - parts.d_between[i][token];
        for (int i = 0; i < 12; i++) d_beta += parts.d_beta[i][token];
        for (int i = 0; i < 8; i++) later += parts.d_since[i][token], earlier += parts.d_until[i][token];
        for (int i = 0; i < 4; i++) all += parts.d_whole[i][token];
        parts.of_later[token] = later, parts.of_earlier[token] = earlier, parts.of_all[token] = all * decays.since[CHUNK - 1];
    }
    __syncthreads();
    if (token >= CHUNK) return;

    // A token's log decay is in γ of the tokens from it on, and in `until` of those before it.
    float d_decay = 0, d_log_rate = 0, d_strength = 0;
    for (int i = 0; i < CHUNK; i++) d_decay += (i < token ? parts.of_earlier[i] : parts.of_later[i]) + parts.of_all[i];
    if (token < chunk.count) {
        const float strength = a.strength(chunk.row + token, head), d_softplus = -d_decay * exponential(a.log_rate.get(head));
        d_log_rate = d_softplus * softplus(strength);
        d_strength = d_softplus * sigmoid(strength);
        u16 *d_x = a.d_projected + a.beta_at(chunk.row + token, head);
        d_x[0] = to_bf16(d_beta * decays.beta[token] * (1 - decays.beta[token]));
        d_x[a.heads] = to_bf16(d_strength);
    }

    d_log_rate = warp_reduce(d_log_rate, Sum());
    d_strength = warp_reduce(d_strength, Sum());
    float *sums = a.d_decays + (2 * i64(blockIdx.x) + warp()) * 2 * a.heads + head;
    if (lane() == 0) sums[0] = d_log_rate, sums[a.heads] = d_strength;
}

template <int DIM> DEVICE void chunk_gradients(const Layer &a) {
    constexpr int BLOCK = GRADIENT_THREADS, KEYS = DIM / 32, SLICES = DIM / NARROW;
    GradientShared<DIM> &shared = dynamic_shared<GradientShared<DIM>>();
    const Chunk &chunk = a.chunks[blockIdx.x];
    const Decays &decays = shared.decays;
    const int head = blockIdx.y, count = int(chunk.count), stride = int(a.heads) * DIM, t = warp() % 4, half = warp() / 4;
    const i64 own = blockIdx.x * a.heads + head, first = (chunk.row * a.heads + head) * DIM;

    const auto fetch = [&](int slice) {
        ValueSlice<DIM> &to = shared.slices[slice % 2];
        to.d_read.template fetch<BLOCK>(a.read + first + slice * NARROW, stride, count);
        to.written.template fetch<BLOCK>(a.written + first + slice * NARROW, stride, count);
        to.d_wanted.template fetch<BLOCK>(a.d_wanted + first + slice * NARROW, stride, count);
        to.before.template fetch<BLOCK>(a.states + (own * DIM + slice * NARROW) * DIM, DIM, NARROW);
        to.d_after.template fetch<BLOCK>(a.d_states + (own * DIM + slice * NARROW) * DIM, DIM, NARROW);
    };
    shared.q.template fetch<BLOCK>(a.queries(chunk.row, head), a.mixed_heads() * DIM, count);
    shared.k.template fetch<BLOCK>(a.keys(chunk.row, head), a.mixed_heads() * DIM, count);
    fetch_decays(shared.decays, a.decays + own);
    fetch(0);

    // With W for β (V − e^γ K S): dO Uᵀ and dW Uᵀ, then dO Sᵀ, U dSᵀ and dW Sᵀ.
    Sums d_qk[2] = {}, d_kk[2] = {}, d_q[KEYS] = {}, d_k[KEYS] = {}, d_erased[KEYS] = {};
    float d_whole = 0, of_values = 0;
    for (int slice = 0; slice < SLICES; slice++) {
        await_copies();
        if (slice + 1 < SLICES) fetch(slice + 1);

        ValueSlice<DIM> &in = shared.slices[slice % 2];
        for (int v = 0; v < NARROW / 16; v++) {
            const FragmentA d_read = in.d_read.left(t, v), written = in.written.left(t, v), d_wanted = in.d_wanted.left(t, v);
            UNROLL for (int s = 0; s < 2; s++) {
                const FragmentA u = in.written.right_transposed(2 * half + s, v);
                d_qk[s].add_product(d_read, u);
                d_kk[s].add_product(d_wanted, u);
            }
            UNROLL for (int d = 0; d < KEYS; d++) {
                const FragmentA before = in.before.right(v, KEYS * half + d);
                d_q[d].add_product(d_read, before);
                d_erased[d].add_product(d_wanted, before);
                d_k[d].add_product(written, in.d_after.right(v, KEYS * half + d));
            }
        }

        for (int at = 8 * threadIdx.x; at < NARROW * DIM; at += 8 * BLOCK)
            d_whole = dot(eight(&in.before.x[at / DIM][at % DIM]), eight(&in.d_after.x[at / DIM][at % DIM]), d_whole);

        const int token = threadIdx.x / 4, column = threadIdx.x % 4 * 8;
        if (token < count) {
            Eight &v = eight(a.values(chunk.row + token, head) + slice * NARROW + column);
            const Eight d_wanted = eight(&in.d_wanted.x[token][column]);
            of_values = dot(d_wanted, v, of_values);
            Sums d_v;
            UNROLL for (int e = 0; e < 8; e++) d_v[e] = decays.beta[token] * element(d_wanted.pairs, e);
            v = {d_v.rounded()};
        }
    }
    __syncthreads();

    GradientParts &parts = shared.parts;
    parts.d_beta[8 + threadIdx.x % 4][threadIdx.x / 4] = of_values;
    parts.d_whole[threadIdx.x / CHUNK][threadIdx.x % CHUNK] = d_whole;

    // Gradients of the lane's two tokens.
    float d_beta[2] = {}, d_since[2] = {}, d_until[2] = {};
    UNROLL for (int d = 0; d < KEYS; d++) {
        const FragmentA q = shared.q.left(t, KEYS * half + d), k = shared.k.left(t, KEYS * half + d);
        UNROLL for (int e = 0; e < 8; e++) {
            const int i = 16 * t + row_of(e), r = e / 2 % 2;
            const float erased = -decays.since[i] * d_erased[d][e];
            d_q[d][e] *= decays.since[i];
            d_k[d][e] *= decays.until[i];
            d_beta[r] = fmaf(erased, element(k, e), d_beta[r]);
            d_since[r] = fmaf(d_q[d][e], element(q, e), fmaf(decays.beta[i] * erased, element(k, e), d_since[r]));
            d_until[r] = fmaf(d_k[d][e], element(k, e), d_until[r]);
            d_k[d][e] = fmaf(decays.beta[i], erased, d_k[d][e]);
        }
    }

    UNROLL for (int s = 0; s < 2; s++) {
        const int block = 2 * half + s;
        Sums qk = {}, kk = {};
        for (int d = 0; d < DIM / 16 && block <= t; d++) {
            const FragmentA k = shared.k.right_transposed(block, d);
            qk.add_product(shared.q.left(t, d), k);
            kk.add_product(shared.k.left(t, d), k);
        }
        UNROLL for (int e = 0; e < 8; e++) {
            const int i = 16 * t + row_of(e), j = 16 * block + column_of(e);
            const float decay = between(decays, i, j), d_system = j < i ? -d_kk[s][e] * decay : 0;
            d_qk[s][e] *= decay;
            d_kk[s][e] = d_system * decays.beta[i];
            d_beta[e / 2 % 2] = fmaf(d_system, kk[e], d_beta[e / 2 % 2]);
            // The diagonal only cancels, and its rounding would swamp a strong decay.
            parts.d_between[i][j] = j < i ? fmaf(d_qk[s][e], qk[e], d_kk[s][e] * kk[e]) : 0;
        }
        store_block(&parts.d_qk.x[16 * t][16 * block], CHUNK + 8, 16, d_qk[s].rounded());
        store_block(&parts.d_kk.x[16 * t][16 * block], CHUNK + 8, 16, d_kk[s].rounded());
    }

    UNROLL for (int r = 0; r < 2; r++) {
        const int i = 16 * t + row_of(2 * r), part = 4 * half + lane() % 4;
        parts.d_beta[part][i] = d_beta[r], parts.d_since[part][i] = d_since[r], parts.d_until[part][i] = d_until[r];
    }
    __syncthreads();

    for (int s = 0; s <= t; s++) {
        const FragmentA of_qk = parts.d_qk.left(t, s), of_kk = parts.d_kk.left(t, s);
        UNROLL for (int d = 0; d < KEYS; d++) {
            const FragmentA k = shared.k.right(s, KEYS * half + d);
            d_q[d].add_product(of_qk, k);
            d_k[d].add_product(of_kk, k);
        }
    }
    for (int s = t; s < CHUNK / 16; s++) {
        const FragmentA of_qk = parts.d_qk.left_transposed(s, t), of_kk = parts.d_kk.left_transposed(s, t);
        UNROLL for (int d = 0; d < KEYS; d++) {
            d_k[d].add_product(of_qk, shared.q.right(s, KEYS * half + d));
            d_k[d].add_product(of_kk, shared.k.right(s, KEYS * half + d));
        }
    }
    UNROLL for (int d = 0; d < KEYS; d++) {
        const i64 at = first + 16 * t * stride + 16 * (KEYS * half + d);
        store_block(a.read + at, stride, count - 16 * t, d_q[d].rounded());
        store_block(a.written + at, stride, count - 16 * t, d_k[d].rounded());
    }
    decay_gradients(a, chunk, decays, parts);
}

// The dynamic shared memory that `fused.rs` asks for.
static_assert(sizeof(TrianglesShared) == 53504, "");
static_assert(sizeof(ScanShared<NARROW>) == 39936 && sizeof(ScanShared<WIDE>) == 80896, "");
static_assert(sizeof(GradientShared<NARROW>) == 55296 && sizeof(GradientShared<WIDE>) == 101376, "");

}  // namespace fused_delta

// Convolution, SiLU and the L2 normalisation of queries and keys. The grid is [chunks, mixed heads / WARPS].
KERNEL(delta_mix, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Chunk &chunk = a.chunks[blockIdx.x];
    const i64 head = blockIdx.y * WARPS + warp(), end = chunk.row + chunk.count;
    if (head >= a.mixed_heads()) return;

    Convolution conv(a, chunk, head);
    for (i64 row = chunk.row; row < end; row++) {
        Four x = conv.next(a, row);
        UNROLL for (int i = 0; i < 4; i++) x.x[i] *= sigmoid(x.x[i]);
        const float scale = conv.is_unit ? conv.scale / sqrtf(warp_dot(x, x) + a.unit_eps) : 1;
        UNROLL for (int i = 0; i < 4; i++) x.x[i] *= scale;
        store(a.mixed + (row * a.mixed_heads() + head) * a.dim + 4 * lane(), conv.padded, x);
    }
}

// Backward of `delta_mix`. A chunk's gradients of the rows before it go to `d_earlier`.
KERNEL(delta_mix_backward, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Chunk &chunk = a.chunks[blockIdx.x];
    const i64 head = blockIdx.y * WARPS + warp(), first = chunk.row, count = chunk.count;
    if (head >= a.mixed_heads()) return;

    Convolution conv(a, chunk, head);
    Four d_window[TAPS] = {}, d_factors[TAPS] = {};
    for (int token = 0; token < count + TAPS - 1; token++) {
        if (token < count) {
            Four d = mixed_gradient(a, conv, first + token, head), gates, activated;
            const Four x = conv.next(a, first + token);
            UNROLL for (int i = 0; i < 4; i++) gates.x[i] = sigmoid(x.x[i]), activated.x[i] = x.x[i] * gates.x[i];
            if (conv.is_unit) {
                const float squares = warp_dot(activated, activated) + a.unit_eps;
                const float along = warp_dot(d, activated) / squares, scale = conv.scale / sqrtf(squares);
                UNROLL for (int i = 0; i < 4; i++) d.x[i] = fmaf(-along, activated.x[i], d.x[i]) * scale;
            }
            UNROLL for (int i = 0; i < 4; i++) {
                const float d_x = d.x[i] * silu_gradient(x.x[i], gates.x[i]);
                UNROLL for (int tap = 0; tap < TAPS; tap++) {
                    d_factors[tap].x[i] = fmaf(d_x, conv.window[tap].x[i], d_factors[tap].x[i]);
                    d_window[tap].x[i] = fmaf(d_x, conv.factors[tap].x[i], d_window[tap].x[i]);
                }
            }
        }

        // The oldest row of the window has its whole gradient.
        if (token >= TAPS - 1) {
            store(a.d_projected + (first + token - (TAPS - 1)) * a.width() + conv.channel, conv.count, d_window[0]);
        } else {
            const Floats d_earlier = {a.d_earlier + (i64(blockIdx.x) * (TAPS - 1) + token) * a.channels() + conv.channel, F32};
            d_earlier.set_four(0, conv.count, d_window[0]);
        }
        UNROLL for (int tap = 1; tap < TAPS; tap++) d_window[tap - 1] = d_window[tap];
        d_window[TAPS - 1] = {};
    }

    float *sums = a.d_factors + (blockIdx.x * a.channels() + conv.channel) * a.taps;
    UNROLL for (int i = 0; i < 4; i++)
        UNROLL for (int tap = 0; tap < TAPS; tap++)
            if (i < conv.count && tap >= TAPS - a.taps) sums[(i + 1) * a.taps + tap - TAPS] = d_factors[tap].x[i];
}

// Adds `d_earlier` to its rows in a fixed order. The grid is [edges, channels / THREADS].
KERNEL(delta_join_edges, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Edge edge = a.edges[blockIdx.x];
    const i64 channel = blockIdx.y * THREADS + threadIdx.x;
    if (channel >= a.channels()) return;

    u16 &d_x = a.d_projected[edge.row * a.width() + channel];
    float sum = from_bf16(d_x);
    for (i64 at = edge.first; at < edge.end; at++) sum += a.d_earlier[a.edge_sources[at] * a.channels() + channel];
    d_x = to_bf16(sum);
}

// Moves the cached conv states to the end of their branches. The grid is [branches, heads].
KERNEL(delta_keep_windows, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Branch &branch = a.branches[blockIdx.x];
    const Chunk &last = a.chunks[branch.chunk + branch.chunks - 1];
    const int head = blockIdx.y, dk = int(a.key_dim), keys = int(a.key_heads) * dk, query = head / a.share() * dk;

    for (int own = threadIdx.x; own < 2 * dk + a.value_dim; own += THREADS) {
        const i64 channel = own < 2 * dk ? own / dk * keys + query + own % dk : 2 * keys + head * a.value_dim + own - 2 * dk;
        float *end = a.cached_window(blockIdx.x, head, own) + a.taps - 1;
        // Entries that stay move towards the front, so none is overwritten before it is read.
        UNROLL for (int back = TAPS - 1; back > 0; back--) {
            const i64 token = last.count - back, row = token >= 0 ? last.row + token : last.earlier[TAPS - 1 + token];
            if (back < a.taps) end[-back] = row >= 0 ? from_bf16(a.projected[row * a.width() + channel]) : end[row];
        }
    }
}

// The decays and both triangular matrices. The grid is [chunks, heads].
KERNEL(delta_triangles, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    TrianglesShared &shared = dynamic_shared<TrianglesShared>();
    Decays &decays = shared.decays;
    const i64 row = a.chunks[blockIdx.x].row, head = blockIdx.y;
    const int count = int(a.chunks[blockIdx.x].count), token = threadIdx.x, t = warp(), stride = int(a.heads) * 2 * CHUNK;
    shared.q.fetch<THREADS>(a.queries(row, head), a.mixed_heads() * a.dim, count, a.dim);
    shared.k.fetch<THREADS>(a.keys(row, head), a.mixed_heads() * a.dim, count, a.dim);

    if (token < CHUNK) {
        const bool exists = token < count;
        decays.beta[token] = exists ? sigmoid(from_bf16(a.projected[a.beta_at(row + token, head)])) : 0;
        shared.log_decay[token] = exists ? -exponential(a.log_rate.get(head)) * softplus(a.strength(row + token, head)) : 0;
    }
    __syncthreads();

    if (token < CHUNK) {
        float gamma = 0, rest = 0;
        for (int i = 0; i < count; i++) {
            gamma += i <= token ? shared.log_decay[i] : 0;
            rest += i <= token ? 0 : shared.log_decay[i];
        }
        Decays &out = a.decays[blockIdx.x * a.heads + head];
        out.beta[token] = decays.beta[token], out.gamma[token] = decays.gamma[token] = gamma;
        out.since[token] = exponential(gamma), out.until[token] = exponential(rest);
    }
    await_copies();

    u16 *triangles = a.triangles + (row * a.heads + head) * 2 * CHUNK;
    // The scans read no block above the diagonal.
    for (int s = 0; s <= t; s++) {
        Sums qk = {}, kk = {};
        for (int d = 0; d < a.dim / 16; d++) {
            const FragmentA k = shared.k.right_transposed(s, d);
            qk.add_product(shared.q.left(t, d), k);
            kk.add_product(shared.k.left(t, d), k);
        }
        UNROLL for (int e = 0; e < 8; e++) {
            const int i = 16 * t + row_of(e), j = 16 * s + column_of(e);
            const float decay = between(decays, i, j);
            qk[e] *= decay;
            shared.system[j][i] = kk[e] * decay * decays.beta[i];
        }
        store_block(triangles + 16 * t * stride + CHUNK + 16 * s, stride, count - 16 * t, qk.rounded());
    }
    __syncthreads();

    // Forward substitution in f32: a thread solves for one column of the inverse.
    if (token >= CHUNK) return;
    float column[CHUNK];
    UNROLL for (int i = 0; i < CHUNK; i++) column[i] = i == token;
    UNROLL for (int j = 0; j < CHUNK; j++) {
        if (j >= count) return;
        triangles[j * stride + token] = to_bf16(column[j]);
        UNROLL for (int i = j + 1; i < CHUNK; i++) column[i] = fmaf(-shared.system[j][i], column[j], column[i]);
    }
}

// The scans over the branches of one depth. The grid is [branches × heads × slices].
KERNEL(delta_scan_narrow, 64, fused_delta::Layer) { fused_delta::Scan<fused_delta::NARROW>(a).forward(); }
KERNEL(delta_scan_wide, 128, fused_delta::Layer) { fused_delta::Scan<fused_delta::WIDE>(a).forward(); }
KERNEL(delta_scan_backward_narrow, 64, fused_delta::Layer) { fused_delta::Scan<fused_delta::NARROW>(a).backward(); }
KERNEL(delta_scan_backward_wide, 128, fused_delta::Layer) { fused_delta::Scan<fused_delta::WIDE>(a).backward(); }

// The gradients of Q, K, V, β and the decay. The grid is [chunks, heads].
KERNEL(delta_gradients_narrow, fused_delta::GRADIENT_THREADS, fused_delta::Layer) { fused_delta::chunk_gradients<fused_delta::NARROW>(a); }
KERNEL(delta_gradients_wide, fused_delta::GRADIENT_THREADS, fused_delta::Layer) { fused_delta::chunk_gradients<fused_delta::WIDE>(a); }

// The gated RMSNorm. The grid is [chunks, heads / WARPS].
KERNEL(delta_gate, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Chunk &chunk = a.chunks[blockIdx.x];
    const i64 head = blockIdx.y * WARPS + warp(), count = a.value_dim - 4 * lane(), end = chunk.row + chunk.count;
    if (head >= a.heads) return;

    const Four weight = a.norm.get_four(4 * lane(), count);
    for (i64 row = chunk.row; row < end; row++) {
        const Gated x(a, row, head);
        Four out;
        UNROLL for (int i = 0; i < 4; i++) {
            const float gate = x.gate.x[i], factor = a.has_sigmoid_gate ? 1.0f : gate;
            out.x[i] = x.normed.x[i] * weight.x[i] * factor * sigmoid(gate);
        }
        store(a.out + x.out_at, count, out);
    }
}

// Backward of `delta_gate`.
KERNEL(delta_gate_backward, fused_delta::THREADS, fused_delta::Layer) {
    using namespace fused_delta;
    const Chunk &chunk = a.chunks[blockIdx.x];
    const i64 head = blockIdx.y * WARPS + warp(), count = a.value_dim - 4 * lane(), end = chunk.row + chunk.count;
    if (head >= a.heads) return;

    const Four weight = a.norm.get_four(4 * lane(), count);
    Four d_weight = {};
    for (i64 row = chunk.row; row < end; row++) {
        const Gated x(a, row, head);
        Four d = load(a.out + x.out_at, count), d_gate;
        UNROLL for (int i = 0; i < 4; i++) {
            const float gate = x.gate.x[i], opening = sigmoid(gate);
            const float d_scaled = d.x[i] * (a.has_sigmoid_gate ? 1.0f : gate) * opening;
            const float derivative = a.has_sigmoid_gate ? opening * (1 - opening) : silu_gradient(gate, opening);
            d_gate.x[i] = d.x[i] * x.normed.x[i] * weight.x[i] * derivative;
            d_weight.x[i] = fmaf(d_scaled, x.normed.x[i], d_weight.x[i]);
            d.x[i] = d_scaled * weight.x[i];
        }

        const float along = warp_dot(d, x.normed) / a.value_dim;
        UNROLL for (int i = 0; i < 4; i++) d.x[i] = fmaf(-along, x.normed.x[i], d.x[i]) * x.inv_norm;
        store(a.read + x.read_at, a.dim - 4 * lane(), d);
        store(a.d_projected + x.gate_at, count, d_gate);
    }

    Floats{a.d_norm + (blockIdx.x * a.heads + head) * a.value_dim + 4 * lane(), F32}.set_four(0, count, d_weight);
}
