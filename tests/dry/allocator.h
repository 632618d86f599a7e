// Statistics of libtorch's caching allocator.
//
// These functions take the allocator's lock, under which it calls the card. Call them with no lock of the card held.
#pragma once

#include <cstddef>
#include <cstdint>

namespace dry::allocator {

// All are zero until the process has allocated device memory.
struct Statistics {
    // Bytes in tensors now.
    int64_t allocated = 0;
    // Maximum of the bytes in tensors since the last `read_and_reset_peaks`.
    int64_t peak_allocated = 0;
    // Maximum of the bytes taken from the driver, cached blocks included.
    int64_t peak_reserved = 0;
    // Totals since the start: cache flushes to satisfy an allocation, and allocations that failed.
    int64_t retries = 0, failures = 0;
};

Statistics read();
Statistics read_and_reset_peaks();

// From now on, calls `observer` for every allocation outside the private pools.
void observe_default_pool(void (*observer)(void *stream, size_t bytes));

}  // namespace dry::allocator
