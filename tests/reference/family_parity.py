"""Makes the fixtures that hold every model family to transformers' numbers.

Each fixture is a tiny random checkpoint with what PyTorch computes from it: logits of a sequence;
log-probabilities and entropies of responses at a temperature; the gradient of a weighted sum of them,
under the names that the checkpoint has. Prompts and responses are longer than the sliding windows. For
a mixture of experts there are also the load-balancing loss of the sequence and its gradient. Run it
with torch and transformers installed:

    python tests/reference/family_parity.py interpreter/runtime/tests/fixtures [NAME…]
"""

import copy
import json
import sys
import tempfile
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    Gemma2Config,
    GemmaConfig,
    GPT2Config,
    GPTNeoXConfig,
    LlamaConfig,
    MistralConfig,
    MixtralConfig,
    Phi3Config,
    Qwen3Config,
    Qwen3MoeConfig,
)
from transformers.models.mixtral.modeling_mixtral import load_balancing_loss_func

SMALL = dict(
    vocab_size=48,
    hidden_size=16,
    intermediate_size=24,
    num_hidden_layers=2,
    num_attention_heads=4,
    max_position_embeddings=128,
    initializer_range=0.3,
    pad_token_id=None,
    bos_token_id=1,
    eos_token_id=2,
)
GROUPED = SMALL | dict(num_key_value_heads=2)
YARN = dict(rope_type="yarn", rope_theta=10000.0, factor=4.0, original_max_position_embeddings=32)
LONGROPE = dict(
    rope_type="longrope",
    rope_theta=10000.0,
    partial_rotary_factor=0.5,
    short_factor=[1.3],
    long_factor=[4.0],
    original_max_position_embeddings=64,
)
GEMMA3 = GROUPED | dict(
    head_dim=6, query_pre_attn_scalar=10, sliding_window=7, sliding_window_pattern=2, rope_local_base_freq=100.0,
    rope_scaling=dict(rope_type="linear", factor=8.0),
)
MINISTRAL3 = GROUPED | dict(
    head_dim=8, rope_parameters=YARN | dict(factor=2.0, original_max_position_embeddings=64, llama_4_scaling_beta=0.1)
)
TOWER = dict(hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=2, image_size=4, patch_size=2)
QWEN_TOWER = dict(hidden_size=8, intermediate_size=8, depth=1, num_heads=2, out_hidden_size=16, patch_size=2)
# Narrow heads often read nearly 0. With the usual epsilon their norms magnify rounding: transformers in bf16 is 60 % off.
QWEN3_5 = GROUPED | dict(
    num_hidden_layers=4, initializer_range=0.1, head_dim=8, linear_key_head_dim=8, linear_value_head_dim=6,
    linear_num_key_heads=2, linear_num_value_heads=4, rms_norm_eps=1e-3,
    rope_parameters=dict(rope_type="default", rope_theta=10000.0, partial_rotary_factor=0.25, mrope_section=[1, 0, 0]),
)
MOE = dict(num_experts_per_tok=2, moe_intermediate_size=12)
QWEN3_5_MOE = QWEN3_5 | MOE | dict(
    num_hidden_layers=2, layer_types=["linear_attention", "full_attention"], num_experts=4, shared_expert_intermediate_size=10
)
# A large epsilon, so that it shows whether the norms see the stream at its true size.
GRANITE = GROUPED | dict(
    embedding_multiplier=3.0, attention_multiplier=0.2, residual_multiplier=0.3, logits_scaling=1.7, rms_norm_eps=0.05
)
MLA = SMALL | MOE | dict(num_key_value_heads=4, n_routed_experts=8, kv_lora_rank=8, qk_rope_head_dim=4, qk_nope_head_dim=6)
# As E2B: per-layer embeddings, wider heads in full attention, and layers that share keys and values. Scores are not
# scaled, so with a small epsilon the norms of these narrow heads magnify rounding: transformers in bf16 is 40 % off.
GEMMA4 = GROUPED | dict(
    num_hidden_layers=7, head_dim=4, global_head_dim=8, sliding_window=7, num_kv_shared_layers=3, use_double_wide_mlp=True,
    layer_types=["sliding_attention", "full_attention"] * 3 + ["full_attention"], intermediate_size=12, rms_norm_eps=0.3,
    hidden_size_per_layer_input=4, vocab_size_per_layer_input=48, final_logit_softcapping=3.0, initializer_range=0.2,
)
# As 31B: full attention has fewer heads, whose values come from the keys' projection.
GEMMA4_LARGE = SMALL | dict(
    num_hidden_layers=4, head_dim=4, num_key_value_heads=4, global_head_dim=8, num_global_key_value_heads=1, attention_k_eq_v=True,
    sliding_window=7, layer_types=["sliding_attention", "full_attention"] * 2, use_bidirectional_attention="vision",
    rms_norm_eps=0.3, initializer_range=0.2,
)
# The indexer has many heads, so that no two blocks have a score of 0, between which transformers' choice is arbitrary.
QWEN4 = QWEN3_5 | dict(
    layer_types=["linear_attention", "indexed_attention"] * 2, hc_lowrank=4, indexer_n_heads=16, indexer_kv_heads=1,
    indexer_head_dim=8, indexer_budget=8, indexer_compress_ratio=4,
    rope_parameters=dict(rope_type="default", rope_theta=100.0, partial_rotary_factor=0.5, mrope_section=[1, 1, 0]),
)
QWEN4_MOE = QWEN4 | MOE | dict(
    num_experts=4, shared_expert_intermediate_size=10, output_gate_type="sigmoid", indexer_budget=6, indexer_compress_ratio=3,
    ple_layer_ids=[1, 3], heads_per_ngram=2, ngram_vocab_size_base=20, split_ngram_parts=3,
)
of_type = AutoConfig.for_model
CONFIGS = {
    "llama-yarn": LlamaConfig(**GROUPED | dict(num_hidden_layers=1, head_dim=8), rope_parameters=YARN),
    "llama-linear": LlamaConfig(
        **GROUPED | dict(num_hidden_layers=1, head_dim=8),
        rope_parameters=dict(rope_type="linear", rope_theta=10000.0, factor=3.0),
    ),
    "llama-dynamic": LlamaConfig(
        **GROUPED | dict(num_hidden_layers=1),
        rope_parameters=dict(rope_type="dynamic", rope_theta=10000.0, factor=3.0),
    ),
    "mistral-window": MistralConfig(**GROUPED, sliding_window=7, tie_word_embeddings=False),
    "qwen3": Qwen3Config(
        **GROUPED, head_dim=6, use_sliding_window=True, sliding_window=7, max_window_layers=1
    ),
    "gemma": GemmaConfig(**SMALL | dict(num_key_value_heads=1), head_dim=6),
    "gemma2": Gemma2Config(
        **GROUPED | dict(num_hidden_layers=3),
        head_dim=6,
        query_pre_attn_scalar=10,
        sliding_window=7,
        attn_logit_softcapping=2.0,
        final_logit_softcapping=3.0,
    ),
    "phi3": Phi3Config(**GROUPED, sliding_window=7),
    "phi3-longrope": Phi3Config(
        **GROUPED, original_max_position_embeddings=64, rope_parameters=LONGROPE
    ),
    "gpt2": GPT2Config(
        vocab_size=48, n_embd=16, n_layer=2, n_head=4, n_positions=128, n_inner=24, initializer_range=0.3,
        bos_token_id=1, eos_token_id=2,
    ),
    "gpt-neox": GPTNeoXConfig(**SMALL, rope_parameters=dict(rope_theta=10000.0, partial_rotary_factor=0.5)),
    "gpt-neox-sequential": GPTNeoXConfig(
        **SMALL | dict(num_hidden_layers=1),
        rope_parameters=dict(rope_theta=10000.0, partial_rotary_factor=0.5),
        use_parallel_residual=False,
    ),
    "mixtral": MixtralConfig(
        **GROUPED | dict(intermediate_size=12), num_local_experts=4, num_experts_per_tok=2, sliding_window=7
    ),
    "qwen3-moe": Qwen3MoeConfig(
        **GROUPED,
        head_dim=6,
        num_experts=5,
        num_experts_per_tok=2,
        moe_intermediate_size=12,
        decoder_sparse_step=2,
        norm_topk_prob=False,
    ),
    "qwen2-as-mimo": of_type("qwen2", **GROUPED | dict(num_hidden_layers=1)),
    "gemma3": of_type("gemma3_text", **GEMMA3),
    "smollm3": of_type("smollm3", **GROUPED, no_rope_layers=[1, 0]),
    "ministral3": of_type("ministral3", **MINISTRAL3),
    "seed-oss": of_type("seed_oss", **GROUPED, head_dim=6),
    "gemma3-vision": of_type("gemma3", text_config=GEMMA3, vision_config=TOWER, mm_tokens_per_image=4, initializer_range=0.3),
    "mistral3-vision": of_type(
        "mistral3", text_config=MINISTRAL3 | dict(model_type="ministral3"), vision_config=TOWER, image_token_index=50,
        tie_word_embeddings=False,
    ),
    "qwen2-5-vl": of_type(
        "qwen2_5_vl", **GROUPED, rope_scaling=dict(type="mrope", mrope_section=[1, 1, 0]),
        vision_config=QWEN_TOWER | dict(spatial_merge_size=1),
    ),
    "qwen3-vl": of_type(
        "qwen3_vl",
        text_config=GROUPED | dict(head_dim=8, rope_parameters=dict(rope_type="default", mrope_section=[2, 1, 1])),
        vision_config=QWEN_TOWER | dict(num_position_embeddings=4, spatial_merge_size=1, deepstack_visual_indexes=[0]),
        tie_word_embeddings=True,
    ),
    "qwen3-5": of_type("qwen3_5_text", **QWEN3_5),
    "qwen3-5-moe": of_type("qwen3_5_moe_text", **QWEN3_5_MOE),
    "qwen3-5-moe-vision": of_type(
        "qwen3_5_moe", text_config=QWEN3_5_MOE, vision_config=QWEN_TOWER | dict(num_position_embeddings=4, spatial_merge_size=1)
    ),
    "glm4-moe": of_type(
        "glm4_moe", **GROUPED | MOE | dict(num_experts_per_tok=3), head_dim=8, n_routed_experts=8, n_group=4, topk_group=2,
        routed_scaling_factor=1.5, use_qk_norm=True, attention_bias=True,
    ),
    "olmo2": of_type("olmo2", **GROUPED),
    "olmo3": of_type("olmo3", **GROUPED | dict(num_hidden_layers=4), sliding_window=7, rope_scaling=YARN),
    "granite": of_type("granite", **GRANITE, attention_bias=True, mlp_bias=True),
    "granite4": of_type(
        "granitemoehybrid", **GRANITE, layer_types=["attention"] * 2, num_local_experts=0, num_experts_per_tok=0,
        shared_intermediate_size=20, position_embedding_type="rope", mamba_n_heads=4, tie_word_embeddings=True,
    ),
    # A low limit, so that the clamp of its SwiGLU shows.
    "gpt-oss": of_type(
        "gpt_oss", **GROUPED | dict(intermediate_size=12), head_dim=8, num_local_experts=4, num_experts_per_tok=2,
        sliding_window=7, swiglu_limit=1.0, rope_parameters=YARN | dict(truncate=False),
    ),
    "deepseek-v3": of_type(
        "deepseek_v3", **MLA, q_lora_rank=10, v_head_dim=6, n_group=4, topk_group=2, first_k_dense_replace=1,
        rope_parameters=YARN | dict(mscale=1.0, mscale_all_dim=0.8),
    ),
    # Queries without a latent, as in Moonlight, and values that are wider than keys.
    "glm4-moe-lite": of_type(
        "glm4_moe_lite", **MLA, q_lora_rank=None, v_head_dim=16, mlp_layer_types=["sparse", "dense"], rope_interleave=False,
        attention_bias=True, n_shared_experts=2,
    ),
    "gemma4": of_type("gemma4_text", **GEMMA4),
    "gemma4-unified": of_type("gemma4_unified_text", **GEMMA4_LARGE),
    "gemma4-vision": of_type(
        "gemma4", text_config=GEMMA4 | dict(num_hidden_layers=2, layer_types=None, num_kv_shared_layers=0, pad_token_id=0),
        vision_config=TOWER | dict(num_key_value_heads=2, head_dim=4, position_embedding_size=4), initializer_range=0.2,
    ),
    "qwen4": of_type("qwen4_text", **QWEN4),
    "qwen4-moe": of_type("qwen4_moe_text", **QWEN4_MOE),
    "qwen4-exp": of_type(
        "qwen4_exp_text", **QWEN4_MOE | dict(num_hidden_layers=2, layer_types=["linear_attention", "full_attention"], ple_layer_ids=[1]),
        hc_count=2, ngram_size=2, ple_embed_dim=6, ple_conv_kernel_size=2, norm_topk_prob=False,
    ),
}
# Published checkpoints of these have the matrices of all experts stacked.
STACKED = ["qwen3-5-moe-vision"]
# Parameters whose gradient of the load-balancing loss is stored.
BALANCED = ["gate.weight", "router.", "q_proj"]
GROUP = 3
TEMPERATURE = 0.7


