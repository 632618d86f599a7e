// SwiGLU, GeGLU and plain activations, forward and backward. They match `math.rs` operation by operation.
#include "../cuda/device.h"

namespace activation {

constexpr int THREADS = 256;

enum Activation : u64 { SILU = 0, GELU = 1, GELU_TANH = 2 };

struct Gated {
    // [rows, 2 * width]: the gate half, then the up half.
    Floats x;
    // [rows, width]
    Floats out;
    i64 width;
    u64 activation;
};

struct Apply {
    Floats x;
    i64 count;
    u64 activation;
};

struct Backward {
    // [rows, halves * width]
    Floats x, d_x;
    // [rows, width]: the output's gradient on entry, the recomputed output on return.
    Floats out;
    i64 width;
    u64 activation;
    // 2 with a gate, else 1.
    i64 halves;
};

// x / (1 + e^-u). Past 80 the sigmoid is 0 or 1.
DEVICE float sigmoid_times(float x, float u) {
    return x / (1 + exponential(-min_of(max_of(u, -80.0f), 80.0f)));
}

DEVICE float activate(u64 activation, float x) {
    switch (activation) {
        case SILU: return sigmoid_times(x, x);
        case GELU: return 0.5f * x * (1 + erff(x * 0.70710678f));
        default: return sigmoid_times(x, 1.595769f * (x + 0.044715f * x * x * x));
    }
}

DEVICE float derivative(u64 activation, float x) {
    if (activation == GELU) return 0.5f * (1 + erff(x * 0.70710678f)) + x * 0.39894228f * exponential(-0.5f * x * x);
    const bool silu = activation == SILU;
    const float sigmoid = sigmoid_times(1, silu ? x : 1.595769f * (x + 0.044715f * x * x * x));
    return sigmoid * (1 + x * (1 - sigmoid) * (silu ? 1 : 1.595769f * (1 + 3 * 0.044715f * x * x)));
}

}  // namespace activation

// Grid: rows along x; the blocks along y split a row.
KERNEL(activation_times, activation::THREADS, activation::Gated) {
    const Floats row = a.x.from(2 * blockIdx.x * a.width), out = a.out.from(blockIdx.x * a.width);
    const i64 at = 4 * (i64(blockIdx.y) * activation::THREADS + threadIdx.x), count = a.width - at;
    if (count <= 0) return;

    Four x = row.get_four(at, count);
    const Four up = row.from(a.width).get_four(at, count);
    for (int i = 0; i < 4; i++) x.x[i] = activation::activate(a.activation, x.x[i]) * up.x[i];
    out.set_four(at, count, x);
}

KERNEL(activation_apply, activation::THREADS, activation::Apply) {
    const i64 at = 4 * (i64(blockIdx.x) * activation::THREADS + threadIdx.x), count = a.count - at;
    if (count <= 0) return;

    Four x = a.x.get_four(at, count);
    for (int i = 0; i < 4; i++) x.x[i] = activation::activate(a.activation, x.x[i]);
    a.x.set_four(at, count, x);
}

KERNEL(activation_backward, activation::THREADS, activation::Backward) {
    const i64 row = blockIdx.x * a.width;
    const Floats x = a.x.from(a.halves * row), d_x = a.d_x.from(a.halves * row), out = a.out.from(row);
    const i64 at = 4 * (i64(blockIdx.y) * activation::THREADS + threadIdx.x), count = a.width - at;
    if (count <= 0) return;

    const Four gate = x.get_four(at, count), d_y = out.get_four(at, count);
    const Four up = a.halves == 2 ? x.from(a.width).get_four(at, count) : Four{{1, 1, 1, 1}};
    Four d_gate, d_up, y;
    for (int i = 0; i < 4; i++) {
        const float activated = activation::activate(a.activation, gate.x[i]);
        d_gate.x[i] = d_y.x[i] * activation::derivative(a.activation, gate.x[i]) * up.x[i];
        d_up.x[i] = d_y.x[i] * activated;
        y.x[i] = activated * up.x[i];
    }

    d_x.set_four(at, count, d_gate);
    if (a.halves == 2) d_x.from(a.width).set_four(at, count, d_up);
    out.set_four(at, count, y);
}
