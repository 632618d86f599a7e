// Counts the bytes of collectives, and those that have computation beside them.
//
// A collective has computation beside it if the next matrix product is queued on a stream that has not waited for it. Vector
// clocks follow events and stream waits, and NCCL's rule that a communicator runs one call at a time. A host sync counts as
// a wait for all collectives. Work that is captured in a CUDA graph is left out.
#pragma once

#include <cstddef>
#include <cstdint>

#include "stream.h"

namespace dry::overlap {

// Bytes of `count` elements of an `ncclDataType_t`.
int64_t bytes_of(size_t count, unsigned type);

// Notes a collective in which this rank sends `bytes`.
void collective(const void *communicator, stream::Stream stream, int64_t bytes);
// Notes a send. It belongs to an all-to-all if its communicator has collectives: other messages have communicators of their own.
void send(const void *communicator, stream::Stream stream, int64_t bytes);

// Whether the kernel of this name is a matrix product outside cuBLAS: a grouped GEMM or attention.
bool is_product(const char *kernel);
void product(stream::Stream stream);
void host_sync();

}  // namespace dry::overlap
