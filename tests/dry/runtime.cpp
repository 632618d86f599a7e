// CUDA's runtime API (libcudart), through which libtorch launches its kernels, copies and allocates.
#include <cuda_occupancy.h>
#include <cuda_runtime_api.h>
#include <dlfcn.h>

#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <mutex>
#include <unordered_map>

#include "card.h"
#include "floats.h"
#include "stream.h"

using namespace dry;

namespace {

// Arguments between `<<<` and `>>>`.
struct LaunchConfiguration {
    dim3 grid, block;
    size_t shared_bytes;
    cudaStream_t stream;
};

thread_local LaunchConfiguration pushed;

std::mutex mutex;
// Mangled names of kernels, by the address of their host stub.
auto &kernel_names = *new std::unordered_map<const void *, const char *>;
// Sizes of the blocks of `cudaMalloc`.
auto &block_sizes = *new std::unordered_map<void *, size_t>;

const char *name_of(const void *kernel) {
    const std::lock_guard lock(mutex);
    const auto entry = kernel_names.find(kernel);
    return entry == kernel_names.end() ? "unknown" : entry->second;
}

template <class T, class Value> cudaError_t answer(T *out, Value value) {
    if (out) *out = T(value);
    return cudaSuccess;
}

cudaStreamCaptureStatus capture_status(cudaStream_t stream) {
    return stream::is_capturing(stream) ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
}

}  // namespace

extern "C" {

// Kernels. The functions with two underscores are called by the code that nvcc generates.

void **__cudaRegisterFatBinary(void *) { return static_cast<void **>(new_handle()); }

void __cudaRegisterFunction(void **, const char *host_stub, char *, const char *name) {
    const std::lock_guard lock(mutex);
    kernel_names[host_stub] = name;
}

unsigned __cudaPushCallConfiguration(dim3 grid, dim3 block, size_t shared_bytes, cudaStream_t stream) {
    pushed = {grid, block, shared_bytes, stream};
    return 0;
}

cudaError_t __cudaPopCallConfiguration(dim3 *grid, dim3 *block, size_t *shared_bytes, cudaStream_t *stream) {
    *grid = pushed.grid;
    *block = pushed.block;
    *shared_bytes = pushed.shared_bytes;
    *stream = pushed.stream;
    return cudaSuccess;
}

cudaError_t __cudaGetKernel(const void **kernel, const void *host_stub) { return answer(kernel, host_stub); }

cudaError_t cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **, size_t shared_bytes, cudaStream_t stream) {
    stream::launch(stream, {name_of(kernel), {grid.x, grid.y, grid.z}, {block.x, block.y, block.z}, shared_bytes});
    return cudaSuccess;
}

cudaError_t __cudaLaunchKernel(const void *kernel, dim3 grid, dim3 block, void **arguments, size_t shared_bytes,
                               cudaStream_t stream) {
    return cudaLaunchKernel(kernel, grid, block, arguments, shared_bytes, stream);
}

cudaError_t cudaLaunchKernelExC(const cudaLaunchConfig_t *config, const void *kernel, void **arguments) {
    return cudaLaunchKernel(kernel, config->gridDim, config->blockDim, arguments, config->dynamicSmemBytes, config->stream);
}

cudaError_t cudaFuncGetAttributes(cudaFuncAttributes *attributes, const void *) {
    *attributes = {};
    // The wheel has no code for 8.9, which runs that of 8.6.
    attributes->ptxVersion = attributes->binaryVersion = card::capability() == 89 ? 86 : card::capability();
    attributes->maxThreadsPerBlock = card::attribute(cudaDevAttrMaxThreadsPerBlock);
    attributes->numRegs = 32;
    return cudaSuccess;
}

cudaError_t cudaFuncSetAttribute(const void *kernel, cudaFuncAttribute attribute, int value) {
    const int most_shared = card::attribute(cudaDevAttrMaxSharedMemoryPerBlockOptin);
    if (attribute != cudaFuncAttributeMaxDynamicSharedMemorySize || value <= most_shared) return cudaSuccess;
    log::violation(std::to_string(value) + " bytes of shared memory are beyond the card's limit, kernel " + name_of(kernel));
    return cudaErrorInvalidValue;
}

