// Grouped GEMMs on tensor cores: each expert multiplies its own rows, whose offsets are in device memory. Operands are bf16,
// sums are f32, and every output adds its terms in one order, whatever the tile.
#include "../cuda/device.h"
#include "../cuda/tensor_core.h"

namespace grouped {

constexpr int THREADS = 128;

struct Product {
    // [rows, depth]
    const u16 *x;
    // [experts, columns, depth], or [experts, depth, columns] for the input gradient.
    const u16 *weights;
    // [rows, columns]
    u16 *out;
    // [experts]: one past each expert's last row.
    const int *ends;
    i64 experts, depth, columns;
    // Whether the product is added to `out`.
    u64 accumulates;
};

// A product whose weights are in the layout of `nf4/mod.rs`, with `pitch` bytes per row. `skipped` and the depth are multiples of 8.
struct Nf4Product {
    Product product;
    i64 pitch, skipped;
    float levels[16];
};

struct WeightGradient {
    // [rows, outputs] and [rows, inputs]
    const u16 *d_y, *x;
    // [experts, outputs, inputs]
    float *sums;
    const int *ends;
    i64 outputs, inputs;
};

// The part of a row-major matrix in global memory below and right of an element.
template <class T> struct Corner {
    T *start;
    int pitch, rows, columns;

    DEVICE Corner from(int row, int column) const { return {start + i64(row) * pitch + column, pitch, rows - row, columns - column}; }
    DEVICE bool has(int row, int column) const { return row < rows && column < columns; }
    // Whether every row begins and ends at a multiple of `bytes`.
    DEVICE bool is_aligned(u32 bytes) const { return (reinterpret_cast<u64>(start) | pitch * sizeof(T)) % bytes == 0; }
};

template <class T> DEVICE Corner<T> matrix(T *all, i64 first_row, int rows, int columns) {
    return {all + first_row * columns, columns, rows, columns};
}

// A corner of an NF4 matrix: its rows from `blocks` on, and their weights from `first` to `end`.
struct Nf4Corner {
    static constexpr int BLOCK = 64, BYTES = 4 + BLOCK / 2;
    const u8 *blocks;
    const float *levels;
    int pitch, rows, first, end;

