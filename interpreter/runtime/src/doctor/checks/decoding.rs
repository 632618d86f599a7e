//! Cases for a GPU's decoding kernels.

use rlhf_checkpoint::layers::{AttentionOp, Op};
use rlhf_kernels::FastPath;
use rlhf_kernels::attention::gpu::{AttentionPlan, KvTensors, PagedLayout};
use rlhf_kernels::attention::plain::PagedRows;
use rlhf_kernels::attention::{Prefix, TokenSlot};
use rlhf_kernels::cuda::{Gpu, Out, Span};
use rlhf_kernels::delta::{StateTable, States, Weights};
use rlhf_kernels::philox::Stream;
use rlhf_kernels::rotary::gpu::{QkNormWeights, QkvInput, QkvOutput, RopeTable, SlotMapping};
use rlhf_kernels::sample::gpu::{History, Logits, Requests, StepRequest};
use rlhf_kernels::sample::{Rule, plain};
use tch::{Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::fault::Result;
use crate::model::executors::cuda_decode::BoundNorm;
use crate::model::ops::attention::{cache_contents, kernel_scores, kernel_shape};
use crate::model::ops::logits_kind;
use crate::model::ops::rope::decoding_tables;

/// Steps that the tables of a [`DecodeBatch`] cover.
const STEPS: usize = 2;

/// A made-up batch in the middle of decoding, with a random KV cache. It has groups of responses, and each group shares
/// one prompt. The kernels run at the second of the [`STEPS`] steps.
struct DecodeBatch {
    gpu: Gpu,
    op: AttentionOp,
    slots: PagedLayout,
    token_slots: Vec<TokenSlot>,
    plain: PagedRows,
    cache: KvTensors,
    step: Tensor,
}

impl DecodeBatch {
    fn new(subject: &Subject) -> Result<Option<DecodeBatch>> {
        let Some((gpu, op)) = subject.gpu().zip(subject.attention().map(|op| op.cached())) else {
            return Ok(None);
        };

        let tokens = subject.tokens as usize;
        let groups = tokens.div_ceil(512);
        let group = (tokens / 8).min(8);
        // The first `groups` slots of the cache hold the prompts. Each later slot holds one response.
        let token_slot = |row: usize| {
            let prompt = tokens / 4 + 5;
            let response = tokens / 8 + 2 * row;
            TokenSlot {
                position: prompt + response - 1,
                context: Some(Prefix { slot: row / group, len: prompt }),
                own: Prefix { slot: groups + row, len: response },
            }
        };
        let token_slots: Vec<TokenSlot> = (0..groups * group).map(token_slot).collect();

        let Ok(mut slots) = PagedLayout::new(kernel_shape(&op.shape), (tokens / 16).max(8), &[]) else {
            return Ok(None);
        };
        for span in token_slots.iter().flat_map(|token_slot| token_slot.context.into_iter().chain([token_slot.own])) {
            slots.pages.reserve(span.slot, span.len + STEPS);
        }

        let mut cache = KvTensors::new(1, cache_contents(&op), subject.kind, subject.device)?;
        cache.grow(slots.len(), subject.device)?;
        for tensor in cache.tensors(0) {
            tensor.shallow_clone().copy_(&subject.random(&[slots.len() as i64]));
        }

        Ok(Some(DecodeBatch {
            gpu,
            op,
            plain: PagedRows::new(&slots, &token_slots, STEPS, subject.device),
            slots,
            token_slots,
            cache,
            step: Tensor::ones([1], (Kind::Int64, subject.device)),
        }))
    }

    fn rows(&self) -> i64 {
        self.token_slots.len() as i64
    }
}

/// Applies the QK norm and RoPE to one token per response, and writes its key and value to the cache.
pub fn kv_store(subject: &Subject) -> BuiltCase<'_> {
    let Some(batch) = DecodeBatch::new(subject)? else {
        return Ok(None);
    };

    let op = batch.op;
    let shape = batch.op.shape;
    let writes = SlotMapping::new(&batch.slots, &batch.token_slots, STEPS, subject.device)?;
    let [qkv, mut queries] = [shape.qkv(), shape.queries()].map(|width| subject.random(&[batch.rows(), width as i64]));
    let [q_norm, k_norm] = [(); 2].map(|()| subject.random(&[shape.dim as i64]));
    let per_head_norms = if op.norms_all_heads() { None } else { op.qk_norm };
    let rule = per_head_norms.map(|[q_norm, _]| q_norm.rule);
    let rope = op.rope.map(|index| {
        let rope = &decoding_tables(&subject.config, subject.tokens as usize)[index];
        (Tensor::from_slice(rope.table()).to_device(subject.device), rope.dim())
    });
    let moved = 2 * bytes(&qkv);

    let case = subject.case(move || {
        let cache = batch.cache.tensors(0);
        if FastPath::KvStore.is_enabled() {
            let q_norm = Span::of(&q_norm)?;
            let k_norm = Span::of(&k_norm)?;
            let angles = rope.as_ref().map(|(table, dim)| Span::of(table).map(|table| RopeTable { table, dim: *dim }));
            let input = QkvInput {
                qkv: Span::of(&qkv)?,
                norms: rule.map(|rule| QkNormWeights {
                    queries: q_norm,
                    keys: k_norm,
                    offset: rule.offset as f32,
                    eps: rule.eps as f32,
                }),
                angles: angles.transpose()?,
            };
            let output = QkvOutput { queries: Out::of(&mut queries)?, layer: batch.cache.layer(0) };
            writes.store(&batch.gpu, Span::of(&batch.step)?, &input, output)?;
        } else {
            let norms = rule.as_ref().map(|rule| [(rule, &q_norm), (rule, &k_norm)]);
            batch.plain.store(&batch.step, &qkv, norms, rope.as_ref(), cache, &queries)?;
        }
        Ok(cache.iter().chain([&queries]).map(Tensor::shallow_clone).collect())
    });
    Ok(Some(case.moving(moved)))
}