def class_of(config):
    return AutoModelForImageTextToText if hasattr(config, "vision_config") else AutoModelForCausalLM


def draw(length, generator):
    return torch.randint(0, SMALL["vocab_size"], (length,), generator=generator).tolist()


def scores(model, prompts, responses):
    """Per response token: log-probability and entropy, one sequence at a time."""
    logps, entropies = [], []
    for row, response in enumerate(responses):
        if not response:
            continue
        prompt = prompts[row // GROUP]
        logits = model(torch.tensor([prompt + response])).logits[0, len(prompt) - 1 : -1]
        logp = torch.log_softmax(logits.float() / TEMPERATURE, -1)
        logps.append(logp.gather(1, torch.tensor(response)[:, None])[:, 0])
        entropies.append(-(logp.exp() * logp).sum(-1))
    return torch.cat(logps), torch.cat(entropies)


def gradients(model):
    """The gradients under the checkpoint's names: those of a model whose weights they are."""
    twin = copy.deepcopy(model)
    with torch.no_grad():
        for own, parameter in zip(twin.parameters(), model.parameters()):
            own.copy_(torch.zeros_like(own) if parameter.grad is None else parameter.grad)
        for name, buffer in twin.named_buffers():
            if name.endswith("layer_scalar"):
                buffer.zero_()
    with tempfile.TemporaryDirectory() as folder:
        twin.save_pretrained(folder)
        stored = load_file(Path(folder) / "model.safetensors")
    return {name.replace("language_model.", ""): g for name, g in stored.items() if not is_vision(name)}


def is_vision(name):
    return any(part in name for part in ("visual.", "vision_tower.", "multi_modal_projector.", "embed_vision."))


def balance(model, sequence):
    """The load-balancing loss of the inputs of a sequence whose last token is only a target."""
    out = model(torch.tensor([sequence[:-1]]), output_router_logits=True)
    config = model.config
    routers = tuple(logits for logits in out.router_logits if logits is not None)
    return load_balancing_loss_func(routers, routers[0].shape[-1], config.num_experts_per_tok)


def make(name, config, root):
    generator = torch.Generator().manual_seed(sum(name.encode()))
    torch.manual_seed(sum(name.encode()))
    model = class_of(config).from_config(config, attn_implementation="eager").float().eval()
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.dim() == 1:
                parameter.add_(0.2 * torch.randn(parameter.shape, generator=generator))
            elif parameter.abs().max() == 0:
                parameter.copy_(torch.randn(parameter.shape, generator=generator))
        for rate_name, rate in model.named_parameters():
            # Those of a new model forget a token at once, so that a wrong state would hardly show.
            if rate_name.endswith("A_log"):
                rate.uniform_(-3, 0, generator=generator)
        for buffer_name, buffer in model.named_buffers():
            if buffer_name.endswith("e_score_correction_bias"):
                buffer.copy_(0.2 * torch.randn(buffer.shape, generator=generator))
            if buffer_name.endswith("layer_scalar"):
                buffer.uniform_(0.6, 1.2, generator=generator)
    folder = root / name
    folder.mkdir(parents=True, exist_ok=True)
    for old in folder.iterdir():
        old.unlink()
    model.save_pretrained(folder, save_original_format=name not in STACKED)
    (folder / "generation_config.json").unlink(missing_ok=True)

    sequence = draw(40, generator)
    prompts = [draw(9, generator), draw(1, generator)]
    responses = [draw(n, generator) for n in (4, 1, 0, 12, 3, 5)]
    with torch.no_grad():
        out = {"logits": model(torch.tensor([sequence])).logits[0].contiguous()}
    again = class_of(config).from_pretrained(folder, attn_implementation="eager").eval()
    with torch.no_grad():
        assert torch.equal(again(torch.tensor([sequence])).logits[0], out["logits"])
    logp, entropy = scores(model, prompts, responses)
    weight = torch.randn(logp.shape, generator=generator)
    weight_entropy = torch.randn(logp.shape, generator=generator)
    out |= dict(logp=logp.detach(), entropy=entropy.detach())
    out |= dict(weight=weight, weight_entropy=weight_entropy)
    ((weight * logp).sum() + (weight_entropy * entropy).sum()).backward()
    out |= {f"grad.{n}": g for n, g in gradients(model).items()}
    if hasattr(config, "router_aux_loss_coef") and config.num_experts_per_tok:
        model.zero_grad()
        loss = balance(model, sequence)
        out["balance"] = loss.detach().reshape(1)
        loss.backward()
        out |= {f"balance.{n}": g for n, g in gradients(model).items() if any(part in n for part in BALANCED)}
    save_file({n: t.contiguous() for n, t in out.items()}, folder / "expected.safetensors")
    rows = dict(sequence=sequence, prompts=prompts, group=GROUP, responses=responses)
    (folder / "rows.json").write_text(json.dumps(rows))


if __name__ == "__main__":
    for name in sys.argv[2:] or CONFIGS:
        make(name, CONFIGS[name], Path(sys.argv[1]))
        print(name)
