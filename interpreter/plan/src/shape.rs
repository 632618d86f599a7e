//! The sizes of a decoder that planning needs, folded from the description of its layers.

use rlhf_checkpoint::architecture::is_named;
use rlhf_checkpoint::config::Positions;
use rlhf_checkpoint::kv_heads::{ByAttention, KvHeads};
use rlhf_checkpoint::layers::{Layer, NormOp, Op, Output, Role};
use rlhf_checkpoint::{Config, NormKind};
use rlhf_graph::Model;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kv_cache::{CacheWidth, CachedLayers};
use crate::layer_extras::LayerExtras;
use crate::layout::Layout;
use crate::tower::TowerShape;

/// Sizes of a causal decoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelShape {
    /// Decoder layers.
    pub layers: u64,
    /// Width of the residual stream.
    pub hidden: u64,
    /// Query heads.
    pub heads: u64,
    /// Key and value heads.
    pub kv_heads: u64,
    /// Width of one head.
    pub head_dim: u64,
    /// Mean width of the MLP; in an MoE, of all experts of a token together.
    pub intermediate: u64,
    /// Experts of an MoE layer; 0 for a dense model.
    pub experts: u64,
    /// Parameters of all MLPs, experts and routers.
    pub mlps: u64,
    /// Parameters of one layer's norms, and of the biases of its attention.
    pub vectors: u64,
    /// Parameters of the last norm.
    pub last_norm: u64,
    /// Parameters of a table of learned positions.
    pub places: u64,
    /// Vocabulary.
    pub vocab: u64,
    /// Longest sequence.
    pub positions: u64,
    /// The output head is the embedding.
    pub tied: bool,
    /// Token mixers that are more than plain attention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mixers: Option<Mixers>,
    /// Details that decide the memory of a pass. Profiles do not store them.
    #[serde(skip)]
    pub passes: PassShape,
}

/// Properties of a model that its passes, its KV cache and its weight sync depend on, beside its sizes.
///
/// Run directories store it, so a field that an older run lacks takes its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassShape {
    /// Whether training adds an MoE balance loss, which keeps groups whole.
    pub has_balance_loss: bool,
    /// Whether the residual stream is in f32, whatever the dtype.
    pub f32_residual: bool,
    /// Whether its checkpoint is an adapter, whose terms a frozen copy holds beside the shared base.
    pub starts_from_adapter: bool,
    /// Parameters outside the routed experts that stay dense under `bits: 4`, since their checkpoint says so.
    pub dense_parameters: u64,
    /// Parameters of the routed experts that stay dense for the same reason.
    pub dense_expert_parameters: u64,
    /// Whether LoRA leaves its experts without adapters.
    pub has_frozen_experts: bool,
    /// Whether inference servers get its LoRA adapters rather than merged weights.
    pub servers_read_adapters: bool,
    /// Experts per token; 0 for a dense model.
    pub chosen_experts: u64,
    /// Layers with experts.
    pub moe_layers: u64,
    /// Width of one routed expert.
    pub expert_width: u64,
    /// Parameters of the routed experts of all layers, without routers and shared experts.
    pub routed_parameters: u64,
    /// Inputs of QK norms that a layer keeps per token for the backward pass, on average.
    pub qk_norm_inputs: u64,
    /// Branch outputs that a layer keeps for the norms after them: 0 to 2.
    pub branch_norms: u64,
    /// Temporary elements in bf16 per token in the forward and the backward pass of the fused gated DeltaNet kernels, if they apply.
    pub fused_delta: Option<[u64; 2]>,
    /// Layers with a sliding window.
    pub windowed_layers: u64,
    /// Positions of that window.
    pub window: u64,
    /// Elements that the KV cache of an MLA layer holds per token.
    pub latent: Option<u64>,
    /// The vision tower, if the program has images.
    pub tower: Option<TowerShape>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extras: Option<LayerExtras>,
}

