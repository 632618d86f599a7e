// The bridge as one translation unit, since parsing libtorch's headers takes most of the compiler's time.

#include "bridge.cpp"
#include "stream.cpp"
#include "symmetric.cpp"
