// Invented answers: what the host reads from a device that has computed nothing. README.md lists them.
#pragma once

#include <cstddef>

namespace dry::answers {

// Fills the destination of a copy from `device` to the host.
void fill(void *host, const void *device, size_t bytes);

}  // namespace dry::answers
