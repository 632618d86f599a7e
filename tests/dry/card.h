// The simulated GPU: its properties, which come from environment variables, and its memory, which is only addresses.
#pragma once

#include <cstddef>
#include <string>

namespace dry {

// Value of an environment variable; empty if it is not set.
std::string setting(const char *name);
long setting(const char *name, long fallback);

namespace card {

// CUDA version of the driver: the oldest that runs the wheel.
constexpr int CUDA_13 = 13000;

// GPUs that a process sees.
int count();
inline bool exists(int ordinal) { return 0 <= ordinal && ordinal < count(); }
// The product name, as `nvidia-smi` shows it.
std::string name();
// Compute capability times ten: 90 is an H100.
int capability();
// Value of a `CUdevice_attribute` (`cudaDeviceAttr` has the same numbers). One that is not modelled is logged, and 0.
int attribute(int which);

// GPU that the calling thread has selected.
int &current();
// GPU on which this process has allocated memory, or -1. A rank uses one.
int in_use();

size_t total_bytes();
size_t free_bytes();
// Accounts for physical memory; false if less is free.
bool take(size_t bytes);
void give_back(size_t bytes);

// Address range that faults when the host touches it, as device memory does.
void *reserve_addresses(size_t bytes);
void release_addresses(void *start, size_t bytes);
bool is_reserved(const void *address);

}  // namespace card

// Unique non-null value for an opaque handle, such as a stream or an event. It is never dereferenced.
void *new_handle();

}  // namespace dry
