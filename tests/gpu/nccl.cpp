// `libnccl.so.2` of the stand-in GPU: communicators between threads and processes of one machine, over shared memory.
//
// A call does its work at once, as streams of the stand-in do. Where NCCL would wait without end or compute nonsense, as
// when members make different calls, the process ends with a message.

#include <algorithm>
#include <atomic>
#include <cerrno>
#include <chrono>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <filesystem>
#include <functional>
#include <map>
#include <memory>
#include <numeric>
#include <random>
#include <string>
#include <thread>
#include <utility>
#include <vector>

#include <fcntl.h>
#include <signal.h>
#include <sys/mman.h>
#include <unistd.h>

#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>

#include "device.h"
#include "launch_order.h"
#include "link.h"

extern "C" int cuCtxGetDevice(int *device);
extern "C" int cuDeviceGetUuid_v2(char *uuid, int device);

namespace {

using gpu::races::Use;

// NCCL's names and numbers.
enum Result : int { SUCCESS = 0, SYSTEM_ERROR = 2, INVALID_ARGUMENT = 4, INVALID_USAGE = 5 };
enum Type : int { INT8 = 0, INT64 = 4, FLOAT16 = 6, FLOAT32 = 7, FLOAT64 = 8, BFLOAT16 = 9 };
enum Reduction : int { SUM = 0, MAX = 2 };

struct Id {
    char name[128];
};

// What every version since 2.17 reads.
struct Config {
    size_t size;
    unsigned magic, version;
    int blocking, cluster, least, most;
    const char *net;
};

// A collective that a member calls. All others call the same.
struct Call {
    const char *name;
    int type = INT8, reduction = 0, root = 0;
    size_t count = 0;
};

struct Shown {
    char name[16];
    int type, reduction, root;
    size_t count;
};

// Bytes that a member shows the others at once.
constexpr size_t ROOM = 256 << 10;

// A member's place in shared memory. What it shows there stays until all others have seen it.
struct alignas(64) Seat {
    std::atomic<size_t> shown, seen;
    std::atomic<bool> taken, here, leaves;
    char gpu[16];
    size_t host;
    // The member in the record of launches: its GPU and its process.
    char name[48];
    Shown call;
    alignas(64) char data[ROOM];
};

// The messages from one member to another, piece by piece. A piece stays until it is taken.
struct alignas(64) Mailbox {
    std::atomic<size_t> posted, taken;
    // Bytes of the whole message.
    size_t bytes;
    alignas(64) char data[ROOM];
};

// A send or a receive, of which `done` bytes have passed the mailbox.
struct Message {
    bool sends;
    int peer;
    char *data;
    size_t bytes, done = 0;
};

// Shared memory of a communicator: the seats, then a mailbox for each ordered pair.
size_t shared_bytes(size_t size) { return size * sizeof(Seat) + size * size * sizeof(Mailbox); }

thread_local std::string last_error;

Result refuse(Result result, const std::string &why) {
    last_error = why;
    return result;
}

[[noreturn]] void die(const std::string &why) {
    std::fprintf(stderr, "stand-in NCCL: %s\n", why.c_str());
    std::abort();
}

size_t width(int type) {
    switch (type) {
    case INT8: return 1;
    case FLOAT16:
    case BFLOAT16: return 2;
    case FLOAT32: return 4;
    case INT64:
    case FLOAT64: return 8;
    default: die("type " + std::to_string(type) + " is not one that ranks exchange");
    }
}

// Where an abort ends a call.
struct Aborted {};

struct Members {
    int place, size, device;
    Seat *seats;
    std::atomic<bool> aborted = false;
    // Rounds of showing and seeing that are over.
    size_t rounds = 0;
    // The random part of the communicator's id.
    std::string name;
    // The operations so far, by kind and members.
    std::map<std::pair<std::string, std::vector<int>>, size_t> launched;

    ~Members() { munmap(seats, shared_bytes(size)); }

