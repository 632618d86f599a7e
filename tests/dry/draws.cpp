// See draws.h.
#include "draws.h"

#include <algorithm>
#include <cmath>
#include <cstring>
#include <deque>
#include <mutex>
#include <numbers>
#include <optional>
#include <sstream>
#include <vector>

#include "card.h"
#include "log.h"

// The kernel's own `sample::Draws` and `sample::Request`, so that a change of its arguments reaches this file. The
// kernel itself is compiled away.
#include "../../kernels/src/cuda/device.h"
#undef KERNEL
#define KERNEL(name, threads, Arguments, ...) [[maybe_unused]] static void name(const Arguments a)
#include "../../kernels/src/sample/kernel.cu"

namespace dry::draws {
namespace {

using Tokens = std::vector<int64_t>;

// Standard deviation of the logarithm of a response's length: 1 % are more than six times as long as the mean.
constexpr double LENGTH_SIGMA = 1.0;
// A table of requests begins with its number of steps, which tells it from most other uploads.
constexpr int64_t MOST_STEPS = 1024;
constexpr size_t LARGEST_TABLE = 4 << 20;
constexpr size_t KEPT_UPLOADS = 256;

// What responses are made of.
struct Vocabulary {
    Tokens words;
    // Last tokens of a response, the end token included.
    std::vector<Tokens> endings;
    double mean_length;
};

struct Upload {
    const void *device;
    std::vector<int64_t> numbers;
};

// A launch whose tokens the host has not read yet.
struct Launch {
    sample::Draws arguments;
    size_t requests;
    // Copy of the table at `arguments.step.count`.
    std::vector<int64_t> table;

    template <class T> const T *on_host(const T *device) const {
        return reinterpret_cast<const T *>(table.data() + (reinterpret_cast<const i64 *>(device) - arguments.step.count));
    }
};

std::mutex mutex;
// Newest first.
auto &uploads = *new std::deque<Upload>;
auto &pending = *new std::optional<Launch>;

Tokens parse_tokens(const std::string &text) {
    std::istringstream numbers(text);
    Tokens tokens;
    for (int64_t token; numbers >> token;) tokens.push_back(token);
    return tokens;
}

Vocabulary read_vocabulary() {
    Vocabulary vocabulary = {parse_tokens(setting("RLHF_DRY_WORDS")), {}, double(setting("RLHF_DRY_MEAN_LENGTH", 256))};
    std::istringstream endings(setting("RLHF_DRY_ENDINGS"));
    for (std::string ending; std::getline(endings, ending, ',');) vocabulary.endings.push_back(parse_tokens(ending));
    if (vocabulary.words.empty()) vocabulary.words = {0};
    if (vocabulary.endings.empty()) vocabulary.endings = {{}};
    return vocabulary;
}

// In (0, 1).
double uniform(uint64_t hash) { return ((hash >> 12) + 0.5) / double(uint64_t(1) << 52); }

// Log-normal, by the Box-Muller transform.
int64_t length_of(uint64_t response, double mean) {
    const double radius = std::sqrt(-2 * std::log(uniform(mix(response, 1))));
    const double normal = radius * std::cos(2 * std::numbers::pi * uniform(mix(response, 2)));
    return std::ceil(mean * std::exp(LENGTH_SIGMA * normal - LENGTH_SIGMA * LENGTH_SIGMA / 2));
}

int64_t token_of(const Launch &launch, const sample::Request &request, int64_t step) {
    static const Vocabulary vocabulary = read_vocabulary();
    const uint64_t call = mix(request.key[0], request.key[1]);
    const uint64_t response = mix(mix(call, request.row), request.sample);
    const Tokens &ending = vocabulary.endings[mix(response, 0) % vocabulary.endings.size()];
    const int64_t length = std::max<int64_t>(length_of(response, vocabulary.mean_length), ending.size());
    const int64_t position = request.position + step;
    // A response that goes on, in another turn or because its end was banned, repeats its length.
    const size_t remaining = length - position % length;
    if (remaining <= ending.size()) {
        const int64_t token = ending[ending.size() - remaining];
        const sample::Ban *bans = launch.on_host(launch.arguments.bans);
        const auto covers = [&](const sample::Ban &ban) { return ban.from <= token && token < ban.to; };
        const bool is_banned = position < request.until && std::any_of(bans + request.banned, bans + request.banned_end, covers);
        if (!is_banned) return token;
    }
    return vocabulary.words[mix(mix(response, 3), position) % vocabulary.words.size()];
}

}  // namespace

void observe_upload(const void *device, const void *host, size_t bytes) {
    if (bytes < sizeof(int64_t) + sizeof(sample::Request) || bytes > LARGEST_TABLE || bytes % sizeof(int64_t) != 0) return;
    int64_t steps;
    std::memcpy(&steps, host, sizeof steps);
    if (steps < 1 || steps > MOST_STEPS) return;
    std::vector<int64_t> numbers(bytes / sizeof(int64_t));
    std::memcpy(numbers.data(), host, bytes);
    const std::lock_guard lock(mutex);
    uploads.push_front({device, std::move(numbers)});
    if (uploads.size() > KEPT_UPLOADS) uploads.pop_back();
}

void observe_launch(const void *arguments, size_t requests) {
    const auto &draws = *static_cast<const sample::Draws *>(arguments);
    const std::lock_guard lock(mutex);
    // The steps of a round share their table and their output.
    if (pending && pending->arguments.all_tokens == draws.all_tokens && pending->arguments.requests == draws.requests) return;
    const auto is_table = [&](const Upload &upload) { return upload.device == draws.step.count; };
    const auto table = std::find_if(uploads.begin(), uploads.end(), is_table);
    if (table == uploads.end()) {
        log::violation("the dry card has not seen the upload of the sampling kernel's requests");
        return;
    }
    pending = Launch{draws, requests, table->numbers};
}

void fill(std::span<int64_t> tokens, const void *device) {
    const std::lock_guard lock(mutex);
    if (!pending || pending->arguments.all_tokens != device) return;
    const sample::Request *requests = pending->on_host(pending->arguments.requests);
    for (size_t i = 0; i < tokens.size(); i++) {
        tokens[i] = token_of(*pending, requests[i % pending->requests], i / pending->requests);
    }
    pending.reset();
}

}  // namespace dry::draws
