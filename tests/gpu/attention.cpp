// FlashAttention 2 and memory-efficient attention of the stand-in GPU, which libtorch lacks on the CPU: softmax(q kᵀ) v of
// packed sequences, with plain matrix products in single precision.

#include <ATen/core/Tensor.h>
#include <ATen/ops/arange.h>
#include <ATen/ops/bmm.h>
#include <ATen/ops/cat.h>
#include <ATen/ops/empty.h>
#include <ATen/ops/full.h>
#include <ATen/ops/zeros.h>
#include <torch/headeronly/version.h>
#include <torch/library.h>

#include "device.h"
#include "spoil.h"
#include "torch.h"

namespace {

using at::Tensor;

// Which keys a query sees, and what its products are multiplied by.
struct Rule {
    double scale;
    // Keys before and after the query's own place; all if negative.
    int64_t left, right;

    Rule(const Tensor &query, bool causal, std::optional<double> scale, std::optional<int64_t> left,
        std::optional<int64_t> right)
        : scale(scale.value_or(1 / std::sqrt(double(query.size(-1))))), left(left.value_or(-1)),
          right(causal ? 0 : right.value_or(-1)) {}

    // True where a query does not see a key. The last query's place is that of the last key.
    Tensor hidden(int64_t queries, int64_t keys) const {
        const Tensor places = at::arange(keys).sub(at::arange(keys - queries, keys).unsqueeze(1));
        Tensor hidden = at::zeros({queries, keys}, at::kBool);
        if (left >= 0) hidden.logical_or_(places.lt(-left));
        if (right >= 0) hidden.logical_or_(places.gt(right));
        return hidden;
    }
};

// `[tokens, heads, width]` as `[key heads, queries of a key head · tokens, width]` in single precision.
Tensor by_key_head(const Tensor &x, int64_t key_heads) {
    const int64_t tokens = x.size(0), heads = x.size(1), width = x.size(2);
    return x.to(at::kFloat).view({tokens, key_heads, heads / key_heads, width}).permute({1, 2, 0, 3}).reshape(
        {key_heads, -1, width});
}

// The other way round.
Tensor by_token(const Tensor &x, int64_t tokens) {
    const int64_t key_heads = x.size(0), width = x.size(2);
    return x.view({key_heads, -1, tokens, width}).permute({2, 0, 1, 3}).reshape({tokens, -1, width});
}

// q kᵀ of one sequence: `[key heads, queries of a key head, tokens, keys]`.
Tensor scores(const Tensor &query, const Tensor &key, const Rule &rule) {
    const Tensor products = at::bmm(by_key_head(query, key.size(1)), by_key_head(key, key.size(1)).transpose(1, 2));
    Tensor scores = products.mul_(rule.scale).view({key.size(1), -1, query.size(0), key.size(0)});
    return scores.masked_fill_(rule.hidden(query.size(0), key.size(0)), -INFINITY);
}

void check(const Tensor &query, const Tensor &key, const Tensor &value, double dropout) {
    for (const Tensor &x : {query, key, value}) {
        TORCH_CHECK(x.is_cuda(), "Expected all tensors to be on the same device, but found at least two devices, ",
            query.device(), " and ", x.device(), "!");
        TORCH_CHECK(x.scalar_type() == at::kHalf || x.scalar_type() == at::kBFloat16,
            "FlashAttention only support fp16 and bf16 data type");
        TORCH_CHECK(x.scalar_type() == query.scalar_type(), "query and key must have the same dtype");
        TORCH_CHECK(x.stride(-1) == 1, "Input tensor must have contiguous last dimension");
        TORCH_CHECK(x.storage_offset() % 8 == 0 && x.stride(-2) % 8 == 0 && x.stride(-3) % 8 == 0,
            "CUDA error: misaligned address");
    }
    TORCH_CHECK(query.size(-1) <= 256, "FlashAttention forward only supports head dimension at most 256");
    TORCH_CHECK(query.size(-1) % 8 == 0,
        "query, key, value, and out_ must have a head_size that is a multiple of 8");
    TORCH_CHECK(query.size(-2) % key.size(-2) == 0,
        "Number of heads in key/value must divide number of heads in query");
    TORCH_CHECK(dropout == 0, "the stand-in GPU has no dropout in attention");
}

// Where sequences begin, and the end of the last: `[sequences + 1]`.
std::vector<int64_t> ends(const Tensor &cumulative, const Tensor &packed, int64_t longest) {
    TORCH_CHECK(cumulative.numel() > 1, "batch size must be positive");
    TORCH_CHECK(cumulative.is_cuda(), "cu_seqlens_q must be on CUDA");
    TORCH_CHECK(cumulative.scalar_type() == at::kInt, "cu_seqlens_q must have dtype int32");
    const Tensor host = on_host(cumulative).to(at::kLong).contiguous();
    std::vector<int64_t> ends(host.data_ptr<int64_t>(), host.data_ptr<int64_t>() + host.numel());
    TORCH_CHECK(ends.front() == 0 && ends.back() <= packed.size(0) && std::is_sorted(ends.begin(), ends.end()),
        "CUDA error: an illegal memory access was encountered: cumulative lengths that do not fit");
    for (size_t i = 1; i < ends.size(); i++)
        TORCH_CHECK(ends[i] - ends[i - 1] <= longest, "a GPU leaves out what is beyond max_seqlen");
    return ends;
}

// One sequence among the packed ones.
struct Part {
    int64_t start, end;
    Tensor of(const Tensor &packed, int64_t dim = 0) const { return packed.narrow(dim, start, end - start); }
};

// Calls `attend` with the queries and the keys of each sequence that has both.
template <class Attend>
void each(const char *kernel, const std::vector<int64_t> &queries, const std::vector<int64_t> &keys, Attend attend) {
    if (gpu::spoil(kernel)) return;
    TORCH_CHECK(queries.size() == keys.size(), "cu_seqlens_k must have shape (batch_size + 1)");
    for (size_t i = 0; i + 1 < queries.size(); i++)
        if (queries[i + 1] > queries[i] && keys[i + 1] > keys[i] && !gpu::is_idle())
            attend(Part{queries[i], queries[i + 1]}, Part{keys[i], keys[i + 1]});
}

// Sequences of one length `[batch, tokens, heads, width]` are packed ones.
std::vector<int64_t> equal_ends(const Tensor &x) {
    std::vector<int64_t> ends;
    for (int64_t i = 0; i <= x.size(0); i++) ends.push_back(i * x.size(1));
    return ends;
}

// The name by which `RLHF_GPU_SPOIL` knows the kernel with these preconditions.
template <auto Check> const char *const KERNEL = Check == check ? "flash_attention" : "efficient_attention";

using Five = std::tuple<Tensor, Tensor, Tensor, Tensor, Tensor>;

// `Later` are the optional arguments that releases after 2.11 have appended.
template <auto Check, class... Later>
Five forward(const Tensor &query, const Tensor &key, const Tensor &value, const std::optional<Tensor> &cumulative_q,
    const std::optional<Tensor> &cumulative_k, int64_t longest_q, int64_t longest_k, double dropout, bool causal, bool,
    std::optional<double> scale, std::optional<int64_t> left, std::optional<int64_t> right,
    const std::optional<Tensor> &used, const std::optional<Tensor> &slopes, Later... later) {
    Check(query, key, value, dropout);
    TORCH_CHECK(!used && !slopes && (!later && ...), "the stand-in GPU has no seqused_k, alibi_slopes, block_table or num_splits");
    const bool packed = cumulative_q.has_value();
    const Rule rule(query, causal, scale, left, right);
    const auto queries = packed ? ends(*cumulative_q, query, longest_q) : equal_ends(query);
    const auto keys = packed ? ends(*cumulative_k, key, longest_k) : equal_ends(key);
    const auto flat = [&](const Tensor &x) { return packed ? on_host(x) : on_host(x).flatten(0, 1); };
    const Tensor q = flat(query), k = flat(key), v = flat(value);
    const int64_t heads = q.size(1);

    Tensor out = at::zeros(q.sizes(), q.options()), sums = at::full({heads, q.size(0)}, INFINITY, at::kFloat);
    each(KERNEL<Check>, queries, keys, [&](Part rows, Part columns) {
        const Tensor ours = rows.of(q), seen = columns.of(k);
        const Tensor weights = scores(ours, seen, rule);
        const Tensor sum = weights.logsumexp(-1, true);
        // A query that sees nothing gets nothing.
        const Tensor blind = sum.isneginf();
        const Tensor shares = weights.sub_(sum).exp_().masked_fill_(blind, 0).flatten(1, 2);
        rows.of(out).copy_(by_token(at::bmm(shares, by_key_head(columns.of(v), k.size(1))), ours.size(0)));
        rows.of(sums, 1).copy_(sum.masked_fill(blind, INFINITY).view({heads, -1}));
    });
    if (!packed) sums = sums.view({heads, query.size(0), query.size(1)}).transpose(0, 1).contiguous();
    const auto device = query.device();
    const auto seeds = at::TensorOptions(device).dtype(at::kUInt64);
    return {out.view(query.sizes()).to(device), sums.to(device), at::zeros({2}, seeds), at::empty({}, seeds),
        at::empty({0}, query.options())};
}

template <auto Check, class... Later>
std::tuple<Tensor, Tensor, Tensor> backward(const Tensor &gradient, const Tensor &query, const Tensor &key,
    const Tensor &value, const Tensor &result, const Tensor &logsumexp, const Tensor &cumulative_q,
    const Tensor &cumulative_k, int64_t longest_q, int64_t longest_k, double dropout, bool causal, const Tensor &,
    const Tensor &, std::optional<double> scale, std::optional<int64_t> left, std::optional<int64_t> right, Later... later) {
    Check(query, key, value, dropout);
    TORCH_CHECK(((!later || !later->defined()) && ...), "the stand-in GPU has no grad_logsumexp");
    TORCH_CHECK(logsumexp.is_contiguous(), "a GPU reads logsumexp as if it were contiguous");
    const bool packed = cumulative_q.defined();
    const Rule rule(query, causal, scale, left, right);
    const auto queries = packed ? ends(cumulative_q, query, longest_q) : equal_ends(query);
    const auto keys = packed ? ends(cumulative_k, key, longest_k) : equal_ends(key);
    const auto flat = [&](const Tensor &x) { return packed ? on_host(x) : on_host(x).flatten(0, 1); };
    const Tensor q = flat(query), k = flat(key), v = flat(value), out = flat(result), grad = flat(gradient);
    const Tensor sums = packed ? on_host(logsumexp) : on_host(logsumexp).transpose(0, 1).flatten(1, 2);
    const int64_t key_heads = k.size(1);

    Tensor for_q = at::zeros(q.sizes(), q.options()), for_k = at::zeros(k.sizes(), k.options()),
           for_v = at::zeros(v.sizes(), v.options());
    each(KERNEL<Check>, queries, keys, [&](Part rows, Part columns) {
        const Tensor ours = rows.of(q), seen = columns.of(k);
        const Tensor sum = rows.of(sums, 1).reshape({key_heads, -1, ours.size(0), 1});
        const Tensor shares = scores(ours, seen, rule).sub_(sum).exp_().flatten(1, 2);
        const Tensor down = by_key_head(rows.of(grad), key_heads);
        const Tensor mean = down.mul(by_key_head(rows.of(out), key_heads)).sum(-1, true);
        const Tensor by_value = at::bmm(down, by_key_head(columns.of(v), key_heads).transpose(1, 2));
        const Tensor by_score = by_value.sub(mean).mul_(shares).mul_(rule.scale);
        const Tensor back = by_score.transpose(1, 2);
        rows.of(for_q).copy_(by_token(at::bmm(by_score, by_key_head(seen, key_heads)), ours.size(0)));
        columns.of(for_k).copy_(at::bmm(back, by_key_head(ours, key_heads)).transpose(0, 1));
        columns.of(for_v).copy_(at::bmm(shares.transpose(1, 2), down).transpose(0, 1));
    });
    const auto device = query.device();
    return {for_q.view(query.sizes()).to(device), for_k.view(key.sizes()).to(device), for_v.view(value.sizes()).to(device)};
}

void check_efficient(const Tensor &query, const Tensor &key, const Tensor &value, double dropout) {
    for (const Tensor &x : {query, key, value}) {
        TORCH_CHECK(x.is_cuda() && x.dim() == 3 && x.stride(2) == 1, "expected a packed batch on the GPU");
        TORCH_CHECK(x.scalar_type() == query.scalar_type() && x.scalar_type() != at::kDouble, "no kernel for these dtypes");
        TORCH_CHECK(x.size(1) == query.size(1), "every query head needs its own keys and values");
        for (const int64_t elements : {x.storage_offset(), x.stride(0), x.stride(1)})
            TORCH_CHECK(elements * x.element_size() % 16 == 0, "not correctly aligned");
    }
    TORCH_CHECK(dropout == 0, "the stand-in GPU has no dropout in attention");
}

constexpr int64_t CAUSAL_FROM_BOTTOM_RIGHT = 2;

// Views of each sequence's queries in a log-sum-exp of `[sequences, heads, padded queries]`.
std::vector<Tensor> unpadded(const Tensor &lse, const std::vector<int64_t> &queries) {
    std::vector<Tensor> parts;
    for (size_t i = 0; i + 1 < queries.size(); i++) {
        TORCH_CHECK(queries[i + 1] > queries[i], "a GPU leaves gradients of a sequence without queries unwritten");
        parts.push_back(lse.select(0, i).narrow(1, 0, queries[i + 1] - queries[i]));
    }
    return parts;
}

std::tuple<Tensor, Tensor, Tensor, Tensor, c10::SymInt, c10::SymInt> efficient_forward(const Tensor &query, const Tensor &key,
    const Tensor &value, const std::optional<Tensor> &bias, const std::optional<Tensor> &cumulative_q,
    const std::optional<Tensor> &cumulative_k, std::optional<int64_t> longest_q, std::optional<int64_t> longest_k, double dropout,
    int64_t mask, bool, std::optional<double> scale, const std::optional<Tensor> &used, std::optional<int64_t> window) {
    TORCH_CHECK(!bias && !window && (mask == 0 || mask == CAUSAL_FROM_BOTTOM_RIGHT), "the stand-in GPU has a causal mask or none");
    const auto [out, sums, seed, offset, unused] = forward<check_efficient>(query.squeeze(0), key.squeeze(0), value.squeeze(0),
        cumulative_q, cumulative_k, longest_q.value(), longest_k.value(), dropout, mask != 0, false, scale, {}, {}, used, {});
    const auto queries = ends(cumulative_q.value(), out, *longest_q);
    const Tensor lse = at::full({int64_t(queries.size()) - 1, out.size(1), (*longest_q + 31) / 32 * 32}, INFINITY, sums.options());
    const auto parts = unpadded(lse, queries);
    for (size_t i = 0; i < parts.size(); i++) parts[i].copy_(Part{queries[i], queries[i + 1]}.of(sums, 1));
    return {out.unsqueeze(0), lse, seed, offset, *longest_q, *longest_k};
}

std::tuple<Tensor, Tensor, Tensor, Tensor> efficient_backward(const Tensor &gradient, const Tensor &query, const Tensor &key,
    const Tensor &value, const std::optional<Tensor> &, const Tensor &out, const std::optional<Tensor> &cumulative_q,
    const std::optional<Tensor> &cumulative_k, int64_t longest_q, int64_t longest_k, const Tensor &lse, double dropout,
    const Tensor &seed, const Tensor &offset, int64_t mask, bool, std::optional<double> scale, std::optional<int64_t>,
    std::optional<int64_t> window, bool) {
    TORCH_CHECK(!window && mask == CAUSAL_FROM_BOTTOM_RIGHT, "the stand-in GPU has only a causal mask");
    TORCH_CHECK(gradient.dtype() == query.dtype() && out.dtype() == query.dtype(), "a GPU reads all in the dtype of the query");
    TORCH_CHECK(out.is_contiguous(), "a GPU reads the output as if it were contiguous");
    const Tensor sums = at::cat(unpadded(lse, ends(cumulative_q.value(), query.squeeze(0), longest_q)), 1);
    const auto [for_q, for_k, for_v] = backward<check_efficient>(gradient.squeeze(0), query.squeeze(0), key.squeeze(0),
        value.squeeze(0), out.squeeze(0), sums, *cumulative_q, cumulative_k.value(), longest_q, longest_k, dropout, true, seed,
        offset, scale, {}, {});
    return {for_q.unsqueeze(0), for_k.unsqueeze(0), for_v.unsqueeze(0), Tensor()};
}

TORCH_LIBRARY_IMPL(aten, CUDA, library) {
#if TORCH_VERSION_MINOR >= 12
    library.impl("_flash_attention_forward", forward<check, const std::optional<Tensor> &, std::optional<int64_t>>);
#else
    library.impl("_flash_attention_forward", forward<check>);
#endif
#if TORCH_VERSION_MINOR >= 16
    library.impl("_flash_attention_backward", backward<check, const std::optional<Tensor> &>);
#else
    library.impl("_flash_attention_backward", backward<check>);
#endif
    library.impl("_efficient_attention_forward", efficient_forward);
    library.impl("_efficient_attention_backward", efficient_backward);
}

} // namespace
