// The stand-in GPU beneath CUDA's interfaces: its memory, streams and graphs. `libcuda.so.1` has it; libtorch's stand-in
// links that.
//
// Memory is the host's, so what counts as a GPU's is only kept book of. A stream does its work at once, in the thread
// that queues it, unless it is being captured.
#pragma once

#include <cstddef>
#include <functional>
#include <memory>
#include <vector>

#include "races.h"

namespace gpu {

// The number in an environment variable.
size_t setting(const char *name, size_t otherwise);

// GPUs of this process: `RLHF_GPU_COUNT`, or one, unless `CUDA_VISIBLE_DEVICES` lists fewer.
int count();

// The machine's number of a GPU, of which `CUDA_VISIBLE_DEVICES` may show some.
int number_on_machine(int device);

// Whether `RLHF_GPU_IDLE` is 1: kernels and large operators compute nothing and new memory is zeros that take no room, so that
// the memory of a large model can be counted. What is free is then the least that ever was.
bool is_idle();

// Bytes of a GPU: `RLHF_GPU_MEMORY` of them, or 64 GiB.
struct Memory {
    size_t free, total;
};
Memory memory(int device);

// Takes `bytes` at `start` for memory of the GPU, unless it has no room for them. `stream` is the one that allocates.
bool take(int device, const Stream *stream, const void *start, size_t bytes);

// Fills new memory with bits that are NaN in every floating-point type, and a huge number in every integer type.
void poison(void *start, size_t bytes);

// What was taken at `start` is no more the GPU's.
void give_back(const void *start);

// The GPU to which an address belongs, or -1 for the host's.
int owner(const void *address);

// Work that was captured, in its order.
using Graph = std::vector<std::function<void()>>;

struct Stream {
    int device = 0;
    size_t number = races::new_stream();
    // What a capture has recorded so far.
    std::unique_ptr<Graph> capture;
    // Something was asked of the stream that cannot be captured.
    bool spoilt = false;
};

// Whether work for the stream is recorded; no stream is the default one.
bool captures(const Stream *stream);

// Does the work, or records it.
void queue(Stream *stream, std::function<void()> work);

// The stream whose work this thread is doing. For a graph, that is the stream that launched it.
const Stream *running();

// Runs `work` while no other thread is in this function.
void alone(const std::function<void()> &work);

} // namespace gpu
