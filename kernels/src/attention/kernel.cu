// Split-KV paged attention for decoding. A thread block takes a split, one page of one KV head, and the queries of all samples
// that attend to it, so a group reads its shared prompt once. attention_join merges the partial results.
#include "../cuda/device.h"
#include "../cuda/tensor_core.h"

namespace attention {

constexpr int THREADS = 128, WARPS = THREADS / WARP;

// Positions of a slot, from element `start` of the first KV head and from `position` in their sequence; `head` is the head
// stride. The block takes up to 16 `queries` from row `row` on, `group_size` per row, after the first `skipped`.
struct Split {
    i64 start, head, position;
    // Largest length, and length at step 0; every step adds one position.
    i64 max_len, first_len;
    // Minimum of Row::window_start over the rows.
    i64 window_start;
    i64 row, skipped, queries;
    // Index of the partial result that it writes in each row.
    i64 part;
};

// A row of zeros is idle, and its output is 0.
struct Row {
    // Offset and number of the row's partial results.
    i64 parts, count;
    // First visible position at step 0; every step masks one more. Negative while the window exceeds the sequence.
    i64 window_start;
};

struct Attend {
    const Split *splits;
    const Row *rows;
    StepCounter step;
    // [rows, kv_heads * group_size, dim]
    Floats queries;
    KvPointers cached;
    // [parts, kv_heads * group_size, dim + 4]: weighted values, the sum of weights, the largest score, padding to 16 bytes. A
    // split without visible positions may write only the score.
    float *parts;
    // Shaped like `queries`.
    Floats out;
    // [rows, kv_heads * group_size]: the log-sum-exp of the scores; null if nobody reads it.
    float *lse;
    i64 kv_heads, group_size, dim;
    float scale;
    // Soft cap; infinite for none.
    float cap;

