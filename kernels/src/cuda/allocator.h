// The private pools of libtorch's CUDA caching allocator.
//
// `c10/cuda/CUDACachingAllocator.h` needs the CUDA toolkit's headers, which a build must not. So this class repeats the
// virtual functions of its `CUDAAllocator`, in their order, up to the last one that is called.
#pragma once

#include <functional>

#include <c10/core/CachingDeviceAllocator.h>
#include <torch/headeronly/version.h>

static_assert(TORCH_VERSION_MAJOR == 2 && TORCH_VERSION_MINOR <= 16, "compare this class with libtorch's CUDAAllocator");

struct CUstream_st;

struct CachingAllocator : c10::DeviceAllocator {
    // Placeholders, never called.
    virtual void raw_alloc() {}
    virtual void raw_alloc_with_stream() {}
    virtual void raw_delete() {}
    virtual void init() {}
    virtual void getMemoryFraction() {}
    virtual void setMemoryFraction() {}
    virtual void getExpandableSegmentSizes() {}
    virtual void enable() {}
    virtual void isEnabled() {}
    virtual void cacheInfo() {}
    virtual void getBaseAllocation() {}
    virtual void recordCudaStream() {}
    virtual void snapshot() {}

    // Serves allocations on the streams that `filter` accepts from the pool, and adds one to the pool's reference count.
    virtual void beginAllocateToPool(c10::DeviceIndex, c10::MempoolId_t, std::function<bool(CUstream_st *)> filter) = 0;
    virtual void endAllocateToPool(c10::DeviceIndex, c10::MempoolId_t) = 0;
    // Between these two calls, the allocator neither queries events nor frees memory, which would end a capture.
#if TORCH_VERSION_MINOR >= 13
    virtual void markCaptureBegin(c10::DeviceIndex) = 0;
    virtual void markCaptureEnd(c10::DeviceIndex) = 0;
#else
    // The two functions above imply them.
    void markCaptureBegin(c10::DeviceIndex) {}
    void markCaptureEnd(c10::DeviceIndex) {}
#endif
#if TORCH_VERSION_MINOR >= 16
    // A placeholder.
    virtual void isCaptureContext() {}
#endif
    // Drops a reference. A pool without any cannot be used again, and `emptyCache` frees its unused blocks.
    virtual void releasePool(c10::DeviceIndex, c10::MempoolId_t) = 0;
};
