// The memory and the streams of the stand-in GPU.

#include "device.h"

#include <algorithm>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <fstream>
#include <map>
#include <mutex>
#include <sstream>
#include <string>
#include <utility>

namespace gpu {
namespace {

thread_local const Stream *running_stream = nullptr;

size_t total() {
    static const size_t total = setting("RLHF_GPU_MEMORY", size_t(64) << 30);
    return total;
}

// The bytes that other processes hold at this moment. The file's last number serves for all further GPUs.
size_t foreign(int device) {
    const char *path = std::getenv("RLHF_GPU_FOREIGN");
    if (!path) return 0;

    std::ifstream file(path);
    size_t bytes = 0, next = 0;
    for (int gpu = 0; gpu <= number_on_machine(device) && file >> next; gpu++) bytes = next;
    return bytes;
}

struct Block {
    size_t bytes;
    int device;
};

// Everything on the GPUs by its address. It is never destroyed: tensors in other libraries may end later.
struct Book {
    std::mutex lock;
    std::map<uintptr_t, Block> blocks;
    std::vector<size_t> used = std::vector<size_t>(count()), most = used;
};

Book &book() {
    static Book *book = new Book;
    return *book;
}

// Limits a number of GPUs to the length of `CUDA_VISIBLE_DEVICES`, which ends at an empty or negative entry.
int visible(int all) {
    const char *shown = std::getenv("CUDA_VISIBLE_DEVICES");
    if (!shown) return all;

    std::istringstream list(shown);
    int listed = 0;
    for (std::string entry; std::getline(list, entry, ',') && !entry.empty() && entry[0] != '-';) listed++;
    return std::min(all, listed);
}

} // namespace

size_t setting(const char *name, size_t otherwise) {
    const char *text = std::getenv(name);
    return text && *text ? std::strtoull(text, nullptr, 10) : otherwise;
}

int count() {
    static const int count = visible(int(setting("RLHF_GPU_COUNT", 1)));
    return count;
}

int number_on_machine(int device) {
    const char *shown = std::getenv("CUDA_VISIBLE_DEVICES");
    for (int i = 0; shown && i < device; i++)
        if ((shown = std::strchr(shown, ','))) shown++;
    return shown ? std::atoi(shown) : device;
}

bool is_idle() {
    static const bool idle = setting("RLHF_GPU_IDLE", 0);
    return idle;
}

Memory memory(int device) {
    std::lock_guard<std::mutex> held(book().lock);
    const size_t taken = foreign(device) + (is_idle() ? book().most : book().used).at(device);
    return {total() - std::min(taken, total()), total()};
}

bool take(int device, const Stream *stream, const void *start, size_t bytes) {
    if (bytes == 0) return true;
    std::lock_guard<std::mutex> held(book().lock);
    size_t &used = book().used.at(device);
    if (foreign(device) + used + bytes > total()) return false;
    used += bytes;
    book().most[device] = std::max(book().most[device], used);
    book().blocks[uintptr_t(start)] = {bytes, device};
    races::allocate(stream, device, start, bytes);
    return true;
}

void poison(void *start, size_t bytes) {
    // The rest of a large KV cache stays untouched, and so takes no memory of the host.
    constexpr size_t MOST = 64 << 20;
    if (!is_idle()) std::fill_n(static_cast<uint16_t *>(start), std::min(bytes, MOST) / 2, 0x7fff);
}

void give_back(const void *start) {
    races::free(start);
    std::lock_guard<std::mutex> held(book().lock);
    const auto found = book().blocks.find(uintptr_t(start));
    if (found == book().blocks.end()) return;
    book().used.at(found->second.device) -= found->second.bytes;
    book().blocks.erase(found);
}

int owner(const void *address) {
    std::lock_guard<std::mutex> held(book().lock);
    auto after = book().blocks.upper_bound(uintptr_t(address));
    if (after == book().blocks.begin()) return -1;
    const auto &[start, block] = *--after;
    return uintptr_t(address) - start < block.bytes ? block.device : -1;
}

bool captures(const Stream *stream) { return stream && stream->capture; }

void queue(Stream *stream, std::function<void()> work) {
    if (captures(stream)) return stream->capture->push_back(std::move(work));
    struct Restore {
        const Stream *before;
        ~Restore() { running_stream = before; }
    } const restore{std::exchange(running_stream, stream)};
    work();
}

const Stream *running() { return running_stream; }

void alone(const std::function<void()> &work) {
    static std::mutex lock;
    std::lock_guard<std::mutex> held(lock);
    work();
}

} // namespace gpu
