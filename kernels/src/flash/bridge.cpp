// The C side of `mod.rs` and `efficient.rs`: libtorch's forward ops of fused attention, which `tch` does not bind.
#include <cstdint>
#include <cstring>
#include <exception>

#include <ATen/core/Tensor.h>
#include <ATen/ops/_efficient_attention_forward_ops.h>
#include <ATen/ops/_flash_attention_forward.h>

namespace {

// Writes four new tensors to `out`, which the caller owns: the output, its log-sum-exp, and two RNG tensors for the backward
// pass. Returns 0, or 1 with the error message in `why`, a buffer of `capacity` bytes.
template <class Forward> int call(at::Tensor **out, char *why, size_t capacity, Forward forward) {
    try {
        const auto results = forward();
        const at::Tensor all[] = {std::get<0>(results), std::get<1>(results), std::get<2>(results), std::get<3>(results)};
        for (int i = 0; i < 4; i++) out[i] = new at::Tensor(all[i]);
        return 0;
    } catch (const c10::Error &error) {
        std::strncpy(why, error.what_without_backtrace(), capacity - 1);
    } catch (const std::exception &error) {
        std::strncpy(why, error.what(), capacity - 1);
    }
    return 1;
}

}  // namespace

extern "C" int rlhf_kernels_flash_forward(const at::Tensor *const *in, int64_t longest_query, int64_t longest_key,
                                          double scale, bool is_causal, int64_t window, at::Tensor **out, char *why,
                                          size_t capacity) {
    return call(out, why, capacity, [&] {
        const std::optional<c10::SymInt> before = window > 0 ? std::optional<c10::SymInt>(window - 1) : std::nullopt;
        const std::optional<c10::SymInt> after = window > 0 ? std::optional<c10::SymInt>(0) : std::nullopt;
        return at::_flash_attention_forward_symint(
            *in[0], *in[1], *in[2], *in[3], *in[4], longest_query, longest_key, 0.0, is_causal,
            /*return_debug_mask=*/false, scale, before, after);
    });
}

extern "C" int rlhf_kernels_efficient_forward(const at::Tensor *const *in, int64_t longest_query, int64_t longest_key,
                                              double scale, int64_t mask, at::Tensor **out, char *why, size_t capacity) {
    return call(out, why, capacity, [&] {
        return at::_ops::_efficient_attention_forward::call(
            *in[0], *in[1], *in[2], /*bias=*/std::nullopt, *in[3], *in[4], longest_query, longest_key, 0.0, mask,
            /*compute_log_sumexp=*/true, scale, std::nullopt, std::nullopt);
    });
}
