// The driver's functions by which libtorch's symmetric memory shares a buffer between ranks, and binds it for multicast.
#include <cuda.h>
#include <fcntl.h>

namespace {

// The handle of an allocation is the size that it takes of this card.
constexpr CUmemGenericAllocationHandle NO_MEMORY = 0;

}  // namespace

extern "C" {

CUresult cuMemGetAllocationGranularity(size_t *bytes, const CUmemAllocationProp *, CUmemAllocationGranularity_flags) {
    *bytes = 2 << 20;
    return CUDA_SUCCESS;
}

// libtorch passes the descriptor to its peers over a socket, so it must be a real one.
CUresult cuMemExportToShareableHandle(void *shared, CUmemGenericAllocationHandle, CUmemAllocationHandleType type,
                                      unsigned long long) {
    if (type != CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR) return CUDA_ERROR_NOT_SUPPORTED;
    *static_cast<int *>(shared) = open("/dev/null", O_RDONLY | O_CLOEXEC);
    return CUDA_SUCCESS;
}

CUresult cuMemImportFromShareableHandle(CUmemGenericAllocationHandle *handle, void *descriptor, CUmemAllocationHandleType) {
    *handle = NO_MEMORY;
    return fcntl(reinterpret_cast<intptr_t>(descriptor), F_GETFD) < 0 ? CUDA_ERROR_INVALID_VALUE : CUDA_SUCCESS;
}

CUresult cuMulticastCreate(CUmemGenericAllocationHandle *handle, const CUmulticastObjectProp *) {
    *handle = NO_MEMORY;
    return CUDA_SUCCESS;
}

CUresult cuMulticastAddDevice(CUmemGenericAllocationHandle, CUdevice) { return CUDA_SUCCESS; }

CUresult cuMulticastBindMem(CUmemGenericAllocationHandle, size_t, CUmemGenericAllocationHandle, size_t, size_t,
                            unsigned long long) {
    return CUDA_SUCCESS;
}

// Only the release of waiting kernels calls this, for as long as a run takes to end. So it is not counted.
CUresult cuMemsetD32Async(CUdeviceptr, unsigned, size_t, CUstream) { return CUDA_SUCCESS; }

}  // extern "C"
