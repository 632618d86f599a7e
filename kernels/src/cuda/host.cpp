// The tests' CUDA emulator: runs the kernels' source on the CPU, a whole grid block by block.
#define _XOPEN_SOURCE 700
#define _DARWIN_C_SOURCE
#include <csetjmp>
#include <memory>
#include <ucontext.h>
#include <vector>

#include "device.h"
#include "tensor_core.h"

thread_local Triple threadIdx, blockIdx, blockDim, gridDim;

namespace host {

static const Entry *first = nullptr;

Entry::Entry(const char *name, unsigned threads, size_t size, void (*run)(const void *))
    : name(name), threads(threads), size(size), run(run), next(first) {
    first = this;
}

namespace {

// Not a power of two, so that stacks do not alias in the CPU's cache.
constexpr size_t STACK = (1 << 16) + 17 * 64;

struct Copy {
    void *to;
    const void *from;
    size_t group;
};

struct alignas(128) SharedLine {
    u8 bytes[128];
};

// A CUDA thread as a fiber, reused for all blocks. Its context starts it; after that, fibers switch by longjmp, which needs no
// system call.
struct Thread {
    ucontext_t start;
    jmp_buf place;
    Wait wait;
    bool started;
    // Selects the buffer for its next shuffle value: the other one may still be read.
    bool second;
    // Unfinished asynchronous copies, and the number of groups committed.
    std::vector<Copy> copies;
    size_t groups;
};

struct Block {
    std::vector<Thread> threads;
    std::unique_ptr<char[]> stacks;
    std::vector<Registers> published[2];
    std::vector<SharedLine> shared;
    size_t shared_bytes;
    // Whether a thread made an access that a GPU would refuse.
    bool faulted;
    ucontext_t outside;
    jmp_buf turn;
    unsigned current;
    const Entry *entry;
    const void *arguments;
    u64 random = 1;

    unsigned next_random() {
        random = random * 6364136223846793005ull + 1442695040888963407ull;
        return unsigned(random >> 33);
    }
};
// This OS thread's block. A plain pointer needs no check for initialisation.
thread_local Block *block;

void begin() {
    for (;;) {
        block->entry->run(block->arguments);
        block->threads[block->current].copies.clear();
        wait(Wait::End);
    }
}

void give_turn(unsigned thread) {
    block->current = thread;
    threadIdx = {thread, 0, 0};
    Thread &to = block->threads[thread];
    to.wait = Wait::Nothing;
    if (_setjmp(block->turn)) return;
    if (to.started) _longjmp(to.place, 1);
    to.started = true;
    setcontext(&to.start);
}

bool all(unsigned from, unsigned to, Wait wait) {
    for (unsigned i = from; i < to; i++)
        if (block->threads[i].wait != wait) return false;
    return true;
}

void make_threads(unsigned count) {
    block->threads.resize(count);
    block->stacks.reset(new char[count * STACK]);
    for (auto &published : block->published) published.resize(count);
    for (unsigned i = 0; i < count; i++) {
        Thread &thread = block->threads[i];
        thread.started = thread.second = false;
        getcontext(&thread.start);
        thread.start.uc_stack.ss_sp = block->stacks.get() + i * STACK;
        thread.start.uc_stack.ss_size = STACK;
        thread.start.uc_link = nullptr;
        makecontext(&thread.start, begin, 0);
    }
}

// Visits each index below `count` once in random order: an odd stride reaches all indices below a power of two.
template <class Each> void shuffled(unsigned count, Each each) {
    const unsigned from = block->next_random(), stride = block->next_random() | 1;
    unsigned padded = 1;
    while (padded < count) padded *= 2;
    for (unsigned i = 0; i < padded; i++) {
        const unsigned index = (from + i * stride) % padded;
        if (index < count) each(index);
    }
}

// Returns whether the block finished; if not, its threads wait at different barriers, and a GPU would hang.
bool run_block() {
    const unsigned count = unsigned(block->threads.size());
    for (;;) {
        // Each warp runs alone to the next block barrier, so the data of its 32 threads stays in the CPU's cache.
        shuffled(count / 32, [&](unsigned warp) {
            do shuffled(32, [&](unsigned lane) { give_turn(32 * warp + lane); });
            while (all(32 * warp, 32 * warp + 32, Wait::Warp));
        });
        if (all(0, count, Wait::End)) return true;
        if (!all(0, count, Wait::Block)) return false;
    }
}

}  // namespace

void wait(Wait wait) {
    Thread &thread = block->threads[block->current];
    thread.wait = wait;
    if (!_setjmp(thread.place)) _longjmp(block->turn, 1);
}

const Registers *publish(const Registers &own) {
    bool &second = block->threads[block->current].second;
    Registers *published = block->published[second].data();
    second = !second;
    published[block->current] = own;
    const unsigned warp = block->current / 32 * 32;
    wait(Wait::Warp);
    return published + warp;
}

void *dynamic_shared(size_t bytes) {
    if (bytes > block->shared_bytes) {
        block->faulted = true;
        block->shared.resize(max_of(block->shared.size(), bytes / sizeof(SharedLine) + 1));
    }
    return block->shared.data();
}

void require_aligned(const void *at) { block->faulted |= reinterpret_cast<u64>(at) % 16 != 0; }

void copy_async(void *to, const void *from) {
    require_aligned(to);
    require_aligned(from);
    std::memset(to, 0xff, 16);
    Thread &thread = block->threads[block->current];
    thread.copies.push_back({to, from, thread.groups});
}

void commit_copies() { block->threads[block->current].groups++; }

void wait_copies(size_t pending) {
    Thread &thread = block->threads[block->current];
    auto copy = thread.copies.begin();
    for (; copy != thread.copies.end() && copy->group + pending < thread.groups; ++copy) {
        if (copy->from) std::memcpy(copy->to, copy->from, 16);
        else std::memset(copy->to, 0, 16);
    }
    thread.copies.erase(thread.copies.begin(), copy);
}

}  // namespace host

