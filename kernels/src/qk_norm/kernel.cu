// Per-head RMSNorm and RoPE of queries and keys, in place, forward and backward. A warp takes one head of a row at a time, and a
// lane four neighbouring elements of each 128. Blocks with y = 0 take the queries, those with y = 1 the keys.
#include "../cuda/device.h"

namespace qk_norm {

constexpr int THREADS = 128, WARPS = THREADS / WARP, FOURS = 2;

// An array of bf16, aligned to four elements.
struct Bf16s {
    u16 *start;

    DEVICE Four get_four(i64 at) const {
        const FourHalves halves = *reinterpret_cast<const FourHalves *>(start + at);
        Four four;
        for (int i = 0; i < 4; i++) four.x[i] = from_bf16(halves.x[i]);
        return four;
    }

    DEVICE void set_four(i64 at, Four four) const {
        FourHalves halves;
        for (int i = 0; i < 4; i++) halves.x[i] = to_bf16(four.x[i]);
        *reinterpret_cast<FourHalves *>(start + at) = halves;
    }
};

// The queries or the keys.
struct Heads {
    // [dim]
    const u16 *weight;
    // [rows, count, dim]: the norm's input. The forward pass writes it, unless its `start` is null.
    Bf16s unnormed;
    // The first column in a row of `x`, and the number of heads.
    i64 column, count;
};

struct Pass {
    // [rows, pitch]: the projection, or the gradient of the result.
    Bf16s x;
    Heads queries, keys;
    // [rows, half / 4]
    const Four *cos, *sin;
    // [2, warps of a grid row, dim / 4]: each warp's part of the weight's gradient.
    Four *parts;
    // `dim` and `half` are multiples of 4, and all rows have fewer than 2^32 heads.
    i64 rows, pitch, dim, half;
    // Added to weights.
    float offset;
    float eps;
};

// The first element of a lane's `f`-th four.
DEVICE int element(int f) { return 4 * (threadIdx.x % WARP + f * WARP); }

DEVICE Four times_weight(const Pass &a, const Heads &heads, int at, Four x) {
    for (int i = 0; i < 4; i++) x.x[i] *= from_bf16(heads.weight[at + i]) + a.offset;
    return x;
}

// Four elements of a head after RoPE; `direction` -1 is the inverse rotation. `load` returns four unrotated elements.
template <class Load> DEVICE Four rotated(const Pass &a, i64 row, int at, float direction, Load load) {
    Four x = load(at);
    if (at >= 2 * a.half) return x;

    const bool first = at < a.half;
    const i64 angle = row * a.half + (first ? at : at - a.half);
    const Four other = load(first ? at + a.half : at - a.half);
    const Four cos = a.cos[angle / 4], sin = a.sin[angle / 4];
    for (int i = 0; i < 4; i++) x.x[i] = x.x[i] * cos.x[i] + (first ? -direction : direction) * other.x[i] * sin.x[i];
    return x;
}

DEVICE float dot(const Four &x, const Four &y) {
    float sum = 0;
    for (int i = 0; i < 4; i++) sum += x.x[i] * y.x[i];
    return sum;
}

// The mean over a head, given each lane's sum. No lane returns before all have read their elements.
DEVICE float mean(const Pass &a, float sum) {
    __syncwarp();
    return warp_reduce(sum, Sum()) / int(a.dim);
}

DEVICE i64 warp_of_grid() { return i64(blockIdx.x) * WARPS + threadIdx.x / WARP; }

// Calls `work` with the row, the elements in `x` and the offset in `unnormed` of each head that this warp takes.
template <class Work> DEVICE void each_head(const Pass &a, const Heads &heads, Work work) {
    for (i64 item = warp_of_grid(); item < a.rows * heads.count; item += i64(gridDim.x) * WARPS) {
        const i64 row = u32(item) / u32(heads.count);
        work(row, Bf16s{a.x.start + row * a.pitch + heads.column + (item - row * heads.count) * a.dim}, item * a.dim);
    }
}

}  // namespace qk_norm

KERNEL(qk_norm_forward, qk_norm::THREADS, qk_norm::Pass) {
    using namespace qk_norm;
    const Heads heads = blockIdx.y == 0 ? a.queries : a.keys;
    each_head(a, heads, [&](i64 row, Bf16s head, i64 saved) {
        const auto weighted = [&](int at) { return times_weight(a, heads, at, head.get_four(at)); };
        Four y[FOURS] = {};
        float squares = 0;
        UNROLL for (int f = 0; f < FOURS; f++) {
            if (element(f) >= a.dim) continue;
            const Four x = head.get_four(element(f));
            y[f] = rotated(a, row, element(f), 1, weighted);
            squares += dot(x, x);
            if (heads.unnormed.start) heads.unnormed.set_four(saved + element(f), x);
        }

        // The rotation is linear, so the norm's scale can come after it.
        const float scale = 1 / sqrtf(mean(a, squares) + a.eps);
        UNROLL for (int f = 0; f < FOURS; f++) {
            for (int i = 0; i < 4; i++) y[f].x[i] *= scale;
            if (element(f) < a.dim) head.set_four(element(f), y[f]);
        }
    });
}

KERNEL(qk_norm_backward, qk_norm::THREADS, qk_norm::Pass) {
    using namespace qk_norm;
    const Heads heads = blockIdx.y == 0 ? a.queries : a.keys;
    Four d_weight[FOURS] = {};
    each_head(a, heads, [&](i64 row, Bf16s head, i64 saved) {
        Four x[FOURS] = {}, d_y[FOURS] = {}, d_normed[FOURS] = {};
        float squares = 0, products = 0;
        UNROLL for (int f = 0; f < FOURS; f++) {
            if (element(f) >= a.dim) continue;
            x[f] = heads.unnormed.get_four(saved + element(f));
            d_y[f] = rotated(a, row, element(f), -1, [&](int at) { return head.get_four(at); });
            d_normed[f] = times_weight(a, heads, element(f), d_y[f]);
            squares += dot(x[f], x[f]);
            products += dot(d_normed[f], x[f]);
        }

        const float scale = 1 / sqrtf(mean(a, squares) + a.eps), along = mean(a, products) * scale;
        UNROLL for (int f = 0; f < FOURS; f++) {
            Four d_x;
            for (int i = 0; i < 4; i++) {
                const float normed = x[f].x[i] * scale;
                d_x.x[i] = (d_normed[f].x[i] - normed * along) * scale;
                d_weight[f].x[i] += d_y[f].x[i] * normed;
            }
            if (element(f) < a.dim) head.set_four(element(f), d_x);
        }
    });

    Four *part = a.parts + (i64(blockIdx.y) * gridDim.x * WARPS + warp_of_grid()) * a.dim / 4;
    UNROLL for (int f = 0; f < FOURS; f++)
        if (element(f) < a.dim) part[element(f) / 4] = d_weight[f];
}