/// Sizes of token mixers that head counts do not determine: gated DeltaNet, MLA, or QK norms over all heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mixers {
    /// Parameters of the mixers of all layers.
    pub parameters: u64,
    /// Layers with a KV cache.
    pub attention_layers: u64,
    /// Elements in f32 of a sequence's recurrent state, whatever its length.
    pub state: u64,
    /// Activations per token that a layer saves for the backward pass, on average.
    pub kept: u64,
    /// Temporary elements in f32 per token in the backward pass of one layer.
    pub transient: u64,
    /// Most shards of a mixer; `tp` divides this.
    pub parts: u64,
}

/// Sums over the descriptions of all layers, saturating on overflow.
#[derive(Default)]
struct LayerTotals {
    /// Parameters of the norms around blocks.
    norms: u64,
    /// Parameters of token mixers, and those among them that are not in matrices.
    mixers: u64,
    mixer_vectors: u64,
    mlps: u64,
    /// Intermediate sizes of the dense MLPs.
    mlp_widths: u64,
    routed: u64,
    moe_layers: u64,
    /// Columns of the mixers' values.
    values: u64,
    qk_norm_inputs: u64,
    post_norms: u64,
    attention_layers: u64,
    state: u64,
    transient: u64,
    fused_delta: Option<[u64; 2]>,
    /// Most shards of any mixer that is more than a projection and attention.
    parts: Option<u64>,
    has_bare_linears: bool,
    latent: Option<u64>,
}

impl LayerTotals {
    fn of(config: &Config, layers: &[(Layer, usize)]) -> LayerTotals {
        let mut totals = LayerTotals::default();
        for (layer, count) in layers {
            totals.add(layer, *count as u64, config.heads);
        }
        totals
    }

    fn add(&mut self, layer: &Layer, count: u64, heads: usize) {
        let add = |sum: &mut u64, each: u64| *sum = sum.saturating_add(each.saturating_mul(count));
        self.latent = self.latent.or(layer.latent_width().map(|width| width as u64));

        let [mixer, mlp] = &layer.blocks;
        let norms = [mixer.norm, mixer.post_norm, mlp.norm, mlp.post_norm];
        let belongs_to = |norm: &NormOp, id| norm.weight == id || norm.bias == Some(id);
        for (id, param) in layer.params.iter().enumerate() {
            if norms.iter().flatten().any(|norm| belongs_to(norm, id)) {
                add(&mut self.norms, param.elements());
            } else if mlp.params.contains(&id) {
                add(&mut self.mlps, param.elements());
            } else {
                add(&mut self.mixers, param.elements());
                if !param.is_linear() {
                    add(&mut self.mixer_vectors, param.elements());
                }
            }
            if param.stack.is_some() {
                add(&mut self.routed, param.elements());
            }
            self.has_bare_linears |= param.role == Role::BareLinear;
        }

        add(&mut self.post_norms, mixer.post_norm.iter().chain(&mlp.post_norm).count() as u64);
        add(&mut self.moe_layers, matches!(mlp.output, Output::Moe(_)).into());
        if let Output::Mlp(op) = &mlp.output {
            add(&mut self.mlp_widths, op.width as u64);
        }
        mixer.widths[1..].iter().for_each(|width| add(&mut self.values, *width as u64));

        for op in layer.ops() {
            // The largest number of tensor-parallel shards that the op allows; `None` for linears and plain attention.
            let parts = match op {
                Op::Linear(_) | Op::Input(_) | Op::Unfold(_) | Op::Share(_) | Op::ReadShared { .. } => None,
                Op::Function(..) => Some(heads),
                Op::Attention(op) => {
                    add(&mut self.attention_layers, 1);
                    let normed = op.qk_norm.map_or(0, |_| op.shape.queries() + op.shape.keys());
                    add(&mut self.qk_norm_inputs, normed as u64);
                    if op.norms_all_heads() { Some(1) } else { op.is_gated.then_some(heads) }
                }
                Op::GatedDelta(op) => {
                    let delta = op.shape;
                    add(&mut self.state, (delta.heads * delta.state()) as u64);
                    // A chunk of 64 tokens has some 64 × 64 matrices, and a state with its gradient.
                    let of_head = 10 * (64 + delta.key_dim + delta.value_dim) + 4 * delta.state() / 64;
                    self.transient = (delta.heads * of_head + 6 * delta.channels()) as u64;
                    // The fused kernels hold Q, K, V, two triangles and the heads' output. Their backward pass adds two more rows
                    // per head, each chunk's state with its gradient, and the gradients of the output and of the projection.
                    let forward = delta.channels() + 2 * 64 * delta.heads + delta.values();
                    let backward = forward + (3 + 2 * delta.key_dim / 64) * delta.values() + delta.width();
                    self.fused_delta = delta.fits_fused_kernels().then_some([forward as u64, backward as u64]);
                    Some(delta.key_heads)
                }
            };
            // `tp` has to divide `heads` in any case, so a limit of `heads` gives way to any other limit.
            if self.parts.is_none_or(|known| known == heads as u64) {
                self.parts = parts.map(|parts| parts as u64).or(self.parts);
            }
        }
    }
}