    DEVICE Nf4Corner from(int row, int column) const { return {blocks + i64(row) * pitch, levels, pitch, rows - row, first + column, end}; }
};

struct alignas(16) Chunk { u32 pairs[4]; };

// A tile in shared memory. Its chunks of 16 bytes are swizzled, so the eight rows of an ldmatrix are in different banks.
template <u32 ROWS, u32 COLUMNS> struct Tile {
    static constexpr u32 CHUNKS = COLUMNS / 8, PERIOD = CHUNKS < 8 ? CHUNKS : 8;
    u16 x[ROWS * COLUMNS];

    DEVICE u16 *at(u32 row, u32 column) { return x + row * COLUMNS + (column / 8 ^ row * PERIOD / 8 % PERIOD) * 8 + column % 8; }

    // Starts to copy a tile, with zeros beyond the matrix. Odd widths, as of a bias or a small LoRA rank, go element by element.
    DEVICE void fill(Corner<const u16> from) {
        if (from.is_aligned(16)) {
            UNROLL for (u32 first = 0; first < ROWS; first += THREADS / CHUNKS) {
                const int row = first + threadIdx.x / CHUNKS, column = threadIdx.x % CHUNKS * 8;
                copy_async(at(row, column), from.start + (row * from.pitch + column), from.has(row, column));
            }
            return;
        }

        for (u32 i = threadIdx.x; i < ROWS * COLUMNS; i += blockDim.x) {
            const int row = i / COLUMNS, column = i % COLUMNS;
            *at(row, column) = from.has(row, column) ? from.start[row * from.pitch + column] : 0;
        }
    }

    // Dequantises a tile. All of a thread's loads precede its first use, so their latencies overlap.
    DEVICE void fill(Nf4Corner from) {
        constexpr int APART = THREADS / CHUNKS, EACH = ROWS / APART;
        const int top = threadIdx.x / CHUNKS, column = threadIdx.x % CHUNKS * 8;
        const u32 weight = from.first + column;
        u32 scales[EACH] = {}, codes[EACH] = {};
        UNROLL for (int i = 0; i < EACH; i++) {
            if (top + i * APART >= from.rows || int(weight) >= from.end) continue;
            const u32 *block = reinterpret_cast<const u32 *>(from.blocks + (top + i * APART) * from.pitch + weight / from.BLOCK * from.BYTES);
            scales[i] = block[0];
            codes[i] = block[1 + weight % from.BLOCK / 8];
        }
        UNROLL for (int i = 0; i < EACH; i++) {
            const auto value = [&](int j) { return from.levels[codes[i] >> 4 * j & 15] * float_of(scales[i]); };
            Chunk chunk;
            UNROLL for (int j = 0; j < 4; j++) chunk.pairs[j] = pack_bf16(value(2 * j), value(2 * j + 1));
            *reinterpret_cast<Chunk *>(at(top + i * APART, column)) = chunk;
        }
    }
};

// One step of an operand that is stored [outer, depth]. `load` takes the corner of the lane's 8 x 8 matrix.
template <u32 OUTER, u32 DEPTH> struct DepthLast {
    Tile<OUTER, DEPTH> tile;

    template <class Source> DEVICE void fill(Source from, int depth) { tile.fill(from.from(0, depth)); }
    DEVICE FragmentA load(u32 outer, u32 depth) { return load_matrices(tile.at(outer + threadIdx.x % 8, depth)); }
};

// One step of an operand that is stored [depth, outer].
template <u32 OUTER, u32 DEPTH> struct DepthFirst {
    Tile<DEPTH, OUTER> tile;

    DEVICE void fill(Corner<const u16> from, int depth) { tile.fill(from.from(depth, 0)); }
    DEVICE FragmentA load(u32 outer, u32 depth) { return load_matrices_transposed(tile.at(depth + threadIdx.x % 8, outer)); }
};

// A block's tile of the output, the depth of a step, the steps in shared memory, and a warp's part of the tile. Both take 48 kB,
// so two blocks share a multiprocessor of a consumer GPU.
struct Large { static constexpr u32 ROWS = 128, COLUMNS = 128, DEPTH = 32, STAGES = 3, WARP_ROWS = 64, WARP_COLUMNS = 64; };
// For decoding, which is bound by reading the weights: more blocks, and more bytes in flight.
struct Small { static constexpr u32 ROWS = 32, COLUMNS = 64, DEPTH = 64, STAGES = 4, WARP_ROWS = 32, WARP_COLUMNS = 16; };

struct alignas(8) TwoFloats { float x[2]; };

DEVICE float widened(float x) { return x; }
DEVICE float widened(u16 x) { return from_bf16(x); }
DEVICE void store(float *to, float x) { *to = x; }
DEVICE void store(u16 *to, float x) { *to = u16(pack_bf16(x, 0)); }
DEVICE void store(float *to, float first, float second) { *reinterpret_cast<TwoFloats *>(to) = {{first, second}}; }
DEVICE void store(u16 *to, float first, float second) { *reinterpret_cast<u32 *>(to) = pack_bf16(first, second); }

// A block's tile of `left · right`, written or added to `out`.
template <class Shape, template <u32, u32> class Left, template <u32, u32> class Right, class Source, class T>
DEVICE void multiply(Corner<const u16> left, Source right, int depth, Corner<T> out, bool accumulates) {
    constexpr int DOWN = Shape::WARP_ROWS / 16, ACROSS = Shape::WARP_COLUMNS / 8, STAGES = Shape::STAGES;
    constexpr u32 WARPS_ACROSS = Shape::COLUMNS / Shape::WARP_COLUMNS;
    struct Stage {
        Left<Shape::ROWS, Shape::DEPTH> left;
        Right<Shape::COLUMNS, Shape::DEPTH> right;
    };
    Stage(&stages)[STAGES] = dynamic_shared<Stage[STAGES]>();

    const u32 lane = threadIdx.x % WARP, warp = threadIdx.x / WARP;
    const u32 top = warp / WARPS_ACROSS * Shape::WARP_ROWS, side = warp % WARPS_ACROSS * Shape::WARP_COLUMNS;
    const bool has_outputs = out.has(top, side);
    const Corner<T> own = out.from(top + lane / 4, side + lane % 4 * 2);

    // Starting from the old values keeps their loads independent of the stores.
    Accumulator sums[DOWN][ACROSS] = {};
    if (accumulates) {
        UNROLL for (int row = 0; row < 2 * DOWN; row++) {
            const Corner<T> line = own.from(8 * row, 0);
            UNROLL for (int i = 0; i < 2 * ACROSS; i++) {
                const int column = i / 2 * 8 + i % 2;
                if (line.has(0, column)) sums[row / 2][i / 2].x[row % 2 * 2 + i % 2] = widened(line.start[column]);
            }
        }
    }

    const int steps = (depth + Shape::DEPTH - 1) / Shape::DEPTH;
    for (int next = 0; next < steps + STAGES - 1; next++) {
        // After the barrier the oldest stage has arrived, and all warps are done with the one that is refilled.
        wait_copies<STAGES - 2>();
        __syncthreads();
        if (next < steps) {
            stages[next % STAGES].left.fill(left, next * Shape::DEPTH);
            stages[next % STAGES].right.fill(right, next * Shape::DEPTH);
        }
        commit_copies();
        if (next < STAGES - 1 || !has_outputs) continue;

        Stage &stage = stages[(next + 1) % STAGES];
        const u32 odd = lane / 8 % 2 * 8, upper = lane / 16 * 8;
        UNROLL for (u32 at = 0; at < Shape::DEPTH; at += 16) {
            FragmentA lefts[DOWN], rights[ACROSS / 2];
            UNROLL for (int i = 0; i < DOWN; i++) lefts[i] = stage.left.load(top + 16 * i + odd, at + upper);
            UNROLL for (int j = 0; j < ACROSS / 2; j++) rights[j] = stage.right.load(side + 16 * j + upper, at + odd);
            UNROLL for (int j = 0; j < ACROSS; j++) {
                const FragmentB b = {{rights[j / 2].x[j % 2 * 2], rights[j / 2].x[j % 2 * 2 + 1]}};
                UNROLL for (int i = 0; i < DOWN; i++) mma(sums[i][j], lefts[i], b);
            }
        }
    }

    const bool has_pairs = out.is_aligned(2 * sizeof(T));
    UNROLL for (int row = 0; row < 2 * DOWN; row++) {
        const Corner<T> line = own.from(8 * row, 0);
        UNROLL for (int j = 0; j < ACROSS; j++) {
            const float first = sums[row / 2][j].x[row % 2 * 2], second = sums[row / 2][j].x[row % 2 * 2 + 1];
            if (has_pairs && line.has(0, 8 * j)) store(line.start + 8 * j, first, second);
            if (!has_pairs && line.has(0, 8 * j)) store(line.start + 8 * j, first);
            if (!has_pairs && line.has(0, 8 * j + 1)) store(line.start + 8 * j + 1, second);
        }
    }
}

// Rows of one expert.
struct Rows { int expert, first, count; };

DEVICE Rows rows_of(const int *ends, int expert) {
    const int first = expert ? ends[expert - 1] : 0;
    return {expert, first, ends[expert] - first};
}

// The rows from the block's tile to its expert's end; none beyond the last tile. The grid is an upper bound of the tiles: x and
// z number them, so the blocks that run together share rows and weights in the L2 cache.
template <int ROWS> DEVICE Rows scheduled(const Product &a) {
    __shared__ Rows found;
    if (threadIdx.x < WARP) {
        const int lane = threadIdx.x, each = (int(a.experts) + WARP - 1) / WARP, last = min_of(each * (lane + 1), int(a.experts));
        int tiles = 0;
        for (int expert = each * lane; expert < last; expert++) tiles += (rows_of(a.ends, expert).count + ROWS - 1) / ROWS;
        if (lane == 0) found.count = 0;
        __syncwarp();

        int tile = int(blockIdx.z * gridDim.x + blockIdx.x) - (warp_prefix_sum(tiles) - tiles);
        for (int expert = each * lane; expert < last && tile >= 0; expert++) {
            const Rows rows = rows_of(a.ends, expert);
            if (tile * ROWS < rows.count) found = {expert, rows.first + tile * ROWS, rows.count - tile * ROWS};
            tile -= (rows.count + ROWS - 1) / ROWS;
        }
    }
    __syncthreads();
    return found;
}

// `weights` gives the matrix of an expert, [columns, depth].
template <class Shape, class Weights> DEVICE void forward(const Product &a, Weights weights) {
    const Rows rows = scheduled<Shape::ROWS>(a);
    if (rows.count == 0) return;
    const int column = blockIdx.y * Shape::COLUMNS;
    multiply<Shape, DepthLast, DepthLast>(matrix(a.x, rows.first, rows.count, a.depth), weights(rows.expert).from(column, 0), a.depth,
                                          matrix(a.out, rows.first, rows.count, a.columns).from(0, column), a.accumulates);
}

template <class Shape> DEVICE void forward(const Product &a) {
    forward<Shape>(a, [&](int expert) { return matrix(a.weights, expert * a.columns, a.columns, a.depth); });
}

}  // namespace grouped

