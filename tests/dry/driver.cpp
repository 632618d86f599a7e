// CUDA's driver API (libcuda), through which the project launches its own kernels and graphs, and libtorch's allocator
// maps expandable segments. cuda.h renames some of these functions to their `_v2`.
#include <cuda.h>
#include <elf.h>

#include <cstdio>
#include <cstring>
#include <map>
#include <string>

#include "answers.h"
#include "card.h"
#include "draws.h"
#include "routing.h"
#include "stream.h"

using namespace dry;

namespace {

template <class T, class Value> CUresult answer(T *out, Value value) {
    *out = T(value);
    return CUDA_SUCCESS;
}

// A context is its GPU's ordinal plus one, so that none is null.
CUcontext context_of(int ordinal) { return reinterpret_cast<CUcontext>(intptr_t(ordinal) + 1); }
int ordinal_of(CUcontext context) { return reinterpret_cast<intptr_t>(context) - 1; }

template <class Handle> stream::Graph *graph_of(Handle handle) { return reinterpret_cast<stream::Graph *>(handle); }

// One of the project's kernels. Sizes are bytes of shared memory per block.
struct Function {
    std::string name;
    int static_bytes = 0;
    int most_dynamic_bytes = card::attribute(CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK);
};

using Module = std::map<std::string, Function>;

Function &function_of(CUfunction handle) { return *reinterpret_cast<Function *>(handle); }

// A cubin has a section for each kernel's static shared memory.
Module read_cubin(const char *image) {
    const std::string SHARED = ".nv.shared.";
    const auto &header = *reinterpret_cast<const Elf64_Ehdr *>(image);
    const auto *sections = reinterpret_cast<const Elf64_Shdr *>(image + header.e_shoff);
    // Since Hopper the section includes the driver's part.
    const int reserved = card::capability() >= 90 ? card::attribute(CU_DEVICE_ATTRIBUTE_RESERVED_SHARED_MEMORY_PER_BLOCK) : 0;

    Module module;
    for (int index = 0; index < header.e_shnum; index++) {
        const std::string section = image + sections[header.e_shstrndx].sh_offset + sections[index].sh_name;
        if (section.starts_with(SHARED)) {
            Function &function = module[section.substr(SHARED.size())];
            function.static_bytes = std::max(0, int(sections[index].sh_size) - reserved);
            function.most_dynamic_bytes -= function.static_bytes;
        }
    }
    return module;
}

}  // namespace

