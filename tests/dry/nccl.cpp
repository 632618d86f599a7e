// NCCL: nothing is sent and nobody waits. Each call is logged, so that the ranks' sequences can be compared after the run.
#include <unistd.h>

#include <atomic>
#include <cstdint>
#include <initializer_list>
#include <set>
#include <string>
#include <utility>

#include "card.h"
#include "overlap.h"
#include "routing.h"
#include "stream.h"

using namespace dry;

// `ncclUniqueId`.
struct UniqueId {
    uint64_t words[16];
};

// The beginning of `ncclConfig_t`.
struct Config {
    size_t size;
    unsigned magic, version;
    int blocking, cluster_size, least_blocks, most_blocks;
};

struct Communicator {
    std::string name;
    int size, rank;
    size_t channels;
    // Whether the sizes of its messages follow from synthetic routing, so that they cannot be compared.
    bool carries_tokens = false;
    // NCCL connects at the first collective.
    bool is_connected = false;
    // The senders and receivers that have buffers.
    std::set<std::pair<int, int>> connections = {};
};

namespace {

constexpr int SUCCESS = 0;
constexpr int UNHANDLED_CUDA_ERROR = 1;

// Channels of a communicator between H100s, unless its configuration limits the thread blocks.
constexpr size_t CHANNELS = 32;
// GPU memory per channel: its tables, the connections of its collectives, and the two ends of a connection for messages
// (NCCL 2.28, `channel.cc` and `transport/p2p.cc`).
constexpr size_t TABLE_BYTES = 8 << 20, COLLECTIVE_BYTES = 8 << 20, SENDER_BYTES = 2 << 20, RECEIVER_BYTES = 10 << 20;

// Whether this thread's group call has queued a message of an all-to-all. All its messages are one launch.
thread_local bool has_launched = false;

enum Operation { ALL_REDUCE, REDUCE_SCATTER, ALL_GATHER, BROADCAST, MESSAGE };

uint64_t signature(Operation operation, std::initializer_list<uint64_t> arguments) {
    uint64_t hash = operation;
    for (const uint64_t argument : arguments) hash = mix(hash, argument);
    return hash;
}

int collective(Communicator *communicator, stream::Stream stream, uint64_t signature) {
    const bool connects = !std::exchange(communicator->is_connected, true);
    if (connects && !card::take(communicator->channels * COLLECTIVE_BYTES)) return UNHANDLED_CUDA_ERROR;
    stream::queue(stream, 0, log::Exchange{"collectives of " + communicator->name, communicator->size, signature});
    return SUCCESS;
}

int message(Communicator *communicator, stream::Stream stream, int from, int to, size_t count, unsigned type) {
    const bool connects = from != to && communicator->connections.emplace(from, to).second;
    const size_t end_bytes = from == communicator->rank ? SENDER_BYTES : RECEIVER_BYTES;
    if (connects && !card::take(communicator->channels * end_bytes)) return UNHANDLED_CUDA_ERROR;
    if (communicator->carries_tokens) {
        if (!std::exchange(has_launched, true)) log::count({.launches = 1, .nccl_calls = 1});
        return SUCCESS;
    }
    const std::string channel =
        "messages from member " + std::to_string(from) + " to " + std::to_string(to) + " of " + communicator->name;
    stream::queue(stream, 0, log::Exchange{channel, 2, signature(MESSAGE, {count, type})});
    return SUCCESS;
}

}  // namespace

extern "C" {

int ncclGetUniqueId(UniqueId *id) {
    static std::atomic<uint64_t> made = 0;
    *id = {{uint64_t(getpid()), made++}};
    return SUCCESS;
}

int ncclCommInitRankConfig(Communicator **communicator, int size, UniqueId id, int rank, const Config *config) {
    const std::string name = "communicator " + std::to_string(id.words[0]) + "." + std::to_string(id.words[1]);
    const size_t channels = config->most_blocks > 0 ? config->most_blocks : CHANNELS;
    if (!card::take(channels * TABLE_BYTES)) return UNHANDLED_CUDA_ERROR;
    *communicator = new Communicator{name, size, rank, channels};
    return SUCCESS;
}

int ncclCommGetAsyncError(Communicator *, int *error) {
    *error = SUCCESS;
    return SUCCESS;
}

int ncclGroupStart() {
    has_launched = false;
    return SUCCESS;
}

const char *ncclGetErrorString(int) { return "refused by the dry card"; }
const char *ncclGetLastError(Communicator *) { return ""; }

int ncclAllReduce(const void *, void *, size_t count, unsigned type, unsigned reduction, Communicator *communicator,
                  stream::Stream stream) {
    overlap::collective(communicator, stream, 2 * overlap::bytes_of(count, type) * (communicator->size - 1) / communicator->size);
    return collective(communicator, stream, signature(ALL_REDUCE, {count, type, reduction}));
}

int ncclReduceScatter(const void *, void *, size_t count, unsigned type, unsigned reduction, Communicator *communicator,
                      stream::Stream stream) {
    overlap::collective(communicator, stream, overlap::bytes_of(count, type) * (communicator->size - 1));
    return collective(communicator, stream, signature(REDUCE_SCATTER, {count, type, reduction}));
}

int ncclAllGather(const void *part, void *, size_t count, unsigned type, Communicator *communicator, stream::Stream stream) {
    communicator->carries_tokens |= routing::are_offsets(part, count);
    overlap::collective(communicator, stream, overlap::bytes_of(count, type) * (communicator->size - 1));
    return collective(communicator, stream, signature(ALL_GATHER, {count, type}));
}

int ncclBroadcast(const void *, void *, size_t count, unsigned type, unsigned root, Communicator *communicator,
                  stream::Stream stream) {
    overlap::collective(communicator, stream, overlap::bytes_of(count, type));
    return collective(communicator, stream, signature(BROADCAST, {count, type, root}));
}

int ncclSend(const void *, size_t count, unsigned type, int to, Communicator *communicator, stream::Stream stream) {
    overlap::send(communicator, stream, overlap::bytes_of(count, type));
    return message(communicator, stream, communicator->rank, to, count, type);
}

int ncclRecv(void *, size_t count, unsigned type, int from, Communicator *communicator, stream::Stream stream) {
    return message(communicator, stream, from, communicator->rank, count, type);
}

}  // extern "C"
