// cuBLAS and cuBLASLt: a matrix product is one launch and its floating-point operations.
//
// NVIDIA's headers need a package that the torch wheel does not bring, so the signatures are written out, up to the last
// argument that is read.
#include <cstdint>

#include "stream.h"

using namespace dry;

namespace {

constexpr int SUCCESS = 0;

struct Handle {
    stream::Stream stream = nullptr;
};

struct MatrixLayout {
    uint64_t rows, columns;
};

int gemm(const void *handle, int m, int n, int k, int batch) {
    stream::queue(static_cast<const Handle *>(handle)->stream, 2.0 * m * n * k * batch);
    return SUCCESS;
}

using Pointer = const void *;
using Type = int;
using Transposition = int;

}  // namespace

extern "C" {

int cublasCreate_v2(void **handle) {
    *handle = new Handle;
    return SUCCESS;
}

int cublasSetStream_v2(void *handle, stream::Stream stream) {
    static_cast<Handle *>(handle)->stream = stream;
    return SUCCESS;
}

int cublasGetMathMode(void *, int *mode) {
    *mode = 0;
    return SUCCESS;
}

int cublasGemmEx(void *handle, Transposition, Transposition, int m, int n, int k) { return gemm(handle, m, n, k, 1); }
int cublasSgemmEx(void *handle, Transposition, Transposition, int m, int n, int k) { return gemm(handle, m, n, k, 1); }
int cublasSgemm_v2(void *handle, Transposition, Transposition, int m, int n, int k) { return gemm(handle, m, n, k, 1); }
int cublasDgemm_v2(void *handle, Transposition, Transposition, int m, int n, int k) { return gemm(handle, m, n, k, 1); }
int cublasSgemv_v2(void *handle, Transposition, int m, int n) { return gemm(handle, m, 1, n, 1); }

int cublasSgemmStridedBatched(void *handle, Transposition, Transposition, int m, int n, int k, Pointer /*alpha*/,
                              Pointer /*a*/, int, int64_t, Pointer /*b*/, int, int64_t, Pointer /*beta*/,
                              Pointer /*c*/, int, int64_t, int batch) {
    return gemm(handle, m, n, k, batch);
}

int cublasGemmStridedBatchedEx(void *handle, Transposition, Transposition, int m, int n, int k, Pointer /*alpha*/,
                               Pointer /*a*/, Type, int, int64_t, Pointer /*b*/, Type, int, int64_t, Pointer /*beta*/,
                               Pointer /*c*/, Type, int, int64_t, int batch) {
    return gemm(handle, m, n, k, batch);
}

// Triangular solves count as launches only.
int cublasStrsmBatched(void *handle) { return gemm(handle, 0, 0, 0, 0); }
int cublasStrsm_v2(void *handle) { return gemm(handle, 0, 0, 0, 0); }

int cublasLtMatrixLayoutCreate(void **layout, Type, uint64_t rows, uint64_t columns) {
    *layout = new MatrixLayout{rows, columns};
    return SUCCESS;
}

int cublasLtMatrixLayoutDestroy(void *layout) {
    delete static_cast<MatrixLayout *>(layout);
    return SUCCESS;
}

int cublasLtMatmulAlgoGetHeuristic(Pointer /*handle*/, Pointer /*operation*/, Pointer /*a*/, Pointer /*b*/, Pointer /*c*/,
                                   Pointer /*d*/, Pointer /*preference*/, int /*requested*/, Pointer /*results*/, int *found) {
    *found = 1;
    return SUCCESS;
}

int cublasLtMatmul(Pointer /*handle*/, Pointer /*operation*/, Pointer /*alpha*/, Pointer /*a*/, Pointer a_layout,
                   Pointer /*b*/, Pointer /*b_layout*/, Pointer /*beta*/, Pointer /*c*/, Pointer /*c_layout*/,
                   Pointer /*d*/, Pointer d_layout, Pointer /*algorithm*/, Pointer /*workspace*/, size_t /*workspace_bytes*/,
                   stream::Stream stream) {
    const auto *a = static_cast<const MatrixLayout *>(a_layout), *d = static_cast<const MatrixLayout *>(d_layout);
    // A has m·k elements whether it is transposed or not, and D has n columns.
    stream::queue(stream, 2.0 * a->rows * a->columns * d->columns);
    return SUCCESS;
}

}  // extern "C"
