// See stream.h.
#include "stream.h"

#include <cuda.h>
#include <cxxabi.h>

#include <cstdlib>
#include <map>
#include <mutex>
#include <string>
#include <vector>

#include "allocator.h"
#include "answers.h"
#include "card.h"
#include "draws.h"
#include "overlap.h"

namespace dry::stream {

struct Graph {
    // What one launch of the graph counts for.
    log::Counts counts = {.launches = 1};
    std::vector<log::Exchange> exchanges;
};

namespace {

std::mutex mutex;
auto &captures = *new std::map<Stream, Graph>;

std::string readable_name(const char *mangled) {
    constexpr size_t LONGEST = 160;
    char *demangled = abi::__cxa_demangle(mangled, nullptr, nullptr, nullptr);
    const std::string name = demangled ? demangled : mangled;
    std::free(demangled);
    return name.substr(0, LONGEST);
}

std::string text_of(const std::array<unsigned, 3> &size) {
    return std::to_string(size[0]) + "x" + std::to_string(size[1]) + "x" + std::to_string(size[2]);
}

bool is_within_limits(const Launch &launch) {
    size_t threads = 1;
    for (int axis = 0; axis < 3; axis++) {
        const unsigned most_blocks = card::attribute(CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_X + axis);
        const unsigned most_threads = card::attribute(CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_X + axis);
        if (launch.grid[axis] == 0 || launch.grid[axis] > most_blocks) return false;
        if (launch.block[axis] == 0 || launch.block[axis] > most_threads) return false;
        threads *= launch.block[axis];
    }
    return threads <= size_t(card::attribute(CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_BLOCK)) &&
           launch.dynamic_shared_bytes <= size_t(card::attribute(CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN));
}

void forbid_in_capture(Stream stream, const char *what) {
    if (is_capturing(stream)) log::violation(std::string(what) + " during a CUDA graph capture");
}

// A graph would keep the address of such a block, and the allocator would hand it out again.
void check_allocation(void *stream, size_t bytes) {
    if (!is_capturing(stream)) return;
    log::violation(std::to_string(bytes) + " bytes allocated outside a private pool during a CUDA graph capture");
}

}  // namespace

void launch(Stream stream, const Launch &launch) {
    if (!is_within_limits(launch)) {
        log::violation("launch beyond the card's limits: grid " + text_of(launch.grid) + ", block " + text_of(launch.block) +
                       ", " + std::to_string(launch.dynamic_shared_bytes) + " bytes of shared memory, kernel " +
                       readable_name(launch.kernel));
    }
    queue(stream);
    if (overlap::is_product(launch.kernel) && !is_capturing(stream)) {
        overlap::product(stream);
        log::end_idleness();
    }
}

void queue(Stream stream, double gemm_flops, const std::optional<log::Exchange> &exchange) {
    if (gemm_flops > 0 && !is_capturing(stream)) overlap::product(stream);
    log::Counts counts = {.nccl_calls = exchange ? 1 : 0, .gemm_flops = gemm_flops};
    const std::lock_guard lock(mutex);
    if (const auto capture = captures.find(stream); capture != captures.end()) {
        Graph &graph = capture->second;
        counts.graph_nodes = 1;
        graph.counts += counts;
        if (exchange) graph.exchanges.push_back(*exchange);
        return;
    }
    counts.launches = 1;
    log::count(counts);
    if (exchange) log::exchange(*exchange);
}

void copy_to_device(Stream stream, void *device, const void *host, size_t bytes) {
    forbid_in_capture(stream, "copy from the host");
    log::count({.bytes_to_device = int64_t(bytes)});
    draws::observe_upload(device, host, bytes);
}

void copy_to_host(Stream stream, void *host, const void *device, size_t bytes) {
    forbid_in_capture(stream, "copy to the host");
    log::count({.bytes_to_host = int64_t(bytes)});
    answers::fill(host, device, bytes);
}

void synchronize(Stream stream) {
    forbid_in_capture(stream, "host sync");
    log::count({.syncs = 1});
    overlap::host_sync();
}

void synchronize_device() {
    const std::lock_guard lock(mutex);
    if (!captures.empty()) log::violation("device sync during a CUDA graph capture");
    log::count({.syncs = 1});
    overlap::host_sync();
}

bool is_capturing(Stream stream) {
    const std::lock_guard lock(mutex);
    return captures.contains(stream);
}

void begin_capture(Stream stream) {
    static std::once_flag first;
    std::call_once(first, allocator::observe_default_pool, check_allocation);
    const std::lock_guard lock(mutex);
    captures[stream] = {};
}

Graph *end_capture(Stream stream) {
    const std::lock_guard lock(mutex);
    const auto capture = captures.extract(stream);
    if (!capture) return nullptr;
    log::count({.captures = 1});
    return clone(&capture.mapped());
}

Graph *clone(const Graph *graph) { return new Graph(*graph); }

void destroy(Graph *graph) { delete graph; }

void launch(const Graph *graph) {
    log::count(graph->counts);
    for (const log::Exchange &exchange : graph->exchanges) log::exchange(exchange);
}

}  // namespace dry::stream
