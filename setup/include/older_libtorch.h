// The operators that tch binds, but that an older libtorch lacks or declares differently.
//
// `.cargo/config.toml` includes this file first in all C++ that cargo compiles. tch calls an operator as `torch::NAME`, so a
// declaration in that namespace hides libtorch's own, which is `at::NAME`.
#pragma once

#if __has_include(<torch/headeronly/version.h>)
#include <torch/headeronly/version.h>

static_assert(TORCH_VERSION_MAJOR == 2 && TORCH_VERSION_MINOR >= 11 && TORCH_VERSION_MINOR <= 16,
              "rlhf builds against libtorch 2.11 to 2.16, and LIBTORCH names " TORCH_VERSION);

#if TORCH_VERSION_MINOR < 16
#include <ATen/ops/_flash_attention_backward.h>

namespace torch {

using TensorPair = std::tuple<at::Tensor, at::Tensor>;

// rlhf calls none of these, which a test checks.
#define ABSENT(Result, name)                                                       \
    template <class... Arguments> Result name(Arguments &&...) {                   \
        TORCH_CHECK(false, #name " is not available with libtorch " TORCH_VERSION); \
    }

ABSENT(at::Tensor, _cudnn_attention_forward_no_dropout_inplace)
ABSENT(at::Tensor, _flash_attention_forward_no_dropout_inplace)
ABSENT(at::Tensor, _grouped_mm_out)
ABSENT(at::Tensor, _philox_key_fold_in)
ABSENT(at::Tensor, _philox_key_split)
ABSENT(at::Tensor, _philox_normal)
ABSENT(at::Tensor, _philox_normal_)
ABSENT(at::Tensor, _philox_normal_out)
ABSENT(at::Tensor, _philox_randint)
ABSENT(at::Tensor, _philox_randint_)
ABSENT(at::Tensor, _philox_randint_out)
ABSENT(at::Tensor, _philox_uniform)
ABSENT(at::Tensor, _philox_uniform_)
ABSENT(at::Tensor, _philox_uniform_out)
ABSENT(std::vector<at::Tensor>, _quantize_tensor)
ABSENT(std::vector<at::Tensor>, _quantize_tensor_dual)
ABSENT(at::Tensor, _scaled_addmm)
ABSENT(at::Tensor, _scaled_addmm_)
ABSENT(at::Tensor, _scaled_addmm_out)
ABSENT(TensorPair, _scaled_dot_product_attention_math_for_mps)
ABSENT(at::Tensor, _scaled_grouped_mm_v2_out)
ABSENT(at::Tensor, _upsample_inter_area2d)
ABSENT(at::Tensor, _upsample_inter_area2d_out)
ABSENT(at::Tensor, _upsample_lanczos2d_aa)
ABSENT(at::Tensor, _upsample_lanczos2d_aa_backward)
ABSENT(at::Tensor, _upsample_lanczos2d_aa_backward_out)
ABSENT(at::Tensor, _upsample_lanczos2d_aa_out)
ABSENT(at::Tensor, linalg_matrix_sqrth)
ABSENT(at::Tensor, linalg_matrix_sqrth_out)
ABSENT(TensorPair, linalg_polar)
ABSENT(TensorPair, linalg_polar_out)

#undef ABSENT

// The last argument, the gradient of the log-sum-exp, is new in 2.16.
template <class... Arguments> auto _flash_attention_backward(const Arguments &...arguments) {
    constexpr size_t last = sizeof...(Arguments) - 1;
    const auto all = std::tie(arguments...);
    TORCH_CHECK(!std::get<last>(all), "grad_logsumexp is not available with libtorch " TORCH_VERSION);
    return [&]<size_t... index>(std::index_sequence<index...>) {
        return at::_flash_attention_backward(std::get<index>(all)...);
    }(std::make_index_sequence<last>());
}

}  // namespace torch

#endif
#endif
