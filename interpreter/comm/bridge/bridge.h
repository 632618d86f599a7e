// The error convention and the store that the bridge's files share.
//
// Every function returns whether it succeeded, and otherwise writes the error message to `why`, a buffer of WHY bytes. No
// exception leaves the bridge. Tensors are borrowed; asynchronous work takes its own reference.
#pragma once

#include <cstring>

#include <torch/csrc/distributed/c10d/TCPStore.hpp>

namespace rlhf::comm {

constexpr size_t WHY = 1024;

inline void write_error(char* why, const char* what) {
  std::strncpy(why, what, WHY - 1);
  why[WHY - 1] = '\0';
}

template <typename Body>
bool guarded(char* why, Body&& body) {
  try {
    body();
    return true;
  } catch (const c10::Error& error) {
    write_error(why, error.what_without_backtrace());
  } catch (const std::exception& error) {
    write_error(why, error.what());
  } catch (...) {
    write_error(why, "an exception without a message");
  }
  return false;
}

struct Store {
  c10::intrusive_ptr<c10d::TCPStore> inner;
};

} // namespace rlhf::comm
