// See allocator.h.
#include "allocator.h"

#include <c10/cuda/CUDACachingAllocator.h>

#include "card.h"

namespace dry::allocator {

Statistics read() {
    if (card::in_use() < 0) return {};
    constexpr auto ALL_POOLS = size_t(c10::CachingAllocator::StatType::AGGREGATE);
    const auto stats = c10::getDeviceAllocator(c10::kCUDA)->getDeviceStats(card::in_use());
    return {
        .allocated = stats.allocated_bytes[ALL_POOLS].current,
        .peak_allocated = stats.allocated_bytes[ALL_POOLS].peak,
        .peak_reserved = stats.reserved_bytes[ALL_POOLS].peak,
        .retries = stats.num_alloc_retries,
        .failures = stats.num_ooms,
    };
}

Statistics read_and_reset_peaks() {
    const Statistics statistics = read();
    if (card::in_use() >= 0) c10::getDeviceAllocator(c10::kCUDA)->resetPeakStats(card::in_use());
    return statistics;
}

void observe_default_pool(void (*observer)(void *stream, size_t bytes)) {
    using namespace c10::cuda::CUDACachingAllocator;
    auto *caching = static_cast<CUDAAllocator *>(c10::getDeviceAllocator(c10::kCUDA));
    caching->attachAllocatorTraceTracker([observer](const TraceEntry &entry) {
        if (entry.action_ == TraceEntry::ALLOC && entry.mempool_ == c10::MempoolId_t{}) observer(entry.stream_, entry.size_);
    });
}

}  // namespace dry::allocator
