// Split-KV paged attention for decoding. A thread block takes a split, one page of one KV head, and the queries of all samples
// that attend to it, so a group reads its shared prompt once. attention_join merges the partial results.
#include "../cuda/device.h"

namespace attention {

constexpr int THREADS = 128, WARPS = THREADS / WARP;

// Positions of a slot, from element `start` of the first KV head and from `position` in their sequence; `head` is the head
// stride. The block takes `queries` queries from row `row` on, `group_size` per row, after the first `skipped`.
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
    // [parts, kv_heads * group_size, dim + 2]: weighted values, the sum of weights, the largest score. A split without visible
    // positions writes only the last.
    float *parts;
    // Shaped like `queries`.
    Floats out;
    // [rows, kv_heads * group_size]: the log-sum-exp of the scores; null if nobody reads it.
    float *lse;
    i64 kv_heads, group_size, dim;
    float scale;
    // Soft cap; infinite for none.
    float cap;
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

// Online softmax over one split. Each warp takes up to EACH queries, of head size at most DIM.
template <int EACH, int DIM> DEVICE void attend(const Attend &a) {
    __shared__ float tile[WARP * (DIM + 1)];
    // Indexed by element and by position: a thread reads the values of all its queries in one load.
    __shared__ PerQuery<EACH> queries[WARPS][DIM];
    __shared__ PerQuery<EACH> weights[WARPS][WARP];
    if (!a.step.is_active()) return;
    const i64 step = *a.step.done;
    const Split split = a.splits[blockIdx.x];
    const int warp = threadIdx.x / WARP, lane = threadIdx.x % WARP, dim = int(a.dim);
    const i64 kv_head = blockIdx.y, heads = a.kv_heads * a.group_size;
    // Query i of this warp is query `warp + i * WARPS` of the split, so a few queries spread over the warps too.
    const auto query = [&](int i) { return warp + i * WARPS; };
    const auto is_active = [&](int i) { return query(i) < split.queries; };
    const auto row = [&](i64 query) { return split.row + (split.skipped + query) / a.group_size; };
    const auto head = [&](i64 query) { return kv_head * a.group_size + (split.skipped + query) % a.group_size; };
    const auto part = [&](i64 query) {
        return a.parts + ((a.rows[row(query)].parts + split.part) * heads + head(query)) * (dim + 2);
    };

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
        for (int d = lane; d < dim; d += WARP) {
            queries[warp][d].x[i] = is_active(i) ? a.queries.get((row(query(i)) * heads + head(query(i))) * dim + d) : 0;
        }
    }

    const i64 start = split.start + kv_head * split.head;
    for (i64 first = masked; first < len; first += WARP) {
        const int positions = int(min_of(i64(WARP), len - first));
        // The values of the last round have been read.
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
        // The keys have been read.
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

}  // namespace attention

KERNEL(attention_narrow, attention::THREADS, attention::Attend) { attention::attend<4, 128>(a); }

KERNEL(attention_wide, attention::THREADS, attention::Attend) { attention::attend<2, 256>(a); }

// Merges the partial results of the splits. A warp takes one head of a row; the blocks along y split the heads.
KERNEL(attention_join, attention::THREADS, attention::Attend) {
    using namespace attention;
    if (!a.step.is_active()) return;
    const Row row = a.rows[blockIdx.x];
    const i64 heads = a.kv_heads * a.group_size, head = i64(blockIdx.y) * WARPS + threadIdx.x / WARP;
    if (head >= heads) return;
    const int lane = threadIdx.x % WARP, dim = int(a.dim);
    const i64 stride = heads * (dim + 2);
    const float *parts = a.parts + (row.parts * heads + head) * (dim + 2);
    float top = -INFINITY;
    for (i64 i = 0; i < row.count; i++) top = Max()(top, parts[i * stride + dim + 1]);
    const auto weighted = [&](int d) {
        float sum = 0;
        for (i64 i = 0; i < row.count; i++) {
            const float weight = exponential(parts[i * stride + dim + 1] - top);
            // A partial result of weight 0 may not have been written.
            if (weight != 0) sum = fmaf(weight, parts[i * stride + d], sum);
        }
        return sum;
    };
    const float norm = weighted(dim);
    if (a.lse && lane == 0) a.lse[i64(blockIdx.x) * heads + head] = row.count > 0 ? top + logf(norm) : 0;
    for (int d = lane; d < dim; d += WARP) {
        a.out.set((i64(blockIdx.x) * heads + head) * dim + d, row.count > 0 ? weighted(d) / norm : 0);
    }
}
