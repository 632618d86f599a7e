// The functions of libcuda and NVML that rlhf's probe of the GPUs calls. The card itself loads only into a process with libtorch.
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>

namespace {

enum Result { SUCCESS = 0, NVML_NO_PERMISSION = 4, NVML_NOT_FOUND = 6, NO_DEVICE = 100, INVALID_CONTEXT = 201 };
enum Attribute { INTEGRATED = 18, CAPABILITY_MAJOR = 75, CAPABILITY_MINOR = 76 };

constexpr size_t CONTEXT_BYTES = 300 << 20;

void *current_context = nullptr;

long setting(const char *name, long fallback) {
    const char *value = std::getenv(name);
    return value ? std::atol(value) : fallback;
}

int count() { return setting("RLHF_DRY_GPUS", 1); }
size_t total_bytes() { return setting("RLHF_DRY_TOTAL_MIB", 81559) << 20; }
size_t free_bytes() { return setting("RLHF_DRY_FREE_MIB", 81008) << 20; }

// Another process holds half of each GPU whose digit is listed.
bool is_busy(uintptr_t device) {
    const char *busy = std::getenv("RLHF_DRY_BUSY");
    return busy && std::strchr(busy, '0' + device);
}

template <class T, class Value> int answer(T *out, Value value) {
    *out = T(value);
    return SUCCESS;
}

}  // namespace

extern "C" {

int cuInit(unsigned) { return setting("RLHF_DRY_INIT_ERROR", count() ? SUCCESS : NO_DEVICE); }
int cuGetErrorString(int, const char **text) { return answer(text, "refused by the dry card"); }
int cuDriverGetVersion(int *version) { return answer(version, setting("RLHF_DRY_DRIVER", 13000)); }
int cuDeviceGetCount(int *gpus) { return answer(gpus, count()); }
int cuDeviceGet(int *device, int ordinal) { return answer(device, ordinal); }
int cuDeviceTotalMem_v2(size_t *bytes, int) { return answer(bytes, total_bytes()); }

int cuDeviceGetName(char *name, int length, int) {
    const char *given = std::getenv("RLHF_DRY_NAME");
    std::snprintf(name, length, "%s", given ? given : "NVIDIA H100 80GB HBM3");
    return SUCCESS;
}

int cuDeviceGetUuid_v2(char *uuid, int device) {
    std::memset(uuid, device + 1, 16);
    return SUCCESS;
}

int cuDeviceGetAttribute(int *value, int attribute, int) {
    const int capability = setting("RLHF_DRY_CAPABILITY", 90);
    switch (attribute) {
    case CAPABILITY_MAJOR: return answer(value, capability / 10);
    case CAPABILITY_MINOR: return answer(value, capability % 10);
    case INTEGRATED: return answer(value, capability == 121);  // GB10
    default: std::abort();
    }
}

int cuDevicePrimaryCtxRetain(void **context, int) { return answer(context, &current_context); }
int cuDevicePrimaryCtxRelease_v2(int) { return answer(&current_context, nullptr); }
int cuCtxSetCurrent(void *context) { return answer(&current_context, context); }

int cuMemGetInfo_v2(size_t *free, size_t *total) {
    if (!current_context) return INVALID_CONTEXT;
    *free = free_bytes() - CONTEXT_BYTES;
    return answer(total, total_bytes());
}

int nvmlInit_v2() { return SUCCESS; }

int nvmlDeviceGetHandleByUUID(const char *uuid, void **handle) {
    int length = 0;
    unsigned first_byte = 0;
    std::sscanf(uuid, "GPU-%2x%*6x-%*4x-%*4x-%*4x-%*12x%n", &first_byte, &length);
    return length == 40 ? answer(handle, uintptr_t(first_byte)) : NVML_NOT_FOUND;
}

int nvmlDeviceGetMemoryInfo(void *handle, uint64_t *memory) {
    if (!setting("RLHF_DRY_NVML", 1)) return NVML_NO_PERMISSION;
    memory[0] = total_bytes();
    memory[1] = is_busy(uintptr_t(handle) - 1) ? total_bytes() / 2 : free_bytes();
    memory[2] = total_bytes() - memory[1];
    return SUCCESS;
}

}  // extern "C"
