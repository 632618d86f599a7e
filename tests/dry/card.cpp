// See card.h.
#include "card.h"

#include <cuda.h>
#include <sys/mman.h>

#include <atomic>
#include <cstdint>
#include <cstdlib>
#include <map>
#include <mutex>

#include "log.h"

namespace dry {

std::string setting(const char *name) {
    const char *text = std::getenv(name);
    return text ? text : "";
}

long setting(const char *name, long fallback) {
    const std::string text = setting(name);
    return text.empty() ? fallback : std::stol(text);
}

void *new_handle() {
    // libtorch takes a stream with an odd address for one of its own.
    constexpr uintptr_t STRIDE = 16;
    static std::atomic<uintptr_t> next = 1 << 20;
    return reinterpret_cast<void *>(next += STRIDE);
}

namespace card {
namespace {

constexpr size_t MIB = 1 << 20;
// Memory of the CUDA context, which is outside libtorch's allocator.
constexpr size_t CONTEXT_BYTES = 500 * MIB;

std::atomic<size_t> taken = CONTEXT_BYTES;
std::atomic<int> allocating_gpu = -1;

std::mutex ranges_mutex;
// The start of each range of device addresses, by its end.
auto &ranges = *new std::map<const void *, const void *>;

// Limits that differ between compute capabilities, and the sizes of one card of each.
struct Architecture {
    int multiprocessors, threads_per_multiprocessor, blocks_per_multiprocessor, shared_kib_per_multiprocessor, l2_mib;
};

Architecture architecture() {
    switch (capability()) {
        case 75: return {40, 1024, 16, 64, 4};       // T4
        case 80: return {108, 2048, 32, 164, 40};    // A100
        case 86: return {82, 1536, 16, 100, 6};      // RTX 3090
        case 89: return {128, 1536, 24, 100, 72};    // RTX 4090
        case 90: return {132, 2048, 32, 228, 50};    // H100 SXM
        case 100: return {148, 2048, 32, 228, 126};  // B200
        case 120: return {170, 1536, 24, 100, 96};   // RTX 5090
    }
    log::unmodelled(("the limits of compute capability " + std::to_string(capability())).c_str());
    return {40, 1024, 16, 64, 4};
}

// Shared memory that the driver takes from every block, since Ampere.
int reserved_shared_bytes() { return capability() >= 80 ? 1024 : 0; }

}  // namespace

int count() { return setting("RLHF_DRY_GPUS", 1); }

std::string name() {
    const std::string name = setting("RLHF_DRY_NAME");
    return name.empty() ? "NVIDIA H100 80GB HBM3" : name;
}

int capability() {
    static const int value = setting("RLHF_DRY_CAPABILITY", 90);
    return value;
}

int attribute(int which) {
    switch (which) {
        case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_BLOCK:
        case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_X:
        case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Y: return 1024;
        case CU_DEVICE_ATTRIBUTE_MAX_BLOCK_DIM_Z: return 64;
        case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_X: return INT32_MAX;
        case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Y:
        case CU_DEVICE_ATTRIBUTE_MAX_GRID_DIM_Z: return 65535;
        case CU_DEVICE_ATTRIBUTE_WARP_SIZE: return 32;
        case CU_DEVICE_ATTRIBUTE_MAX_BLOCKS_PER_MULTIPROCESSOR: return architecture().blocks_per_multiprocessor;
        case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_BLOCK:
        case CU_DEVICE_ATTRIBUTE_MAX_REGISTERS_PER_MULTIPROCESSOR: return 65536;
        case CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT: return architecture().multiprocessors;
        case CU_DEVICE_ATTRIBUTE_MAX_THREADS_PER_MULTIPROCESSOR: return architecture().threads_per_multiprocessor;
        case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK: return 48 << 10;
        case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN:
            return (architecture().shared_kib_per_multiprocessor << 10) - reserved_shared_bytes();
        case CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_MULTIPROCESSOR: return architecture().shared_kib_per_multiprocessor << 10;
        case CU_DEVICE_ATTRIBUTE_RESERVED_SHARED_MEMORY_PER_BLOCK: return reserved_shared_bytes();
        case CU_DEVICE_ATTRIBUTE_L2_CACHE_SIZE: return architecture().l2_mib * MIB;
        case CU_DEVICE_ATTRIBUTE_MULTICAST_SUPPORTED: return capability() == 90 || capability() == 100;
        case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR: return capability() / 10;
        case CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR: return capability() % 10;
        case CU_DEVICE_ATTRIBUTE_COMPUTE_MODE: return CU_COMPUTEMODE_DEFAULT;
        // GeForce cards have no GPUDirect RDMA.
        case CU_DEVICE_ATTRIBUTE_GPU_DIRECT_RDMA_WITH_CUDA_VMM_SUPPORTED: return name().find("GeForce") == std::string::npos;
        case CU_DEVICE_ATTRIBUTE_INTEGRATED: return 0;
        case CU_DEVICE_ATTRIBUTE_MEMORY_POOLS_SUPPORTED:
        case CU_DEVICE_ATTRIBUTE_UNIFIED_ADDRESSING:
        case CU_DEVICE_ATTRIBUTE_VIRTUAL_MEMORY_MANAGEMENT_SUPPORTED: return 1;
    }
    log::unmodelled(("device attribute " + std::to_string(which)).c_str());
    return 0;
}

int &current() {
    static thread_local int ordinal = 0;
    return ordinal;
}

int in_use() { return allocating_gpu; }

size_t total_bytes() {
    static const size_t value = setting("RLHF_DRY_FREE_MIB", 81008) * MIB;
    return value;
}

size_t free_bytes() { return total_bytes() - taken; }

bool take(size_t bytes) {
    allocating_gpu = current();
    size_t before = taken;
    do {
        if (bytes > total_bytes() - before) return false;
    } while (!taken.compare_exchange_weak(before, before + bytes));
    return true;
}

void give_back(size_t bytes) { taken -= bytes; }

void *reserve_addresses(size_t bytes) {
    // A page is more than the 512 bytes to which libtorch aligns its blocks.
    void *start = mmap(nullptr, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    if (start == MAP_FAILED) return nullptr;
    const std::lock_guard lock(ranges_mutex);
    ranges[static_cast<char *>(start) + bytes] = start;
    return start;
}

void release_addresses(void *start, size_t bytes) {
    const std::lock_guard lock(ranges_mutex);
    ranges.erase(static_cast<char *>(start) + bytes);
    munmap(start, bytes);
}

bool is_reserved(const void *address) {
    const std::lock_guard lock(ranges_mutex);
    const auto range = ranges.upper_bound(address);
    return range != ranges.end() && range->second <= address;
}

}  // namespace card
}  // namespace dry
