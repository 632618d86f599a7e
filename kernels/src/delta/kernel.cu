// Recurrent gated DeltaNet, as in `recurrent.rs`. A block takes one head of a sequence, a thread some columns of its state.
#include "../cuda/device.h"

namespace delta {

constexpr int THREADS = 128, WIDEST = 256, SQUARE = 128;

struct Advance {
    // [rows, width] and [rows, heads, value_dim]
    Floats projected, out;
    Floats factors, log_rate, bias, norm;
    // [rows, 2]: the address of the sequence's state, and its number of rows from this one on.
    const i64 *runs;
    // Heads of earlier layers.
    i64 before;
    i64 key_heads, heads, key_dim, value_dim, taps;
    float unit_eps, eps;
    // Whether the output's gate is σ(x) rather than SiLU's x · σ(x).
    i64 has_sigmoid_gate;
};

DEVICE float sigmoid(float x) { return 1 / (1 + exponential(min_of(-x, 88.0f))); }

// A token's update of a column of a head's state.
struct Update {
    const float *q, *k;
    // The decay, β, and the inverse norm of the key.
    float decay, beta, of_k;

    DEVICE float written(float value, float known) const { return beta * (value - decay * known * of_k) * of_k; }

    // Updates a column of `dk` elements that are `dv` apart, and returns its product with the query.
    DEVICE float in_memory(float *column, int dk, int dv, float value) const {
        float known = 0, read = 0;
        for (int i = 0; i < dk; i++) known = fmaf(column[i * dv], k[i], known);

        const float added = written(value, known);
        for (int i = 0; i < dk; i++) {
            const float s = fmaf(k[i], added, decay * column[i * dv]);
            column[i * dv] = s;
            read = fmaf(s, q[i], read);
        }
        return read;
    }

    // `in_memory` for Qwen's state of SQUARE x SQUARE, which is read once, with all loads in flight together. Lanes 16 apart hold a
    // half of the same column each.
    DEVICE float in_registers(float *column, float value) const {
        constexpr int HELD = SQUARE / 2;
        const int first = threadIdx.x / 16 % 2 * HELD;
        float held[HELD], known = 0, read = 0;
        column += first * SQUARE;
        UNROLL for (int i = 0; i < HELD; i++) held[i] = column[i * SQUARE];
        UNROLL for (int i = 0; i < HELD; i++) known = fmaf(held[i], k[first + i], known);

        const float added = written(value, known + __shfl_xor_sync(WHOLE_WARP, known, 16));
        UNROLL for (int i = 0; i < HELD; i++) {
            const float s = fmaf(k[first + i], added, decay * held[i]);
            column[i * SQUARE] = s;
            read = fmaf(s, q[first + i], read);
        }
        return read + __shfl_xor_sync(WHOLE_WARP, read, 16);
    }
};

}  // namespace delta

KERNEL(delta_advance, delta::THREADS, delta::Advance, 3) {
    using namespace delta;
    __shared__ float q[WIDEST], k[WIDEST], v[WIDEST];
    const i64 head = blockIdx.y, count = a.runs[2 * blockIdx.x + 1];
    const int dk = int(a.key_dim), dv = int(a.value_dim);
    const i64 keys = a.key_heads * dk, values = a.heads * dv, channels = 2 * keys + values;
    if (count == 0)
        for (i64 j = threadIdx.x; j < dv; j += THREADS) a.out.set(blockIdx.x * values + head * dv + j, 0);
    if (count <= 0) return;

    const i64 each = dk * dv + (a.taps - 1) * (2 * dk + dv), query = head / (a.heads / a.key_heads) * dk;
    float *state = reinterpret_cast<float *>(a.runs[2 * blockIdx.x]) + (a.before + head) * each;
    const auto squares = [&](const float *x, i64 len) {
        float sum = 0;
        for (i64 i = threadIdx.x; i < len; i += THREADS) sum += x[i] * x[i];
        return block_reduce<THREADS>(sum, 0.0f, Sum());
    };

    for (i64 row = blockIdx.x; row < blockIdx.x + count; row++) {
        const Floats x = a.projected.from(row * (channels + values + 2 * a.heads));
        for (int own = threadIdx.x; own < 2 * dk + dv; own += THREADS) {
            const i64 channel = own < 2 * dk ? own / dk * keys + query + own % dk : 2 * keys + head * dv + own - 2 * dk;
            float *earlier = state + dk * dv + own * (a.taps - 1);
            float later = x.get(channel), sum = later * a.factors.get((channel + 1) * a.taps - 1);
            for (i64 tap = a.taps - 2; tap >= 0; tap--) {
                const float held = earlier[tap];
                sum += held * a.factors.get(channel * a.taps + tap);
                earlier[tap] = later;
                later = held;
            }
            (own < dk ? q[own] : own < 2 * dk ? k[own - dk] : v[own - 2 * dk]) = sum * sigmoid(sum);
        }
        __syncthreads();

        const float of_q = 1 / sqrtf((squares(q, dk) + a.unit_eps) * dk), of_k = 1 / sqrtf(squares(k, dk) + a.unit_eps);
        const float beta = sigmoid(x.get(channels + values + head));
        const float strength = x.get(channels + values + a.heads + head) + a.bias.get(head);
        const float softplus = max_of(strength, 0.0f) + log1pf(exponential(-fabsf(strength)));
        const float decay = exponential(-exponential(a.log_rate.get(head)) * softplus);

        const Update update = {q, k, decay, beta, of_k};
        if (dk == SQUARE && dv == SQUARE) {
            // A warp takes its 32 columns in two halves.
            for (int half = 0; half < 2; half++) {
                const int j = threadIdx.x / WARP * WARP + 16 * half + threadIdx.x % 16;
                const float read = update.in_registers(state + j, v[j]);
                if (j == int(threadIdx.x)) v[j] = read * of_q;
            }
        } else {
            for (int j = threadIdx.x; j < dv; j += THREADS) v[j] = update.in_memory(state + j, dk, dv, v[j]) * of_q;
        }

        // Each thread reads only the columns that it wrote.
        const float inv_norm = 1 / sqrtf(squares(v, dv) / dv + a.eps);
        for (i64 j = threadIdx.x; j < dv; j += THREADS) {
            const float gate = x.get(channels + head * dv + j), factor = a.has_sigmoid_gate ? 1.0f : gate;
            a.out.set(row * values + head * dv + j, v[j] * inv_norm * a.norm.get(j) * factor * sigmoid(gate));
        }
        __syncthreads();
    }
}
