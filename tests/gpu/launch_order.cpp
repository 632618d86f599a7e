// See launch_order.h. Every process replays the shared file as if each GPU ran one launch at a time, to its end. The orders are
// parts of one order exactly if this replay never deadlocks.
//
// A line is one launch: `MEMBER`, then for each operation `NAME COUNT MEMBER…`.
#include "launch_order.h"

#include <algorithm>
#include <chrono>
#include <cstdlib>
#include <deque>
#include <map>
#include <mutex>
#include <random>
#include <set>
#include <sstream>
#include <thread>

#include <fcntl.h>
#include <unistd.h>

#include "device.h"

namespace gpu::launch_order {
namespace {

// Longer than a pass of a tiny model, so that the other ranks get ahead.
constexpr unsigned LONGEST_PAUSE_MS = 40;

// The members of a launch's unfinished operations, by name.
using Launch = std::map<std::string, std::vector<std::string>>;

class Replay {
  public:
    // Replays the lines that the file has gained.
    void read(int file) {
        char buffer[1 << 14];
        for (ssize_t bytes; (bytes = pread(file, buffer, sizeof buffer, offset)) > 0; offset += bytes) {
            unread.append(buffer, bytes);
            for (size_t end; (end = unread.find('\n')) != std::string::npos; unread.erase(0, end + 1)) add(unread.substr(0, end));
        }
    }

    // Describes a cycle of members that each wait for the next, or returns an empty string.
    std::string conflict() const {
        for (const auto &[member, launches] : queues) {
            std::set<std::string> visited;
            if (const std::string cycle = waits(member, member, visited); !cycle.empty()) return cycle;
        }
        return "";
    }

  private:
    // The unfinished launches of the members that have any. The first is running.
    std::map<std::string, std::deque<Launch>> queues;
    off_t offset = 0;
    std::string unread;

    void add(const std::string &line) {
        std::istringstream words(line);
        std::string member, name;
        words >> member;

        Launch &launch = queues[member].emplace_back();
        for (size_t count; words >> name >> count;) {
            launch[name].resize(count);
            for (std::string &other : launch[name]) words >> other;
        }
        while (finish_one()) {}
    }

    bool is_running(const std::string &member, const std::string &name) const {
        return queues.contains(member) && queues.at(member).front().contains(name);
    }

    // Finishes an operation that runs on all its members, if there is one.
    bool finish_one() {
        for (const auto &queue : queues) {
            for (const auto &operation : queue.second.front()) {
                const auto runs = [&](const std::string &member) { return is_running(member, operation.first); };
                if (!std::ranges::all_of(operation.second, runs)) continue;
                finish({operation.first, operation.second});
                return true;
            }
        }
        return false;
    }

    void finish(const Operation &operation) {
        for (const std::string &member : operation.members) {
            std::deque<Launch> &launches = queues.at(member);
            launches.front().erase(operation.name);
            if (launches.front().empty()) launches.pop_front();
            if (launches.empty()) queues.erase(member);
        }
    }

    // Describes a chain of waits from `member` to `goal`, or returns an empty string.
    std::string waits(const std::string &member, const std::string &goal, std::set<std::string> &visited) const {
        if (!queues.contains(member) || !visited.insert(member).second) return "";

        for (const auto &[name, members] : queues.at(member).front()) {
            for (const std::string &other : members) {
                if (is_running(other, name)) continue;
                const std::string step = member + " first launches " + name + " with " + other;
                if (other == goal) return step;
                if (const std::string rest = waits(other, goal, visited); !rest.empty()) return step + "; " + rest;
            }
        }
        return "";
    }
};

std::mutex mutex;

} // namespace

std::string record(const std::string &member, const std::vector<Operation> &operations) {
    static const char *path = std::getenv("RLHF_GPU_LAUNCHES");
    if (!path) return "";

    std::string line = member;
    for (const auto &[name, members] : operations) {
        line += " " + name + " " + std::to_string(members.size());
        for (const std::string &other : members) line += " " + other;
    }
    line += "\n";

    const std::lock_guard lock(mutex);
    static const int file = open(path, O_RDWR | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (write(file, line.data(), line.size()) != ssize_t(line.size())) return std::string("cannot write to ") + path;

    // Threads may still launch while the process exits.
    static Replay &replay = *new Replay;
    replay.read(file);
    const std::string conflict = replay.conflict();
    return conflict.empty() ? "" : "launch orders conflict: " + conflict;
}

void pause_if_slowed(int device, unsigned period) {
    if (!std::getenv("RLHF_GPU_SLOW")) return;
    const size_t seed = setting("RLHF_GPU_SLOW", 0);
    if (seed % count() != size_t(device)) return;

    thread_local std::mt19937 random(seed);
    if (random() % period == 0) std::this_thread::sleep_for(std::chrono::milliseconds(random() % LONGEST_PAUSE_MS));
}

} // namespace gpu::launch_order
