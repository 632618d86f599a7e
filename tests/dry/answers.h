// Invented answers: what the host reads from a device that has computed nothing. README.md lists them.
#pragma once

#include <cstddef>

namespace dry::answers {

// Fills the destination of a copy from `device` to the host.
void fill(void *host, const void *device, size_t bytes);

// Fills host memory with zeros. A large range, such as offloaded weights or the snapshot of a save, becomes untouched pages and so
// takes no real memory.
void zero(char *host, size_t bytes);
// Whether a range is large, and untouched in its middle.
bool is_untouched(const char *host, size_t bytes);

}  // namespace dry::answers