// x Wᵀ. Grid: see `scheduled`; tiles of columns along y.
KERNEL(grouped_forward, grouped::THREADS, grouped::Product) { grouped::forward<grouped::Large>(a); }

KERNEL(grouped_forward_small, grouped::THREADS, grouped::Product) { grouped::forward<grouped::Small>(a); }

KERNEL(grouped_forward_nf4, grouped::THREADS, grouped::Nf4Product) {
    using namespace grouped;
    // The barrier in `scheduled` makes the levels visible to all threads.
    __shared__ float levels[16];
    UNROLL for (int i = 0; i < 16; i++)
        if (threadIdx.x == 0) levels[i] = a.levels[i];

    const Nf4Corner all = {reinterpret_cast<const u8 *>(a.product.weights), levels, int(a.pitch), int(a.product.columns),
                           int(a.skipped), int(a.skipped + a.product.depth)};
    forward<Small>(a.product, [&](int expert) {
        Nf4Corner own = all;
        own.blocks += expert * a.product.columns * a.pitch;
        return own;
    });
}

// dy W, on the grid of `grouped_forward`.
KERNEL(grouped_backward_input, grouped::THREADS, grouped::Product) {
    using namespace grouped;
    const Rows rows = scheduled<Large::ROWS>(a);
    if (rows.count == 0) return;
    const int column = blockIdx.y * Large::COLUMNS;
    multiply<Large, DepthLast, DepthFirst>(matrix(a.x, rows.first, rows.count, a.depth),
                                           matrix(a.weights, rows.expert * a.depth, a.depth, a.columns).from(0, column), a.depth,
                                           matrix(a.out, rows.first, rows.count, a.columns).from(0, column), a.accumulates);
}

// dW += dyᵀ x. Grid: tiles of inputs along x, of outputs along y, experts along z.
KERNEL(grouped_backward_weights, grouped::THREADS, grouped::WeightGradient) {
    using namespace grouped;
    const Rows rows = rows_of(a.ends, blockIdx.z);
    if (rows.count == 0) return;
    const int output = blockIdx.y * Large::ROWS, input = blockIdx.x * Large::COLUMNS;
    multiply<Large, DepthFirst, DepthFirst>(matrix(a.d_y, rows.first, rows.count, a.outputs).from(0, output),
                                            matrix(a.x, rows.first, rows.count, a.inputs).from(0, input), rows.count,
                                            matrix(a.sums, rows.expert * a.outputs, a.outputs, a.inputs).from(output, input), true);
}
