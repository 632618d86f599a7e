// A CUPTI client that logs the kernels and copies of a process, also those inside CUDA graphs. trace.py reads the log.
//
// CUDA's driver loads it through CUDA_INJECTION64_PATH. It stays idle until the file `start-tracing` appears in
// RLHF_TRACE_FOLDER, and then writes `launches-PID` there. A line has either `NUMBER NAME`, before the first use of a name,
// or `START END IN_GRAPH NUMBER`, with tabs between the fields and times in nanoseconds.
#include <cupti.h>
#include <cxxabi.h>
#include <unistd.h>

#include <cinttypes>
#include <cstdio>
#include <cstdlib>
#include <mutex>
#include <string>
#include <thread>
#include <unordered_map>

namespace {

#if CUDA_VERSION >= 13000
using KernelRecord = CUpti_ActivityKernel10;
using CopyRecord = CUpti_ActivityMemcpy6;
#else
using KernelRecord = CUpti_ActivityKernel9;
using CopyRecord = CUpti_ActivityMemcpy5;
#endif

constexpr size_t BUFFER_BYTES = 4 << 20;
constexpr useconds_t POLL_MICROSECONDS = 2'000;
// A rank exits soon after its last step, and takes the records that were not flushed with it.
constexpr useconds_t FLUSH_MICROSECONDS = 50'000;

struct Log {
    FILE *file;
    std::mutex mutex;
    std::unordered_map<std::string, size_t> numbers;

    void add(uint64_t start, uint64_t end, uint32_t graph, const char *name) {
        const auto [entry, is_new] = numbers.try_emplace(name, numbers.size());
        if (is_new) {
            // Only C++ symbols are demangled: a plain name such as `f` would be read as a type.
            char *readable = entry->first.rfind("_Z", 0) == 0 ? abi::__cxa_demangle(name, nullptr, nullptr, nullptr) : nullptr;
            fprintf(file, "%zu\t%s\n", entry->second, readable ? readable : name);
            free(readable);
        }
        fprintf(file, "%" PRIu64 "\t%" PRIu64 "\t%d\t%zu\n", start, end, graph != 0, entry->second);
    }
};

// Never freed, because CUPTI may deliver a buffer while the process exits.
Log *launch_log;

const char *copy_name(uint8_t kind) {
    switch (kind) {
    case CUPTI_ACTIVITY_MEMCPY_KIND_HTOD: return "copy to the GPU";
    case CUPTI_ACTIVITY_MEMCPY_KIND_DTOH: return "copy to the host";
    default: return "copy within the GPU";
    }
}

void CUPTIAPI provide_buffer(uint8_t **buffer, size_t *bytes, size_t *max_records) {
    *buffer = static_cast<uint8_t *>(malloc(BUFFER_BYTES));
    *bytes = *buffer ? BUFFER_BYTES : 0;
    *max_records = 0;
}

void CUPTIAPI consume_buffer(CUcontext, uint32_t, uint8_t *buffer, size_t, size_t filled_bytes) {
    const std::lock_guard lock(launch_log->mutex);
    for (CUpti_Activity *record = nullptr; cuptiActivityGetNextRecord(buffer, filled_bytes, &record) == CUPTI_SUCCESS;) {
        if (record->kind == CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL) {
            const auto &kernel = *reinterpret_cast<KernelRecord *>(record);
            launch_log->add(kernel.start, kernel.end, kernel.graphId, kernel.name ? kernel.name : "unnamed");
        } else if (record->kind == CUPTI_ACTIVITY_KIND_MEMCPY) {
            const auto &copy = *reinterpret_cast<CopyRecord *>(record);
            launch_log->add(copy.start, copy.end, copy.graphId, copy_name(copy.copyKind));
        }
    }
    fflush(launch_log->file);
    free(buffer);
}

void trace(const std::string &folder) {
    const std::string signal = folder + "/start-tracing";
    while (access(signal.c_str(), F_OK) != 0) usleep(POLL_MICROSECONDS);

    FILE *file = fopen((folder + "/launches-" + std::to_string(getpid())).c_str(), "w");
    if (!file) return;
    launch_log = new Log{file, {}, {}};
    for (const auto kind : {CUPTI_ACTIVITY_KIND_CONCURRENT_KERNEL, CUPTI_ACTIVITY_KIND_MEMCPY}) {
        if (const CUptiResult error = cuptiActivityEnable(kind)) fprintf(stderr, "CUPTI cannot trace: error %d\n", error);
    }

    while (true) {
        usleep(FLUSH_MICROSECONDS);
        cuptiActivityFlushAll(0);
    }
}

} // namespace

extern "C" int InitializeInjection() {
    if (const char *folder = getenv("RLHF_TRACE_FOLDER")) {
        cuptiActivityRegisterCallbacks(provide_buffer, consume_buffer);
        std::thread(trace, std::string(folder)).detach();
    }
    return 1;
}
