// `libcuda.so.1` of the stand-in GPU: the functions of CUDA's driver that kernels, streams, events and graphs need.
// Kernels are found by name among the texts in `kernels/`, which are compiled for the CPU here.

#include "../../kernels/src/cuda/host.cpp"

#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <elf.h>
#include <exception>
#include <filesystem>
#include <mutex>
#include <set>
#include <string>

#include "device.h"
#include "link.h"
#include "spoil.h"

namespace {

// CUDA's names and numbers.
enum Result : int {
    SUCCESS = 0,
    INVALID_VALUE = 1,
    OUT_OF_MEMORY = 2,
    NO_DEVICE = 100,
    INVALID_DEVICE = 101,
    INVALID_IMAGE = 200,
    INVALID_CONTEXT = 201,
    NOT_FOUND = 500,
    ILLEGAL_ADDRESS = 700,
    LAUNCH_FAILED = 719,
    CAPTURE_UNSUPPORTED = 900,
    CAPTURE_INVALIDATED = 901,
    CAPTURE_UNMATCHED = 903,
    CAPTURED_EVENT = 907,
};

struct Name {
    Result result;
    const char *name, *text;
};
constexpr Name NAMES[] = {
    {SUCCESS, "CUDA_SUCCESS", "no error"},
    {INVALID_VALUE, "CUDA_ERROR_INVALID_VALUE", "invalid argument"},
    {OUT_OF_MEMORY, "CUDA_ERROR_OUT_OF_MEMORY", "out of memory"},
    {NO_DEVICE, "CUDA_ERROR_NO_DEVICE", "no CUDA-capable device is detected"},
    {INVALID_DEVICE, "CUDA_ERROR_INVALID_DEVICE", "invalid device ordinal"},
    {INVALID_IMAGE, "CUDA_ERROR_INVALID_IMAGE", "device kernel image is invalid"},
    {INVALID_CONTEXT, "CUDA_ERROR_INVALID_CONTEXT", "invalid device context"},
    {NOT_FOUND, "CUDA_ERROR_NOT_FOUND", "named symbol not found"},
    {ILLEGAL_ADDRESS, "CUDA_ERROR_ILLEGAL_ADDRESS", "an illegal memory access was encountered"},
    {LAUNCH_FAILED, "CUDA_ERROR_LAUNCH_FAILED", "unspecified launch failure"},
    {CAPTURE_UNSUPPORTED, "CUDA_ERROR_STREAM_CAPTURE_UNSUPPORTED",
        "operation not permitted when stream is capturing"},
    {CAPTURE_INVALIDATED, "CUDA_ERROR_STREAM_CAPTURE_INVALIDATED",
        "operation failed due to a previous error during capture"},
    {CAPTURE_UNMATCHED, "CUDA_ERROR_STREAM_CAPTURE_UNMATCHED", "capture was not initiated in this stream"},
    {CAPTURED_EVENT, "CUDA_ERROR_CAPTURED_EVENT", "operation not permitted on an event last recorded in a capturing stream"},
};

using Clock = std::chrono::steady_clock;
using Address = unsigned long long;
using gpu::races::Use;

struct Context {
    int device;
    bool is_active = false;
};
struct Module {
    std::string text;
};
struct Event {
    Clock::time_point time;
    bool recorded = false, captured = false;
    gpu::races::Event order;
};

thread_local Context *current = nullptr;
thread_local int captures = 0;

Context *primary(int device) {
    static std::vector<Context> *all = [] {
        auto *all = new std::vector<Context>;
        for (int i = 0; i < gpu::count(); i++) all->push_back({i});
        return all;
    }();
    return &all->at(device);
}

bool is_device(int device) { return 0 <= device && device < gpu::count(); }

// Does work or records it. What fails says why: CUDA has only numbers.
Result enqueue(gpu::Stream *stream, std::function<void()> work) {
    try {
        gpu::queue(stream, std::move(work));
        return SUCCESS;
    } catch (const std::exception &error) {
        std::fprintf(stderr, "stand-in GPU: %s\n", error.what());
        return LAUNCH_FAILED;
    }
}

// Something that waits for a stream, which none can while it is captured.
Result wait_for(gpu::Stream *stream) {
    if (!current) return INVALID_CONTEXT;
    if (gpu::captures(stream)) {
        stream->spoilt = true;
        return CAPTURE_UNSUPPORTED;
    }
    gpu::races::synchronize(stream, current->device);
    return SUCCESS;
}

Result copy(void *to, const void *from, size_t bytes, gpu::Stream *stream) {
    return enqueue(stream, [=] {
        gpu::races::access("cuMemcpy", from, bytes, Use::Read);
        gpu::races::access("cuMemcpy", to, bytes, Use::Write);
        std::memmove(to, from, bytes);
    });
}

void *pointer(Address address) { return reinterpret_cast<void *>(address); }

} // namespace