cudaError_t cudaOccupancyMaxActiveBlocksPerMultiprocessorWithFlags(int *blocks, const void *kernel, int threads,
                                                                   size_t shared_bytes, unsigned) {
    cudaFuncAttributes attributes;
    cudaFuncGetAttributes(&attributes, kernel);
    attributes.maxDynamicSharedSizeBytes = shared_bytes;

    static const cudaOccDeviceProp device = [] {
        cudaDeviceProp properties;
        cudaGetDeviceProperties(&properties, 0);
        return properties;
    }();
    const cudaOccFuncAttributes function = attributes;
    const cudaOccDeviceState state;
    cudaOccResult result;
    if (cudaOccMaxActiveBlocksPerMultiprocessor(&result, &device, &function, &state, threads, shared_bytes) != CUDA_OCC_SUCCESS) {
        return cudaErrorInvalidValue;
    }
    return answer(blocks, result.activeBlocksPerMultiprocessor);
}

// Devices.

cudaError_t cudaDriverGetVersion(int *version) { return answer(version, card::CUDA_13); }
cudaError_t cudaRuntimeGetVersion(int *version) { return answer(version, CUDART_VERSION); }
cudaError_t cudaGetDeviceCount(int *count) { return answer(count, card::count()); }
cudaError_t cudaGetDevice(int *ordinal) { return answer(ordinal, card::current()); }
cudaError_t cudaDeviceGetAttribute(int *value, cudaDeviceAttr which, int) { return answer(value, card::attribute(which)); }
const char *cudaGetErrorName(cudaError_t) { return "dryCardError"; }

const char *cudaGetErrorString(cudaError_t error) {
    return error == cudaErrorMemoryAllocation ? "out of memory" : "refused by the dry card";
}

cudaError_t cudaSetDevice(int ordinal) {
    return card::exists(ordinal) ? answer(&card::current(), ordinal) : cudaErrorInvalidDevice;
}

cudaError_t cudaGetDeviceProperties(cudaDeviceProp *properties, int) {
    // libtorch asks for them before its first tensor is on the device.
    floats::install();
    *properties = {};
    std::snprintf(properties->name, sizeof properties->name, "%s", card::name().c_str());
    properties->totalGlobalMem = card::total_bytes();
    properties->major = card::attribute(cudaDevAttrComputeCapabilityMajor);
    properties->minor = card::attribute(cudaDevAttrComputeCapabilityMinor);
    properties->warpSize = card::attribute(cudaDevAttrWarpSize);
    properties->maxThreadsPerBlock = card::attribute(cudaDevAttrMaxThreadsPerBlock);
    for (int axis = 0; axis < 3; axis++) {
        properties->maxThreadsDim[axis] = card::attribute(cudaDevAttrMaxBlockDimX + axis);
        properties->maxGridSize[axis] = card::attribute(cudaDevAttrMaxGridDimX + axis);
    }
    properties->multiProcessorCount = card::attribute(cudaDevAttrMultiProcessorCount);
    properties->maxThreadsPerMultiProcessor = card::attribute(cudaDevAttrMaxThreadsPerMultiProcessor);
    properties->maxBlocksPerMultiProcessor = card::attribute(cudaDevAttrMaxBlocksPerMultiprocessor);
    properties->sharedMemPerBlock = card::attribute(cudaDevAttrMaxSharedMemoryPerBlock);
    properties->sharedMemPerBlockOptin = card::attribute(cudaDevAttrMaxSharedMemoryPerBlockOptin);
    properties->sharedMemPerMultiprocessor = card::attribute(cudaDevAttrMaxSharedMemoryPerMultiprocessor);
    properties->reservedSharedMemPerBlock = card::attribute(cudaDevAttrReservedSharedMemoryPerBlock);
    properties->regsPerBlock = card::attribute(cudaDevAttrMaxRegistersPerBlock);
    properties->regsPerMultiprocessor = card::attribute(cudaDevAttrMaxRegistersPerMultiprocessor);
    properties->l2CacheSize = card::attribute(cudaDevAttrL2CacheSize);
    properties->unifiedAddressing = card::attribute(cudaDevAttrUnifiedAddressing);
    return cudaSuccess;
}