    // The next operation of a kind among the members at these places.
    gpu::launch_order::Operation next(const std::string &kind, const std::vector<int> &places) {
        gpu::launch_order::Operation operation{kind + "#" + std::to_string(++launched[{kind, places}]) + "@" + name};
        for (const int member : places) {
            operation.name += "." + std::to_string(member);
            operation.members.push_back(seats[member].name);
        }
        return operation;
    }

    void record(const std::vector<gpu::launch_order::Operation> &operations) const {
        const std::string conflict = gpu::launch_order::record(seats[place].name, operations);
        if (!conflict.empty()) die(conflict);
    }

    template <typename Until> void wait(Until until) const {
        for (int turns = 0; !until(); turns++) {
            if (aborted) throw Aborted();
            if (turns < 200) std::this_thread::yield();
            else std::this_thread::sleep_for(std::chrono::microseconds(turns < 400 ? 50 : 2000));
        }
    }

    template <typename Until> void wait_for_all(Until until) const {
        for (int member = 0; member < size; member++) wait([&] { return until(seats[member]); });
    }

    // Shows the others this call with some bytes, and lets `see` look at what each of them shows.
    template <typename See> void round(const Call &call, const void *bytes, size_t count, See see) {
        Seat &own = seats[place];
        wait_for_all([&](Seat &seat) { return seat.seen >= rounds; });
        own.call = {"", call.type, call.reduction, call.root, call.count};
        std::strncpy(own.call.name, call.name, sizeof own.call.name - 1);
        std::memcpy(own.data, bytes, count);
        own.shown = rounds + 1;
        for (int member = 0; member < size; member++) {
            wait([&] { return seats[member].shown > rounds; });
            compare(call, seats[member].call, member);
            see(member, seats[member].data);
        }
        own.seen = ++rounds;
    }

    void compare(const Call &ours, const Shown &theirs, int member) const {
        const std::string name = ours.name, other = theirs.name;
        const bool same = ours.type == theirs.type && ours.reduction == theirs.reduction && ours.count == theirs.count;
        if (name == other && same && ours.root == theirs.root) return;
        const auto told = [](const std::string &name, int type, int reduction, int root, size_t count) {
            return name + " of " + std::to_string(count) + " of type " + std::to_string(type) + " (reduction " +
                std::to_string(reduction) + ", root " + std::to_string(root) + ")";
        };
        die("member " + std::to_string(place) + " calls " +
            told(name, ours.type, ours.reduction, ours.root, ours.count) + " while member " + std::to_string(member) +
            " calls " + told(other, theirs.type, theirs.reduction, theirs.root, theirs.count));
    }

    Mailbox &mailbox(const Message &message) const {
        const auto [from, to] = message.sends ? std::pair(place, message.peer) : std::pair(message.peer, place);
        return reinterpret_cast<Mailbox *>(seats + size)[from * size + to];
    }

    // Whether a message can move on: a send when its mailbox is empty, a receive when it is full.
    bool is_ready(const Message &message) const {
        const Mailbox &box = mailbox(message);
        return (box.posted == box.taken) == message.sends;
    }

    // Moves the next piece of a ready message, and returns whether it is complete. A send is complete once its last piece was
    // taken.
    bool advance(Message &message) const {
        Mailbox &box = mailbox(message);
        const size_t piece = std::min(ROOM, message.bytes - message.done);
        if (piece == 0) return true;
        char *data = message.data + std::exchange(message.done, message.done + piece);
        if (message.sends) {
            box.bytes = message.bytes;
            std::memcpy(box.data, data, piece);
            box.posted++;
            return false;
        }
        if (box.bytes != message.bytes)
            die("member " + std::to_string(place) + " receives " + std::to_string(message.bytes) + " bytes while member " +
                std::to_string(message.peer) + " sends " + std::to_string(box.bytes));
        std::memcpy(data, box.data, piece);
        box.taken++;
        return message.done == message.bytes;
    }

