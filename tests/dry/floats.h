// Invented floating-point answers.
//
// All zeros would make equal rewards of a reward model's scores, and a zero gradient of a loss over the vocabulary; the
// runtime would then skip the backward pass. The CUDA runtime does not know the type of a copy, so libtorch's `copy_` is
// wrapped: a floating-point tensor that comes from the device begins with small negative numbers that differ.
// The same wrapper answers for routing.h. Copies within the host are wrapped too, so that untouched memory stays untouched.
#pragma once

namespace dry::floats {

// Wraps `copy_`, once. libtorch must be initialised, which it is not while the card is being loaded.
void install();

}  // namespace dry::floats
