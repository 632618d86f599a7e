// What stands between the projection to queries, keys and values and attention: norms of heads, rotation, and the places
// in the cache. A warp has a head of a row.
#include "../cuda/device.h"

namespace rotary {

constexpr int THREADS = 128, WARPS = THREADS / WARP;

// Where a row stands at step 0; every step moves it one position on.
struct Place {
    // In the sequence.
    i64 position;
    // Of its first head in the cache, and how far it is to the next head: 0 for a row that is idle.
    i64 element, head;
    // Steps that are left on its page, and where its first head is on the next.
    i64 left, later;
};

struct Norm {
    // [dim]; nowhere if `start` is null.
    Floats weight;
    // Added to weights.
    float offset;
    float eps;
};

struct Store {
    // [rows]
    const Place *places;
    Step step;
    // [rows, heads + 2 kv_heads, dim]
    Floats qkv;
    // [rows, heads, dim]
    Floats queries;
    Cached cached;
    Norm query_norm, key_norm;
    // [positions, turned]: cosines, then sines.
    const float *angles;
    // Elements of a head that turn.
    i64 turned;
    i64 heads, kv_heads, dim;
};

DEVICE void copy(const Floats &from, const Floats &to, i64 dim) {
    for (i64 d = threadIdx.x % WARP; d < dim; d += WARP) to.set(d, from.get(d));
}

// Element d turns with the one half of the turned elements away.
DEVICE void turn(const Store &a, const Norm &norm, i64 position, const Floats &from, const Floats &to) {
    const int lane = threadIdx.x % WARP;
    float scale = 1;
    if (norm.weight.start) {
        float sum = 0;
        for (i64 d = lane; d < a.dim; d += WARP) sum += from.get(d) * from.get(d);
        scale = 1 / sqrtf(across_warp(sum, Sum()) / a.dim + norm.eps);
    }
    const auto element = [&](i64 d) {
        return norm.weight.start ? from.get(d) * scale * (norm.weight.get(d) + norm.offset) : from.get(d);
    };
    const float *cosines = a.angles + position * a.turned, *sines = cosines + a.turned / 2;
    for (i64 d = lane; d < a.dim; d += WARP) {
        float x = element(d);
        if (d < a.turned) {
            const bool first = d < a.turned / 2;
            const i64 angle = first ? d : d - a.turned / 2;
            const float other = element(first ? d + a.turned / 2 : angle) * sines[angle];
            x = x * cosines[angle] + (first ? -other : other);
        }
        to.set(d, x);
    }
}

struct Lines {
    // [lines, pitch]
    Floats x;
    // [lines, half]
    const float *cos, *sin;
    i64 pitch, heads, width, half;
};

}  // namespace rotary

// Blocks along the second axis share the heads of a row.
KERNEL(rotary_store, rotary::THREADS, rotary::Store) {
    using namespace rotary;
    const i64 row = blockIdx.x, all = a.heads + 2 * a.kv_heads;
    const i64 head = i64(blockIdx.y) * WARPS + threadIdx.x / WARP;
    if (head >= all || !a.step.is_there()) return;
    const i64 step = *a.step.done;
    const Place place = a.places[row];
    if (place.head == 0) return;
    const Floats from = a.qkv.from((row * all + head) * a.dim);
    // In the cache, where the row's first head is.
    const i64 first = step < place.left ? place.element + step * a.dim : place.later + (step - place.left) * a.dim;
    if (head < a.heads) {
        const Floats to = a.queries.from((row * a.heads + head) * a.dim);
        turn(a, a.query_norm, place.position + step, from, to);
    } else if (head < a.heads + a.kv_heads) {
        const Floats to = a.cached.keys().from(first + (head - a.heads) * place.head);
        turn(a, a.key_norm, place.position + step, from, to);
    } else {
        copy(from, a.cached.values().from(first + (head - a.heads - a.kv_heads) * place.head), a.dim);
    }
}

// The rotation alone and in place, for training. A block has a line.
KERNEL(rotary_lines, rotary::THREADS, rotary::Lines) {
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
