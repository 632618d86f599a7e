// The C side of `src/gloo/native.rs`: libtorch's TCPStore and ProcessGroupGloo.

#include <algorithm>
#include <chrono>
#include <cstdint>
#include <cstdlib>
#include <cstring>
#include <memory>
#include <stdexcept>
#include <string>
#include <vector>

#include <c10/util/Logging.h>
#include <torch/csrc/distributed/c10d/PrefixStore.hpp>
#include <torch/csrc/distributed/c10d/ProcessGroupGloo.hpp>

#include "bridge.h"

namespace rlhf::comm {
namespace {

using std::chrono::milliseconds;
using Gloo = c10d::ProcessGroupGloo;

// libtorch logs each failure and retry to stderr with a C++ stack trace. The callers report errors themselves.
void quieten() {
#ifndef C10_USE_GLOG
  static const bool once = [] {
    if (std::getenv("TORCH_CPP_LOG_LEVEL") == nullptr) {
      FLAGS_caffe2_log_level = c10::GLOG_FATAL;
    }
    return true;
  }();
  (void)once;
#endif
}

// libtorch's flight recorder keeps a record of each collective, and nothing here reads them. Only a variable turns it off,
// which is set while the executable loads, before there are threads.
[[gnu::constructor]] void disable_flight_recorder() {
  setenv("TORCH_FR_BUFFER_SIZE", "0", /*overwrite=*/0);
}

} // namespace

struct Device {
  std::vector<std::shared_ptr<gloo::transport::Device>> inner;
};

struct Group {
  c10::intrusive_ptr<Gloo> inner;
};

// An asynchronous send or receive. It keeps the group alive, since closing its connections would lose the message.
struct Message {
  c10::intrusive_ptr<Gloo> group;
  c10::intrusive_ptr<c10d::Work> work;
};

extern "C" {

bool rlhf_comm_store_open(
    const char* host,
    uint16_t port,
    int listener,
    int64_t timeout,
    Store** out,
    char* why) {
  return guarded(why, [&] {
    quieten();
    c10d::TCPStoreOptions options;
    options.port = port;
    // A listening socket, which the store takes over; -1 for a client.
    options.isServer = listener >= 0;
    if (options.isServer) {
      options.masterListenFd = listener;
    }
    options.waitWorkers = false;
    // The connection timeout counts in whole seconds.
    options.timeout = std::max(milliseconds(timeout), milliseconds(1000));
    auto store = c10::make_intrusive<c10d::TCPStore>(host, options);
    store->setTimeout(milliseconds(timeout));
    *out = new Store{std::move(store)};
  });
}

void rlhf_comm_store_close(Store* store) {
  delete store;
}

bool rlhf_comm_store_set(
    Store* store,
    const char* key,
    const uint8_t* value,
    size_t size,
    char* why) {
  return guarded(why, [&] {
    store->inner->set(key, std::vector<uint8_t>(value, value + size));
  });
}

// Writes at most `capacity` bytes of the value, and its full size; a size of -1 means that the key is absent.
bool rlhf_comm_store_get(
    Store* store,
    const char* key,
    uint8_t* value,
    size_t capacity,
    int64_t* size,
    char* why) {
  return guarded(why, [&] {
    *size = -1;
    if (store->inner->check({key})) {
      const auto found = store->inner->get(key);
      std::copy_n(found.begin(), std::min(found.size(), capacity), value);
      *size = static_cast<int64_t>(found.size());
    }
  });
}

// Compare-and-set: sets the key to `desired` if it is `expected` (absent, if that is empty). Writes the resulting value.
bool rlhf_comm_store_exchange(
    Store* store,
    const char* key,
    const char* expected,
    const char* desired,
    uint8_t* value,
    size_t capacity,
    int64_t* size,
    char* why) {
  return guarded(why, [&] {
    const auto bytes = [](const char* text) {
      return std::vector<uint8_t>(text, text + std::strlen(text));
    };
    const auto found =
        store->inner->compareSet(key, bytes(expected), bytes(desired));
    std::copy_n(found.begin(), std::min(found.size(), capacity), value);
    *size = static_cast<int64_t>(found.size());
  });
}

bool rlhf_comm_store_add(
    Store* store,
    const char* key,
    int64_t amount,
    int64_t* sum,
    char* why) {
  return guarded(why, [&] { *sum = store->inner->add(key, amount); });
}

bool rlhf_comm_store_wait(
    Store* store,
    const char* key,
    int64_t timeout,
    char* why) {
  return guarded(
      why, [&] { store->inner->wait({key}, milliseconds(timeout)); });
}

// `name` is an address of this machine or, if `interfaces`, a comma-separated list of network interfaces.
bool rlhf_comm_device_open(
    const char* name,
    bool interfaces,
    Device** out,
    char* why) {
  return guarded(why, [&] {
    auto device = std::make_unique<Device>();
    if (interfaces) {
      for (const auto& interface : c10d::split(',', name)) {
        device->inner.push_back(Gloo::createDeviceForInterface(interface));
      }
    } else {
      device->inner.push_back(Gloo::createDeviceForHostname(name));
    }
    *out = device.release();
  });
}

void rlhf_comm_device_close(Device* device) {
  delete device;
}

bool rlhf_comm_group_open(
    Store* store,
    Device* device,
    const char* prefix,
    int32_t place,
    int32_t size,
    int64_t timeout,
    Group** out,
    char* why) {
  return guarded(why, [&] {
    auto options = Gloo::Options::create(milliseconds(timeout));
    options->devices = device->inner;
    // Calls are serialised.
    options->threads = 1;
    auto keys = c10::make_intrusive<c10d::PrefixStore>(prefix, store->inner);
    *out = new Group{c10::make_intrusive<Gloo>(keys, place, size, options)};
  });
}

void rlhf_comm_group_close(Group* group) {
  delete group;
}

bool rlhf_comm_send(
    Group* group,
    const at::Tensor* tensor,
    int32_t to,
    int32_t tag,
    Message** out,
    char* why) {
  return guarded(why, [&] {
    std::vector<at::Tensor> tensors{*tensor};
    *out = new Message{group->inner, group->inner->send(tensors, to, tag)};
  });
}

bool rlhf_comm_receive(
    Group* group,
    const at::Tensor* tensor,
    int32_t from,
    int32_t tag,
    Message** out,
    char* why) {
  return guarded(why, [&] {
    std::vector<at::Tensor> tensors{*tensor};
    *out = new Message{group->inner, group->inner->recv(tensors, from, tag)};
  });
}

bool rlhf_comm_message_wait(Message* message, int64_t timeout, char* why) {
  return guarded(why, [&] {
    if (!message->work->wait(milliseconds(timeout))) {
      throw std::runtime_error("the group was aborted");
    }
  });
}

bool rlhf_comm_message_abort(Message* message, char* why) {
  return guarded(why, [&] { message->work->abort(); });
}

void rlhf_comm_message_close(Message* message) {
  delete message;
}

} // extern "C"
} // namespace rlhf::comm
