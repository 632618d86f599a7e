// The C side of `src/nccl/symmetric.rs`: libtorch's symmetric memory and its all-reduce.

#include <optional>
#include <string>
#include <vector>

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/DeviceGuard.h>
#include <torch/csrc/distributed/c10d/GroupRegistry.hpp>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/symm_mem/SymmetricMemory.hpp>
#include <torch/headeronly/version.h>

#include "bridge.h"

namespace rlhf::comm {
namespace {

namespace symm_mem = c10d::symmetric_memory;

// The store of one rendezvous. libtorch's keys are `NAME/ROUND/RANK`, or `NAME/ROUND` for a barrier, where a process counts the
// rounds of all its groups together (`StoreExchange`, before 2.15). Members that were in different numbers of groups before would
// wait for each other forever, so this store counts from the first round that it sees.
class RendezvousStore final : public c10d::PrefixStore {
 public:
  using PrefixStore::PrefixStore;

  void set(const std::string& key, const std::vector<uint8_t>& value) override {
    PrefixStore::set(renumbered(key), value);
  }

#if TORCH_VERSION_MINOR < 13
  std::vector<uint8_t> get(const std::string& key) override {
    return PrefixStore::get(renumbered(key));
  }

  void wait(const std::vector<std::string>& keys) override {
    for (const auto& key : keys) {
      PrefixStore::wait({renumbered(key)});
    }
  }
#else
  std::vector<std::vector<uint8_t>> multiGet(const std::vector<std::string>& keys) override {
    std::vector<std::string> own_keys;
    for (const auto& key : keys) {
      own_keys.push_back(renumbered(key));
    }
    return PrefixStore::multiGet(own_keys);
  }

  // The timeout that libtorch passes is its default, and not that of the store below.
  void barrier(const std::string& key, int64_t size, const std::chrono::milliseconds&) override {
    store_->barrier(joinKey(renumbered(key)), size, getTimeout());
  }
#endif

 private:
  std::optional<uint64_t> first_round_;

  std::string renumbered(const std::string& key) {
    const std::string numbered = key.substr(key.find('/') + 1);
    size_t digits = 0;
    const uint64_t round = std::stoull(numbered, &digits);
    first_round_ = first_round_.value_or(round);
    return std::to_string(round - *first_round_) + numbered.substr(digits);
  }
};

// A group without a backend. libtorch's all-reduce asks for its name, which other groups keep in their backend.
class NamedGroup final : public c10d::ProcessGroup {
 public:
  NamedGroup(c10::intrusive_ptr<c10d::Store> store, int place, int size, std::string name)
      : ProcessGroup(std::move(store), place, size), name_(std::move(name)) {}

  const std::string& getGroupName() const override {
    return name_;
  }

 private:
  const std::string name_;
};

} // namespace

struct Symmetric {
  // The name by which libtorch's operators resolve the group. Its registry holds only a weak reference.
  std::string name;
  c10::intrusive_ptr<c10d::ProcessGroup> group;
  at::Tensor bytes;
  c10::intrusive_ptr<symm_mem::SymmetricMemory> memory;
  c10::OperatorHandle all_reduce;
};

extern "C" {

// Allocates a buffer and maps those of the other members, which make the same call. Writes the buffer as a tensor of bytes, the
// addresses of the `size` members' signal pads, and the size of a pad.
bool rlhf_comm_symmetric_open(
    Store* store,
    const char* prefix,
    int32_t place,
    int32_t size,
    int8_t gpu,
    int64_t capacity,
    Symmetric** out,
    at::Tensor** buffer,
    uint64_t* pads,
    size_t* pad_bytes,
    char* why) {
  return guarded(why, [&] {
    const std::string name = std::string(prefix) + "/" + std::to_string(place);
    auto keys = c10::make_intrusive<RendezvousStore>(prefix, store->inner);
    auto group = c10::make_intrusive<NamedGroup>(keys, place, size, name);
    c10d::register_process_group(name, group);

    const c10::Device device(c10::kCUDA, gpu);
    const c10::DeviceGuard guard(device);
    auto bytes = symm_mem::empty_strided_p2p({capacity}, {1}, at::kByte, device, std::nullopt, std::nullopt);
    // The signal pad must be zero before a peer can write to it.
    c10::impl::VirtualGuardImpl(c10::kCUDA).getStream(device).synchronize();
    auto memory = symm_mem::rendezvous(bytes, name);
    TORCH_CHECK(memory, "libtorch does not know its symmetric memory");

    const char* op = memory->has_multicast_support() ? "symm_mem::multimem_all_reduce_" : "symm_mem::two_shot_all_reduce_";
    *out = new Symmetric{name, group, bytes, memory, c10::Dispatcher::singleton().findSchemaOrThrow(op, "")};
    *buffer = new at::Tensor(bytes);
    for (void* pad : memory->get_signal_pad_ptrs()) {
      *pads++ = reinterpret_cast<uint64_t>(pad);
    }
    *pad_bytes = memory->get_signal_pad_size();
  });
}

bool rlhf_comm_symmetric_all_reduce(const Symmetric* symmetric, const at::Tensor* tensor, char* why) {
  return guarded(why, [&] {
    // The operators launch on the current device, wherever their tensor is.
    const c10::DeviceGuard guard(tensor->device());
    std::vector<c10::IValue> stack{*tensor, "sum", symmetric->name};
    symmetric->all_reduce.callBoxed(stack);
  });
}

} // extern "C"
} // namespace rlhf::comm
