// The C side of `src/nccl/gpu.rs`: libtorch's current CUDA stream.

#include <cstdint>

#include <c10/core/impl/VirtualGuardImpl.h>

// Writes the handle of this thread's current stream on a GPU; a null pointer is the default stream. Returns whether libtorch
// has that GPU.
extern "C" bool rlhf_comm_current_stream(int8_t gpu, void** out) {
  try {
    const c10::impl::VirtualGuardImpl guard(c10::kCUDA);
    *out = guard.getStreamNativeHandle(guard.getStream({c10::kCUDA, gpu}));
    return true;
  } catch (...) {
    return false;
  }
}