extern "C" {

Result cuInit(unsigned) { return gpu::count() > 0 ? SUCCESS : NO_DEVICE; }

Result cuDriverGetVersion(int *version) {
    const char *said = std::getenv("RLHF_GPU_DRIVER");
    *version = said ? std::atoi(said) : 13000;
    return SUCCESS;
}

Result cuGetErrorName(Result result, const char **name) {
    for (const Name &known : NAMES)
        if (known.result == result) return *name = known.name, SUCCESS;
    return INVALID_VALUE;
}

Result cuGetErrorString(Result result, const char **text) {
    for (const Name &known : NAMES)
        if (known.result == result) return *text = known.text, SUCCESS;
    return INVALID_VALUE;
}

// NVIDIA's compiler looks here for a cache of what it compiled, and does without.
Result cuGetExportTable(const void **, const void *) { return NOT_FOUND; }

// ── Devices and contexts ──

Result cuDeviceGetCount(int *count) {
    *count = gpu::count();
    return SUCCESS;
}

Result cuDeviceGet(int *device, int ordinal) {
    *device = ordinal;
    return is_device(ordinal) ? SUCCESS : INVALID_DEVICE;
}

Result cuDeviceGetName(char *name, int length, int) {
    // A spoiled GPU is another model, so that no other takes its cached verdicts.
    const char *spoiled = std::getenv("RLHF_GPU_SPOIL");
    std::snprintf(name, length, spoiled ? "stand-in GPU with spoiled %s" : "stand-in GPU", spoiled);
    return SUCCESS;
}

Result cuDeviceGetUuid_v2(char *uuid, int device) {
    std::memset(uuid, gpu::number_on_machine(device), 16);
    // Each network namespace, machine name and fault of a link is a machine with GPUs of its own.
    const char *host = std::getenv("RLHF_GPU_MACHINE");
    if (!host) host = std::getenv("NCCL_HOSTID");
    std::error_code unknown;
    const std::string network = std::filesystem::read_symlink("/proc/self/ns/net", unknown);
    const size_t machine = std::hash<std::string>()(network + (host ? host : "") + gpu::link_fault());
    std::memcpy(uuid, &machine, sizeof machine);
    return SUCCESS;
}

static bool is_integrated() { return gpu::setting("RLHF_GPU_INTEGRATED", 0); }

// Whether the GPU has clocks, and a millisecond passes between any two events, so that tests can assert speeds.
static bool has_fixed_speed() { return gpu::setting("RLHF_GPU_FIXED_SPEED", 0); }

// An A100 of few multiprocessors; an attribute that is not listed is an error, since 0 may not be its value.
Result cuDeviceGetAttribute(int *value, int attribute, int) {
    switch (attribute) {
    case 1: *value = 1024; break;               // threads a block
    case 8: *value = 48 << 10; break;           // shared memory a block
    case 10: *value = 32; break;                // threads a warp
    case 13:                                    // kHz of the multiprocessors and of the memory
    case 36:
        if (!has_fixed_speed()) return INVALID_VALUE;
        *value = 1000;
        break;
    case 16: *value = 4; break;                 // multiprocessors
    case 18: *value = is_integrated(); break;   // memory shared with the host
    case 20: *value = 0; break;                 // compute mode: any number of processes
    case 37: *value = 4096; break;              // bits of the memory bus
    case 38: *value = 16 << 10; break;          // L2 cache
    case 39: *value = 2048; break;              // threads a multiprocessor
    case 41: *value = 1; break;                 // one address space with the host
    case 75: *value = 8; break;                 // compute capability
    case 76: *value = 0; break;
    case 97: *value = 163 << 10; break;         // shared memory a block that asks for it
    case 102: *value = gpu::setting("RLHF_GPU_VMM", 1); break;
    case 115: *value = 1; break;                // memory pools
    case 132: *value = 0; break;                // multicast
    default: return INVALID_VALUE;
    }
    return SUCCESS;
}

Result cuDeviceTotalMem_v2(size_t *bytes, int device) {
    *bytes = gpu::memory(device).total;
    return SUCCESS;
}

Result cuDevicePrimaryCtxRetain(Context **context, int device) {
    if (!is_device(device)) return INVALID_DEVICE;
    *context = primary(device);
    (*context)->is_active = true;
    return SUCCESS;
}

Result cuDevicePrimaryCtxGetState(int device, unsigned *flags, int *active) {
    if (!is_device(device)) return INVALID_DEVICE;
    *flags = 0;
    *active = primary(device)->is_active;
    return SUCCESS;
}

Result cuDevicePrimaryCtxRelease_v2(int) { return SUCCESS; }

Result cuCtxGetCurrent(Context **context) {
    *context = current;
    return SUCCESS;
}

Result cuCtxSetCurrent(Context *context) {
    current = context;
    return SUCCESS;
}

Result cuCtxGetDevice(int *device) {
    if (!current) return INVALID_CONTEXT;
    *device = current->device;
    return SUCCESS;
}

Result cuCtxSynchronize() {
    if (!current) return INVALID_CONTEXT;
    gpu::races::synchronize_device(current->device);
    return SUCCESS;
}

// ── Memory ──

Result cuMemGetInfo_v2(size_t *free, size_t *total) {
    if (!current) return INVALID_CONTEXT;
    const gpu::Memory memory = gpu::memory(current->device);
    *free = memory.free;
    *total = memory.total;
    // The page cache has the rest.
    if (is_integrated()) *free = 1 << 20;
    return SUCCESS;
}

Result cuMemAlloc_v2(Address *address, size_t bytes) {
    if (!current) return INVALID_CONTEXT;
    if (bytes == 0) return INVALID_VALUE;
    void *start = std::aligned_alloc(512, (bytes + 511) / 512 * 512);
    if (!start || !gpu::take(current->device, nullptr, start, bytes)) {
        std::free(start);
        return OUT_OF_MEMORY;
    }
    gpu::poison(start, bytes);
    *address = Address(start);
    return SUCCESS;
}

Result cuMemFree_v2(Address address) {
    if (address && gpu::owner(pointer(address)) < 0) return INVALID_VALUE;
    gpu::give_back(pointer(address));
    std::free(pointer(address));
    return SUCCESS;
}

Result cuMemHostAlloc(void **start, size_t bytes, unsigned) {
    *start = std::aligned_alloc(512, (bytes + 511) / 512 * 512);
    return *start ? SUCCESS : OUT_OF_MEMORY;
}

Result cuMemFreeHost(void *start) {
    std::free(start);
    return SUCCESS;
}

// Pinned memory starts and ends as a whole.
std::mutex pinned_lock;
std::set<void *> pinned;

Result cuMemHostRegister_v2(void *start, size_t, unsigned) {
    std::lock_guard lock(pinned_lock);
    return pinned.insert(start).second ? SUCCESS : INVALID_VALUE;
}

Result cuMemHostUnregister(void *start) {
    std::lock_guard lock(pinned_lock);
    return pinned.erase(start) ? SUCCESS : INVALID_VALUE;
}

Result cuMemcpyHtoDAsync_v2(Address to, const void *from, size_t bytes, gpu::Stream *stream) {
    return copy(pointer(to), from, bytes, stream);
}
Result cuMemcpyDtoHAsync_v2(void *to, Address from, size_t bytes, gpu::Stream *stream) {
    return copy(to, pointer(from), bytes, stream);
}
Result cuMemcpyDtoDAsync_v2(Address to, Address from, size_t bytes, gpu::Stream *stream) {
    return copy(pointer(to), pointer(from), bytes, stream);
}
Result cuMemcpyHtoD_v2(Address to, const void *from, size_t bytes) { return copy(pointer(to), from, bytes, nullptr); }
Result cuMemcpyDtoH_v2(void *to, Address from, size_t bytes) { return copy(to, pointer(from), bytes, nullptr); }
Result cuMemcpyDtoD_v2(Address to, Address from, size_t bytes) {
    return copy(pointer(to), pointer(from), bytes, nullptr);
}
Result cuMemsetD8Async(Address to, unsigned char value, size_t bytes, gpu::Stream *stream) {
    return enqueue(stream, [=] {
        gpu::races::access("cuMemset", pointer(to), bytes, Use::Write);
        std::memset(pointer(to), value, bytes);
    });
}
Result cuMemsetD8_v2(Address to, unsigned char value, size_t bytes) { return cuMemsetD8Async(to, value, bytes, nullptr); }

Result cuMemsetD32Async(Address to, unsigned value, size_t words, gpu::Stream *stream) {
    return enqueue(stream, [=] {
        gpu::races::access("cuMemset", pointer(to), words * sizeof value, Use::Write);
        std::fill_n(reinterpret_cast<unsigned *>(to), words, value);
    });
}

// ── Kernels ──

Result cuModuleLoadData(Module **module, const char *image) {
    // As drivers before CUDA 12.3 do.
    if (captures > 0) return CAPTURE_UNSUPPORTED;
    if (std::strncmp(image, ELFMAG, SELFMAG)) return INVALID_IMAGE;
    // The names of a cubin's sections, one per kernel, lie before their table.
    *module = new Module{std::string(image, reinterpret_cast<const Elf64_Ehdr *>(image)->e_shoff)};
    return SUCCESS;
}

Result cuModuleUnload(Module *module) {
    delete module;
    return SUCCESS;
}

Result cuModuleGetFunction(const host::Entry **function, Module *module, const char *name) {
    const host::Entry *entry = host::first;
    while (entry && std::strcmp(entry->name, name)) entry = entry->next;
    if (!entry || module->text.find(std::string(".text.") + name + '\0') == std::string::npos) return NOT_FOUND;
    *function = entry;
    return SUCCESS;
}

// Static shared memory is not counted.
Result cuFuncGetAttribute(int *value, int, const host::Entry *) { return *value = 0, SUCCESS; }

std::set<const host::Entry *> large_shared;

Result cuFuncSetAttribute(const host::Entry *kernel, int attribute, int value) {
    if (attribute != 8 || value > 163 << 10) return INVALID_VALUE;
    gpu::alone([&] { large_shared.insert(kernel); });
    return SUCCESS;
}

// Every kernel takes one struct.
Result cuLaunchKernel(const host::Entry *kernel, unsigned x, unsigned y, unsigned z, unsigned threads, unsigned,
    unsigned, unsigned shared_bytes, gpu::Stream *stream, void **arguments, void **) {
    if (!current) return INVALID_CONTEXT;
    if (threads != kernel->threads || x == 0 || y == 0 || z == 0) return INVALID_VALUE;
    if (x > INT32_MAX || y > 65535 || z > 65535) return INVALID_VALUE;
    bool fits = true;
    gpu::alone([&] { fits = shared_bytes <= (large_shared.count(kernel) ? 163u : 48u) << 10; });
    if (!fits) return INVALID_VALUE;
    if (gpu::is_idle() || gpu::spoil(kernel->name)) return SUCCESS;
    const char *given = static_cast<const char *>(arguments[0]);
    // The caller's struct may be gone when a graph runs.
    return enqueue(stream, [=, copy = std::vector<char>(given, given + kernel->size)] {
        const unsigned grid[] = {x, y, z};
        gpu::races::observe(kernel->name, copy, [&] {
            const int error = rlhf_kernels_run(kernel->name, grid, threads, shared_bytes, copy.data(), copy.size());
            const std::string what = error == 4 ? "a misaligned address or too little shared memory in "
                                                : "not all threads reach a barrier of ";
            if (error) throw std::runtime_error(what + kernel->name);
        });
    });
}

Result cuLaunchHostFunc(gpu::Stream *stream, void (*function)(void *), void *data) {
    return enqueue(stream, [=] { function(data); });
}

// ── Streams and events ──

Result cuStreamCreate(gpu::Stream **stream, unsigned) {
    if (!current) return INVALID_CONTEXT;
    *stream = new gpu::Stream{.device = current->device};
    return SUCCESS;
}

Result cuStreamCreateWithPriority(gpu::Stream **stream, unsigned flags, int) { return cuStreamCreate(stream, flags); }

Result cuStreamDestroy_v2(gpu::Stream *stream) {
    delete stream;
    return SUCCESS;
}

Result cuStreamSynchronize(gpu::Stream *stream) { return wait_for(stream); }

Result cuStreamQuery(gpu::Stream *stream) { return wait_for(stream); }

Result cuEventCreate(Event **event, unsigned) {
    *event = new Event;
    return SUCCESS;
}

Result cuEventDestroy_v2(Event *event) {
    delete event;
    return SUCCESS;
}

Result cuEventRecord(Event *event, gpu::Stream *stream) {
    if (!current) return INVALID_CONTEXT;
    *event = {Clock::now(), true, gpu::captures(stream), gpu::races::record(stream, current->device)};
    return SUCCESS;
}

Result cuEventSynchronize(Event *event) {
    if (event->captured) return CAPTURED_EVENT;
    gpu::races::synchronize(event->order);
    return SUCCESS;
}

Result cuEventQuery(Event *event) {
    if (event->captured) return CAPTURED_EVENT;
    gpu::races::query(event->order);
    return SUCCESS;
}

// All that came before an event was done when it was queued, so only the race detector needs to know.
Result cuStreamWaitEvent(gpu::Stream *stream, Event *event, unsigned) {
    if (!current) return INVALID_CONTEXT;
    if (event->captured && !gpu::captures(stream)) return CAPTURED_EVENT;
    gpu::races::wait(stream, current->device, event->order);
    return SUCCESS;
}

Result cuEventElapsedTime_v2(float *milliseconds, Event *from, Event *to) {
    if (!from->recorded || !to->recorded) return INVALID_VALUE;
    *milliseconds = has_fixed_speed() ? 1 : std::chrono::duration<float, std::milli>(to->time - from->time).count();
    return SUCCESS;
}

Result cuEventElapsedTime(float *milliseconds, Event *from, Event *to) {
    return cuEventElapsedTime_v2(milliseconds, from, to);
}

// ── Graphs ──

Result cuStreamBeginCapture_v2(gpu::Stream *stream, int) {
    // The default stream cannot be captured.
    if (!stream) return CAPTURE_UNSUPPORTED;
    if (stream->capture) return INVALID_VALUE;
    stream->capture = std::make_unique<gpu::Graph>();
    stream->spoilt = false;
    captures++;
    return SUCCESS;
}

Result cuStreamEndCapture(gpu::Stream *stream, gpu::Graph **graph) {
    *graph = nullptr;
    if (!gpu::captures(stream)) return CAPTURE_UNMATCHED;
    const std::unique_ptr<gpu::Graph> captured = std::move(stream->capture);
    captures--;
    if (stream->spoilt || gpu::spoil("capture_" + std::to_string(current->device))) return CAPTURE_INVALIDATED;
    *graph = new gpu::Graph(std::move(*captured));
    return SUCCESS;
}

Result cuStreamIsCapturing(gpu::Stream *stream, int *status) {
    *status = !gpu::captures(stream) ? 0 : stream->spoilt ? 2 : 1;
    return SUCCESS;
}

Result cuThreadExchangeStreamCaptureMode(int *mode) {
    static thread_local int now = 0;
    std::swap(now, *mode);
    return SUCCESS;
}

Result cuGraphInstantiateWithFlags(gpu::Graph **made, const gpu::Graph *graph, unsigned long long) {
    *made = new gpu::Graph(*graph);
    return SUCCESS;
}

Result cuGraphUpload(const gpu::Graph *, gpu::Stream *) { return SUCCESS; }

Result cuGraphLaunch(const gpu::Graph *graph, gpu::Stream *stream) {
    if (gpu::spoil("cuda_graph")) return SUCCESS;
    return enqueue(stream, [graph] {
        for (const auto &work : *graph) work();
    });
}

Result cuGraphExecDestroy(gpu::Graph *graph) {
    delete graph;
    return SUCCESS;
}

Result cuGraphDestroy(gpu::Graph *graph) {
    delete graph;
    return SUCCESS;
}

} // extern "C"
