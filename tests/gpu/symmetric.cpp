// Symmetric memory of the stand-in GPU, over shared memory, and its all-reduces.
//
// The schemas, `empty_strided_p2p`, the registry of groups and the exchange through the store are libtorch's own. The
// all-reduce has the signals of libtorch's kernels, so it too waits forever for a missing member.

#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>
#include <torch/csrc/distributed/c10d/symm_mem/CUDASymmetricMemoryUtils.hpp>
#include <torch/library.h>

#include <fcntl.h>
#include <sys/mman.h>

#include <atomic>
#include <map>
#include <mutex>
#include <set>

#include "c10.h"
#include "link.h"

namespace {

namespace symm_mem = c10d::symmetric_memory;

// A member's buffer, which its signal pad follows, as a file of its process.
struct Block {
    int pid, file, device;
    size_t bytes;

    size_t bytes_with_pad() const { return bytes + symm_mem::get_signal_pad_size(); }

    char *map() const {
        const int opened = open(c10::str("/proc/", pid, "/fd/", file).c_str(), O_RDWR);
        void *start = mmap(nullptr, bytes_with_pad(), PROT_READ | PROT_WRITE, MAP_SHARED, opened, 0);
        close(opened);
        TORCH_CHECK(start != MAP_FAILED, "CUDA driver error: invalid resource handle");
        return static_cast<char *>(start);
    }
};

// The stand-in has multicast unless libtorch's variable switches it off.
bool has_multicast() { return !gpu::setting("TORCH_SYMM_MEM_DISABLE_MULTICAST", 0); }

// The buffers of a group.
struct Peers final : symm_mem::SymmetricMemory {
    Block own;
    int rank;
    std::vector<void *> buffers, pads;
    // The number of all-reduces so far, and the result of the last.
    size_t calls = 0;
    std::string last_sum;

    std::vector<void *> get_buffer_ptrs() override { return buffers; }
    std::vector<void *> get_signal_pad_ptrs() override { return pads; }
    void **get_buffer_ptrs_dev() override { return buffers.data(); }
    void **get_signal_pad_ptrs_dev() override { return pads.data(); }
    size_t get_buffer_size() override { return own.bytes; }
    size_t get_offset() override { return 0; }
    bool has_multicast_support() override { return has_multicast(); }
    void *get_multicast_ptr() override { return nullptr; }
    int get_rank() override { return rank; }
    int get_world_size() override { return buffers.size(); }
    c10::Device get_device() override { return c10::Device(c10::kCUDA, own.device); }

    void put_signal(int to, int, size_t) override { flip(to, rank, 0); }
    void wait_signal(int from, int, size_t) override { flip(rank, from, 1); }
    void barrier(int, size_t) override {
        for (int peer = 0; peer < get_world_size(); peer++) put_signal(peer, 0, 0);
        for (int peer = 0; peer < get_world_size(); peer++) wait_signal(peer, 0, 0);
    }

    // Waits until a word of a pad has `value`, and inverts it.
    void flip(int pad, int word, uint32_t value) {
        const std::atomic_ref signal(static_cast<uint32_t *>(pads[pad])[word]);
        for (uint32_t seen = value; !signal.compare_exchange_strong(seen, 1 - value); seen = value) usleep(20);
    }

    // Each member sums its share of the elements, and writes it to all.
    template <typename T> void all_reduce(size_t offset, size_t count) {
        char *data = static_cast<char *>(buffers[rank]) + offset * sizeof(T);
        gpu::races::access("a symmetric all-reduce", data, count * sizeof(T), gpu::races::Use::Write);

        barrier(0, 0);
        for (size_t i = offset + rank; i < offset + count; i += buffers.size()) {
            float sum = 0;
            for (void *buffer : buffers) sum += static_cast<T *>(buffer)[i];
            for (void *buffer : buffers) static_cast<T *>(buffer)[i] = sum;
        }
        barrier(0, 0);

        if (gpu::has_fault(own.device, "symmetric:stale")) {
            const std::string stale = std::exchange(last_sum, std::string(data, count * sizeof(T)));
            if (++calls % 7 == 0) stale.copy(data, count * sizeof(T));
        }
    }
};

class Allocator final : public symm_mem::SymmetricMemoryAllocator {
public:
    void *alloc(size_t bytes, int device, const std::optional<std::string> &) override {
        TORCH_CHECK(!gpu::has_fault(device, "symmetric:refuse"), "CUDA driver error: operation not supported");
        const Block block{getpid(), memfd_create("symmetric", MFD_CLOEXEC), device, bytes};
        TORCH_CHECK(ftruncate(block.file, block.bytes_with_pad()) == 0, "there is no shared memory");
        char *start = block.map();
        TORCH_CHECK(gpu::take(device, nullptr, start, bytes), "CUDA driver error: out of memory");

        const std::lock_guard held(lock_);
        allocations_[start].block = block;
        return start;
    }

