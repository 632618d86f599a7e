//! The sizes of a decoder: all of its configuration that planning needs to know.

use rlhf_checkpoint::architecture::is_named;
use rlhf_checkpoint::config::Positions;
use rlhf_checkpoint::family::QkNorm;
use rlhf_checkpoint::names::MlpNames;
use rlhf_checkpoint::{Config, NormKind};
use rlhf_lang::graph::Model;
use serde::{Deserialize, Serialize};
use serde_json::Value;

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
    /// Width of the MLP that a token goes through: of all its experts together where it has several.
    pub intermediate: u64,
    /// Experts of a layer that has several; 0 for a model without.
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
    /// What stands in the place of attention, where that is more than its heads tell.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mixers: Option<Mixers>,
    /// Details that decide the memory of a pass. Profiles do not store them.
    #[serde(skip)]
    pub passes: PassShape,
}

/// Properties of a model that change the memory of its passes, but not the time of an operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PassShape {
    /// Whether training adds an MoE balance loss, which keeps groups whole.
    pub has_balance_loss: bool,
    /// Whether its checkpoint is an adapter, whose terms a frozen copy holds beside the shared base.
    pub starts_from_adapter: bool,
    /// Experts per token; 0 for a dense model.
    pub chosen_experts: u64,
    /// Inputs of QK norms that a layer keeps per token for the backward pass, on average.
    pub qk_norm_inputs: u64,
    /// Branch outputs that a layer keeps for the norms after them: 0 to 2.
    pub branch_norms: u64,
}

/// Gated delta layers among those with attention, or attention with norms over all heads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mixers {
    /// Parameters of all of them, and of all attention.
    pub parameters: u64,
    /// Layers that cache keys and values.
    pub attention_layers: u64,
    /// Numbers in f32 that decoding keeps of a sequence, whatever its length.
    pub state: u64,
    /// Numbers that a layer keeps of a token for the way back, on average.
    pub kept: u64,
    /// Numbers in f32 that the way back through one layer makes of a token.
    pub transient: u64,
    /// Parts that each is cut into at most; tensor-parallel ranks divide this.
    pub parts: u64,
}

impl Mixers {
    /// `vectors` are the parameters of one attention's norms and biases.
    fn of(config: &Config, vectors: u64) -> Option<Mixers> {
        let [hidden, layers, attention_layers] =
            [config.hidden, config.layers, config.attention_layers()].map(|n| n as u64);
        let times = u64::saturating_mul;
        let columns = (config.qkv_width() as u64)
            .saturating_add((config.gates_width() + config.heads * config.head_dim) as u64);
        let attention = Mixers {
            parameters: times(
                attention_layers,
                times(hidden, columns).saturating_add(vectors),
            ),
            attention_layers,
            state: 0,
            kept: columns,
            transient: 0,
            parts: 1,
        };
        let Some(delta) = config.delta.as_ref().map(|delta| delta.shape) else {
            return (config.qk_norm == Some(QkNorm::Whole)).then_some(attention);
        };
        let (count, own) = (
            layers - attention_layers,
            (delta.width() + delta.values()) as u64,
        );
        let vectors = (delta.channels() * delta.taps + 2 * delta.heads + delta.value_dim) as u64;
        // Pieces have 64 tokens, some matrices of them by them, and a state with its gradient.
        let of_head = 10 * (64 + delta.key_dim + delta.value_dim) + 4 * delta.state() / 64;
        Some(Mixers {
            parameters: attention
                .parameters
                .saturating_add(times(count, hidden * own + vectors)),
            state: count * (delta.heads * delta.state()) as u64,
            kept: times(attention_layers, columns).saturating_add(count * own) / layers.max(1),
            transient: (delta.heads * of_head + 6 * delta.channels()) as u64,
            parts: delta.key_heads as u64,
            ..attention
        })
    }
}

/// Weights that no model has. What is computed of fewer fits in 64 bits.
const MOST: u64 = 1 << 50;

impl ModelShape {
    /// Whether sizes that were read from a file could be those of a model.
    pub(crate) fn is_sound(&self) -> bool {
        let sizes = [
            self.layers,
            self.hidden,
            self.heads,
            self.kv_heads,
            self.head_dim,
            self.intermediate,
            self.vocab,
        ];
        sizes.iter().all(|size| (1..1 << 24).contains(size))
            && self.experts < 1 << 24
            && self
                .mixers
                .is_none_or(|mixers| mixers.attention_layers <= self.layers)
            && self.parameters() < MOST
    }

    /// Reads the sizes in a `config.json`; the error names the entry that is wrong.
    ///
    /// One that names no family is read as Llama's: to plan for a model that nobody has yet, sizes are enough.
    pub fn from_config(json: &Value) -> Result<Self, String> {
        let mut json = json.clone();
        if let (false, Some(entries)) = (is_named(&json), json.as_object_mut()) {
            entries.insert("model_type".into(), "llama".into());
        }
        let config = Config::from_json(&json).map_err(|error| error.message)?;
        ModelShape::of(&config)
    }