    // Completes the messages of one group call, all at once. Each has a mailbox of its own.
    void exchange(std::vector<Message> open) const {
        while (!open.empty()) {
            auto ready = open.end();
            const auto is_next = [&](const Message &message) { return is_ready(message); };
            wait([&] { return (ready = std::find_if(open.begin(), open.end(), is_next)) != open.end(); });
            if (advance(*ready)) open.erase(ready);
        }
    }
};

// Numbers of several members combined. As in a ring, a sum of halves is rounded at every member.
template <typename T, typename Exact = T> struct Sum {
    std::unique_ptr<Exact[]> sums{new Exact[ROOM / sizeof(T)]};

    void add(int member, const char *from, size_t count, int reduction) {
        const T *next = reinterpret_cast<const T *>(from);
        for (size_t i = 0; i < count; i++) {
            const Exact value = static_cast<Exact>(next[i]);
            if (member == 0) sums[i] = value;
            else sums[i] = reduction == SUM ? Exact(T(sums[i] + value)) : std::max(sums[i], value);
        }
    }

    void write(char *to, size_t count) const {
        for (size_t i = 0; i < count; i++) reinterpret_cast<T *>(to)[i] = static_cast<T>(sums[i]);
    }
};

// Combines what all members have at `from` for the member at `owner`, or for all where that is -1.
template <typename T, typename Exact = T>
void reduce(Members &members, const Call &call, const char *from, char *to, int owner) {
    const size_t most = ROOM / sizeof(T);
    Sum<T, Exact> sum;
    for (size_t start = 0; start < call.count; start += most) {
        const size_t count = std::min(most, call.count - start);
        members.round(call, from + start * sizeof(T), count * sizeof(T), [&](int member, const char *data) {
            if (owner < 0 || owner == members.place) sum.add(member, data, count, call.reduction);
        });
        if (owner < 0 || owner == members.place) sum.write(to + start * sizeof(T), count);
    }
}

void reduce_any(Members &members, const Call &call, const char *from, char *to, int owner) {
    switch (call.type) {
    case INT64: return reduce<int64_t>(members, call, from, to, owner);
    case FLOAT16: return reduce<c10::Half, float>(members, call, from, to, owner);
    case FLOAT32: return reduce<float>(members, call, from, to, owner);
    case FLOAT64: return reduce<double>(members, call, from, to, owner);
    case BFLOAT16: return reduce<c10::BFloat16, float>(members, call, from, to, owner);
    default: die("type " + std::to_string(call.type) + " is not one that ranks add up");
    }
}

// Shows `bytes` of `from` piece by piece; `see` is told a member, its piece, where that begins and its size.
template <typename See> void show(Members &members, const Call &call, const char *from, size_t bytes, See see) {
    for (size_t start = 0; start < bytes; start += ROOM) {
        const size_t size = std::min(ROOM, bytes - start);
        members.round(call, from ? from + start : nullptr, from ? size : 0,
            [&](int member, const char *data) { see(member, data, start, size); });
    }
}

} // namespace

struct ncclComm {
    // Graphs that were captured keep it.
    std::shared_ptr<Members> members;
};