/// A parameter count that no model reaches. Estimates for smaller ones fit in 64 bits.
const MAX_PARAMETERS: u64 = 1 << 50;

impl ModelShape {
    /// Whether sizes that were read from a file could be those of a model.
    pub(crate) fn is_sound(&self) -> bool {
        let sizes = [self.layers, self.hidden, self.heads, self.kv_heads, self.head_dim, self.intermediate, self.vocab];
        sizes.iter().all(|size| (1..1 << 24).contains(size))
            && self.experts < 1 << 24
            && self.mixers.is_none_or(|mixers| mixers.attention_layers <= self.layers)
            && self.parameters() < MAX_PARAMETERS
    }

    /// Reads the sizes in a `config.json`, as [`config`] does.
    pub fn from_config(json: &Value) -> Result<Self, String> {
        ModelShape::of(&config(json)?)
    }

    /// The sizes of a model of this configuration; an error where no machine holds it.
    pub fn of(config: &Config) -> Result<Self, String> {
        let layers = config.layers as u64;
        let hidden = config.hidden as u64;
        let distinct = Layer::distinct(config);
        let totals = LayerTotals::of(config, &distinct);
        let routing = config.routing.as_ref();
        let per_layer = |total: u64| total / layers.max(1);
        let mixers = totals.parts.map(|parts| Mixers {
            parameters: totals.mixers,
            attention_layers: totals.attention_layers,
            state: totals.state,
            kept: per_layer(totals.values),
            transient: totals.transient,
            parts,
        });
        let mixer_vectors = mixers.map_or(totals.mixer_vectors, |_| 0);

        let shape = ModelShape {
            layers,
            hidden,
            heads: config.heads as u64,
            kv_heads: config.kv_heads as u64,
            head_dim: config.head_dim as u64,
            intermediate: routing.map_or(per_layer(totals.mlp_widths), |r| (r.width * r.top_k + r.shared) as u64),
            experts: routing.map_or(0, |routing| routing.experts as u64),
            mlps: totals.mlps,
            vectors: per_layer(totals.norms.saturating_add(mixer_vectors)),
            last_norm: match config.norm.kind {
                _ if config.family.names.norm.is_none() => 0,
                NormKind::Layer => 2 * hidden,
                NormKind::Rms => hidden,
            },
            places: if config.encoding == Positions::Learned { config.positions as u64 * hidden } else { 0 },
            vocab: config.vocab as u64,
            positions: config.positions as u64,
            tied: config.tied,
            mixers,
            passes: PassShape {
                has_balance_loss: config.balance().is_some(),
                f32_residual: false,
                starts_from_adapter: false,
                dense_parameters: 0,
                dense_expert_parameters: 0,
                servers_read_adapters: crate::weight_sync::servers_read_adapters(config),
                has_frozen_experts: totals.has_bare_linears,
                chosen_experts: routing.map_or(0, |routing| routing.top_k as u64),
                moe_layers: totals.moe_layers,
                expert_width: routing.map_or(0, |routing| routing.width as u64),
                routed_parameters: totals.routed,
                qk_norm_inputs: per_layer(totals.qk_norm_inputs),
                branch_norms: per_layer(totals.post_norms),
                fused_delta: totals.fused_delta,
                latent: totals.latent,
                tower: None,
                extras: LayerExtras::of(config, &distinct),
                windowed_layers: totals.attention_layers.min(config.windows.iter().flatten().count() as u64),
                window: config.windows.iter().flatten().max().map_or(0, |window| *window as u64),
            },
        };

        match shape.parameters() {
            ..MAX_PARAMETERS => Ok(shape),
            _ => Err("its sizes describe a model too large for any machine".into()),
        }
    }