    /// The sizes of a model of this configuration; an error where no machine holds it.
    pub fn of(config: &Config) -> Result<Self, String> {
        let names = config.family.names;
        let times = u64::saturating_mul;
        let sum = |numbers: &[u64]| numbers.iter().fold(0, |a, b| u64::saturating_add(a, *b));
        let (layers, hidden) = (config.layers as u64, config.hidden as u64);
        let (head_dim, positions) = (config.head_dim as u64, config.positions as u64);
        let norm = match config.norm.kind {
            NormKind::Rms => hidden,
            NormKind::Layer => 2 * hidden,
        };
        let is = |there: bool, parameters: u64| if there { parameters } else { 0 };
        let norms = [
            names.input_norm,
            names.post_norm,
            names.attention_norm,
            names.mlp_norm,
        ];
        let of_attention = sum(&[
            match config.qk_norm {
                None => 0,
                Some(QkNorm::Head) => 2 * head_dim,
                Some(QkNorm::Whole) => times((config.heads + config.kv_heads) as u64, head_dim),
            },
            is(config.qkv_bias, config.qkv_width() as u64),
            is(config.o_bias, hidden),
        ]);
        let mixers = Mixers::of(config, of_attention);
        let vectors = [
            norm * norms.iter().flatten().count() as u64,
            is(mixers.is_none(), of_attention),
        ];
        let width = config.intermediate as u64;
        let wide = match names.mlp {
            MlpNames::Plain(_) => width,
            MlpNames::Gated(_) | MlpNames::FusedGated(_) => 2 * width,
        };
        let matrices = times(hidden, wide + width);
        let dense = matrices.saturating_add(is(config.mlp_bias, wide + hidden));
        let (mlps, intermediate, experts) = match &config.routing {
            None => (times(layers, dense), width, 0),
            Some(routing) => {
                let (count, width) = (routing.experts as u64, routing.width as u64);
                let sparse = routing.layers.iter().filter(|sparse| **sparse).count() as u64;
                let shared = routing.shared as u64;
                let gate = names
                    .experts
                    .as_ref()
                    .is_some_and(|names| names.shared_gate.is_some());
                let layer = times(
                    hidden,
                    sum(&[times(3 * width + 1, count), times(3, shared), gate.into()]),
                );
                (
                    times(sparse, layer).saturating_add(times(layers - sparse, dense)),
                    times(width, routing.chosen as u64).saturating_add(shared),
                    count,
                )
            }
        };
        let shape = ModelShape {
            layers,
            hidden,
            heads: config.heads as u64,
            kv_heads: config.kv_heads as u64,
            head_dim,
            intermediate,
            experts,
            mlps,
            vectors: sum(&vectors),
            last_norm: norm,
            places: is(
                config.encoding == Positions::Learned,
                times(positions, hidden),
            ),
            vocab: config.vocab as u64,
            positions,
            tied: config.tied,
            mixers,
            passes: PassShape {
                has_balance_loss: config.balance().is_some(),
                starts_from_adapter: false,
                chosen_experts: config
                    .routing
                    .as_ref()
                    .map_or(0, |routing| routing.chosen as u64),
                qk_norm_inputs: is(
                    config.qk_norm.is_some(),
                    times(
                        times((config.heads + config.kv_heads) as u64, head_dim),
                        config.attention_layers() as u64,
                    ) / layers.max(1),
                ),
                branch_norms: norms[2..].iter().flatten().count() as u64,
            },
        };
        match shape.parameters() {
            ..MOST => Ok(shape),
            _ => Err("its sizes make a model of more weights than any machine holds".into()),
        }
    }

    /// The shape with the options of a model's declaration.
    pub fn declared(mut self, model: &Model) -> ModelShape {
        if let Some(weight) = model.balance {
            self.passes.has_balance_loss = weight > 0.0 && self.experts > 0;
        }
        self
    }

    /// The shape as a profile stores it.
    pub fn stored(&self) -> ModelShape {
        ModelShape {
            passes: PassShape::default(),
            ..*self
        }
    }

    /// Whether so many ranks can share the attention of a layer.
    pub fn shares_heads(&self, ranks: u64) -> bool {
        self.heads.is_multiple_of(ranks)
            && shares(self.kv_heads, ranks)
            && self
                .mixers
                .is_none_or(|mixers| mixers.parts.is_multiple_of(ranks))
    }

    /// Layers that cache keys and values.
    pub fn attention_layers(&self) -> u64 {
        self.mixers
            .map_or(self.layers, |mixers| mixers.attention_layers)
    }

    /// Numbers in f32 that decoding keeps of a sequence beside its keys and values.
    pub fn state(&self) -> u64 {
        self.mixers.map_or(0, |mixers| mixers.state)
    }

