// The versions of NVIDIA's libraries, by which libtorch chooses kernels. `build` takes them from the wheel's headers.
#include <cuda_runtime_api.h>
#include <library_types.h>

#include "wheel_versions.h"

namespace {

constexpr int SUCCESS = 0;

int answer(int *out, int value) {
    *out = value;
    return SUCCESS;
}

}  // namespace

extern "C" {

size_t cublasLtGetVersion() { return CUBLAS_VERSION; }
size_t cudnnGetVersion() { return CUDNN_VERSION; }
// No header says which CUDA cuDNN was built with.
size_t cudnnGetCudartVersion() { return 13050; }

int cudnnGetProperty(libraryPropertyType part, int *value) {
    return answer(value, part == MAJOR_VERSION ? CUDNN_MAJOR : part == MINOR_VERSION ? CUDNN_MINOR : CUDNN_PATCHLEVEL);
}

int ncclGetVersion(int *version) { return answer(version, NCCL_VERSION_CODE); }
int nvmlSystemGetCudaDriverVersion_v2(int *version) { return cudaDriverGetVersion(version); }

void nvshmem_info_get_version(int *major, int *minor) {
    *major = NVSHMEM_MAJOR_VERSION;
    *minor = NVSHMEM_MINOR_VERSION;
}

}  // extern "C"
