// MoE routing, the sort of token copies by expert, and the moves between token order and expert order. Nothing uses atomics.
#include "../cuda/device.h"

namespace moe {

constexpr int THREADS = 256, MOST_EXPERTS = 512;

struct Route {
    // [tokens, experts]
    Floats logits;
    float *scores;
    // [tokens, top_k]
    i64 *selected;
    float *top_scores, *weights;
    // Softmax has no groups.
    int experts, top_k, groups, top_groups;
    u32 normalises;
    float factor;
    // By value, so a captured launch has its own copy.
    float selection_bias[MOST_EXPERTS];
};

// The two directions of the permutation. A copy is one of a token's top-k choices; a row is its place in expert order.
struct Permutation {
    // [copies]: the row of each copy, or -1 where its expert is on another rank.
    int *rows;
    // [copies]: the copy in each row, up to the last expert's end.
    int *copies;
    // [experts]: one past each local expert's last row.
    int *ends;
    int experts, top_k;

    DEVICE bool has_row(int row) const { return row < ends[experts - 1]; }
};

struct Sort {
    Permutation order;
    // [count]
    const i64 *selected;
    i64 count, first_expert;
};

struct Move {
    Permutation order;
    Floats from, to;
    // [copies], or null for ones.
    const float *weights;
    i64 width;
};

struct Dots {
    Permutation order;
    // [rows, width]
    Floats left, right;
    // [copies]
    float *out;
    i64 width;
};

struct Larger {
    DEVICE u64 operator()(u64 a, u64 b) const { return max_of(a, b); }
};

// A key that orders by value, and equal values by the lower index. Keys differ even among NaNs, and are never 0 or all ones.
DEVICE u64 key(float value, int index) {
    const u32 bits = bits_of(value);
    return u64(bits >> 31 ? ~bits : bits | 1u << 31) << 32 | u32(MOST_EXPERTS - index);
}

// Excludes the experts outside the `top_groups` groups with the largest sum of their two best.
DEVICE void limit_groups(float *eligible, int experts, int groups, int top_groups) {
    __shared__ u64 merits[MOST_EXPERTS / 2];
    const int each = experts / groups;
    for (int group = threadIdx.x; group < groups; group += WARP) {
        float best = -INFINITY, second = -INFINITY;
        for (int e = group * each; e < (group + 1) * each; e++) {
            second = max_of(second, min_of(best, eligible[e]));
            best = max_of(best, eligible[e]);
        }
        merits[group] = key(best + second, group);
    }
    __syncwarp();

    for (int e = threadIdx.x; e < experts; e += WARP) {
        int better = 0;
        for (int group = 0; group < groups; group++) better += merits[group] > merits[e / each];
        if (better >= top_groups) eligible[e] = -INFINITY;
    }
}

// The first of the thread's four columns in a grid that splits rows along y.
DEVICE i64 own_column() { return 4 * (i64(blockIdx.y) * THREADS + threadIdx.x); }

}  // namespace moe

// One warp per token.
KERNEL(moe_route, WARP, moe::Route) {
    using namespace moe;
    __shared__ float scores[MOST_EXPERTS], eligible[MOST_EXPERTS];
    const int lane = threadIdx.x;
    const i64 token = blockIdx.x;

    float largest = -INFINITY, sum = 0;
    for (int e = lane; e < a.experts; e += WARP) largest = Max()(largest, scores[e] = a.logits.get(token * a.experts + e));
    if (a.groups == 0) {
        largest = warp_reduce(largest, Max());
        for (int e = lane; e < a.experts; e += WARP) sum += scores[e] = exponential(scores[e] - largest);
        sum = warp_reduce(sum, Sum());
    }
    for (int e = lane; e < a.experts; e += WARP) {
        scores[e] = a.groups == 0 ? scores[e] / sum : 1 / (1 + exponential(min_of(-scores[e], 80.0f)));
        a.scores[token * a.experts + e] = scores[e];
        eligible[e] = a.groups == 0 ? scores[e] : scores[e] + a.selection_bias[e];
    }
    __syncwarp();
    if (a.top_groups < a.groups) limit_groups(eligible, a.experts, a.groups, a.top_groups);

    const i64 first = token * a.top_k;
    u64 previous = ~0ull;
    float total = 0;
    for (int choice = 0; choice < a.top_k; choice++) {
        u64 best = 0;
        for (int e = lane; e < a.experts; e += WARP)
            if (key(eligible[e], e) < previous) best = max_of(best, key(eligible[e], e));
        previous = warp_reduce(best, Larger());
        const int expert = MOST_EXPERTS - int(u32(previous));
        total += scores[expert];
        if (lane != choice % WARP) continue;
        a.selected[first + choice] = expert;
        a.top_scores[first + choice] = scores[expert];
    }

    for (int choice = lane; choice < a.top_k; choice += WARP)
        a.weights[first + choice] = a.top_scores[first + choice] / (a.normalises ? total + 1e-20f : 1) * a.factor;
}