// Returns 0, or an error: 1 unknown kernel, 2 wrong block size or argument size, 3 a barrier that not all threads reach, 4 a
// misaligned address or too little dynamic shared memory.
extern "C" int rlhf_kernels_run(const char *name, const unsigned *grid, unsigned threads, unsigned shared_bytes,
                                const void *arguments, size_t size) {
    using namespace host;
    static thread_local Block own;
    block = &own;
    const Entry *entry = first;
    while (entry && std::strcmp(entry->name, name)) entry = entry->next;
    if (!entry) return 1;
    if (entry->threads != threads || entry->size != size || threads % 32) return 2;
    if (block->threads.size() != threads) make_threads(threads);
    block->entry = entry;
    block->arguments = arguments;
    block->shared.resize(shared_bytes / sizeof(SharedLine) + 1);
    block->shared_bytes = shared_bytes;
    block->faulted = false;
    gridDim = {grid[0], grid[1], grid[2]};
    blockDim = {threads, 1, 1};
    // Blocks run forwards or backwards, at random.
    const bool back = block->next_random() & 1;
    const u64 blocks = u64(grid[0]) * grid[1] * grid[2];
    for (u64 i = 0; i < blocks; i++) {
        const u64 at = back ? blocks - 1 - i : i;
        blockIdx = {unsigned(at % grid[0]), unsigned(at / grid[0] % grid[1]), unsigned(at / grid[0] / grid[1])};
        std::memset(block->shared.data(), 0xff, shared_bytes);
        if (run_block()) continue;
        // The fibers are stuck inside the kernel, so the next launch needs new ones.
        block->threads.clear();
        return 3;
    }
    return block->faulted ? 4 : 0;
}

#include "../adamw/kernel.cu"
#include "../attention/kernel.cu"
#include "../activation/kernel.cu"
#include "../delta/fused.cu"
#include "../delta/kernel.cu"
#include "../logp/kernel.cu"
#include "../moe/dispatch.cu"
#include "../moe/gemm.cu"
#include "../nf4/kernel.cu"
#include "../norm/kernel.cu"
#include "../qk_norm/kernel.cu"
#include "../rotary/kernel.cu"
#include "../sample/kernel.cu"
#include "../tiles/kernel.cu"
#include "tests.cu"
