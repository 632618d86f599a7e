// The log of a process: what it asked of the GPU, summed per NVTX range, so that its size does not grow with the run.
//
// It is written as JSON to `$RLHF_DRY_LOG/PID.json` when the range of a call ends, at a violation and at exit.
#pragma once

#include <cstdint>
#include <string>

namespace dry::log {

// Work of one operation, or of many.
struct Counts {
    // Operations queued by the host: kernels, matrix products, memsets, device copies, NCCL calls and graphs.
    int64_t launches = 0;
    // Operations inside the CUDA graphs that were launched.
    int64_t graph_nodes = 0;
    int64_t captures = 0;
    int64_t syncs = 0;
    int64_t bytes_to_device = 0, bytes_to_host = 0;
    int64_t nccl_calls = 0;
    // Bytes that collectives send, and those of them with computation beside them: see overlap.h.
    int64_t collective_bytes = 0, overlapped_bytes = 0;
    // Floating-point operations of cuBLAS's matrix products.
    double gemm_flops = 0;

    Counts &operator+=(const Counts &other);
};

// An NCCL call, which all its participants must make in the same order.
struct Exchange {
    // Identifies a communicator's collectives, or its messages from one member to another.
    std::string channel;
    int participants;
    // Hash of the operation and its arguments.
    uint64_t signature;
};

// Ranges nest, and there is one stack of them per process: autograd's threads work inside the range of their caller.
void push_range(const char *name);
void pop_range();
// Reads the allocator's peaks, which otherwise happens only where a range begins or ends.
void sample_memory();
// Reads the host memory that the process has allocated but not touched, which otherwise happens only where a call ends.
void sample_host_memory();

// Adds to every open range, and ends their current host gap.
void count(const Counts &counts);
// Notes a matrix product whose operations are not counted: the GPU has work again.
void end_idleness();
void exchange(const Exchange &exchange);
// Something that fails on a real GPU, or silently corrupts its memory.
void violation(const std::string &what);
// A call of a function that the card has only as a stub.
void unmodelled(const char *function);

}  // namespace dry::log

namespace dry {

// Hash of `hash` followed by `value` (SplitMix64's finaliser).
inline uint64_t mix(uint64_t hash, uint64_t value) {
    uint64_t x = hash * 0x9e3779b97f4a7c15 + value + 0x632be59bd9b4e019;
    x = (x ^ (x >> 30)) * 0xbf58476d1ce4e5b9;
    x = (x ^ (x >> 27)) * 0x94d049bb133111eb;
    return x ^ (x >> 31);
}

}  // namespace dry
