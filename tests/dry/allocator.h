// Statistics of libtorch's caching allocator.
//
// These functions take the allocator's lock, under which it calls the card. Call them with no lock of the card held.
#pragma once

#include <cstdint>

namespace dry::allocator {

// All are zero until the process has allocated device memory.
struct Statistics {
    // Maximum of the bytes in tensors since the last `read_and_reset_peaks`.
    int64_t peak_allocated = 0;
    // Maximum of the bytes taken from the driver, cached blocks included.
    int64_t peak_reserved = 0;
    // Totals since the start: allocations and their bytes, cache flushes to satisfy one, and allocations that failed.
    int64_t allocations = 0, allocation_bytes = 0, retries = 0, failures = 0;
};

Statistics read();
Statistics read_and_reset_peaks();

}  // namespace dry::allocator