    /// The shape with the options of a model's declaration.
    pub fn declared(mut self, model: &Model) -> ModelShape {
        self.passes.f32_residual = model.f32_residual;
        self.passes.servers_read_adapters &= !model.lora.as_ref().is_some_and(crate::weight_sync::changes_tables);
        if let Some(weight) = model.balance {
            self.passes.has_balance_loss = weight > 0.0 && self.experts > 0;
        }
        self
    }

    /// The shape as a profile stores it.
    pub fn stored(&self) -> ModelShape {
        ModelShape { passes: PassShape::default(), ..*self }
    }

    /// Whether so many tensor-parallel ranks can shard the token mixers.
    pub fn shares_heads(&self, ranks: u64) -> bool {
        self.heads.is_multiple_of(ranks)
            && self.kv_heads_by_kind().both().iter().all(|heads| shares(heads.count as u64, ranks))
            && self.mixers.is_none_or(|mixers| mixers.parts.is_multiple_of(ranks))
    }

    /// Whether a pipeline can divide the layers. Its messages hold the residual, and no value that layers share.
    pub fn allows_pipeline(&self) -> bool {
        self.extras().shared_values == 0
    }

    /// The model's [`LayerExtras`], or those that its other sizes imply.
    pub fn extras(&self) -> LayerExtras {
        let windowed = self.passes.windowed_layers;
        self.passes.extras.unwrap_or_else(|| LayerExtras {
            residual_width: self.hidden,
            full_kv_heads: self.kv_heads,
            full_head_dim: self.head_dim,
            cached_full_layers: self.attention_layers().saturating_sub(windowed),
            cached_windowed_layers: windowed,
            ..LayerExtras::default()
        })
    }

    /// The KV heads of the layers with full attention, and of those with a sliding window.
    pub fn kv_heads_by_kind(&self) -> ByAttention<KvHeads> {
        let extras = self.extras();
        ByAttention {
            full: KvHeads { count: extras.full_kv_heads as usize, dim: extras.full_head_dim as usize },
            windowed: KvHeads { count: self.kv_heads as usize, dim: self.head_dim as usize },
        }
    }

    /// Layers with attention.
    pub fn attention_layers(&self) -> u64 {
        self.mixers.map_or(self.layers, |mixers| mixers.attention_layers)
    }

    /// The layers in the KV cache of a rank, if both kinds are spread evenly over the pipeline stages.
    pub fn cached_layers(&self, layout: &Layout) -> CachedLayers {
        let extras = self.extras();
        let layers =
            ByAttention { full: extras.cached_full_layers as usize, windowed: extras.cached_windowed_layers as usize };
        let ByAttention { full, windowed } = CacheWidth::new(self.kv_heads_by_kind(), layout.tp).pack(layers);
        CachedLayers {
            per_token: (full + windowed).div_ceil(layout.pp),
            full: full.div_ceil(layout.pp),
            windowed: windowed.div_ceil(layout.pp),
            window: self.passes.window as usize,
        }
    }

    /// Elements in f32 of the recurrent state that decoding keeps per sequence, beside the KV cache.
    pub fn state(&self) -> u64 {
        self.mixers.map_or(0, |mixers| mixers.state)
    }

    /// Parameters of a mean layer.
    pub fn layer_parameters(&self) -> f64 {
        let mixers = match self.mixers {
            Some(mixers) => mixers.parameters as f64 / self.layers as f64,
            None => (2 * (self.heads + self.kv_heads)) as f64 * (self.hidden * self.head_dim) as f64,
        };
        mixers + self.mlps as f64 / self.layers as f64
    }

