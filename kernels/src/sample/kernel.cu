// Top-k/top-p/min-p sampling, one block per row of logits. Filters and token order are those of `mod.rs`.
#include "../cuda/device.h"
#include "../philox/philox.h"

namespace sample {

constexpr int THREADS = 512;
// Segments of a row, whose sums locate a draw.
constexpr int SEGMENTS = 256;
constexpr int BINS = 1024;
// Logits that a thread loads before it uses one.
constexpr int AHEAD = 8;

// Row of the logits; data row, sample and position at step 0, which key the draw; the range of its banned tokens, and the
// position at which the ban ends.
struct Request {
    i64 logits_row, row, sample, position, banned, banned_end, until;
};

struct Draws {
    Floats logits;
    i64 vocabulary;
    // The draws, then all banned tokens, ascending for each draw.
    const Request *requests;
    const i64 *banned;
    // [requests]: a token's id; -1 if nothing is left to draw, and -2 - t if the logit of token t is NaN or infinite.
    i64 *tokens;
    // [steps, requests]: the history of those ids, and log-probabilities.
    i64 *all_tokens;
    float *all_logps;
    StepCounter step;
    // 0 is greedy: the first of the largest logits.
    double temperature;
    // 0, 1 and 0 disable these filters.
    i64 top_k;
    double top_p, min_p;
    u32 key[2];
};

struct Row {
    Floats logits;
    i64 vocabulary, segment;
    const i64 *banned;
    i64 bans;
    float top, scale;

    DEVICE bool is_allowed(i64 token) const {
        i64 from = 0, to = bans;
        while (from < to) {
            const i64 middle = (from + to) / 2;
            if (banned[middle] == token) return false;
            (banned[middle] < token ? from : to) = banned[middle] < token ? middle + 1 : middle;
        }
        return true;
    }

    DEVICE float weight(i64 token) const { return exponential((logits.get(token) - top) * scale); }