    /// Parameters of a layer that a token goes through.
    pub fn active(&self) -> f64 {
        let mlp = match self.experts {
            0 => self.mlps as f64 / self.layers as f64,
            _ => 3.0 * self.hidden as f64 * self.intermediate as f64,
        };
        self.attention() + mlp
    }

    /// Parameters of a layer that so many tokens need: no more experts than there are.
    pub fn read(&self, tokens: f64) -> f64 {
        let all = self.mlps as f64 / self.layers as f64;
        let needed = (self.active() - self.attention()) * tokens.max(1.0);
        self.attention() + all.min(needed)
    }

    fn attention(&self) -> f64 {
        match self.mixers {
            Some(mixers) => mixers.parameters as f64 / self.layers as f64,
            None => {
                (2 * (self.heads + self.kv_heads)) as f64 * (self.hidden * self.head_dim) as f64
            }
        }
    }

    /// Parameters. Sizes that no model has saturate.
    pub fn parameters(&self) -> u64 {
        let times = u64::saturating_mul;
        let heads = times(2, self.heads).saturating_add(times(2, self.kv_heads));
        let attention = times(times(self.hidden, self.head_dim), heads);
        let tables = if self.tied { 1 } else { 2 };
        times(self.layers, self.vectors)
            .saturating_add(
                self.mixers
                    .map_or(times(self.layers, attention), |mixers| mixers.parameters),
            )
            .saturating_add(self.mlps)
            .saturating_add(self.last_norm)
            .saturating_add(self.places)
            .saturating_add(times(times(tables, self.vocab), self.hidden))
    }
}

/// Whether so many ranks can share `heads` key and value heads: each has some, or some ranks have the same.
pub(crate) fn shares(heads: u64, ranks: u64) -> bool {
    heads.is_multiple_of(ranks) || ranks.is_multiple_of(heads)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smollm2_has_the_parameters_its_name_says() {
        let config = serde_json::json!({
            "hidden_size": 576, "num_attention_heads": 9, "num_key_value_heads": 3,
            "num_hidden_layers": 30, "intermediate_size": 1536, "vocab_size": 49152,
            "max_position_embeddings": 8192, "tie_word_embeddings": true
        });
        // The count transformers gives for this configuration.
        assert_eq!(
            ModelShape::from_config(&config).map(|s| s.parameters()),
            Ok(134_515_008)
        );
    }

    #[test]
    fn every_family_has_the_parameters_that_transformers_counts() {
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
            (
                llama(
                    "GPTNeoXForCausalLM",
                    [50304, 768, 3072, 12, 12, 12],
                    none.clone(),
                ),
                162_322_944,
            ),
            (
                llama(
                    "Qwen3ForCausalLM",
                    [151936, 1024, 3072, 28, 16, 8],
                    tied.clone(),
                ),
                596_049_920,
            ),
            (
                llama("Qwen2ForCausalLM", [151936, 896, 4864, 24, 14, 2], tied),
                494_032_768,
            ),
            (
                llama(
                    "GemmaForCausalLM",
                    [256000, 2048, 16384, 18, 8, 1],
                    none.clone(),
                ),
                2_506_172_416,
            ),
            (
                llama(
                    "Gemma2ForCausalLM",
                    [256000, 2304, 9216, 26, 8, 4],
                    none.clone(),
                ),
                2_614_341_888,
            ),
            (
                llama("Phi3ForCausalLM", [32064, 3072, 8192, 32, 32, 32], none),
                3_821_079_552,
            ),
            (
                llama(
                    "MixtralForCausalLM",
                    [32000, 4096, 14336, 32, 32, 8],
                    mixtral,
                ),
                46_702_792_704,
            ),
            (
                llama(
                    "Qwen3MoeForCausalLM",
                    [151936, 2048, 6144, 48, 32, 4],
                    qwen3_moe,
                ),
                30_532_122_624,
            ),
        ];
        for (config, count) in cases {
            let shape = ModelShape::from_config(&config).map(|s| s.parameters());
            assert_eq!(shape, Ok(count), "{config}");
        }
    }

    #[test]
    fn heads_share_key_and_value_heads_evenly() {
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
    fn no_token_goes_to_more_experts_than_there_are() {
        let read = |experts: u64, chosen: u64| {
            ModelShape::from_config(&serde_json::json!({
                "model_type": "qwen3_moe", "hidden_size": 64, "num_attention_heads": 8,
                "num_hidden_layers": 1, "intermediate_size": 64, "vocab_size": 64,
                "num_local_experts": experts, "num_experts_per_tok": chosen,
            }))
        };
        assert!(read(8, 2).is_ok() && read(0, 2).is_ok());
        assert_eq!(
            read(8, 20),
            Err("`num_experts_per_tok` is 20; a layer has 8 experts".into())
        );
    }

    #[test]
    fn a_size_that_is_none_is_named() {
        let config = serde_json::json!({ "hidden_size": -8 });
        assert_eq!(
            ModelShape::from_config(&config),
            Err("`hidden_size` should be a positive number; it is -8".into())
        );
    }
}
