// Top-k/top-p/min-p sampling, one block per row of logits. Filters and token order are those of `mod.rs`.
#include "../cuda/device.h"
#include "../philox/philox.h"

namespace sample {

constexpr int THREADS = 512;
// Segments of a row, whose sums locate a draw.
constexpr int SEGMENTS = 256;
constexpr int BINS = 1024;
// Tokens that a radix select keeps in shared memory at most.
constexpr int LISTED = 2048;
// Logits that a thread loads before it uses one.
constexpr int AHEAD = 8;

// Row of the logits; data row, sample and position at step 0, which key the draw; the range of its bans, and the
// position at which they end.
struct Request {
    i64 logits_row, row, sample, position, banned, banned_end, until;
    // The Philox key of its stream.
    u32 key[2];
};

// Consecutive banned tokens.
struct Ban {
    i64 from, to;
};

struct Draws {
    Floats logits;
    i64 vocabulary;
    // The draws, then all bans, ascending for each draw.
    const Request *requests;
    const Ban *bans;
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
};

// Sort key: by weight, then lower ids first; 0 for a weight of 0. A weight is at most 1, so 30 bits hold it.
DEVICE u64 rank_of(int token, float weight) { return weight > 0 ? u64(bits_of(weight)) << 30 | ((1 << 30) - 1 - token) : 0; }

DEVICE float weight_of(u64 rank) { return float_of(u32(rank >> 30)); }

// A factor that covers the rounding of `exponential`, which need not be monotonic in its last bits.
constexpr float MARGIN = 0.999f;

struct Row {
    Floats logits;
    int vocabulary, segment;
    const Ban *bans;
    int ban_count;
    // All tokens below it are allowed. Bans are usually EOS and the padding at the end of the vocabulary.
    int first_banned;
    // [SEGMENTS]: the largest allowed logit of each.
    const float *tops;
    float top, scale;

    DEVICE int start(int s) const { return min_of(s * segment, vocabulary); }

    DEVICE bool is_allowed(int token) const {
        if (token < first_banned) return true;
        int from = 0, to = ban_count;
        while (from < to) {
            const int middle = (from + to) / 2;
            if (token < bans[middle].from) to = middle;
            else if (token >= bans[middle].to) from = middle + 1;
            else return false;
        }
        return true;
    }

    DEVICE float weight(float logit) const { return exponential((logit - top) * scale); }

    // False if every allowed token of a segment weighs less than `least`.
    DEVICE bool may_reach(int s, float least) const { return weight(tops[s]) >= least * MARGIN; }

    // Loads the logits of tokens `at`, `at + WARP`…; -INFINITY from `to` on. The dtype is tested once, so that no branch lies
    // between the loads.
    DEVICE void load(float (&x)[AHEAD], int at, int to) const {
        if (logits.kind == F32) {
            UNROLL for (int i = 0; i < AHEAD; i++) x[i] = static_cast<const float *>(logits.start)[min_of(at + i * WARP, to - 1)];
        } else {
            u16 halves[AHEAD];
            UNROLL for (int i = 0; i < AHEAD; i++) halves[i] = static_cast<const u16 *>(logits.start)[min_of(at + i * WARP, to - 1)];
            UNROLL for (int i = 0; i < AHEAD; i++) x[i] = logits.kind == BF16 ? from_bf16(halves[i]) : from_f16(halves[i]);
        }
        UNROLL for (int i = 0; i < AHEAD; i++) x[i] = at + i * WARP < to ? x[i] : -INFINITY;
    }

