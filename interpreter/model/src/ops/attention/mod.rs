//! Causal attention over packed tokens that share prefixes, with its gradient: output gate, QK norm, RoPE, softmax.
//!
//! The softmax runs in a kernel on CPUs, in FlashAttention or memory-efficient attention on GPUs, and otherwise in plain libtorch
//! ops. Under context parallelism it reads the keys and values of all ranks, which are all-gathered.

mod blocks;
mod efficient;
mod flash;
pub(crate) mod indexer;
pub mod qk_norm;

use rlhf_checkpoint::layers::{AttentionConfig, AttentionOp, Indexer};
use rlhf_kernels::FastPath;
use rlhf_kernels::attention::gpu::CacheContents;
use rlhf_kernels::attention::{AttentionShape, ScoreConfig};
use rlhf_kernels::tree_attention::{AttentionOutput, Branch, TreeAttention};
use tch::{Device, Kind, Tensor};

use crate::ops::Mode;
use crate::ops::linear::{GradBuffer, Weight};
use crate::ops::rope::RopeTables;
use crate::parallel::context_parallel::ContextParallel;
use crate::sizes::SIZES;
use crate::{Model, PrefixSharing};
use blocks::BlockAttention;
use efficient::EfficientAttention;
use flash::FlashAttention;

/// The attention of one packed batch, for all layers of one shape.
#[derive(Debug)]
pub struct PackedAttention {
    pub shape: AttentionConfig,
    backend: AttentionBackend,
    context: Option<ContextParallel>,
}

#[derive(Debug)]
enum AttentionBackend {
    Kernel(TreeAttention),
    Flash(FlashAttention),
    Efficient(EfficientAttention),
    Blocks(BlockAttention),
}

/// The inputs of an attention op.
pub struct AttentionInputs {
    /// Fused queries, keys and values, which the op may overwrite.
    pub projected: Tensor,
    /// The index value of each token, if attention is sparse.
    pub index_values: Option<Tensor>,
}

/// An indexer with the index value of each token.
#[derive(Debug)]
struct KeyIndex {
    indexer: Indexer,
    values: Tensor,
}

/// Activations of an attention op that its backward pass needs.
#[derive(Debug)]
pub struct SavedAttention {
    /// Queries, keys and values after QK norm and RoPE.
    pub qkv: Tensor,
    /// The keys and values of all context-parallel ranks. The backward pass gathers them again if they were freed.
    pub gathered: Option<Tensor>,
    index: Option<KeyIndex>,
    unnormed: Option<qk_norm::Unnormed>,
    /// The sigmoids of the output gates, and the gated output.
    gates: Option<[Tensor; 2]>,
    /// `None` if the softmax read a KV cache.
    softmax: Option<SavedSoftmax>,
}

/// The activations that each [`AttentionBackend`] saves for its backward pass.
#[derive(Debug)]
enum SavedSoftmax {
    Kernel(AttentionOutput),
    Flash(rlhf_kernels::flash::Saved),
    /// The result of each call.
    Efficient(Vec<rlhf_kernels::flash::efficient::Saved>),
    /// The probabilities of the blocks that keep them.
    Blocks(Vec<Option<Tensor>>),
}

impl PackedAttention {
    /// Chooses the backend and plans the attention of `branches`. Under context parallelism, the branches hold this
    /// rank's tokens, numbered by their rows in the all-gathered keys.
    pub fn new(
        op: &AttentionOp,
        branches: &[Branch],
        context: Option<&ContextParallel>,
        (kind, device): (Kind, Device),
    ) -> PackedAttention {
        let shape = op.shape;
        let local_keys = branches.last().map_or(0, |branch| branch.tokens.end);
        let keys = context.map_or(local_keys, |context| context.rows() as usize);
        let longest = branches.iter().map(|branch| branch.position() + branch.tokens.len()).max().unwrap_or(0);

        let backend = if op.indexer.is_some_and(|indexer| indexer.is_sparse(longest)) {
            // No kernel takes a mask.
            AttentionBackend::Blocks(BlockAttention::new(&shape, branches, device))
        } else if has_flash(shape.cap, shape.dim, kind, device) {
            AttentionBackend::Flash(FlashAttention::new(shape, branches, keys, device))
        } else if has_efficient(&shape, longest, kind, device) {
            AttentionBackend::Efficient(EfficientAttention::new(shape, branches, keys, device))
        } else if device == Device::Cpu && kind != Kind::Double && FastPath::FlashAttention.is_enabled() {
            let kernel = TreeAttention::new(kernel_shape(&shape), kernel_scores(&shape), branches);
            AttentionBackend::Kernel(kernel)
        } else {
            AttentionBackend::Blocks(BlockAttention::new(&shape, branches, device))
        };
        PackedAttention { shape, backend, context: context.cloned() }
    }

