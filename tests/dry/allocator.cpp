// See allocator.h.
#include "allocator.h"

#include <c10/core/CachingDeviceAllocator.h>

#include "card.h"

namespace dry::allocator {

Statistics read() {
    if (card::in_use() < 0) return {};
    constexpr auto ALL_POOLS = size_t(c10::CachingAllocator::StatType::AGGREGATE);
    const auto stats = c10::getDeviceAllocator(c10::kCUDA)->getDeviceStats(card::in_use());
    return {
        .peak_allocated = stats.allocated_bytes[ALL_POOLS].peak,
        .peak_reserved = stats.reserved_bytes[ALL_POOLS].peak,
        .allocations = stats.allocation[ALL_POOLS].allocated,
        .allocation_bytes = stats.allocated_bytes[ALL_POOLS].allocated,
        .retries = stats.num_alloc_retries,
        .failures = stats.num_ooms,
    };
}

Statistics read_and_reset_peaks() {
    const Statistics statistics = read();
    if (card::in_use() >= 0) c10::getDeviceAllocator(c10::kCUDA)->resetPeakStats(card::in_use());
    return statistics;
}

}  // namespace dry::allocator
