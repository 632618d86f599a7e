// Fused QK norm, RoPE and KV cache write, between the QKV projection and attention. A warp takes one head of a row.
#include "../cuda/device.h"

namespace rotary {

constexpr int THREADS = 128, WARPS = THREADS / WARP;

// A row's slot mapping at step 0; every step advances it by one position.
struct Place {
    // Position in the sequence.
    i64 position;
    // Cache offset of the first head, and the head stride: 0 for an idle row.
    i64 element, head;
    // Steps left on the current page, and the first head's offset on the next page.
    i64 left, later;
};

struct Norm {
    // [dim]; no norm if its `start` is null.
    Floats weight;
    // Added to weights.
    float offset;
    float eps;
};

struct Store {
    // [rows]
    const Place *places;
    StepCounter step;
    // [rows, heads + 2 kv_heads, dim]
    Floats qkv;
    // [rows, heads, dim]
    Floats queries;
    KvPointers cached;
    Norm query_norm, key_norm;
    // [positions, rotary_dim]: cosines, then sines.
    const float *angles;
    // Rotated elements per head.
    i64 rotary_dim;
    i64 heads, kv_heads, dim;
};

DEVICE void copy(const Floats &from, const Floats &to, i64 dim) {
    for (i64 d = threadIdx.x % WARP; d < dim; d += WARP) to.set(d, from.get(d));
}

// QK norm and RoPE of one head. Element d pairs with the one rotary_dim / 2 away.
DEVICE void norm_and_rotate(const Store &a, const Norm &norm, i64 position, const Floats &from, const Floats &to) {
    const int lane = threadIdx.x % WARP;
    float scale = 1;
    if (norm.weight.start) {
        float sum = 0;
        for (i64 d = lane; d < a.dim; d += WARP) sum += from.get(d) * from.get(d);
        scale = 1 / sqrtf(warp_reduce(sum, Sum()) / a.dim + norm.eps);
    }
    const auto element = [&](i64 d) {
        return norm.weight.start ? from.get(d) * scale * (norm.weight.get(d) + norm.offset) : from.get(d);
    };

    const float *cosines = a.angles + position * a.rotary_dim, *sines = cosines + a.rotary_dim / 2;
    for (i64 d = lane; d < a.dim; d += WARP) {
        float x = element(d);
        if (d < a.rotary_dim) {
            const bool first = d < a.rotary_dim / 2;
            const i64 angle = first ? d : d - a.rotary_dim / 2;
            const float other = element(first ? d + a.rotary_dim / 2 : angle) * sines[angle];
            x = x * cosines[angle] + (first ? -other : other);
        }
        to.set(d, x);
    }
}

struct Rotate {
    // [rows, pitch]
    Floats x;
    // [rows, half]
    const float *cos, *sin;
    i64 pitch, heads, width, half;
};

}  // namespace rotary

// Grid: rows along x; the blocks along y split a row's heads.
KERNEL(rotary_store, rotary::THREADS, rotary::Store) {
    using namespace rotary;
    const i64 row = blockIdx.x, all = a.heads + 2 * a.kv_heads;
    const i64 head = i64(blockIdx.y) * WARPS + threadIdx.x / WARP;
    if (head >= all || !a.step.is_active()) return;
    const i64 step = *a.step.done;
    const Place place = a.places[row];
    if (place.head == 0) return;

    const Floats from = a.qkv.from((row * all + head) * a.dim);
    // Cache offset of the row's first head.
    const i64 first = step < place.left ? place.element + step * a.dim : place.later + (step - place.left) * a.dim;
    if (head < a.heads) {
        const Floats to = a.queries.from((row * a.heads + head) * a.dim);
        norm_and_rotate(a, a.query_norm, place.position + step, from, to);
    } else if (head < a.heads + a.kv_heads) {
        const Floats to = a.cached.keys().from(first + (head - a.heads) * place.head);
        norm_and_rotate(a, a.key_norm, place.position + step, from, to);
    } else if (a.cached.values().start != a.cached.keys().start) {
        copy(from, a.cached.values().from(first + (head - a.heads - a.kv_heads) * place.head), a.dim);
    }
}

// RoPE alone and in place, for training. One block per row.
KERNEL(rotary_lines, rotary::THREADS, rotary::Rotate) {
    for (i64 h = threadIdx.x / WARP; h < a.heads; h += rotary::WARPS) {
        const Floats head = a.x.from(blockIdx.x * a.pitch + h * a.width);
        for (i64 i = threadIdx.x % WARP; i < a.half; i += WARP) {
            const float c = a.cos[blockIdx.x * a.half + i], s = a.sin[blockIdx.x * a.half + i];
            const float first = head.get(i), second = head.get(i + a.half);
            head.set(i, first * c - second * s);
            head.set(i + a.half, second * c + first * s);
        }
    }
}