    c10::intrusive_ptr<symm_mem::SymmetricMemory> rendezvous(void *start, const std::optional<std::string> &name) override {
        Allocation *allocation = find(start);
        if (!allocation) return nullptr;
        auto &peers = allocation->groups[name.value()];
        if (!peers) peers = connect(start, allocation->block, *c10d::resolve_process_group(*name));
        return peers;
    }

    void free(void *start) override { gpu::give_back(start); }
    size_t get_alloc_size(void *start) override { return find(start)->block.bytes; }
    bool has_multicast_support(int) override { return has_multicast(); }
    c10::DeviceType supported_device_type() override { return c10::kCUDA; }
    std::string name() override { return "CUDA"; }

private:
    struct Allocation {
        Block block;
        std::map<std::string, c10::intrusive_ptr<Peers>> groups;
    };

    std::mutex lock_;
    std::map<void *, Allocation> allocations_;
    // libtorch has one for the process, but the ranks of a test may be threads.
    std::map<int, symm_mem::StoreExchange> exchanges_;

    symm_mem::StoreExchange &exchange_of(int device) {
        const std::lock_guard held(lock_);
        return exchanges_.try_emplace(device, "CUDASymmetricMemory").first->second;
    }

    Allocation *find(void *start) {
        const std::lock_guard held(lock_);
        return allocations_.contains(start) ? &allocations_[start] : nullptr;
    }

    c10::intrusive_ptr<Peers> connect(void *start, const Block &own, const c10d::ProcessGroup &group) {
        gpu::hang_if(own.device, "symmetric:hang");
        auto peers = c10::make_intrusive<Peers>();
        peers->own = own;
        peers->rank = group.getRank();

        symm_mem::StoreExchange &exchange = exchange_of(own.device);
        std::set<int> devices;
        for (const Block &block : exchange.all_gather(group.getStore(), group.getRank(), group.getSize(), own)) {
            TORCH_CHECK(devices.insert(block.device).second,
                "CUDASymmetricMemoryAllocator::rendezvous: detected allocations from overlapping devices from different ranks.");
            TORCH_CHECK(block.bytes == own.bytes);
            char *buffer = block.device == own.device ? static_cast<char *>(start) : block.map();
            peers->buffers.push_back(buffer);
            peers->pads.push_back(buffer + block.bytes);
        }
        exchange.barrier(group.getStore(), group.getRank(), group.getSize());
        return peers;
    }
};

at::Tensor two_shot_all_reduce(const at::Tensor &input, std::string reduction, std::string group) {
    const bool is_float = input.scalar_type() == at::kFloat;
    const size_t offset = input.storage_offset();
    TORCH_CHECK(input.is_contiguous(), "input must be contiguous.");
    TORCH_CHECK(reduction == "sum", "only sum is supported for now.");
    TORCH_CHECK(is_float || input.scalar_type() == at::kBFloat16, "not implemented for ", input.scalar_type());
    TORCH_CHECK(input.nbytes() % 4 == 0 && offset * input.element_size() % 4 == 0, "input must be at least 4-byte aligned.");
    TORCH_CHECK(input.device().index() == c10::cuda::current_device(), "the kernel would run on another GPU");
    TORCH_CHECK(!c10d::resolve_process_group(group)->getGroupName().empty());
    auto *peers = static_cast<Peers *>(symm_mem::rendezvous(input, group).get());
    TORCH_CHECK(peers, "input must be allocated with empty_strided_p2p().");

    gpu::queue(c10::cuda::getCurrentCUDAStream().handle(), [=, count = input.numel()] {
        if (is_float) peers->all_reduce<float>(offset, count);
        else peers->all_reduce<c10::BFloat16>(offset, count);
    });
    return input;
}

at::Tensor multimem_all_reduce(const at::Tensor &input, std::string reduction, std::string group) {
    TORCH_CHECK(has_multicast(), "multimem_all_reduce_: multicast support is required.");
    return two_shot_all_reduce(input, reduction, group);
}

TORCH_LIBRARY_IMPL(symm_mem, CUDA, library) {
    symm_mem::register_allocator(c10::kCUDA, c10::make_intrusive<Allocator>());
    library.impl("two_shot_all_reduce_", two_shot_all_reduce);
    library.impl("multimem_all_reduce_", multimem_all_reduce);
}

} // namespace