    /// Parameters of an average rank before ZeRO: those that all `dp` replicas hold, then the routed experts, which
    /// [`Layout::expert_dp`] replicas hold.
    pub fn rank_parameters(&self, layout: &Layout) -> [u64; 2] {
        let routed = self.passes.routed_parameters;
        let shards = layout.tp * layout.pp;
        let copies = self.extras().replicated_parameters.saturating_mul(layout.tp as u64 - 1);
        [
            (self.parameters() - routed).saturating_add(copies).div_ceil(shards as u64),
            routed.div_ceil((shards * layout.expert_replicas()) as u64),
        ]
    }

    /// The number of parameters, saturating on overflow.
    pub fn parameters(&self) -> u64 {
        let times = u64::saturating_mul;
        let heads = times(2, self.heads).saturating_add(times(2, self.kv_heads));
        let attention = times(times(self.hidden, self.head_dim), heads);
        let tables = if self.tied { 1 } else { 2 };
        times(self.layers, self.vectors)
            .saturating_add(self.mixers.map_or(times(self.layers, attention), |mixers| mixers.parameters))
            .saturating_add(self.mlps)
            .saturating_add(self.last_norm)
            .saturating_add(self.places)
            .saturating_add(times(times(tables, self.vocab), self.hidden))
    }
}

/// Reads a `config.json`; the error names the entry that is wrong.
///
/// A file that names no family is read as Llama's: to plan for a model that nobody has yet, sizes are enough.
pub fn config(json: &Value) -> Result<Config, String> {
    let mut json = json.clone();
    if !is_named(&json)
        && let Some(entries) = json.as_object_mut()
    {
        entries.insert("model_type".into(), "llama".into());
    }
    Config::from_json(&json).map_err(|error| error.message)
}

