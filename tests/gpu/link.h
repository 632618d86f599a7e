// The fault that RLHF_GPU_LINK gives to the link of GPU 1.
#pragma once

#include <cstdlib>
#include <string>
#include <unistd.h>

namespace gpu {

inline std::string link_fault() {
    const char *fault = std::getenv("RLHF_GPU_LINK");
    return fault ? fault : "";
}

inline bool has_fault(int device, const char *fault) { return device == 1 && link_fault() == fault; }

inline void hang_if(int device, const char *fault) {
    while (has_fault(device, fault)) pause();
}

} // namespace gpu
