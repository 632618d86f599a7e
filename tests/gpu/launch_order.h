// The check that all GPUs launch NCCL's operations in one order, and the slowed GPU that provokes other orders.
#pragma once

#include <string>
#include <vector>

namespace gpu::launch_order {

// A collective or a message. Its members agree on its name, which no other operation has. Names have no spaces.
struct Operation {
    std::string name;
    std::vector<std::string> members;
};

// Appends one launch of `member` to the file `RLHF_GPU_LAUNCHES`, if that is set. Returns the conflict among the orders in that
// file, or an empty string.
std::string record(const std::string &member, const std::vector<Operation> &operations);

// Pauses in one of `period` calls, if the seed `RLHF_GPU_SLOW` chooses this GPU.
void pause_if_slowed(int device, unsigned period);

} // namespace gpu::launch_order