namespace {

void access(const Members &members, const char *name, const void *memory, size_t bytes, Use use) {
    if (bytes > 0 && gpu::owner(memory) != members.device)
        die("the memory of a call is not that of GPU " + std::to_string(members.device));
    gpu::races::access(name, memory, bytes, use);
}

// Calls of this thread between the beginning and the end of a group.
thread_local int groups = 0;
thread_local std::vector<std::pair<gpu::Stream *, std::function<void()>>> grouped;
// The messages among them, by communicator.
thread_local std::map<ncclComm *, std::shared_ptr<std::vector<Message>>> messages;

// Does what was called, of each stream in its order and on all of them at once.
Result finish() {
    using Works = std::vector<std::function<void()>>;
    std::map<gpu::Stream *, Works> streams;
    messages.clear();
    for (auto &[stream, work] : std::exchange(grouped, {})) streams[stream].push_back(std::move(work));
    const auto queue = [](gpu::Stream *stream, const Works &all) {
        for (const auto &work : all) gpu::queue(stream, work);
    };
    std::vector<std::thread> others;
    for (const auto &[stream, all] : streams)
        if (stream != streams.begin()->first) others.emplace_back(queue, stream, std::cref(all));
    queue(streams.begin()->first, streams.begin()->second);
    for (std::thread &other : others) other.join();
    return SUCCESS;
}

// Does the work of a call, or records it. An abort ends it where it is.
template <typename Work> Result run(ncclComm *communicator, gpu::Stream *stream, Work work) {
    int device = -1;
    cuCtxGetDevice(&device);
    const std::shared_ptr<Members> members = communicator->members;
    if (device != members->device)
        die("a call of GPU " + std::to_string(members->device) + " in a thread that uses GPU " + std::to_string(device));
    if (gpu::captures(stream) && gpu::has_fault(device, "nccl:no_graphs")) return refuse(INVALID_USAGE, "no CUDA graphs");
    grouped.emplace_back(stream, [members, work] {
        try {
            work(*members);
        } catch (const Aborted &) {
            // An abort waits for the kernels that it ends.
            gpu::races::synchronize(gpu::running(), members->device);
        }
    });
    return groups > 0 ? SUCCESS : finish();
}

// A slowed GPU pauses after one of this many launches. Collectives are far more frequent than messages.
constexpr unsigned COLLECTIVES_PER_PAUSE = 32, MESSAGES_PER_PAUSE = 3;

// `run` for an operation of all members.
template <typename Work> Result collective(const char *kind, ncclComm *communicator, gpu::Stream *stream, Work work) {
    return run(communicator, stream, [=](Members &members) {
        std::vector<int> places(members.size);
        std::iota(places.begin(), places.end(), 0);
        members.record({members.next(kind, places)});
        work(members);
        gpu::launch_order::pause_if_slowed(members.device, COLLECTIVES_PER_PAUSE);
    });
}

// Adds a message to those of its communicator in this group call.
Result post(ncclComm *communicator, gpu::Stream *stream, Message message) {
    const Members &members = *communicator->members;
    if (message.peer < 0 || message.peer >= members.size || message.peer == members.place || message.bytes == 0)
        die("a message has some bytes and goes to another member");
    if (const auto begun = messages.find(communicator); begun != messages.end()) {
        for (const Message &other : *begun->second)
            if (other.sends == message.sends && other.peer == message.peer) die("two messages of a group call go the same way");
        begun->second->push_back(message);
        return SUCCESS;
    }
    const auto all = messages[communicator] = std::make_shared<std::vector<Message>>(1, message);
    return run(communicator, stream, [all](Members &members) {
        std::vector<gpu::launch_order::Operation> operations;
        for (const Message &one : *all) {
            access(members, one.sends ? "ncclSend" : "ncclRecv", one.data, one.bytes, one.sends ? Use::Read : Use::Write);
            const auto ends = one.sends ? std::vector{members.place, one.peer} : std::vector{one.peer, members.place};
            operations.push_back(members.next("message", ends));
        }
        members.record(operations);
        members.exchange(*all);
        gpu::launch_order::pause_if_slowed(members.device, MESSAGES_PER_PAUSE);
    });
}

// Removes what processes left that were killed before all had met.
void sweep() {
    std::error_code none;
    for (const auto &entry : std::filesystem::directory_iterator("/dev/shm", none)) {
        const std::string name = entry.path().filename();
        int owner = 0;
        const bool ours = std::sscanf(name.c_str(), "rlhf-nccl-%d-", &owner) == 1;
        // An owner in another PID namespace looks dead, so a recent file stays.
        const auto cutoff = std::filesystem::file_time_type::clock::now() - std::chrono::minutes(5);
        if (entry.last_write_time(none) > cutoff) continue;
        if (ours && kill(owner, 0) != 0 && errno == ESRCH) shm_unlink(("/" + name).c_str());
    }
}

} // namespace