pub fn attention(subject: &Subject) -> BuiltCase<'_> {
    let Some(batch) = DecodeBatch::new(subject)? else {
        return Ok(None);
    };

    let shape = batch.op.shape;
    let scores = kernel_scores(&batch.op.shape);
    let reads = AttentionPlan::new(&batch.slots, &batch.token_slots, &scores, STEPS, subject.device)?;
    let [queries, mut out] = [(); 2].map(|()| subject.random(&[batch.rows(), shape.queries() as i64]));
    let mut lse = subject.random_as(Kind::Float, &[batch.rows(), shape.heads as i64]);
    let mut scratch = subject.random_as(Kind::Float, &[reads.scratch() as i64]);

    // The cached positions that the op has to read. A group's prompt counts once.
    let mut spans: Vec<Prefix> = batch.token_slots.iter().filter_map(|place| place.context).collect();
    spans.dedup();
    spans.extend(batch.token_slots.iter().map(|place| place.own));
    // A position holds one latent vector, or else a key and a value.
    let vectors_per_position = if batch.op.latent.is_some() { 1 } else { 2 };
    let positions: usize = spans.iter().map(|span| span.len).sum();

    let case = subject.case(move || {
        if FastPath::DecodeAttention.is_enabled() {
            let step = Span::of(&batch.step)?;
            let layer = batch.cache.layer(0);
            let outputs = (Out::of(&mut out)?, Some(Out::of(&mut lse)?));
            reads.attend(&batch.gpu, step, layer, Out::of(&mut scratch)?, Span::of(&queries)?, outputs)?;
        } else {
            batch.plain.attend(&batch.step, &scores, batch.cache.tensors(0), &queries, (&out, Some(&lse)));
        }
        Ok(vec![out.shallow_clone(), lse.shallow_clone()])
    });
    Ok(Some(match shape.window {
        Some(_) => case,
        None => case.moving(vectors_per_position * positions * shape.keys() * subject.kind.elt_size_in_bytes()),
    }))
}

pub fn tensor_core_attention(subject: &Subject) -> BuiltCase<'_> {
    if subject.kind != Kind::BFloat16 || !FastPath::DecodeAttention.is_enabled() {
        return Ok(None);
    }
    attention(subject)
}

/// The fused addition and norm, with a residual in the model's dtype and one in f32.
pub fn residual_norm(subject: &Subject) -> BuiltCase<'_> {
    let Some(gpu) = subject.gpu() else {
        return Ok(None);
    };

    let width = subject.config.hidden as i64;
    let branch = subject.random(&[subject.tokens, width]);
    let [weight, bias] = [(); 2].map(|()| subject.random(&[width]));
    let mut residuals = [subject.kind, Kind::Float].map(|kind| subject.random_as(kind, &[subject.tokens, width]));
    let moved = residuals.iter().map(|residual| 2 * (bytes(residual) + bytes(&branch))).sum();

    let case = subject.case(move || {
        let norm = BoundNorm { rule: &subject.config.norm, weight: &weight, bias: Some(&bias) };
        let mut outputs = vec![];
        for residual in &mut residuals {
            let mut normed = branch.empty_like();
            norm.write_sum(&gpu, &branch, residual, &mut normed)?;
            outputs.extend([normed, residual.shallow_clone()]);
        }
        Ok(outputs)
    });
    Ok(Some(case.moving(moved)))
}

