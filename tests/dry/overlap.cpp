// See overlap.h. The functions of CUDA that order streams are defined here.
#include "overlap.h"

#include <cuda.h>
#include <cuda_runtime_api.h>

#include <algorithm>
#include <array>
#include <cstring>
#include <map>
#include <mutex>
#include <vector>

namespace dry::overlap {
namespace {

using stream::Stream;

// For each stream, the number of its collectives that are complete before some point.
using Clock = std::map<Stream, uint64_t>;

struct Collective {
    Stream stream;
    uint64_t number;
    int64_t bytes;
};

std::mutex mutex;
auto &streams = *new std::map<Stream, Clock>;
auto &events = *new std::map<const void *, Clock>;
auto &communicators = *new std::map<const void *, Clock>;
// Collectives since the last matrix product or host sync.
auto &recent = *new std::vector<Collective>;

void join(Clock &clock, const Clock &other) {
    for (const auto &[stream, number] : other) clock[stream] = std::max(clock[stream], number);
}

bool has_collectives(const void *communicator) {
    const std::lock_guard lock(mutex);
    return communicators.contains(communicator);
}

}  // namespace

int64_t bytes_of(size_t count, unsigned type) {
    constexpr std::array SIZES = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};
    return count * SIZES.at(type);
}

void collective(const void *communicator, Stream stream, int64_t bytes) {
    if (stream::is_capturing(stream)) return;
    log::count({.collective_bytes = bytes});

    const std::lock_guard lock(mutex);
    Clock &clock = streams[stream];
    join(clock, communicators[communicator]);
    recent.push_back({stream, ++clock[stream], bytes});
    communicators[communicator] = clock;
}

void send(const void *communicator, Stream stream, int64_t bytes) {
    if (has_collectives(communicator)) collective(communicator, stream, bytes);
}

bool is_product(const char *kernel) {
    constexpr std::array WORDS = {"grouped_forward", "grouped_backward", "GemmUniversal", "flash_fwd", "flash_bwd_dq", "fmha_"};
    return std::ranges::any_of(WORDS, [&](const char *word) { return std::strstr(kernel, word); });
}

void product(Stream stream) {
    const std::lock_guard lock(mutex);
    for (const Collective &collective : recent) {
        if (streams[stream][collective.stream] < collective.number) log::count({.overlapped_bytes = collective.bytes});
    }
    recent.clear();
}

void host_sync() {
    const std::lock_guard lock(mutex);
    recent.clear();
}

}  // namespace dry::overlap

using namespace dry::overlap;

extern "C" {

CUresult cuEventRecord(CUevent event, CUstream stream) {
    const std::lock_guard lock(mutex);
    events[event] = streams[stream];
    return CUDA_SUCCESS;
}

CUresult cuStreamWaitEvent(CUstream stream, CUevent event, unsigned) {
    const std::lock_guard lock(mutex);
    join(streams[stream], events[event]);
    return CUDA_SUCCESS;
}

CUresult cuEventDestroy(CUevent event) {
    const std::lock_guard lock(mutex);
    events.erase(event);
    return CUDA_SUCCESS;
}

cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) { return cudaError_t(cuEventRecord(event, stream)); }
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) { return cudaEventRecord(event, stream); }
cudaError_t cudaEventDestroy(cudaEvent_t event) { return cudaError_t(cuEventDestroy(event)); }

cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned flags) {
    return cudaError_t(cuStreamWaitEvent(stream, event, flags));
}

}  // extern "C"
