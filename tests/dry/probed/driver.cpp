// The functions of libcuda and NVML that rlhf's probe of the GPUs calls. The card itself loads only into a process with libtorch.
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string_view>
#include <vector>

namespace {

enum Result { SUCCESS = 0, NVML_NOT_SUPPORTED = 3, NVML_NO_PERMISSION = 4, NVML_NOT_FOUND = 6, NO_DEVICE = 100, INVALID_CONTEXT = 201 };
enum Attribute {
    CLOCK_RATE = 13, MULTIPROCESSORS = 16, INTEGRATED = 18, MEMORY_CLOCK_RATE = 36, BUS_WIDTH = 37,
    CAPABILITY_MAJOR = 75, CAPABILITY_MINOR = 76,
};
enum P2pStatus { P2P_OK = 0, P2P_NOT_SUPPORTED = 5 };

constexpr size_t CONTEXT_BYTES = 300 << 20;

// The figures after the memory are 0 where the driver does not report them.
struct Card {
    char name[96];
    long capability, total_mib, free_mib, multiprocessors, clock_mhz, memory_clock_mhz, bus_bits;
};

void *current_context = nullptr;
int current_device = 0;

long setting(const char *name, long fallback) {
    const char *value = std::getenv(name);
    return value ? std::atol(value) : fallback;
}

std::vector<Card> cards() {
    std::vector<Card> listed;
    for (const char *at = std::getenv("RLHF_DRY_CARDS"); at; at = std::strchr(at, ';')) {
        Card &card = listed.emplace_back();
        at += *at == ';';
        std::sscanf(at, "%95[^,],%ld,%ld,%ld,%ld,%ld,%ld,%ld", card.name, &card.capability, &card.total_mib, &card.free_mib,
            &card.multiprocessors, &card.clock_mhz, &card.memory_clock_mhz, &card.bus_bits);
    }
    if (!listed.empty()) return listed;

    Card card{};
    const char *name = std::getenv("RLHF_DRY_NAME");
    std::snprintf(card.name, sizeof card.name, "%s", name ? name : "NVIDIA H100 80GB HBM3");
    card.capability = setting("RLHF_DRY_CAPABILITY", 90);
    card.total_mib = setting("RLHF_DRY_TOTAL_MIB", 81559);
    card.free_mib = setting("RLHF_DRY_FREE_MIB", 81008);
    return std::vector<Card>(setting("RLHF_DRY_GPUS", 1), card);
}

int count() { return cards().size(); }
int device_of(void *handle) { return uintptr_t(handle) - 1; }
size_t total_bytes(int device) { return cards()[device].total_mib << 20; }
size_t free_bytes(int device) { return cards()[device].free_mib << 20; }

// Another process holds half of each GPU whose digit is listed.
bool is_busy(int device) {
    const char *busy = std::getenv("RLHF_DRY_BUSY");
    return busy && std::strchr(busy, '0' + device);
}

// NVLink connects consecutive GPUs in groups of this size. By default, it connects all of a product that is built on a switch.
long nvlink_group(int device) {
    bool has_switch = false;
    for (const char *product : {"SXM", "HBM3", "H800", "H20", "B200"}) has_switch |= !!std::strstr(cards()[device].name, product);
    return setting("RLHF_DRY_NVLINK", has_switch ? 1 << 20 : 0);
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
int cuDeviceTotalMem_v2(size_t *bytes, int device) { return answer(bytes, total_bytes(device)); }

int cuDeviceGetName(char *name, int length, int device) {
    std::snprintf(name, length, "%s", cards()[device].name);
    return SUCCESS;
}

int cuDeviceGetUuid_v2(char *uuid, int device) {
    std::memset(uuid, device + 1, 16);
    // Each folder of logs is a machine with GPUs of its own, so that concurrent dry runs do not claim each other's.
    if (const char *logs = std::getenv("RLHF_DRY_LOG")) {
        const uint64_t machine = std::hash<std::string_view>()(logs);
        std::memcpy(uuid + 8, &machine, sizeof machine);
    }
    return SUCCESS;
}

int cuDeviceGetAttribute(int *value, int attribute, int device) {
    const Card card = cards()[device];
    switch (attribute) {
    case CAPABILITY_MAJOR: return answer(value, card.capability / 10);
    case CAPABILITY_MINOR: return answer(value, card.capability % 10);
    case INTEGRATED: return answer(value, card.capability == 121);  // GB10
    case MULTIPROCESSORS: return answer(value, card.multiprocessors);
    case CLOCK_RATE: return answer(value, card.clock_mhz * 1000);
    case MEMORY_CLOCK_RATE: return answer(value, card.memory_clock_mhz * 1000);
    case BUS_WIDTH: return answer(value, card.bus_bits);
    default: std::abort();
    }
}

int cuDevicePrimaryCtxRetain(void **context, int device) {
    current_device = device;
    return answer(context, &current_context);
}

int cuDevicePrimaryCtxRelease_v2(int) { return answer(&current_context, nullptr); }
int cuCtxSetCurrent(void *context) { return answer(&current_context, context); }

int cuMemGetInfo_v2(size_t *free, size_t *total) {
    if (!current_context) return INVALID_CONTEXT;
    *free = free_bytes(current_device) - CONTEXT_BYTES;
    return answer(total, total_bytes(current_device));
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
    const int device = device_of(handle);
    memory[0] = total_bytes(device);
    memory[1] = is_busy(device) ? memory[0] / 2 : free_bytes(device);
    memory[2] = memory[0] - memory[1];
    return SUCCESS;
}

int nvmlDeviceGetNvLinkState(void *handle, unsigned link, unsigned *is_active) {
    const int device = device_of(handle);
    const unsigned links = cards()[device].capability >= 90 ? 18 : 12;
    return nvlink_group(device) && link < links ? answer(is_active, 1) : NVML_NOT_SUPPORTED;
}

int nvmlDeviceGetP2PStatus(void *first, void *second, int, unsigned *status) {
    const long group = nvlink_group(device_of(first));
    return answer(status, group && device_of(first) / group == device_of(second) / group ? P2P_OK : P2P_NOT_SUPPORTED);
}

}  // extern "C"