extern "C" {

// The version in the torch wheel; tests/dry/versions.py compares them.
Result ncclGetVersion(int *version) {
    *version = 23203;
    return SUCCESS;
}

Result ncclGetUniqueId(Id *id) {
    sweep();
    std::random_device random;
    std::snprintf(id->name, sizeof id->name, "/rlhf-nccl-%d-%08x%08x", getpid(), random(), random());
    return SUCCESS;
}

Result ncclCommInitRankConfig(ncclComm **communicator, int size, Id id, int place, const Config *config) {
    if (config->magic != 0xcafebeef || config->size < sizeof(Config) || config->version < 21700)
        return refuse(INVALID_ARGUMENT, "the configuration was not initialized");
    if (place < 0 || place >= size) return refuse(INVALID_ARGUMENT, "there is no such rank");
    const int file = shm_open(id.name, O_CREAT | O_RDWR, 0600);
    if (file < 0 || ftruncate(file, shared_bytes(size)) != 0)
        return refuse(SYSTEM_ERROR, "there is no shared memory");
    void *memory = mmap(nullptr, shared_bytes(size), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    close(file);
    if (memory == MAP_FAILED) return refuse(SYSTEM_ERROR, "shared memory cannot be read");

    auto members = std::make_shared<Members>();
    members->place = place;
    members->size = size;
    members->seats = static_cast<Seat *>(memory);
    if (cuCtxGetDevice(&members->device) != 0) return refuse(INVALID_USAGE, "the thread uses no GPU");
    Seat &own = members->seats[place];
    if (own.taken.exchange(true)) die("two members at place " + std::to_string(place));
    cuDeviceGetUuid_v2(own.gpu, members->device);
    // NCCL looks for a duplicate GPU only among the members with the same host id.
    const char *host = std::getenv("NCCL_HOSTID");
    own.host = std::hash<std::string>()(host ? host : "");
    std::snprintf(own.name, sizeof own.name, "gpu%d/pid%d", members->device, getpid());
    members->name = std::string(id.name).substr(std::string(id.name).rfind('-') + 1);
    own.here = true;
    members->wait_for_all([](Seat &seat) { return seat.here.load(); });
    shm_unlink(id.name);
    for (int other = 0; other < size; other++)
        if (other != place && members->seats[other].host == own.host &&
            !std::memcmp(members->seats[other].gpu, own.gpu, sizeof own.gpu))
            return refuse(INVALID_USAGE, "Duplicate GPU detected: ranks " + std::to_string(place) + " and " +
                    std::to_string(other) + " both on CUDA device " + std::to_string(members->device));
    static std::atomic<const char *> buffers = std::getenv("RLHF_GPU_NCCL_BYTES");
    if (const char *text = buffers.exchange(nullptr)) {
        const size_t bytes = std::stoull(text);
        if (!gpu::take(members->device, nullptr, std::malloc(bytes), bytes)) return refuse(SYSTEM_ERROR, "out of memory");
    }
    *communicator = new ncclComm{members};
    return SUCCESS;
}

// Returns when all members are done with each other.
Result ncclCommFinalize(ncclComm *communicator) {
    const std::shared_ptr<Members> members = communicator->members;
    members->seats[members->place].leaves = true;
    try {
        members->wait_for_all([](Seat &seat) { return seat.leaves.load(); });
    } catch (const Aborted &) {
    }
    return SUCCESS;
}

Result ncclCommDestroy(ncclComm *communicator) {
    delete communicator;
    return SUCCESS;
}

Result ncclCommAbort(ncclComm *communicator) {
    communicator->members->aborted = true;
    delete communicator;
    return SUCCESS;
}

// rlhf calls neither, but looks for them in a library that vLLM is to load.
Result ncclCommSuspend(ncclComm *, int) { return refuse(INVALID_USAGE, "not simulated"); }
Result ncclCommResume(ncclComm *) { return refuse(INVALID_USAGE, "not simulated"); }

Result ncclCommGetAsyncError(ncclComm *, Result *error) {
    *error = SUCCESS;
    return SUCCESS;
}

const char *ncclGetErrorString(Result result) {
    switch (result) {
    case SUCCESS: return "no error";
    case SYSTEM_ERROR: return "unhandled system error (run with NCCL_DEBUG=INFO for details)";
    case INVALID_ARGUMENT: return "invalid argument (run with NCCL_DEBUG=WARN for details)";
    case INVALID_USAGE: return "invalid usage (run with NCCL_DEBUG=WARN for details)";
    }
    return "unknown result code";
}

Result ncclGroupStart() {
    groups++;
    return SUCCESS;
}

Result ncclGroupEnd() {
    if (groups == 0) return refuse(INVALID_USAGE, "no group was begun");
    return --groups > 0 || grouped.empty() ? SUCCESS : finish();
}

const char *ncclGetLastError(ncclComm *) { return last_error.c_str(); }

Result ncclAllReduce(const char *from, char *to, size_t count, int type, int reduction, ncclComm *communicator,
    gpu::Stream *stream) {
    return collective(__func__, communicator, stream, [=](Members &members) {
        access(members, "ncclAllReduce", from, count * width(type), Use::Read);
        access(members, "ncclAllReduce", to, count * width(type), Use::Write);
        reduce_any(members, {"all_reduce", type, reduction, 0, count}, from, to, -1);
        gpu::hang_if(members.device, "nccl:hang");
        if (!std::getenv("NCCL_P2P_DISABLE")) gpu::hang_if(members.device, "nccl:direct_copies");
        if (gpu::has_fault(members.device, "nccl:wrong")) to[count * width(type) - 1] ^= 1;
    });
}

Result ncclReduceScatter(const char *from, char *to, size_t count, int type, int reduction, ncclComm *communicator,
    gpu::Stream *stream) {
    return collective(__func__, communicator, stream, [=](Members &members) {
        const size_t part = count * width(type);
        access(members, "ncclReduceScatter", from, part * members.size, Use::Read);
        access(members, "ncclReduceScatter", to, part, Use::Write);
        for (int owner = 0; owner < members.size; owner++)
            reduce_any(members, {"reduce_scatter", type, reduction, 0, count}, from + owner * part, to, owner);
    });
}

Result ncclBroadcast(const char *from, char *to, size_t count, int type, int root, ncclComm *communicator,
    gpu::Stream *stream) {
    return collective(__func__, communicator, stream, [=](Members &members) {
        const size_t bytes = count * width(type);
        const bool gives = members.place == root;
        if (gives) access(members, "ncclBroadcast", from, bytes, Use::Read);
        if (!gives || to != from) access(members, "ncclBroadcast", to, bytes, Use::Write);
        show(members, {"broadcast", type, 0, root, count}, gives ? from : nullptr, bytes,
            [&](int member, const char *data, size_t start, size_t size) {
                if (member == root) std::memcpy(to + start, data, size);
            });
    });
}

Result ncclAllGather(const char *from, char *to, size_t count, int type, ncclComm *communicator, gpu::Stream *stream) {
    return collective(__func__, communicator, stream, [=](Members &members) {
        const size_t part = count * width(type);
        access(members, "ncclAllGather", from, part, Use::Read);
        access(members, "ncclAllGather", to, part * members.size, Use::Write);
        show(members, {"all_gather", type, 0, 0, count}, from, part,
            [&](int member, const char *data, size_t start, size_t size) {
                std::memcpy(to + member * part + start, data, size);
            });
    });
}

Result ncclSend(char *from, size_t count, int type, int peer, ncclComm *communicator, gpu::Stream *stream) {
    return post(communicator, stream, {true, peer, from, count * width(type)});
}

Result ncclRecv(char *to, size_t count, int type, int peer, ncclComm *communicator, gpu::Stream *stream) {
    return post(communicator, stream, {false, peer, to, count * width(type)});
}

} // extern "C"
