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

use super::Built;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::fault::Result;
use crate::model::executors::cuda_decode::BoundNorm;
use crate::model::ops::attention::{cache_contents, kernel_scores, kernel_shape};
use crate::model::ops::logits_kind;
use crate::model::ops::rope::decoding_tables;

/// Steps that the tables of a [`DecodeBatch`] cover.
const STEPS: usize = 2;

/// Groups of responses in the middle of decoding, each group over a prompt of its own, at the second of two steps.
struct DecodeBatch {
    gpu: Gpu,
    op: AttentionOp,
    slots: PagedLayout,
    places: Vec<TokenSlot>,
    plain: PagedRows,
    cache: KvTensors,
    step: Tensor,
}

impl DecodeBatch {
    fn new(s: &Subject) -> Result<Option<DecodeBatch>> {
        let Some((gpu, op)) = s.gpu().zip(s.attention().map(|op| op.cached())) else {
            return Ok(None);
        };
        let tokens = s.tokens as usize;
        let (groups, group) = (tokens.div_ceil(512), (tokens / 8).min(8));
        let place = |row: usize| {
            let (prompt, own) = (tokens / 4 + 5, tokens / 8 + 2 * row);
            TokenSlot {
                position: prompt + own - 1,
                context: Some(Prefix { slot: row / group, len: prompt }),
                own: Prefix { slot: groups + row, len: own },
            }
        };
        let places: Vec<TokenSlot> = (0..groups * group).map(place).collect();
        let Ok(mut slots) = PagedLayout::new(kernel_shape(&op.shape), (tokens / 16).max(8), &[]) else {
            return Ok(None);
        };
        for span in places.iter().flat_map(|place| place.context.into_iter().chain([place.own])) {
            slots.pages.reserve(span.slot, span.len + STEPS);
        }
        let mut cache = KvTensors::new(1, cache_contents(&op), s.kind, s.device)?;
        cache.grow(slots.len(), s.device)?;
        for tensor in cache.tensors(0) {
            tensor.shallow_clone().copy_(&s.random(&[slots.len() as i64]));
        }
        Ok(Some(DecodeBatch {
            gpu,
            op,
            plain: PagedRows::new(&slots, &places, STEPS, s.device),
            slots,
            places,
            cache,
            step: Tensor::ones([1], (Kind::Int64, s.device)),
        }))
    }

    fn rows(&self) -> i64 {
        self.places.len() as i64
    }
}

pub fn kv_store(s: &Subject) -> Built<'_> {
    let Some(batch) = DecodeBatch::new(s)? else {
        return Ok(None);
    };
    let (op, shape) = (batch.op, batch.op.shape);
    let writes = SlotMapping::new(&batch.slots, &batch.places, STEPS, s.device)?;
    let [qkv, mut queries] = [shape.qkv(), shape.queries()].map(|width| s.random(&[batch.rows(), width as i64]));
    let [q, k] = [(); 2].map(|()| s.random(&[shape.dim as i64]));
    let rule = op.qk_norm.filter(|_| !op.norms_all_heads()).map(|[q, _]| q.rule);
    let rope = op.rope.map(|index| {
        let rope = &decoding_tables(&s.config, s.tokens as usize)[index];
        (Tensor::from_slice(rope.table()).to_device(s.device), rope.dim())
    });
    Ok(Some(s.case(move || {
        let cache = batch.cache.tensors(0);
        if FastPath::KvStore.is_enabled() {
            let (q, k) = (Span::of(&q)?, Span::of(&k)?);
            let angles = rope.as_ref().map(|(table, dim)| Span::of(table).map(|table| RopeTable { table, dim: *dim }));
            let from = QkvInput {
                qkv: Span::of(&qkv)?,
                norms: rule.map(|rule| QkNormWeights {
                    queries: q,
                    keys: k,
                    offset: rule.offset as f32,
                    eps: rule.eps as f32,
                }),
                angles: angles.transpose()?,
            };
            let to = QkvOutput { queries: Out::of(&mut queries)?, layer: batch.cache.layer(0) };
            writes.store(&batch.gpu, Span::of(&batch.step)?, &from, to)?;
        } else {
            let norms = rule.as_ref().map(|rule| [(rule, &q), (rule, &k)]);
            batch.plain.store(&batch.step, &qkv, norms, rope.as_ref(), cache, &queries)?;
        }
        Ok(cache.iter().chain([&queries]).map(Tensor::shallow_clone).collect())
    })))
}

pub fn attention(s: &Subject) -> Built<'_> {
    let Some(batch) = DecodeBatch::new(s)? else {
        return Ok(None);
    };
    let (shape, scores) = (batch.op.shape, kernel_scores(&batch.op.shape));
    let reads = AttentionPlan::new(&batch.slots, &batch.places, &scores, STEPS, s.device)?;
    let [queries, mut out] = [(); 2].map(|()| s.random(&[batch.rows(), shape.queries() as i64]));
    let mut lse = s.random_as(Kind::Float, &[batch.rows(), shape.heads as i64]);
    let mut scratch = s.random_as(Kind::Float, &[reads.scratch() as i64]);
    let mut spans: Vec<Prefix> = batch.places.iter().filter_map(|place| place.context).collect();
    spans.dedup();
    spans.extend(batch.places.iter().map(|place| place.own));
    let op_vectors = batch.op.latent.map_or(2, |_| 1);
    let positions: usize = spans.iter().map(|span| span.len).sum();
    let case = s.case(move || {
        if FastPath::DecodeAttention.is_enabled() {
            let (step, layer) = (Span::of(&batch.step)?, batch.cache.layer(0));
            let to = (Out::of(&mut out)?, Some(Out::of(&mut lse)?));
            reads.attend(&batch.gpu, step, layer, Out::of(&mut scratch)?, Span::of(&queries)?, to)?;
        } else {
            batch.plain.attend(&batch.step, &scores, batch.cache.tensors(0), &queries, (&out, Some(&lse)));
        }
        Ok(vec![out.shallow_clone(), lse.shallow_clone()])
    });
    Ok(Some(match shape.window {
        Some(_) => case,
        None => case.moving(op_vectors * positions * shape.keys() * s.kind.elt_size_in_bytes()),
    }))
}

