// See log.h. bench/dry_card/log.py reads what is written here.
#include "log.h"

#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <ctime>
#include <fstream>
#include <list>
#include <map>
#include <mutex>
#include <set>
#include <vector>

#include "allocator.h"
#include "card.h"

namespace dry::log {
namespace {

// Distinct violations that are kept; a wrong launch in a loop can have thousands of shapes.
constexpr size_t MOST_VIOLATIONS = 20;
// Host time between two operations that is taken for the host's own work. A launch takes some microseconds.
constexpr double LONGEST_LAUNCH_SECONDS = 1e-3;

// Sums over all occurrences of a range within the same enclosing ranges.
struct Range {
    std::string name;
    int64_t occurrences = 0;
    Counts counts;
    double host_seconds = 0, exposed_seconds = 0, longest_gap = 0;
    int64_t peak_allocated = 0;
    // The most by which the bytes in tensors have exceeded those at the start of an occurrence.
    int64_t peak_growth = 0;
    // In order of first occurrence.
    std::list<Range> children;
};

struct OpenRange {
    Range *range;
    // Host times of the range's start and of its latest GPU operation.
    double start, last_operation;
    int64_t allocated_at_start = 0;
};

// NCCL calls of a channel up to the end of one call.
struct Checkpoint {
    std::string range;
    int64_t call_index, calls;
    uint64_t hash;
};

struct Channel {
    int participants = 0;
    std::vector<Checkpoint> checkpoints;
};

struct Log {
    std::mutex mutex;
    Range root{.name = "process", .occurrences = 1};
    std::vector<OpenRange> open = {{&root, 0, 0}};
    // Number of times that a call has begun or ended, and the latest call.
    int64_t call_index = 0;
    std::string call = "no call";
    // Whether the GPU has had no matrix product and no graph since the host last waited for it.
    bool is_idle = true;
    int64_t untouched_host_bytes = 0;
    allocator::Statistics allocator;
    int64_t peak_reserved = 0;
    std::string peak_range;
    std::map<std::string, Channel> channels;
    std::map<std::string, int64_t> violations;
    std::set<std::string> unmodelled;
};

void write(const Log &log);

// The log is never destroyed, since libtorch's destructors still call the card at exit.
Log &the_log() {
    static Log *const log = [] {
        std::atexit([] {
            const std::lock_guard lock(the_log().mutex);
            write(the_log());
        });
        return new Log;
    }();
    return *log;
}

// Host time in seconds: CPU time of the threads that drive the GPU. Unlike wall time it ignores the machine's load.
double host_time(Log &log) {
    static thread_local double seen = 0;
    timespec time;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
    const double now = time.tv_sec + time.tv_nsec * 1e-9;
    log.root.host_seconds += now - seen;
    if (log.is_idle || now - seen > LONGEST_LAUNCH_SECONDS) {
        for (OpenRange &open : log.open) open.range->exposed_seconds += now - seen;
    }
    seen = now;
    return log.root.host_seconds;
}

bool is_call(const Range &range) { return range.name.starts_with("call "); }

// Pinned buffers and copies from the card take no real memory here, but would with a real GPU.
void add_untouched(Log &log) {
    int64_t size, resident, shared, text, libraries, writable;
    if (!(std::ifstream("/proc/self/statm") >> size >> resident >> shared >> text >> libraries >> writable)) return;
    log.untouched_host_bytes = std::max(log.untouched_host_bytes, (writable - (resident - shared)) * getpagesize());
}

void end_gap(OpenRange &open, double now) {
    open.range->longest_gap = std::max(open.range->longest_gap, now - open.last_operation);
    open.last_operation = now;
}

std::string open_path(const Log &log) {
    std::string path;
    for (size_t depth = 1; depth < log.open.size(); depth++) {
        path += (depth > 1 ? " > " : "") + log.open[depth].range->name;
    }
    return path.empty() ? "no range" : path;
}

// Attributes the peaks since the last range boundary to the open ranges.
void add_peaks(Log &log, const allocator::Statistics &statistics) {
    if (statistics.peak_allocated > log.root.peak_allocated) log.peak_range = open_path(log);
    for (OpenRange &open : log.open) {
        open.range->peak_allocated = std::max(open.range->peak_allocated, statistics.peak_allocated);
        open.range->peak_growth = std::max(open.range->peak_growth, statistics.peak_allocated - open.allocated_at_start);
    }
    log.peak_reserved = std::max(log.peak_reserved, statistics.peak_reserved);
    log.allocator = statistics;
}

std::string json_string(const std::string &text) {
    std::string json = "\"";
    for (const unsigned char c : text) {
        if (c == '"' || c == '\\') json += '\\';
        json += c < ' ' ? ' ' : c;
    }
    return json + '"';
}

template <class Items, class Write> void write_list(std::ostream &out, const Items &items, Write write_item) {
    const char *separator = "";
    out << '[';
    for (const auto &item : items) {
        out << separator;
        write_item(item);
        separator = ",";
    }
    out << ']';
}

void write_range(std::ostream &out, const Range &range) {
    const Counts &counts = range.counts;
    out << "{\"name\":" << json_string(range.name) << ",\"occurrences\":" << range.occurrences
        << ",\"launches\":" << counts.launches << ",\"graph_nodes\":" << counts.graph_nodes
        << ",\"captures\":" << counts.captures << ",\"syncs\":" << counts.syncs
        << ",\"bytes_to_device\":" << counts.bytes_to_device << ",\"bytes_to_host\":" << counts.bytes_to_host
        << ",\"nccl_calls\":" << counts.nccl_calls << ",\"gemm_flops\":" << counts.gemm_flops
        << ",\"collective_bytes\":" << counts.collective_bytes << ",\"overlapped_bytes\":" << counts.overlapped_bytes
        << ",\"host_seconds\":" << range.host_seconds << ",\"exposed_seconds\":" << range.exposed_seconds
        << ",\"longest_gap\":" << range.longest_gap << ",\"peak_growth\":" << range.peak_growth
        << ",\"peak_allocated\":" << range.peak_allocated << ",\"children\":";
    write_list(out, range.children, [&](const Range &child) { write_range(out, child); });
    out << '}';
}

void write_channel(std::ostream &out, const std::string &name, const Channel &channel) {
    out << "{\"name\":" << json_string(name) << ",\"participants\":" << channel.participants << ",\"checkpoints\":";
    write_list(out, channel.checkpoints, [&](const Checkpoint &checkpoint) {
        out << "{\"range\":" << json_string(checkpoint.range) << ",\"calls\":" << checkpoint.calls
            << ",\"hash\":" << checkpoint.hash << '}';
    });
    out << '}';
}

void write(const Log &log) {
    const std::string folder = setting("RLHF_DRY_LOG");
    if (folder.empty() || card::in_use() < 0) return;
    const std::string path = folder + "/" + std::to_string(getpid());
    std::ofstream out(path + ".new");
    out << "{\"gpu\":" << card::in_use() << ",\"peak_range\":" << json_string(log.peak_range)
        << ",\"peak_reserved\":" << log.peak_reserved << ",\"allocation_retries\":" << log.allocator.retries
        << ",\"allocation_failures\":" << log.allocator.failures << ",\"untouched_host_bytes\":" << log.untouched_host_bytes
        << ",\"root\":";
    write_range(out, log.root);
    out << ",\"channels\":";
    write_list(out, log.channels, [&](const auto &entry) { write_channel(out, entry.first, entry.second); });
    out << ",\"violations\":";
    write_list(out, log.violations, [&](const auto &entry) {
        out << json_string(entry.first + (entry.second > 1 ? " (" + std::to_string(entry.second) + " times)" : ""));
    });
    out << ",\"unmodelled\":";
    write_list(out, log.unmodelled, [&](const std::string &name) { out << json_string(name); });
    out << "}\n";
    out.close();
    // A rank that is killed meanwhile leaves its previous log.
    std::rename((path + ".new").c_str(), (path + ".json").c_str());
}

}  // namespace

Counts &Counts::operator+=(const Counts &other) {
    launches += other.launches;
    graph_nodes += other.graph_nodes;
    captures += other.captures;
    syncs += other.syncs;
    bytes_to_device += other.bytes_to_device;
    bytes_to_host += other.bytes_to_host;
    nccl_calls += other.nccl_calls;
    collective_bytes += other.collective_bytes;
    overlapped_bytes += other.overlapped_bytes;
    gemm_flops += other.gemm_flops;
    return *this;
}

void push_range(const char *name) {
    const allocator::Statistics statistics = allocator::read_and_reset_peaks();
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    add_peaks(log, statistics);
    std::list<Range> &siblings = log.open.back().range->children;
    auto range = std::find_if(siblings.begin(), siblings.end(), [&](const Range &r) { return r.name == name; });
    if (range == siblings.end()) range = siblings.insert(range, Range{.name = name});
    range->occurrences++;
    if (is_call(*range)) {
        log.call_index++;
        log.call = name;
    }
    const double now = host_time(log);
    log.open.push_back({&*range, now, now, statistics.allocated});
}

void pop_range() {
    const allocator::Statistics statistics = allocator::read_and_reset_peaks();
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    if (log.open.size() == 1) return;
    add_peaks(log, statistics);
    const double now = host_time(log);
    OpenRange &open = log.open.back();
    end_gap(open, now);
    open.range->host_seconds += now - open.start;
    const bool ends_call = is_call(*open.range);
    log.open.pop_back();
    if (!ends_call) return;
    log.call_index++;
    add_untouched(log);
    write(log);
}

void sample_memory() {
    const allocator::Statistics statistics = allocator::read_and_reset_peaks();
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    add_peaks(log, statistics);
}

void sample_host_memory() {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    add_untouched(log);
}

void count(const Counts &counts) {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    const double now = host_time(log);
    for (OpenRange &open : log.open) {
        open.range->counts += counts;
        end_gap(open, now);
    }
    if (counts.syncs > 0) log.is_idle = true;
    if (counts.gemm_flops > 0 || counts.graph_nodes > 0) log.is_idle = false;
}

void end_idleness() {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    log.is_idle = false;
}

void exchange(const Exchange &exchange) {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    Channel &channel = log.channels[exchange.channel];
    channel.participants = exchange.participants;
    std::vector<Checkpoint> &checkpoints = channel.checkpoints;
    if (checkpoints.empty() || checkpoints.back().call_index != log.call_index) {
        Checkpoint next = checkpoints.empty() ? Checkpoint{} : checkpoints.back();
        next.range = log.call;
        next.call_index = log.call_index;
        checkpoints.push_back(next);
    }
    checkpoints.back().calls++;
    checkpoints.back().hash = mix(checkpoints.back().hash, exchange.signature);
}

void violation(const std::string &what) {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    const std::string text = what + ", in " + open_path(log);
    if (log.violations.size() == MOST_VIOLATIONS && !log.violations.contains(text)) return;
    if (++log.violations[text] == 1) write(log);
}

void unmodelled(const char *function) {
    Log &log = the_log();
    const std::lock_guard lock(log.mutex);
    log.unmodelled.insert(function);
}

}  // namespace dry::log

// Called by the generated stubs.
extern "C" void dry_unmodelled(const char *function) { dry::log::unmodelled(function); }