// A counting sort with one block per local expert. An expert's copies are ordered by their thread, then by their index.
KERNEL(moe_sort, moe::THREADS, moe::Sort) {
    using namespace moe;
    __shared__ int of_warps[THREADS / WARP];
    const i64 own = blockIdx.x;
    int earlier = 0, count = 0;
    for (i64 copy = threadIdx.x; copy < a.count; copy += THREADS) {
        const i64 expert = a.selected[copy] - a.first_expert;
        earlier += expert >= 0 && expert < own;
        count += expert == own;
    }

    const int in_warp = warp_prefix_sum(count);
    if (threadIdx.x % WARP == WARP - 1) of_warps[threadIdx.x / WARP] = in_warp;
    // The reduction's barriers also publish `of_warps`.
    int row = block_reduce<THREADS>(earlier, 0, Sum()) + in_warp - count;
    for (u32 warp = 0; warp < threadIdx.x / WARP; warp++) row += of_warps[warp];
    if (threadIdx.x == THREADS - 1) a.order.ends[own] = row + count;

    for (i64 copy = threadIdx.x; copy < a.count; copy += THREADS) {
        const i64 expert = a.selected[copy] - a.first_expert;
        if (own == 0 && (expert < 0 || expert >= a.order.experts)) a.order.rows[copy] = -1;
        if (expert != own) continue;
        a.order.rows[copy] = row;
        a.order.copies[row++] = int(copy);
    }
}

// to[row] = from[the row's token]. Grid: rows along x.
KERNEL(moe_permute, moe::THREADS, moe::Move) {
    const i64 at = moe::own_column(), count = a.width - at;
    if (count <= 0 || !a.order.has_row(blockIdx.x)) return;
    const int token = a.order.copies[blockIdx.x] / a.order.top_k;
    a.to.from(blockIdx.x * a.width).set_four(at, count, a.from.from(token * a.width).get_four(at, count));
}

// to[row] = from[row] times its weight. Grid: rows along x.
KERNEL(moe_scale, moe::THREADS, moe::Move) {
    const i64 at = moe::own_column(), count = a.width - at;
    if (count <= 0 || !a.order.has_row(blockIdx.x)) return;
    const float weight = a.weights[a.order.copies[blockIdx.x]];
    Four x = a.from.from(blockIdx.x * a.width).get_four(at, count);
    for (int i = 0; i < 4; i++) x.x[i] *= weight;
    a.to.from(blockIdx.x * a.width).set_four(at, count, x);
}

// to[token] = the weighted sum of its rows, in the order of its choices. Grid: tokens along x.
KERNEL(moe_combine, moe::THREADS, moe::Move) {
    const i64 at = moe::own_column(), count = a.width - at, first = i64(blockIdx.x) * a.order.top_k;
    if (count <= 0) return;

    Four sum = {};
    for (i64 copy = first; copy < first + a.order.top_k; copy++) {
        const int row = a.order.rows[copy];
        if (row < 0) continue;
        const float weight = a.weights ? a.weights[copy] : 1;
        const Four x = a.from.from(row * a.width).get_four(at, count);
        for (int i = 0; i < 4; i++) sum.x[i] += x.x[i] * weight;
    }
    a.to.from(blockIdx.x * a.width).set_four(at, count, sum);
}

// One warp per copy.
KERNEL(moe_dots, WARP, moe::Dots) {
    const int row = a.order.rows[blockIdx.x];
    float sum = 0;
    for (i64 at = 4 * threadIdx.x; row >= 0 && at < a.width; at += 4 * WARP) {
        const Four left = a.left.from(row * a.width).get_four(at, a.width - at);
        const Four right = a.right.from(row * a.width).get_four(at, a.width - at);
        for (int i = 0; i < 4; i++) sum += left.x[i] * right.x[i];
    }
    sum = warp_reduce(sum, Sum());
    if (threadIdx.x == 0) a.out[blockIdx.x] = sum;
}
