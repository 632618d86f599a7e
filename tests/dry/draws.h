// Invented responses: what the host reads back from the sampling kernel.
//
// Like a real draw, a token depends only on the call's key, the row, the sample and the position. So the ranks of a
// tensor-parallel group agree, replicas differ, and a response is the same however it is batched or preempted.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace dry::draws {

constexpr char KERNEL_NAME[] = "sample_rows";

// Keeps a copy of an upload that may be the kernel's table of requests.
void observe_upload(const void *device, const void *host, size_t bytes);
// Remembers a launch of the kernel with these arguments and one block per request.
void observe_launch(const void *arguments, size_t requests);
// Writes the tokens `[steps, requests]` if `device` is where a launch would have put them.
void fill(std::span<int64_t> tokens, const void *device);

}  // namespace dry::draws