    /// The output `[tokens, heads · dim]` and, if the op asks for it, the log-sum-exp.
    ///
    /// `cache_hook` gets the queries, keys and values after RoPE, and may compute the softmax over a KV cache instead.
    pub fn forward(
        &self,
        op: &AttentionOp,
        params: &[Weight],
        rope: &RopeTables,
        inputs: AttentionInputs,
        mode: Mode,
        cache_hook: impl FnOnce(&Tensor) -> Option<(Tensor, Option<Tensor>)>,
    ) -> (Tensor, Option<Tensor>, SavedAttention) {
        let index = op.indexer.zip(inputs.index_values).map(|(indexer, values)| KeyIndex { indexer, values });
        let mut qkv = inputs.projected;
        let mut gates = None;
        if op.is_gated {
            let [queries, logits, rest] = gated_parts(&op.shape, &qkv);
            gates = Some(logits.sigmoid().flatten(1, 2));
            qkv = Tensor::cat(&[queries.flatten(1, 2), rest], 1);
        }
        let unnormed = qk_norm::forward(op, params, rope, &mut qkv, mode);
        let gathered = self.all_gather(&qkv);

        let (mut out, lse, softmax) = match cache_hook(&qkv) {
            Some((out, lse)) => (out, lse, None),
            None => {
                let (out, lse, saved) = self.attend(op, &qkv, gathered.as_ref(), index.as_ref(), mode);
                (out, lse, Some(saved))
            }
        };

        let gates = gates.map(|gates| {
            out = &out * &gates;
            [gates, out.shallow_clone()]
        });
        (out, lse, SavedAttention { qkv, gathered, index, unnormed, gates, softmax })
    }

    /// Runs the backend. Returns its output, the log-sum-exp if the op asks for it, and what its backward pass reads.
    fn attend(
        &self,
        op: &AttentionOp,
        qkv: &Tensor,
        gathered: Option<&Tensor>,
        index: Option<&KeyIndex>,
        mode: Mode,
    ) -> (Tensor, Option<Tensor>, SavedSoftmax) {
        match &self.backend {
            AttentionBackend::Kernel(kernel) => {
                let saved = kernel.forward(qkv, gathered);
                (saved.out.shallow_clone(), op.lse.map(|_| saved.lse.shallow_clone()), SavedSoftmax::Kernel(saved))
            }
            AttentionBackend::Flash(plan) => {
                let saved = plan.forward(qkv, gathered);
                (saved.out.flatten(1, 2), op.lse.map(|_| saved.lse()), SavedSoftmax::Flash(saved))
            }
            AttentionBackend::Efficient(plan) => {
                let mut saved = vec![];
                let out = plan.forward(qkv, gathered, &mut saved);
                (out, op.lse.map(|_| plan.lse(&saved)), SavedSoftmax::Efficient(saved))
            }
            AttentionBackend::Blocks(blocks) => {
                let mut saved = vec![];
                let out = blocks.forward(qkv, gathered, index, (mode == Mode::Training).then_some(&mut saved));
                (out, op.lse.map(|_| blocks.lse(qkv, gathered, index)), SavedSoftmax::Blocks(saved))
            }
        }
    }

    /// Accumulates the gradients of the QK norms and returns that of the op's input.
    pub fn backward(
        &self,
        op: &AttentionOp,
        (params, grads): (&[Weight], &[GradBuffer]),
        rope: &RopeTables,
        saved: &SavedAttention,
        mut d_out: Tensor,
        d_lse: Option<Tensor>,
    ) -> Tensor {
        let d_gates = saved.gates.as_ref().map(|[gates, out]| {
            let d_gates = &d_out * out * (1.0 - gates);
            d_out = &d_out * gates;
            d_gates
        });

        let qkv = &saved.qkv;
        let d_lse = d_lse.as_ref();
        let saved_kv = saved.gathered.as_ref().map(Tensor::shallow_clone);
        let gathered = saved_kv.or_else(|| self.all_gather(qkv));
        let gathered = gathered.as_ref();
        let (mut d_qkv, d_gathered) = match (&self.backend, &saved.softmax) {
            (AttentionBackend::Kernel(kernel), Some(SavedSoftmax::Kernel(saved))) => {
                kernel.backward(qkv, gathered, saved, &d_out, d_lse)
            }
            (AttentionBackend::Flash(plan), Some(SavedSoftmax::Flash(saved))) => {
                plan.backward(qkv, gathered, saved, &d_out, d_lse)
            }
            (AttentionBackend::Efficient(plan), Some(SavedSoftmax::Efficient(saved))) => {
                plan.backward(qkv, gathered, saved, &d_out, d_lse)
            }
            (AttentionBackend::Blocks(blocks), Some(SavedSoftmax::Blocks(probabilities))) => {
                blocks.backward(qkv, gathered, saved.index.as_ref(), probabilities, &d_out, d_lse)
            }
            _ => unreachable!("this backend ran the forward pass"),
        };
        drop(d_out);

        if let Some((context, d_gathered)) = self.context.as_ref().zip(d_gathered) {
            context.reduce_scatter(&d_gathered, &mut keys_and_values(&self.shape, &d_qkv, None));
        }
        qk_norm::backward(op, (params, grads), rope, saved.unnormed.as_ref(), &mut d_qkv);

        let Some(d_gates) = d_gates else {
            return d_qkv;
        };
        let queries = op.shape.queries() as i64;
        let width = op.shape.qkv() as i64;
        let shape = [d_qkv.size()[0], width + queries];
        let d_projected = Tensor::empty(shape, (d_qkv.kind(), d_qkv.device()));
        let parts = [d_qkv.narrow(1, 0, queries), d_gates, d_qkv.narrow(1, queries, width - queries)];
        for (mut destination, part) in gated_parts(&op.shape, &d_projected).into_iter().zip(parts) {
            destination.copy_(&part.reshape_as(&destination));
        }
        d_projected
    }