    // Sort key: by weight, then lower ids first; 0 if the token cannot be drawn. A weight is at most 1, so 30 bits hold it.
    DEVICE u64 rank(i64 token) const {
        const u32 bits = bits_of(weight(token));
        return bits && is_allowed(token) ? u64(bits) << 30 | ((1 << 30) - 1 - token) : 0;
    }
};

struct Partial {
    float top;
    double sum;
};

// Online softmax of a range of tokens by one warp: the largest logit, and the sum of weights relative to it.
DEVICE Partial online_softmax(const Row &row, i64 from, i64 to) {
    Partial part = {-INFINITY, 0};
    for (i64 at = from + threadIdx.x % WARP; at < to; at += AHEAD * WARP) {
        float x[AHEAD], top = part.top;
        for (int i = 0; i < AHEAD; i++) {
            x[i] = at + i * WARP < to ? row.logits.get(at + i * WARP) : -INFINITY;
            top = Max()(top, x[i]);
        }
        if (top == -INFINITY) continue;
        part.sum *= exponential((part.top - top) * row.scale);
        for (int i = 0; i < AHEAD; i++) part.sum += exponential((x[i] - top) * row.scale);
        part.top = top;
    }
    const float top = warp_reduce(part.top, Max());
    if (part.top != -INFINITY) part.sum *= exponential((part.top - top) * row.scale);
    return {top, warp_reduce(part.sum, Sum())};
}

// The largest allowed logit of a range, and the sum of the weights that rank at least `rank`; by one warp.
DEVICE Partial weigh(const Row &row, i64 from, i64 to, u64 rank) {
    Partial part = {-INFINITY, 0};
    for (i64 at = from + threadIdx.x % WARP; at < to; at += WARP) {
        if (row.is_allowed(at)) part.top = Max()(part.top, row.logits.get(at));
        if (row.rank(at) >= rank) part.sum += row.weight(at);
    }
    return {warp_reduce(part.top, Max()), warp_reduce(part.sum, Sum())};
}

struct Crossing {
    // Negative if all values are 0.
    int at;
    double before;
};

// Finds the first index at which the prefix sum of `count` values, a multiple of the warp size, `passes`; the last nonzero one
// if none does, or rounding hides it. Every warp gets the same result.
template <class Number, class Passes> DEVICE Crossing find_crossing(int count, Number number, Passes passes) {
    const int lane = threadIdx.x % WARP, each = count / WARP;
    double own = 0;
    for (int i = 0; i < each; i++) own += number(lane * each + i);
    double all = own;
    for (int by = 1; by < WARP; by *= 2) {
        const double others = __shfl_up_sync(WHOLE_WARP, all, by);
        if (lane >= by) all += others;
    }
    double sum = __shfl_up_sync(WHOLE_WARP, all, 1);
    if (lane == 0) sum = 0;
    const int passing = warp_reduce(own > 0 && passes(all) ? lane : WARP, min_of<int>);
    const int last = warp_reduce(own > 0 ? lane : -1, max_of<int>);
    if (last < 0) return {-1, 0};
    const int chosen = passing < WARP ? passing : last;
    int at = -1;
    double before = sum;
    if (lane == chosen) {
        for (int i = lane * each; i < (lane + 1) * each; i++) {
            const double next = number(i);
            if (next <= 0) continue;
            at = i;
            before = sum;
            sum += next;
            if (passes(sum)) break;
        }
    }
    return {__shfl_sync(WHOLE_WARP, at, chosen), __shfl_sync(WHOLE_WARP, before, chosen)};
}

// The tokens that rank at least `rank`, and their total weight.
struct Kept {
    u64 rank;
    double mass;
};

// Radix select of the fewest top-ranked tokens whose count (top-k) or mass (top-p) reaches `need`. Each round reads the row and
// finds ten more bits of the threshold rank. Masses are integers, so the summation order changes nothing; `unit` is the mass of
// weight 1, and `within` the mass that `need` is a fraction of, negative for the whole row.
DEVICE Kept radix_select(const Row &row, bool counting, double need, double unit, double within) {
    __shared__ u32 counts[BINS];
    __shared__ u64 masses[BINS];
    u64 rank = 0;
    double above = 0, heavier = 0, mass = 0;
    for (int shift = 50; shift >= 0; shift -= 10) {
        // Other warps may still read the bins of the last round, or of the last call.
        __syncthreads();
        for (int i = threadIdx.x; i < BINS; i += THREADS) counts[i] = 0, masses[i] = 0;
        __syncthreads();
        for (i64 token = threadIdx.x; token < row.vocabulary; token += THREADS) {
            const u64 own = row.rank(token);
            if (!own || own >> (shift + 10) != rank >> (shift + 10)) continue;
            atomicAdd(&counts[own >> shift & (BINS - 1)], 1u);
            atomicAdd(&masses[own >> shift & (BINS - 1)], u64(row.weight(token) * unit));
        }
        __syncthreads();
        const int lane = threadIdx.x % WARP;
        if (shift == 50 && !counting) {
            double all = 0;
            for (int i = lane; i < BINS; i += WARP) all += double(masses[i]);
            all = warp_reduce(all, Sum());
            need *= within < 0 ? all : within;
        }
        const Crossing last = find_crossing(
            BINS, [&](int i) { return counting ? double(counts[BINS - 1 - i]) : double(masses[BINS - 1 - i]); },
            [&](double sum) { return above + sum >= need; });
        if (last.at < 0) return {1, 0};
        const int bin = BINS - 1 - last.at;
        above += last.before;
        rank |= u64(bin) << shift;
        if (shift >= 30) {
            double more = 0;
            for (int i = bin + 1 + lane; i < BINS; i += WARP) more += double(masses[i]);
            heavier += warp_reduce(more, Sum());
        }
        if (shift == 30) {
            // All tokens in this bin have the same weight.
            const double alike = counts[bin], each = double(masses[bin]) / alike;
            const double wanted = counting ? need - above : each > 0 ? ceil((need - above) / each) : alike;
            const double taken = min_of(max_of(wanted, 1.0), alike);
            mass = heavier + taken * each;
            if (taken == alike) return {rank, mass};
            counting = true;
            need = taken;
            above = 0;
        }
    }
    return {rank, mass};
}

}  // namespace sample