/// Whether so many ranks can shard `heads` KV heads, or replicate them evenly.
pub(crate) fn shares(heads: u64, ranks: u64) -> bool {
    heads.is_multiple_of(ranks) || ranks.is_multiple_of(heads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_pass_shape_opens_without_later_fields() {
        let stored = serde_json::from_str(r#"{"chosen_experts": 8}"#).ok();
        assert_eq!(stored, Some(PassShape { chosen_experts: 8, ..PassShape::default() }));
    }

    #[test]
    fn parameters_of_smollm2_match_transformers() {
        let config = serde_json::json!({
            "hidden_size": 576, "num_attention_heads": 9, "num_key_value_heads": 3,
            "num_hidden_layers": 30, "intermediate_size": 1536, "vocab_size": 49152,
            "max_position_embeddings": 8192, "tie_word_embeddings": true
        });
        // The count transformers gives for this configuration.
        assert_eq!(ModelShape::from_config(&config).map(|s| s.parameters()), Ok(134_515_008));
    }

    #[test]
    fn parameters_of_every_family_match_transformers() {
        let llama = |class: &str, sizes: [u64; 6], more: serde_json::Value| {
            let [vocab, hidden, intermediate, layers, heads, kv_heads] = sizes;
            let mut config = serde_json::json!({
                "architectures": [class], "vocab_size": vocab, "hidden_size": hidden,
                "intermediate_size": intermediate, "num_hidden_layers": layers,
                "num_attention_heads": heads, "num_key_value_heads": kv_heads,
            });
            for (key, value) in more.as_object().into_iter().flatten() {
                config[key] = value.clone();
            }
            config
        };

        let tied = serde_json::json!({ "tie_word_embeddings": true });
        let none = serde_json::json!({});
        let gpt2 = serde_json::json!({
            "architectures": ["GPT2LMHeadModel"], "vocab_size": 50257, "n_embd": 768,
            "n_layer": 12, "n_head": 12, "n_positions": 1024
        });
        let mixtral = serde_json::json!({ "num_local_experts": 8, "num_experts_per_tok": 2 });
        let qwen3_moe = serde_json::json!({
            "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
            "head_dim": 128
        });

        let cases = [
            (gpt2, 124_439_808),
            (llama("GPTNeoXForCausalLM", [50304, 768, 3072, 12, 12, 12], none.clone()), 162_322_944),
            (llama("Qwen3ForCausalLM", [151936, 1024, 3072, 28, 16, 8], tied.clone()), 596_049_920),
            (llama("Qwen2ForCausalLM", [151936, 896, 4864, 24, 14, 2], tied), 494_032_768),
            (llama("GemmaForCausalLM", [256000, 2048, 16384, 18, 8, 1], none.clone()), 2_506_172_416),
            (llama("Gemma2ForCausalLM", [256000, 2304, 9216, 26, 8, 4], none.clone()), 2_614_341_888),
            (llama("Phi3ForCausalLM", [32064, 3072, 8192, 32, 32, 32], none), 3_821_079_552),
            (llama("MixtralForCausalLM", [32000, 4096, 14336, 32, 32, 8], mixtral), 46_702_792_704),
            (llama("Qwen3MoeForCausalLM", [151936, 2048, 6144, 48, 32, 4], qwen3_moe), 30_532_122_624),
            (serde_json::json!({ "model_type": "gpt_oss" }), 116_829_156_672),
            (serde_json::json!({ "model_type": "deepseek_v3" }), 671_026_404_352),
            (serde_json::json!({ "model_type": "glm4_moe_lite" }), 29_943_390_976),
        ];
        for (config, count) in cases {
            let shape = ModelShape::from_config(&config).map(|s| s.parameters());
            assert_eq!(shape, Ok(count), "{config}");
        }
    }

    #[test]
    fn rank_parameters_divide_only_routed_experts_among_replicas() {
        let config = serde_json::json!({
            "model_type": "qwen3_moe", "hidden_size": 64, "num_attention_heads": 8,
            "num_hidden_layers": 2, "moe_intermediate_size": 16, "vocab_size": 64,
            "num_experts": 8, "num_experts_per_tok": 2,
        });
        let shape = ModelShape::from_config(&config).expect("a shape");
        let held = |layout: &str| shape.rank_parameters(&layout.parse().expect("a layout"));
        let [others, experts] = held("d4");
        assert_eq!(experts, 2 * 8 * 3 * 64 * 16);
        assert_eq!(others + experts, shape.parameters());
        assert_eq!(held("d4t2e2"), [others / 2, experts / 2]);
        assert_eq!(held("d4t2e8"), [others / 2, experts / 8]);
    }

    #[test]
    fn from_config_rejects_kv_heads_that_do_not_divide_heads() {
        let read = |heads: u64, kv_heads: u64| {
            ModelShape::from_config(&serde_json::json!({
                "hidden_size": 64, "num_attention_heads": heads, "num_key_value_heads": kv_heads,
                "num_hidden_layers": 1, "intermediate_size": 64, "vocab_size": 64,
            }))
        };
        assert!(read(8, 2).is_ok());
        for (heads, kv_heads) in [(30, 32), (6, 4), (6, 0)] {
            assert!(read(heads, kv_heads).is_err(), "{heads} {kv_heads}");
        }
    }

    #[test]
    fn from_config_rejects_more_chosen_experts_than_exist() {
        let read = |experts: u64, chosen: u64| {
            ModelShape::from_config(&serde_json::json!({
                "model_type": "qwen3_moe", "hidden_size": 64, "num_attention_heads": 8,
                "num_hidden_layers": 1, "intermediate_size": 64, "vocab_size": 64,
                "num_local_experts": experts, "num_experts_per_tok": chosen,
            }))
        };
        assert!(read(8, 2).is_ok() && read(0, 2).is_ok());
        assert_eq!(read(8, 20), Err("`num_experts_per_tok` is 20; a layer has 8 experts".into()));
    }

    #[test]
    fn from_config_names_a_negative_size() {
        let config = serde_json::json!({ "hidden_size": -8 });
        assert_eq!(ModelShape::from_config(&config), Err("`hidden_size` should be a positive number; it is -8".into()));
    }
}