cudaError_t cudaGetDriverEntryPointByVersion(const char *name, void **function, unsigned, unsigned long long,
                                             cudaDriverEntryPointQueryResult *result) {
    static void *const driver = dlopen("libcuda.so.1", RTLD_NOW);
    *function = dlsym(driver, name);
    return answer(result, *function ? cudaDriverEntryPointSuccess : cudaDriverEntryPointSymbolNotFound);
}

// Memory.

cudaError_t cudaMalloc(void **block, size_t bytes) {
    if (!card::take(bytes)) return cudaErrorMemoryAllocation;
    *block = card::reserve_addresses(bytes);
    const std::lock_guard lock(mutex);
    block_sizes[*block] = bytes;
    return cudaSuccess;
}

cudaError_t cudaFree(void *block) {
    const std::lock_guard lock(mutex);
    if (const auto entry = block_sizes.extract(block)) {
        card::give_back(entry.mapped());
        card::release_addresses(block, entry.mapped());
    }
    return cudaSuccess;
}

cudaError_t cudaMemGetInfo(size_t *free, size_t *total) {
    *free = card::free_bytes();
    return answer(total, card::total_bytes());
}

cudaError_t cudaHostAlloc(void **block, size_t bytes, unsigned) {
    *block = std::calloc(bytes, 1);
    return *block ? cudaSuccess : cudaErrorMemoryAllocation;
}

cudaError_t cudaFreeHost(void *block) {
    std::free(block);
    return cudaSuccess;
}

cudaError_t cudaPointerGetAttributes(cudaPointerAttributes *attributes, const void *address) {
    const cudaMemoryType type = card::is_reserved(address) ? cudaMemoryTypeDevice : cudaMemoryTypeUnregistered;
    return answer(attributes, cudaPointerAttributes{.type = type, .device = card::current()});
}

cudaError_t cudaMemsetAsync(void *, int, size_t, cudaStream_t stream) {
    stream::queue(stream);
    return cudaSuccess;
}

cudaError_t cudaMemcpyAsync(void *to, const void *from, size_t bytes, cudaMemcpyKind kind, cudaStream_t stream) {
    switch (kind) {
        case cudaMemcpyHostToDevice: stream::copy_to_device(stream, to, from, bytes); break;
        case cudaMemcpyDeviceToHost: stream::copy_to_host(stream, to, from, bytes); break;
        case cudaMemcpyDeviceToDevice: stream::queue(stream); break;
        default: log::unmodelled("cudaMemcpyAsync without a direction");
    }
    return cudaSuccess;
}

cudaError_t cudaMemset(void *to, int value, size_t bytes) { return cudaMemsetAsync(to, value, bytes, nullptr); }

cudaError_t cudaMemcpy(void *to, const void *from, size_t bytes, cudaMemcpyKind kind) {
    cudaMemcpyAsync(to, from, bytes, kind, nullptr);
    return cudaStreamSynchronize(nullptr);
}

// Streams and events.

cudaError_t cudaStreamCreateWithPriority(cudaStream_t *stream, unsigned, int) { return answer(stream, new_handle()); }
cudaError_t cudaEventCreateWithFlags(cudaEvent_t *event, unsigned) { return answer(event, new_handle()); }

cudaError_t cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    *least = 0;
    return answer(greatest, -5);
}

cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
    stream::synchronize(stream);
    return cudaSuccess;
}

cudaError_t cudaEventSynchronize(cudaEvent_t) { return cudaStreamSynchronize(nullptr); }

cudaError_t cudaDeviceSynchronize() {
    stream::synchronize_device();
    return cudaSuccess;
}

cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus *status) {
    return answer(status, capture_status(stream));
}

cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus *status, unsigned long long *id,
                                     cudaGraph_t *, const cudaGraphNode_t **, const cudaGraphEdgeData **, size_t *) {
    *status = capture_status(stream);
    return answer(id, 1);
}

}  // extern "C"