/// One step under each of three rules: plain, with all filters, and greedy.
pub fn sampler(subject: &Subject) -> BuiltCase<'_> {
    let Some(gpu) = subject.gpu() else {
        return Ok(None);
    };

    let rows = (subject.tokens / 8).min(16);
    let vocabulary = subject.config.vocab;
    // Few tokens are likely, as in a trained model, so that rounding seldom moves a draw to the next token.
    let logits = subject.random_as(logits_kind(subject.kind, subject.device), &[rows, vocabulary as i64]);
    let logits = logits.pow_tensor_scalar(3) * (vocabulary as f64).ln();

    let request = |row: i64| StepRequest {
        stream: Stream::new(1, 2, row as u64 % 2),
        logits_row: row as usize,
        row: row as u64,
        sample: 1,
        position: 7,
        banned: &[1, 2],
        until: 8,
    };
    let skipped = StepRequest { logits_row: StepRequest::SKIPPED, ..request(0) };
    let requests: Vec<StepRequest> = (0..rows).map(request).chain([skipped]).collect();
    let draws = Requests::new(&requests, 1, subject.device)?;

    let rule = |temperature, filter: Option<f64>| Rule {
        temperature,
        top_k: filter.map(|_| 50),
        top_p: filter,
        min_p: filter.map(|_| 0.01),
    };
    let rules = [rule(1.0, None), rule(0.7, Some(0.913)), rule(0.0, None)];
    let step = Tensor::zeros([1], (Kind::Int64, subject.device));
    let moved = rules.len() * bytes(&logits);

    let draw = move |rule: Rule| -> Result<[Tensor; 2]> {
        if !FastPath::Sampler.is_enabled() {
            return Ok(plain::sample(&logits, &requests, 0, &rule));
        }
        let [mut next, mut tokens, mut logps] =
            [Kind::Int64, Kind::Int64, Kind::Float].map(|kind| Tensor::ones([rows + 1], (kind, subject.device)));
        let input = Logits { logits: Span::of(&logits)?, vocabulary, rule };
        let history = History { tokens: Out::of(&mut tokens)?, logps: Out::of(&mut logps)? };
        draws.sample(&gpu, Span::of(&step)?, &input, Out::of(&mut next)?, history)?;
        Ok([tokens, logps])
    };

    let case = subject.case(move || {
        let mut outputs = vec![];
        for rule in rules {
            let [tokens, logps] = draw(rule)?;
            // Errors are measured relative to the largest magnitude. The shift keeps that magnitude at 1 or more, even
            // if all log-probabilities are near 0.
            outputs.extend([tokens, logps - 1.0]);
        }
        Ok(outputs)
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}

/// Two steps, so that the second reads the states that the first wrote. The first sequence has two tokens in each.
pub fn recurrent_delta(subject: &Subject) -> BuiltCase<'_> {
    let shape = subject.ops().find_map(|op| match op {
        Op::GatedDelta(op) => Some(op.shape),
        _ => None,
    });
    let shape = shape.filter(|shape| shape.key_dim.max(shape.value_dim) <= States::WIDEST);
    let Some((gpu, shape)) = subject.gpu().zip(shape) else {
        return Ok(None);
    };

    let rows = (subject.tokens / 8).min(64);
    let slots: Vec<usize> = (0..rows as usize).map(|row| row.saturating_sub(1)).collect();
    let mut states = States::new(shape, 1, subject.device);
    let mut table = StateTable::idle(slots.len(), subject.device);
    slots.iter().for_each(|slot| states.begin(*slot, None));
    states.fill(&mut table, &slots);

    let weights = Weights {
        taps: subject.random(&[shape.channels() as i64, shape.taps as i64]),
        log_rate: subject.random(&[shape.heads as i64]) - 2.0,
        bias: subject.random(&[shape.heads as i64]),
        norm: subject.random(&[shape.value_dim as i64]),
    };
    let inputs = [(); 2].map(|()| subject.random(&[rows, shape.width() as i64]));
    let mut out = subject.random(&[rows, shape.values() as i64]);
    // Each step reads and writes every sequence's state.
    let moved = inputs.len() * 2 * (slots.len() - 1) * shape.heads * shape.state() * size_of::<f32>();

    let case = subject.case(move || {
        for projected in &inputs {
            states.advance_on_gpu(&gpu, 0, &weights, &table, projected, &mut out)?;
        }
        Ok(vec![out.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}