    DEVICE float *part(i64 index, i64 head) const { return parts + (index * kv_heads * group_size + head) * (dim + 4); }
};

// Loads up to 32 positions as rows padded to `dim + 1` elements, which avoids shared-memory bank conflicts.
DEVICE void load(float *tile, Floats from, int positions, int dim) {
    for (int i = 4 * threadIdx.x; i < positions * dim; i += 4 * THREADS) {
        const Four four = from.get_four(i, 4);
        for (int j = 0; j < 4; j++) tile[i / dim * (dim + 1) + i % dim + j] = four.x[j];
    }
}

template <int EACH> struct alignas(4 * EACH) PerQuery {
    float x[EACH];
};

// Online softmax over one split on CUDA cores, in any dtype. Each warp takes up to EACH queries, of head size at most DIM; the
// blocks along z divide the queries. Shared memory holds POSITIONS keys or values at a time.
template <int EACH, int DIM, int POSITIONS = WARP> DEVICE void attend(const Attend &a) {
    __shared__ float tile[POSITIONS * (DIM + 1)];
    // Indexed by element and by position: a thread reads the values of all its queries in one load.
    __shared__ PerQuery<EACH> queries[WARPS][DIM];
    __shared__ PerQuery<EACH> weights[WARPS][WARP];
    if (!a.step.is_active()) return;

    const i64 step = *a.step.done;
    Split split = a.splits[blockIdx.x];
    split.skipped += blockIdx.z * EACH * WARPS;
    split.queries = min_of(split.queries - blockIdx.z * EACH * WARPS, i64(EACH * WARPS));
    if (split.queries <= 0) return;

    const int warp = threadIdx.x / WARP, lane = threadIdx.x % WARP, dim = int(a.dim);
    const i64 kv_head = blockIdx.y, heads = a.kv_heads * a.group_size;
    // Query i of this warp is query `warp + i * WARPS` of the split, so a few queries spread over the warps too.
    const auto query = [&](int i) { return warp + i * WARPS; };
    const auto is_active = [&](int i) { return query(i) < split.queries; };
    const auto row = [&](i64 query) { return split.row + u32(split.skipped + query) / u32(a.group_size); };
    const auto head = [&](i64 query) { return kv_head * a.group_size + u32(split.skipped + query) % u32(a.group_size); };
    const auto part = [&](i64 query) { return a.part(a.rows[row(query)].parts + split.part, head(query)); };

    const i64 len = min_of(split.max_len, split.first_len + step);
    const i64 masked = max_of(i64(0), split.window_start + step - split.position) / WARP * WARP;
    if (masked >= len) {
        for (i64 i = threadIdx.x; i < split.queries; i += THREADS) part(i)[dim + 1] = -INFINITY;
        return;
    }

    float top[EACH], sum[EACH], result[EACH][DIM / WARP];
    i64 window_start[EACH];
    UNROLL for (int i = 0; i < EACH; i++) {
        top[i] = -INFINITY;
        sum[i] = 0;
        window_start[i] = is_active(i) ? a.rows[row(query(i))].window_start + step : 0;
        UNROLL for (int j = 0; j < DIM / WARP; j++) result[i][j] = 0;
        const Floats own = a.queries.from((row(query(i)) * heads + head(query(i))) * dim);
        for (int d = 4 * lane; d < dim; d += 4 * WARP) {
            const Four four = is_active(i) ? own.get_four(d, 4) : Four{};
            UNROLL for (int j = 0; j < 4; j++) queries[warp][d + j].x[i] = four.x[j];
        }
    }

    const i64 start = split.start + kv_head * split.head;
    for (i64 first = masked; first < len; first += POSITIONS) {
        const int positions = int(min_of(i64(POSITIONS), len - first));
        // Wait until all warps have read the previous values, which the keys overwrite.
        __syncthreads();
        load(tile, a.cached.keys().from(start + first * dim), positions, dim);
        __syncthreads();

        PerQuery<EACH> scores = {};
        if (lane < positions) {
            for (int d = 0; d < dim; d++) {
                const float key = tile[lane * (dim + 1) + d];
                const PerQuery<EACH> query = queries[warp][d];
                UNROLL for (int i = 0; i < EACH; i++) scores.x[i] = fmaf(key, query.x[i], scores.x[i]);
            }
        }

        UNROLL for (int i = 0; i < EACH; i++) {
            if (!is_active(i)) continue;
            float score = scores.x[i] * a.scale;
            if (a.cap < INFINITY) score = a.cap * tanhf(score / a.cap);
            if (lane >= positions || split.position + first + lane < window_start[i]) score = -INFINITY;
            const float next = Max()(top[i], warp_reduce(score, Max()));
            // A maximum of -INFINITY means that all positions so far were masked.
            const float kept = next == -INFINITY ? 1 : exponential(top[i] - next);
            scores.x[i] = next == -INFINITY ? 0 : exponential(score - next);
            sum[i] = sum[i] * kept + warp_reduce(scores.x[i], Sum());
            top[i] = next;
            UNROLL for (int j = 0; j < DIM / WARP; j++) result[i][j] *= kept;
        }
        weights[warp][lane] = scores;

        // Wait until all warps have read the keys, which the values overwrite.
        __syncthreads();
        load(tile, a.cached.values().from(start + first * dim), positions, dim);
        __syncthreads();
        for (int p = 0; p < positions; p++) {
            const PerQuery<EACH> weight = weights[warp][p];
            UNROLL for (int j = 0; j < DIM / WARP; j++) {
                const int d = lane + j * WARP;
                const float value = d < dim ? tile[p * (dim + 1) + d] : 0;
                UNROLL for (int i = 0; i < EACH; i++) result[i][j] = fmaf(weight.x[i], value, result[i][j]);
            }
        }
    }

    UNROLL for (int i = 0; i < EACH; i++) {
        if (!is_active(i)) continue;
        float *to = part(query(i));
        UNROLL for (int j = 0; j < DIM / WARP; j++) {
            if (lane + j * WARP < dim) to[lane + j * WARP] = result[i][j];
        }
        if (lane == 0) to[dim] = sum[i], to[dim + 1] = top[i];
    }
}

// Positions of a tile.
constexpr int TILE = 16;
constexpr float LOG2_E = 1.44269504f;

struct alignas(8) Two { float x[2]; };

// Keys or values of TILE positions, in lines of eight chunks of 16 bytes. The chunks of a line are swizzled, so that the eight
// positions of an ldmatrix lie in different banks.
template <int DIM> struct alignas(128) Tile {
    u16 lines[DIM / 64][TILE][8][8];

    DEVICE u16 *at(u32 position, u32 line, u32 chunk) { return lines[line][position][chunk ^ position % 8]; }

    // Starts to copy `width` columns of `[positions, dim]`. The rest becomes zeros: unwritten positions may hold NaN, which a
    // weight of 0 would keep.
    DEVICE void copy(const u16 *from, int positions, int dim, int width) {
        const int chunk = threadIdx.x % 8;
        UNROLL for (int i = 0; i < TILE; i += 4) {
            const int position = threadIdx.x % WARP / 8 + i, left = position < positions ? width - 8 * chunk : 0;
            const u16 *own = from + u32(position * dim + 8 * chunk);
            UNROLL for (int line = 0; line < DIM / 64; line++) copy_async(at(position, line, chunk), own + 64 * line, 64 * line < left);
        }
    }
};

// All-reduce among the four lanes that hold a row of an accumulator.
template <class Combine> DEVICE float quad_reduce(float x, Combine combine) {
    x = combine(x, __shfl_xor_sync(WHOLE_WARP, x, 1));
    return combine(x, __shfl_xor_sync(WHOLE_WARP, x, 2));
}

// Sums the scores of all warps of a block, in one order. Tiles alternate between two buffers, so one barrier suffices.
template <int SLICES> DEVICE void sum_over_warps(Accumulator (&scores)[2], int buffer) {
    __shared__ float partial[2][SLICES][8][WARP];
    const int lane = threadIdx.x % WARP;
    UNROLL for (int n = 0; n < 8; n++) partial[buffer][threadIdx.x / WARP][n][lane] = scores[n / 4].x[n % 4];
    __syncthreads();
    UNROLL for (int n = 0; n < 8; n++) {
        float sum = 0;
        UNROLL for (int slice = 0; slice < SLICES; slice++) sum += partial[buffer][slice][n][lane];
        scores[n / 4].x[n % 4] = sum;
    }
}

// Online softmax over one split on tensor cores, in bf16, for head sizes up to DIM that are multiples of 8. The block is one warp
// and the queries are the rows of its products, so no warp idles however few they are, and none waits for another. A lane holds
// queries `lane / 4` and `lane / 4 + 8`.
//
// Latents, which are both keys and values, are too wide for one warp's registers. Each of SLICES warps then takes DIM columns.
template <int DIM, int SLICES = 1> DEVICE void attend_on_tensor_cores(const Attend &a) {
    constexpr bool IS_LATENT = SLICES > 1;
    // One tile is multiplied while the others are copied.
    constexpr int STAGES = IS_LATENT ? 2 : 3;
    __shared__ Tile<DIM> tiles[IS_LATENT ? SLICES : 2][STAGES];
    const int slice = IS_LATENT ? threadIdx.x / WARP : 0;
    const int width = int(a.dim) - slice * DIM;
    Tile<DIM> *keys = tiles[slice];
    Tile<DIM> *values = tiles[IS_LATENT ? slice : 1];

    const Split split = a.splits[blockIdx.x];
    const i64 step = *a.step.done, start = split.start + blockIdx.y * split.head + slice * DIM;
    const u16 *cached_keys = static_cast<const u16 *>(a.cached.keys().start) + start;
    const u16 *cached_values = static_cast<const u16 *>(a.cached.values().start) + start;
    if (!a.step.is_active() || split.queries == 0) return;

    const int lane = threadIdx.x % WARP, column = lane % 4 * 2, dim = int(a.dim);
    const int len = int(max_of(i64(0), min_of(split.max_len, split.first_len + step)));
    // The first position of the split inside a window.
    const auto first_visible = [&](i64 window_start) {
        return int(min_of(i64(len), max_of(i64(0), window_start + step - split.position)));
    };
    const int begin = first_visible(split.window_start);

    // Past the end it commits an empty group, so that the number of pending groups says which tile has arrived.
    const auto prefetch = [&](int first, int stage) {
        if (first < len) {
            keys[stage].copy(cached_keys + first * dim, len - first, dim, width);
            if (!IS_LATENT) values[stage].copy(cached_values + first * dim, len - first, dim, width);
        }
        commit_copies();
    };
    UNROLL for (int stage = 0; stage < STAGES - 1; stage++) prefetch(begin + stage * TILE, stage);

    FragmentA queries[DIM / 16];
    float *parts[2];
    int visible[2];
    UNROLL for (int i = 0; i < 2; i++) {
        // Rows of the product beyond the last query repeat it, and are not stored.
        const u32 query = u32(split.skipped) + min_of(lane / 4 + 8 * i, int(split.queries) - 1);
        const i64 row = split.row + query / u32(a.group_size), heads = a.kv_heads * a.group_size;
        const i64 head = blockIdx.y * a.group_size + query % u32(a.group_size);
        const u32 *pairs = static_cast<const u32 *>(a.queries.start) + ((row * heads + head) * dim + slice * DIM + column) / 2;
        UNROLL for (int j = 0; j < DIM / 8; j++) queries[j / 2].x[j % 2 * 2 + i] = 8 * j < width ? pairs[4 * j] : 0;
        parts[i] = a.part(a.rows[row].parts + split.part, head);
        visible[i] = first_visible(a.rows[row].window_start);
    }

    Accumulator result[DIM / 8] = {};
    float top[2] = {-INFINITY, -INFINITY}, sum[2] = {};
    for (int first = begin, stage = 0; first < len; first += TILE, stage = stage == STAGES - 1 ? 0 : stage + 1) {
        // All lanes have read the last tile, whose stage is refilled.
        __syncwarp();
        prefetch(first + (STAGES - 1) * TILE, stage == 0 ? STAGES - 1 : stage - 1);
        wait_copies<STAGES - 1>();
        __syncwarp();

        Accumulator scores[2] = {};
        UNROLL for (int j = 0; j < DIM / 16; j++) {
            const FragmentA k = load_matrices(keys[stage].at(lane / 16 * 8 + lane % 8, j / 4, j % 4 * 2 + lane / 8 % 2));
            mma(scores[0], queries[j], {k.x[0], k.x[1]});
            mma(scores[1], queries[j], {k.x[2], k.x[3]});
        }
        if (IS_LATENT) sum_over_warps<SLICES>(scores, stage);

        float x[2][4];
        UNROLL for (int n = 0; n < 8; n++) x[n / 4][n % 4] = scores[n % 4 / 2].x[n / 4 * 2 + n % 2] * a.scale;
        if (a.cap < INFINITY) {
            const float inverse = 1 / a.cap;
            UNROLL for (int n = 0; n < 8; n++) x[n / 4][n % 4] = a.cap * tanhf(x[n / 4][n % 4] * inverse);
        }

        FragmentA weights;
        UNROLL for (int i = 0; i < 2; i++) {
            float next = top[i];
            UNROLL for (int n = 0; n < 4; n++) {
                const int position = first + n / 2 * 8 + column + n % 2;
                if (position < visible[i] || position >= len) x[i][n] = -INFINITY;
                next = Max()(next, x[i][n]);
            }
            next = quad_reduce(next, Max());

            // A maximum of -INFINITY means that all positions so far were masked.
            const float shift = next == -INFINITY ? 0 : next;
            const float kept = approximate_exp2((top[i] - shift) * LOG2_E);
            UNROLL for (int n = 0; n < 4; n++) x[i][n] = approximate_exp2((x[i][n] - shift) * LOG2_E);
            top[i] = next;
            sum[i] = fmaf(sum[i], kept, (x[i][0] + x[i][1]) + (x[i][2] + x[i][3]));
            weights.x[i] = pack_bf16(x[i][0], x[i][1]);
            weights.x[i + 2] = pack_bf16(x[i][2], x[i][3]);
            UNROLL for (int j = 0; j < DIM / 8; j++) result[j].x[2 * i] *= kept, result[j].x[2 * i + 1] *= kept;
        }

        UNROLL for (int j = 0; j < DIM / 16; j++) {
            const FragmentA v = load_matrices_transposed(values[stage].at(lane % 16, j / 4, j % 4 * 2 + lane / 16));
            mma(result[2 * j], weights, {v.x[0], v.x[1]});
            mma(result[2 * j + 1], weights, {v.x[2], v.x[3]});
        }
    }

    UNROLL for (int i = 0; i < 2; i++) {
        const float all = quad_reduce(sum[i], Sum());
        if (lane / 4 + 8 * i >= split.queries) continue;
        Two *to = reinterpret_cast<Two *>(parts[i] + slice * DIM + column);
        UNROLL for (int j = 0; j < DIM / 8; j++) {
            if (8 * j < width) to[4 * j] = {{result[j].x[2 * i], result[j].x[2 * i + 1]}};
        }
        if (column == 0 && slice == 0) *reinterpret_cast<Four *>(parts[i] + dim) = {{all, top[i]}};
    }
}

// Partial results that a thread of attention_join loads before it uses one.
constexpr int AHEAD = 8;

}  // namespace attention

