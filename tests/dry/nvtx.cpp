// NVTX (libnvtx3interop): the ranges with which the runtime marks its calls, decode steps and passes.
#include "log.h"

extern "C" {

int nvtxRangePushA(const char *name) {
    dry::log::push_range(name);
    return 0;
}

int nvtxRangePop() {
    dry::log::pop_range();
    return 0;
}

}  // extern "C"