    // Calls `each(token, logit)` for the allowed tokens of a segment, by one warp.
    template <class Each> DEVICE void each_allowed(int s, Each each) const {
        for (int at = start(s) + threadIdx.x % WARP, to = start(s + 1); at < to; at += AHEAD * WARP) {
            float x[AHEAD];
            load(x, at, to);
            UNROLL for (int i = 0; i < AHEAD; i++) {
                if (x[i] != -INFINITY && is_allowed(at + i * WARP)) each(at + i * WARP, x[i]);
            }
        }
    }
};

struct Partial {
    float top;
    double sum;
};

// Online softmax of a segment by one warp: the largest logit, and the sum of weights relative to it.
DEVICE Partial online_softmax(const Row &row, int s) {
    Partial part = {-INFINITY, 0};
    for (int at = row.start(s) + threadIdx.x % WARP, to = row.start(s + 1); at < to; at += AHEAD * WARP) {
        float x[AHEAD], top = part.top;
        row.load(x, at, to);
        for (int i = 0; i < AHEAD; i++) top = Max()(top, x[i]);
        if (top == -INFINITY) continue;
        part.sum *= exponential((part.top - top) * row.scale);
        for (int i = 0; i < AHEAD; i++) part.sum += exponential((x[i] - top) * row.scale);
        part.top = top;
    }

    const float top = warp_reduce(part.top, Max());
    if (part.top != -INFINITY) part.sum *= exponential((part.top - top) * row.scale);
    return {top, warp_reduce(part.sum, Sum())};
}

// The largest allowed logit of a segment, and the sum of the weights that rank at least `rank`; by one warp.
DEVICE Partial weigh(const Row &row, int s, u64 rank) {
    Partial part = {-INFINITY, 0};
    row.each_allowed(s, [&](int token, float logit) {
        const float weight = row.weight(logit);
        part.top = Max()(part.top, logit);
        if (rank_of(token, weight) >= rank) part.sum += weight;
    });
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

// The number and the total mass of tokens by ten bits of their rank. One bin in 33 is padding, since the lanes of `find_crossing`
// read 32 bins apart.
struct Histogram {
    struct Bin {
        u32 count, low, high;
    } bins[BINS + BINS / WARP];

    DEVICE void clear() {
        for (int i = threadIdx.x; i < BINS + BINS / WARP; i += THREADS) bins[i] = {};
    }

    // The mass is added in halves: a 64-bit atomic in shared memory is a compare-and-swap loop.
    DEVICE void add(int at, u64 mass) {
        Bin &bin = bins[at + at / WARP];
        atomicAdd(&bin.count, 1u);
        const u32 low = u32(mass), high = u32(mass >> 32) + (atomicAdd(&bin.low, low) > ~low);
        if (high) atomicAdd(&bin.high, high);
    }

    DEVICE double count(int at) const { return bins[at + at / WARP].count; }
    DEVICE double mass(int at) const { return double(u64(bins[at + at / WARP].high) << 32 | bins[at + at / WARP].low); }
};

// Radix select of the fewest top-ranked tokens whose count (top-k) or mass (top-p) reaches `need`; the caller knows that none of
// them weighs less than `least`. Each round finds ten more bits of the threshold rank. It reads the segments that may hold the
// threshold, until so few tokens share its bits that they are listed in shared memory. Masses are integers, so the summation
// order changes nothing; a weight of 1 / `unit` has mass 2^44, and `within` is the mass that `need` is a fraction of, negative for
// the whole row.
DEVICE Kept radix_select(const Row &row, bool counting, double need, float least, float unit, double within) {
    __shared__ Histogram histogram;
    __shared__ u64 listed[LISTED];
    __shared__ u32 list_len;
    const auto mass_of = [&](float weight) { return u64(weight * unit * float(u64(1) << 44)); };
    u64 rank = 0;
    double above = 0, heavier = 0, mass = 0;
    bool fits = false, is_listed = false;
    for (int shift = 50; shift >= 0; shift -= 10) {
        // Other warps may still read the bins of the last round, or of the last call.
        __syncthreads();
        histogram.clear();
        if (threadIdx.x == 0 && !is_listed) list_len = 0;
        __syncthreads();

        const auto count = [&](u64 own) {
            if (!own || own >> (shift + 10) != rank >> (shift + 10)) return;
            histogram.add(int(own >> shift & (BINS - 1)), mass_of(weight_of(own)));
            if (fits && !is_listed) listed[atomicAdd(&list_len, 1u)] = own;
        };
        const bool sums_row = shift == 50 && !counting && within < 0;
        u64 all = 0;
        if (is_listed) {
            for (u32 i = threadIdx.x; i < list_len; i += THREADS) count(listed[i]);
        } else {
            least = max_of(least, weight_of(rank));
            for (int s = threadIdx.x / WARP; s < SEGMENTS; s += THREADS / WARP) {
                if (!sums_row && !row.may_reach(s, least)) continue;
                row.each_allowed(s, [&](int token, float logit) {
                    const float weight = row.weight(logit);
                    if (sums_row) all += mass_of(weight);
                    if (weight >= least) count(rank_of(token, weight));
                });
            }
        }
        __syncthreads();
        is_listed = fits;

        const int lane = threadIdx.x % WARP;
        if (sums_row) within = double(block_reduce<THREADS>(all, u64(0), Sum()));
        if (shift == 50 && !counting) need *= within;
        const Crossing last = find_crossing(
            BINS, [&](int i) { return counting ? histogram.count(BINS - 1 - i) : histogram.mass(BINS - 1 - i); },
            [&](double sum) { return above + sum >= need; });
        if (last.at < 0) return {1, 0};
        const int bin = BINS - 1 - last.at;
        above += last.before;
        rank |= u64(bin) << shift;
        fits = histogram.count(bin) <= LISTED;

        if (shift >= 30) {
            double more = 0;
            for (int i = bin + 1 + lane; i < BINS; i += WARP) more += histogram.mass(i);
            heavier += warp_reduce(more, Sum());
        }

        if (shift == 30) {
            // All tokens in this bin have the same weight.
            const double alike = histogram.count(bin), each = histogram.mass(bin) / alike;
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

// A weight that at least `k` allowed tokens reach: that of the k-th largest of the segments' maxima, or 0.
DEVICE float top_k_bound(const Row &row, i64 k) {
    float bound = -INFINITY;
    if (threadIdx.x < SEGMENTS) {
        int reaching = 0;
        for (int s = 0; s < SEGMENTS; s++) reaching += row.tops[s] >= row.tops[threadIdx.x];
        if (reaching >= k) bound = row.tops[threadIdx.x];
    }
    return row.weight(block_reduce<THREADS>(bound, -INFINITY, Max())) * MARGIN;
}

}  // namespace sample

KERNEL(sample_rows, sample::THREADS, sample::Draws, 1) {
    using namespace sample;
    __shared__ float tops[SEGMENTS];
    __shared__ double sums[SEGMENTS];
    if (!a.step.is_active()) return;
    const i64 step = *a.step.done, place = step * gridDim.x + blockIdx.x;
    const Request &request = a.requests[blockIdx.x];

    // A skipped request is another rank's. Zeros leave that rank's results intact in a sum.
    if (request.logits_row < 0) {
        if (threadIdx.x == 0) {
            a.all_tokens[place] = 0;
            a.tokens[blockIdx.x] = 0;
            a.all_logps[place] = 0;
        }
        return;
    }

    const i64 position = request.position + step;
    const bool greedy = a.temperature <= 0;
    const double divisor = greedy ? 1 : a.temperature;
    Row row;
    row.logits = a.logits.from(request.logits_row * a.vocabulary);
    row.vocabulary = int(a.vocabulary);
    row.segment = (row.vocabulary + SEGMENTS * WARP - 1) / (SEGMENTS * WARP) * WARP;
    row.bans = a.bans + request.banned;
    row.ban_count = position < request.until ? int(request.banned_end - request.banned) : 0;
    row.first_banned = int(row.ban_count > 0 ? min_of(row.bans[0].from, a.vocabulary) : a.vocabulary);
    row.tops = tops;
    row.scale = float(1 / divisor);
    const int warp = threadIdx.x / WARP;

    for (int s = warp; s < SEGMENTS; s += THREADS / WARP) {
        const Partial found = row.start(s) < row.vocabulary ? online_softmax(row, s) : Partial{-INFINITY, 0};
        if (threadIdx.x % WARP == 0) tops[s] = found.top, sums[s] = found.sum;
    }
    __syncthreads();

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
    if (row.ban_count > 0) {
        const auto touched = [&](int from, int to) {
            if (to <= row.first_banned || from == to) return false;
            int some = 0;
            for (int i = threadIdx.x % WARP; i < row.ban_count; i += WARP) some |= row.bans[i].to > from && row.bans[i].from < to;
            return warp_reduce(some, max_of<int>) != 0;
        };
        for (int s = warp; s < SEGMENTS; s += THREADS / WARP) {
            if (!touched(row.start(s), row.start(s + 1))) continue;
            const Partial found = weigh(row, s, 1);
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
            if (at < a.vocabulary && row.logits.get(at) == top && row.is_allowed(int(at))) found = min_of(found, at);
        }
        token = block_reduce<THREADS>(found, a.vocabulary, min_of<i64>);
    } else if (!greedy && top != -INFINITY) {
        Kept kept = {1, -1};
        // The largest mass left is between 1 and 2 times 2^44, and a row has fewer than 2^18 times as much.
        const float heaviest = row.weight(top), unit = float_of((254 - (bits_of(heaviest) >> 23)) << 23);
        // All lighter tokens together have less than half of what top-p leaves out.
        const float negligible = min_of(float((1 - a.top_p) / 2 / row.vocabulary), 1.0f) * heaviest;

        // Top-k, then top-p among the tokens that it keeps.
        for (int filter = a.top_k > 0 ? 0 : 1; filter < (a.top_p < 1 ? 2 : 1); filter++) {
            const bool counting = filter == 0;
            const float least = counting ? top_k_bound(row, a.top_k) : max_of(negligible, weight_of(kept.rank));
            const Kept found = radix_select(row, counting, counting ? double(a.top_k) : a.top_p, least, unit, kept.mass);
            kept = {max_of(kept.rank, found.rank), found.mass};
        }
        kept.rank = max_of(kept.rank, u64(bits_of(float(a.min_p) * heaviest)) << 30);

        if (kept.rank > 1) {
            for (int s = warp; s < SEGMENTS; s += THREADS / WARP) {
                const bool reaches = row.start(s) < row.vocabulary && row.may_reach(s, weight_of(kept.rank));
                const double sum = reaches ? weigh(row, s, kept.rank).sum : 0;
                if (threadIdx.x % WARP == 0) sums[s] = sum;
            }
            __syncthreads();
        }

        const double open = block_reduce<THREADS>(has_segment ? sums[threadIdx.x] : 0.0, 0.0, Sum());
        const double target = philox::uniform(request.key, request.row, u32(request.sample), u32(position)) * open;
        const Crossing segment = find_crossing(
            SEGMENTS, [&](int s) { return sums[s]; }, [&](double sum) { return sum > target; });
        if (segment.at >= 0) {
            const int first = row.start(segment.at);
            const auto weight = [&](int i) {
                const int at = first + i;
                const float own = at < row.vocabulary && row.is_allowed(at) ? row.weight(row.logits.get(at)) : 0;
                return rank_of(at, own) >= kept.rank ? double(own) : 0.0;
            };
            const Crossing crossing =
                find_crossing(row.segment, weight, [&](double sum) { return segment.before + sum > target; });
            if (crossing.at >= 0) token = first + crossing.at;
        }
    }

    if (threadIdx.x == 0) {
        a.all_tokens[place] = token;
        a.tokens[blockIdx.x] = max_of(token, i64(0));
        if (token >= 0) a.all_logps[place] = float(double(row.logits.get(token) - row.top) / divisor - log(total));
    }
}