extern "C" {

// Devices and contexts.

CUresult cuDriverGetVersion(int *version) { return answer(version, card::CUDA_13); }
CUresult cuGetErrorName(CUresult, const char **name) { return answer(name, "DRY_CARD_ERROR"); }
CUresult cuGetErrorString(CUresult, const char **text) { return answer(text, "refused by the dry card"); }
// NVIDIA's own libraries ask for undocumented functions this way, and do without them.
CUresult cuGetExportTable(const void **, const CUuuid *) { return CUDA_ERROR_NOT_FOUND; }

CUresult cuDeviceGetCount(int *count) { return answer(count, card::count()); }
CUresult cuDeviceGetAttribute(int *value, CUdevice_attribute which, CUdevice) { return answer(value, card::attribute(which)); }

CUresult cuDeviceGet(CUdevice *device, int ordinal) {
    return card::exists(ordinal) ? answer(device, ordinal) : CUDA_ERROR_INVALID_DEVICE;
}

CUresult cuDeviceTotalMem(size_t *bytes, CUdevice) { return answer(bytes, card::total_bytes()); }

CUresult cuDeviceGetName(char *name, int length, CUdevice) {
    std::snprintf(name, length, "%s", card::name().c_str());
    return CUDA_SUCCESS;
}

CUresult cuDeviceGetUuid(CUuuid *uuid, CUdevice device) {
    std::memset(uuid->bytes, device + 1, sizeof uuid->bytes);
    return CUDA_SUCCESS;
}

CUresult cuDevicePrimaryCtxRetain(CUcontext *context, CUdevice device) { return answer(context, context_of(device)); }

CUresult cuDevicePrimaryCtxGetState(CUdevice, unsigned *flags, int *is_active) {
    *flags = 0;
    return answer(is_active, 1);
}

CUresult cuCtxGetCurrent(CUcontext *context) { return answer(context, context_of(card::current())); }

CUresult cuCtxSetCurrent(CUcontext context) {
    if (context) card::current() = ordinal_of(context);
    return CUDA_SUCCESS;
}

// Memory. The handle of a physical allocation is its size.

CUresult cuMemGetInfo(size_t *free, size_t *total) {
    // The runtime asks after each iteration, so this sees a peak that comes after the last range.
    log::sample_memory();
    *free = card::free_bytes();
    return answer(total, card::total_bytes());
}

CUresult cuMemAddressReserve(CUdeviceptr *start, size_t bytes, size_t, CUdeviceptr, unsigned long long) {
    *start = CUdeviceptr(card::reserve_addresses(bytes));
    return *start ? CUDA_SUCCESS : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemAddressFree(CUdeviceptr start, size_t bytes) {
    card::release_addresses(reinterpret_cast<void *>(start), bytes);
    return CUDA_SUCCESS;
}

CUresult cuMemCreate(CUmemGenericAllocationHandle *handle, size_t bytes, const CUmemAllocationProp *, unsigned long long) {
    return card::take(bytes) ? answer(handle, bytes) : CUDA_ERROR_OUT_OF_MEMORY;
}

CUresult cuMemRelease(CUmemGenericAllocationHandle handle) {
    card::give_back(handle);
    return CUDA_SUCCESS;
}

// Kernels.

CUresult cuModuleLoadData(CUmodule *module, const void *image) {
    // PTX does not tell the sizes.
    const bool is_cubin = std::memcmp(image, ELFMAG, SELFMAG) == 0;
    return answer(module, new Module(is_cubin ? read_cubin(static_cast<const char *>(image)) : Module()));
}

CUresult cuModuleGetFunction(CUfunction *function, CUmodule handle, const char *name) {
    Function &entry = (*reinterpret_cast<Module *>(handle))[name];
    entry.name = name;
    return answer(function, &entry);
}

CUresult cuFuncGetAttribute(int *value, CUfunction_attribute which, CUfunction function) {
    if (which != CU_FUNC_ATTRIBUTE_SHARED_SIZE_BYTES) return CUDA_ERROR_NOT_SUPPORTED;
    return answer(value, function_of(function).static_bytes);
}

CUresult cuFuncSetAttribute(CUfunction function, CUfunction_attribute which, int value) {
    if (which != CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES) return CUDA_ERROR_NOT_SUPPORTED;
    const int limit = card::attribute(CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN);
    if (function_of(function).static_bytes + value > limit) return CUDA_ERROR_INVALID_VALUE;
    return answer(&function_of(function).most_dynamic_bytes, value);
}

CUresult cuLaunchKernel(CUfunction function, unsigned grid_x, unsigned grid_y, unsigned grid_z, unsigned block_x,
                        unsigned block_y, unsigned block_z, unsigned shared_bytes, CUstream stream, void **arguments, void **) {
    const char *name = function_of(function).name.c_str();
    if (int(shared_bytes) > function_of(function).most_dynamic_bytes) {
        log::violation(std::to_string(shared_bytes) + " bytes of dynamic shared memory are beyond the limit of kernel " + name);
    }
    if (std::strcmp(name, draws::KERNEL_NAME) == 0) draws::observe_launch(arguments[0], grid_x);
    if (std::strcmp(name, routing::KERNEL_NAME) == 0) routing::observe_launch(arguments[0]);
    stream::launch(stream, {name, {grid_x, grid_y, grid_z}, {block_x, block_y, block_z}, shared_bytes});
    return CUDA_SUCCESS;
}

// Asynchronous copies. Only offloaded optimizer state takes them; the host's side becomes zeros, which take no memory.

CUresult cuMemcpyHtoDAsync(CUdeviceptr, const void *, size_t bytes, CUstream) {
    log::count({.bytes_to_device = int64_t(bytes)});
    return CUDA_SUCCESS;
}

CUresult cuMemcpyDtoHAsync(void *host, CUdeviceptr, size_t bytes, CUstream) {
    log::count({.bytes_to_host = int64_t(bytes)});
    answers::zero(static_cast<char *>(host), bytes);
    return CUDA_SUCCESS;
}

// Streams and events.

CUresult cuStreamCreate(CUstream *stream, unsigned) { return answer(stream, new_handle()); }
CUresult cuStreamCreateWithPriority(CUstream *stream, unsigned flags, int) { return cuStreamCreate(stream, flags); }
CUresult cuEventCreate(CUevent *event, unsigned) { return answer(event, new_handle()); }

CUresult cuStreamSynchronize(CUstream stream) {
    stream::synchronize(stream);
    return CUDA_SUCCESS;
}

CUresult cuEventSynchronize(CUevent) { return cuStreamSynchronize(nullptr); }

// The project calls the name that every driver has. Work takes no time here.
#undef cuEventElapsedTime
CUresult cuEventElapsedTime(float *milliseconds, CUevent, CUevent) { return answer(milliseconds, 0); }

CUresult cuCtxSynchronize() {
    stream::synchronize_device();
    return CUDA_SUCCESS;
}

// Graphs.

CUresult cuStreamBeginCapture(CUstream stream, CUstreamCaptureMode) {
    stream::begin_capture(stream);
    return CUDA_SUCCESS;
}

CUresult cuStreamEndCapture(CUstream stream, CUgraph *graph) {
    *graph = reinterpret_cast<CUgraph>(stream::end_capture(stream));
    return *graph ? CUDA_SUCCESS : CUDA_ERROR_ILLEGAL_STATE;
}

CUresult cuStreamIsCapturing(CUstream stream, CUstreamCaptureStatus *status) {
    return answer(status, stream::is_capturing(stream) ? CU_STREAM_CAPTURE_STATUS_ACTIVE : CU_STREAM_CAPTURE_STATUS_NONE);
}

CUresult cuGraphInstantiateWithFlags(CUgraphExec *executable, CUgraph graph, unsigned long long) {
    return answer(executable, stream::clone(graph_of(graph)));
}

CUresult cuGraphLaunch(CUgraphExec executable, CUstream) {
    stream::launch(graph_of(executable));
    return CUDA_SUCCESS;
}

CUresult cuGraphDestroy(CUgraph graph) {
    stream::destroy(graph_of(graph));
    return CUDA_SUCCESS;
}

CUresult cuGraphExecDestroy(CUgraphExec executable) {
    stream::destroy(graph_of(executable));
    return CUDA_SUCCESS;
}

}  // extern "C"