    /// The keys and values of all ranks under context parallelism, `[gathered rows, 2 · kv_heads · dim]`.
    fn all_gather(&self, qkv: &Tensor) -> Option<Tensor> {
        let context = self.context.as_ref()?;
        Some(context.all_gather(&keys_and_values(&self.shape, qkv, None)))
    }
}

impl Model {
    /// Which prefixes the sequences of a pass share. By default any common prefix is computed once, with these limits:
    ///
    /// * An MoE shares no response tokens, since each has its own routing record. A load-balancing loss reads every prompt.
    /// * A gated DeltaNet computes its branches depth by depth, so it shares no response tokens either.
    /// * Nor does a GPU without FlashAttention, which copies the prefix of each branch.
    pub fn sharing(&self) -> PrefixSharing {
        let config = &self.config;
        let kind = self.flat.kind();
        let device = self.device();
        let head_dims = config.kv_heads_by_kind().both().map(|heads| heads.dim);
        let has_tree_attention =
            device == Device::Cpu || head_dims.iter().all(|dim| has_flash(config.attention_cap, *dim, kind, device));

        if config.balance().is_some() || SIZES.is_exhaustive {
            if config.delta.is_some() { PrefixSharing::Prompts } else { PrefixSharing::Threads }
        } else if config.delta.is_some() || config.routing.is_some() || !has_tree_attention {
            PrefixSharing::PromptPrefixes
        } else {
            PrefixSharing::Prefixes
        }
    }
}

/// Views of a projection whose heads have output gates: queries and gates, both `[tokens, heads, dim]`, then keys and values.
pub(crate) fn gated_parts(shape: &AttentionConfig, projected: &Tensor) -> [Tensor; 3] {
    let gated_width = 2 * shape.queries() as i64;
    let heads = projected.narrow(1, 0, gated_width).unflatten(1, [-1, 2, shape.dim as i64]);
    let rest = projected.narrow(1, gated_width, 2 * shape.keys() as i64);
    [heads.select(2, 0), heads.select(2, 1), rest]
}

/// Views of the queries and of the keys.
pub(crate) fn queries_and_keys(shape: &AttentionConfig, qkv: &Tensor) -> [Tensor; 2] {
    let queries = shape.queries() as i64;
    let keys = shape.keys() as i64;
    [qkv.narrow(1, 0, queries), qkv.narrow(1, queries, keys)]
}

/// The keys and values that the queries of `qkv` attend to: those that were gathered, or else a view of its own.
fn keys_and_values(shape: &AttentionConfig, qkv: &Tensor, gathered: Option<&Tensor>) -> Tensor {
    let local = || qkv.narrow(1, shape.queries() as i64, 2 * shape.keys() as i64);
    gathered.map_or_else(local, Tensor::shallow_clone)
}

/// The row among the keys of the token that is the first query. It is 0 except under context parallelism.
fn first_query(branches: &[Branch]) -> i64 {
    branches.first().map_or(0, |branch| branch.tokens.start as i64)
}

/// The heads of one attention layer, as the kernels take them.
pub fn kernel_shape(shape: &AttentionConfig) -> AttentionShape {
    AttentionShape { layers: 1, heads: shape.heads, kv_heads: shape.kv_heads, dim: shape.dim }
}

/// The vectors that a GPU's KV cache holds for an op.
pub fn cache_contents(op: &AttentionOp) -> CacheContents {
    op.latent.map_or(CacheContents::KeysAndValues, |_| CacheContents::Latents)
}

/// Scale, soft cap and window of attention, as the kernels take them.
pub fn kernel_scores(shape: &AttentionConfig) -> ScoreConfig {
    ScoreConfig { scale: shape.scale as f32, cap: shape.cap.map(|cap| cap as f32), window: shape.window }
}

/// Whether memory-efficient attention serves sequences of up to `longest` keys. It has neither a soft cap nor a window.
pub(crate) fn has_efficient(shape: &AttentionConfig, longest: usize, kind: Kind, device: Device) -> bool {
    shape.cap.is_none()
        && shape.window.is_none_or(|window| longest <= window)
        && rlhf_kernels::flash::efficient::serves(device, kind, shape.dim)
}

fn has_flash(cap: Option<f64>, dim: usize, kind: Kind, device: Device) -> bool {
    cap.is_none() && rlhf_kernels::flash::serves(device, kind, dim)
}