KERNEL(attention_narrow, attention::THREADS, attention::Attend, 6) { attention::attend<4, 128>(a); }

KERNEL(attention_wide, attention::THREADS, attention::Attend) { attention::attend<2, 256>(a); }

KERNEL(attention_widest, attention::THREADS, attention::Attend) { attention::attend<1, 576, 16>(a); }

KERNEL(attention_mma_64, WARP, attention::Attend) { attention::attend_on_tensor_cores<64>(a); }

KERNEL(attention_mma_128, WARP, attention::Attend) { attention::attend_on_tensor_cores<128>(a); }

KERNEL(attention_mma_256, WARP, attention::Attend) { attention::attend_on_tensor_cores<256>(a); }

KERNEL(attention_mma_latent, 3 * WARP, attention::Attend) { attention::attend_on_tensor_cores<192, 3>(a); }

// Merges the partial results of the splits in one pass, by an online softmax. A warp takes one head of a row, and a thread four
// of its elements at a time; the blocks along y split the heads.
KERNEL(attention_join, attention::THREADS, attention::Attend, 5) {
    using namespace attention;
    const Row row = a.rows[blockIdx.x];
    const i64 heads = a.kv_heads * a.group_size, head = i64(blockIdx.y) * WARPS + threadIdx.x / WARP;
    if (!a.step.is_active() || head >= heads) return;

    const int dim = int(a.dim), count = int(row.count);
    for (int d = threadIdx.x % WARP * 4; d < dim; d += 4 * WARP) {
        Four result = {};
        float top = -INFINITY, sum = 0;
        for (int first = 0; first < count; first += AHEAD) {
            Four values[AHEAD];
            Two sums_and_tops[AHEAD];
            float next = top;
            UNROLL for (int i = 0; i < AHEAD; i++) {
                const float *part = a.part(row.parts + min_of(first + i, count - 1), head);
                values[i] = *reinterpret_cast<const Four *>(part + d);
                sums_and_tops[i] = *reinterpret_cast<const Two *>(part + dim);
                next = Max()(next, sums_and_tops[i].x[1]);
            }

            const float shift = next == -INFINITY ? 0 : next, kept = exponential(top - shift);
            top = next;
            sum *= kept;
            UNROLL for (int j = 0; j < 4; j++) result.x[j] *= kept;
            UNROLL for (int i = 0; i < AHEAD; i++) {
                const float weight = exponential(sums_and_tops[i].x[1] - shift);
                // A partial result of weight 0 may not have been written.
                const bool counts = first + i < count && weight != 0;
                sum = fmaf(weight, counts ? sums_and_tops[i].x[0] : 0, sum);
                UNROLL for (int j = 0; j < 4; j++) result.x[j] = fmaf(weight, counts ? values[i].x[j] : 0, result.x[j]);
            }
        }

        const i64 at = blockIdx.x * heads + head;
        if (a.lse && d == 0) a.lse[at] = count > 0 ? top + logf(sum) : 0;
        UNROLL for (int j = 0; j < 4; j++) result.x[j] = count > 0 ? result.x[j] / sum : 0;
        a.out.set_four(at * dim + d, 4, result);
    }
}