KERNEL(sample_rows, sample::THREADS, sample::Draws) {
    using namespace sample;
    __shared__ float tops[SEGMENTS];
    __shared__ double sums[SEGMENTS];
    if (!a.step.is_active()) return;
    const i64 step = *a.step.done, place = step * gridDim.x + blockIdx.x;
    const Request request = a.requests[blockIdx.x];
    const i64 position = request.position + step;
    const bool greedy = a.temperature <= 0;
    const double divisor = greedy ? 1 : a.temperature;
    Row row;
    row.logits = a.logits.from(request.logits_row * a.vocabulary);
    row.vocabulary = a.vocabulary;
    row.segment = (a.vocabulary + SEGMENTS * WARP - 1) / (SEGMENTS * WARP) * WARP;
    row.banned = a.banned + request.banned;
    row.bans = position < request.until ? request.banned_end - request.banned : 0;
    row.scale = float(1 / divisor);
    const int warp = threadIdx.x / WARP;
    const auto each_segment = [&](auto part) {
        for (int s = warp; s < SEGMENTS; s += THREADS / WARP) {
            const i64 from = min_of(s * row.segment, a.vocabulary), to = min_of((s + 1) * row.segment, a.vocabulary);
            const Partial found = from < to ? part(from, to) : Partial{-INFINITY, 0};
            if (threadIdx.x % WARP == 0) tops[s] = found.top, sums[s] = found.sum;
        }
        __syncthreads();
    };

    each_segment([&](i64 from, i64 to) { return online_softmax(row, from, to); });
    const bool has_segment = threadIdx.x < SEGMENTS;
    row.top = block_reduce<THREADS>(has_segment ? tops[threadIdx.x] : -INFINITY, -INFINITY, Max());
    if (!(row.top < INFINITY && row.top > -INFINITY)) {
        i64 wrong = a.vocabulary;
        for (i64 token = threadIdx.x; token < a.vocabulary; token += THREADS) {
            const float x = row.logits.get(token);
            if (x != x || x == INFINITY) wrong = min_of(wrong, token);
        }
        wrong = block_reduce<THREADS>(wrong, a.vocabulary, min_of<i64>);
        if (threadIdx.x == 0) {
            a.all_tokens[place] = wrong < a.vocabulary ? -2 - wrong : -1;
            // The next step reads this token before the host sees the error.
            a.tokens[blockIdx.x] = 0;
        }
        return;
    }
    if (has_segment && tops[threadIdx.x] != -INFINITY) {
        sums[threadIdx.x] *= exponential((tops[threadIdx.x] - row.top) * row.scale);
    }
    const double total = block_reduce<THREADS>(has_segment ? sums[threadIdx.x] : 0.0, 0.0, Sum());

    // Segments with banned tokens are summed again without them.
    if (row.bans > 0) {
        const auto touched = [&](i64 from, i64 to) {
            i64 some = 0;
            for (i64 i = threadIdx.x % WARP; i < row.bans; i += WARP) {
                some |= row.banned[i] >= from && row.banned[i] < to;
            }
            return warp_reduce(some, max_of<i64>) != 0;
        };
        for (int s = warp; s < SEGMENTS; s += THREADS / WARP) {
            const i64 from = min_of(s * row.segment, a.vocabulary), to = min_of((s + 1) * row.segment, a.vocabulary);
            if (!touched(from, to)) continue;
            const Partial found = weigh(row, from, to, 1);
            if (threadIdx.x % WARP == 0) tops[s] = found.top, sums[s] = found.sum;
        }
        __syncthreads();
    }
    const float top = block_reduce<THREADS>(has_segment ? tops[threadIdx.x] : -INFINITY, -INFINITY, Max());

    i64 token = -1;
    if (greedy && top != -INFINITY) {
        const int none = SEGMENTS;
        const int first = block_reduce<THREADS>(has_segment && tops[threadIdx.x] == top ? int(threadIdx.x) : none, none,
                                                min_of<int>);
        i64 found = a.vocabulary;
        for (i64 i = threadIdx.x; i < row.segment; i += THREADS) {
            const i64 at = first * row.segment + i;
            if (at < a.vocabulary && row.logits.get(at) == top && row.is_allowed(at)) found = min_of(found, at);
        }
        token = block_reduce<THREADS>(found, a.vocabulary, min_of<i64>);
    } else if (!greedy && top != -INFINITY) {
        Kept kept = {1, -1};
        // The largest weight left is between 1 and 2 times 2^44 units, and a row has fewer than 2^18 times as much.
        const float heaviest = exponential((top - row.top) * row.scale);
        const u32 exponent = bits_of(heaviest) >> 23;
        const double unit = double(u64(1) << 44) * float_of((254 - exponent) << 23);
        if (a.top_k > 0) kept = radix_select(row, true, double(a.top_k), unit, -1);
        if (a.top_p < 1) {
            const u64 rank = radix_select(row, false, a.top_p, unit, kept.mass).rank;
            kept.rank = max_of(kept.rank, rank);
        }
        kept.rank = max_of(kept.rank, u64(bits_of(float(a.min_p) * heaviest)) << 30);
        if (kept.rank > 1) {
            each_segment([&](i64 from, i64 to) { return weigh(row, from, to, kept.rank); });
        }
        const double open = block_reduce<THREADS>(has_segment ? sums[threadIdx.x] : 0.0, 0.0, Sum());
        const double target = philox::uniform(a.key, request.row, u32(request.sample), u32(position)) * open;
        const Crossing segment = find_crossing(
            SEGMENTS, [&](int s) { return sums[s]; }, [&](double sum) { return sum > target; });
        if (segment.at >= 0) {
            const i64 first = segment.at * row.segment;
            const auto weight = [&](int i) {
                const i64 at = first + i;
                return at < a.vocabulary && row.rank(at) >= kept.rank ? double(row.weight(at)) : 0.0;
            };
            const Crossing crossing =
                find_crossing(int(row.segment), weight, [&](double sum) { return segment.before + sum > target; });
            if (crossing.at >= 0) token = first + crossing.at;
        }
    }
    if (threadIdx.x == 0) {
        a.all_tokens[place] = token;
        a.tokens[blockIdx.x] = max_of(token, i64(0));
        if (token >= 0) a.all_logps[place] = float(double(row.logits.get(token) - row.top) / divisor - log(total));
    }
}
