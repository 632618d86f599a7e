// The C side of `libtorch.rs`.
#include <torch/headeronly/macros/Macros.h>
#include <torch/headeronly/version.h>

#ifdef __APPLE__
#define SECTION "__TEXT,rlhf_libtorch"
#else
#define SECTION "rlhf_libtorch"
#endif

// The driver reads this section from the executable's file, which does not start until it has been given a libtorch.
extern "C" [[gnu::section(SECTION)]] const char rlhf_kernels_libtorch_release[] =
    C10_STRINGIZE(TORCH_VERSION_MAJOR) "." C10_STRINGIZE(TORCH_VERSION_MINOR);
