// Synthetic routing: what the host reads of the experts' offsets that expert-parallel ranks have gathered.
//
// Every rank seems to have the tokens of this one, spread evenly. So two ranks disagree on the sizes of their all-to-alls.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace dry::routing {

constexpr char KERNEL_NAME[] = "moe_sort";

// Remembers a launch of the kernel with these arguments.
void observe_launch(const void *arguments);
// Whether these bytes of the device are the offsets that the last launch of this thread wrote.
bool are_offsets(const void *device, size_t bytes);
// Writes the offsets `[ranks, experts]` if the last launch had so many experts.
void fill(std::span<int32_t> offsets, size_t experts);

}  // namespace dry::routing