pub fn tensor_core_attention(s: &Subject) -> Built<'_> {
    if s.kind != Kind::BFloat16 || !FastPath::DecodeAttention.is_enabled() {
        return Ok(None);
    }
    attention(s)
}

/// The fused addition and norm, with a residual in the model's dtype and one in f32.
pub fn residual_norm(s: &Subject) -> Built<'_> {
    let Some(gpu) = s.gpu() else {
        return Ok(None);
    };
    let width = s.config.hidden as i64;
    let branch = s.random(&[s.tokens, width]);
    let [weight, bias] = [(); 2].map(|()| s.random(&[width]));
    let mut residuals = [s.kind, Kind::Float].map(|kind| s.random_as(kind, &[s.tokens, width]));
    let moved = residuals.iter().map(|residual| 2 * (bytes(residual) + bytes(&branch))).sum();

    let case = s.case(move || {
        let norm = BoundNorm { rule: &s.config.norm, weight: &weight, bias: Some(&bias) };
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
pub fn sampler(s: &Subject) -> Built<'_> {
    let Some(gpu) = s.gpu() else {
        return Ok(None);
    };
    let (rows, vocabulary) = ((s.tokens / 8).min(16), s.config.vocab);
    // Few tokens are likely, as in a trained model, so that rounding seldom moves a draw to the next token.
    let logits = s.random_as(logits_kind(s.kind, s.device), &[rows, vocabulary as i64]);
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
    let draws = Requests::new(&requests, 1, s.device)?;
    let rule = |temperature, filter: Option<f64>| Rule {
        temperature,
        top_k: filter.map(|_| 50),
        top_p: filter,
        min_p: filter.map(|_| 0.01),
    };
    let rules = [rule(1.0, None), rule(0.7, Some(0.913)), rule(0.0, None)];
    let step = Tensor::zeros([1], (Kind::Int64, s.device));
    let moved = rules.len() * bytes(&logits);
    let draw = move |rule: Rule| -> Result<[Tensor; 2]> {
        if !FastPath::Sampler.is_enabled() {
            return Ok(plain::sample(&logits, &requests, 0, &rule));
        }
        let [mut next, mut tokens, mut logps] =
            [Kind::Int64, Kind::Int64, Kind::Float].map(|kind| Tensor::ones([rows + 1], (kind, s.device)));
        let from = Logits { logits: Span::of(&logits)?, vocabulary, rule };
        let history = History { tokens: Out::of(&mut tokens)?, logps: Out::of(&mut logps)? };
        draws.sample(&gpu, Span::of(&step)?, &from, Out::of(&mut next)?, history)?;
        Ok([tokens, logps])
    };
    let case = s.case(move || {
        let mut outputs = vec![];
        for rule in rules {
            let [tokens, logps] = draw(rule)?;
            // A log-probability near 0 has an absolute error, not a relative one.
            outputs.extend([tokens, logps - 1.0]);
        }
        Ok(outputs)
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}

/// Two steps, so that the second reads the states that the first wrote. The first sequence has two tokens in each.
pub fn recurrent_delta(s: &Subject) -> Built<'_> {
    let shape = s.ops().find_map(|op| match op {
        Op::GatedDelta(op) => Some(op.shape),
        _ => None,
    });
    let shape = shape.filter(|shape| shape.key_dim.max(shape.value_dim) <= States::WIDEST);
    let Some((gpu, shape)) = s.gpu().zip(shape) else {
        return Ok(None);
    };
    let rows = (s.tokens / 8).min(64);
    let slots: Vec<usize> = (0..rows as usize).map(|row| row.saturating_sub(1)).collect();
    let (mut states, mut table) = (States::new(shape, 1, s.device), StateTable::idle(slots.len(), s.device));
    slots.iter().for_each(|slot| states.begin(*slot, None));
    states.fill(&mut table, &slots);
    let weights = Weights {
        taps: s.random(&[shape.channels() as i64, shape.taps as i64]),
        log_rate: s.random(&[shape.heads as i64]) - 2.0,
        bias: s.random(&[shape.heads as i64]),
        norm: s.random(&[shape.value_dim as i64]),
    };
    let inputs = [(); 2].map(|()| s.random(&[rows, shape.width() as i64]));
    let mut out = s.random(&[rows, shape.values() as i64]);
    Ok(Some(s.case(move || {
        for projected in &inputs {
            states.advance_on_gpu(&gpu, 0, &weights, &table, projected, &mut out)?;
        }
        Ok(vec![out.shallow_clone()])
    })))
}
