//! Benchmarks of the decoding kernels, and of prefill's norms and RoPE.

use rlhf_kernels::activation::{self, Activation};
use rlhf_kernels::attention::gpu::{AttentionPlan, KvTensors, LARGEST_PAGE, PagedLayout};
use rlhf_kernels::attention::{AttentionShape, Prefix as Positions, ScoreConfig, TokenSlot};
use rlhf_kernels::cuda::{Out, Span};
use rlhf_kernels::norm::gpu::{Norm, NormKind};
use rlhf_kernels::philox::Stream;
use rlhf_kernels::rotary::Rotary;
use rlhf_kernels::rotary::gpu::{QkNormWeights, QkvInput, QkvOutput, RopeTable, SlotMapping};
use rlhf_kernels::sample::Rule;
use rlhf_kernels::sample::gpu::{History, Logits, Requests, StepRequest};
use tch::{Kind, Tensor};

use super::{Bench, max_error};

/// Tolerance for bf16, which has 8 significant bits.
const HALF: f64 = 8e-3;

pub(super) fn run(bench: &mut Bench) -> Result<(), String> {
    attention(bench)?;
    heads(bench)?;
    norms(bench)?;
    gates(bench)?;
    samples(bench)
}

/// The samples of some groups, each group over a prompt of its own, in the middle of a response.
struct Batch {
    shape: AttentionShape,
    slots: PagedLayout,
    places: Vec<TokenSlot>,
    prompt: usize,
    own: usize,
    groups: usize,
}

const GROUP: usize = 8;

impl Batch {
    fn new(bench: &Bench) -> Result<Self, String> {
        let (heads, kv_heads, dim) = bench.size((4, 2, 16), (32, 8, 128));
        let (groups, prompt, own) = bench.size((1, 40, 20), (8, 1024, 512));
        let shape = AttentionShape {
            layers: 1,
            heads,
            kv_heads,
            dim,
        };
        let place = |sample: usize| TokenSlot {
            position: prompt + own - 1,
            context: Some(Positions {
                slot: sample / GROUP,
                len: prompt,
            }),
            own: Positions {
                slot: groups + sample,
                len: own,
            },
        };
        let capacities = [vec![prompt; groups], vec![own; groups * GROUP]].concat();
        Ok(Batch {
            shape,
            slots: PagedLayout::new(shape, LARGEST_PAGE, &capacities)?,
            places: (0..groups * GROUP).map(place).collect(),
            prompt,
            own,
            groups,
        })
    }

    /// A slot's part of a layer, `[kv_heads, positions, dim]`.
    fn slot(&self, layer: &Tensor, slot: usize) -> Tensor {
        let positions = if slot < self.groups {
            self.prompt
        } else {
            self.own
        };
        let sizes = [self.shape.kv_heads, LARGEST_PAGE, self.shape.dim].map(|n| n as i64);
        let page = |position| {
            let start = self.slots.element(slot, 0, position) as i64;
            layer.narrow(0, start, sizes.iter().product()).view(sizes)
        };
        let pages: Vec<Tensor> = (0..positions).step_by(LARGEST_PAGE).map(page).collect();
        Tensor::cat(&pages, 1)
            .narrow(1, 0, positions as i64)
            .to_kind(Kind::Double)
    }
}

fn attention(bench: &mut Bench) -> Result<(), String> {
    let batch = Batch::new(bench)?;
    let shape = batch.shape;
    let rule = ScoreConfig::plain(shape.dim);
    let rows = batch.places.len() as i64;
    let width = (shape.heads * shape.dim) as i64;
    let reads = AttentionPlan::new(&batch.slots, &batch.places, &rule, 1, bench.device)?;
    let [keys, values] =
        [(); 2].map(|()| bench.random(&[batch.slots.len() as i64], Kind::BFloat16));
    let mut layers = KvTensors::new(1, Kind::BFloat16, bench.device)?;
    layers.hold(vec![[&keys, &values].map(Tensor::shallow_clone)])?;
    let queries = bench.random(&[rows, width], Kind::BFloat16);
    let step = bench.zeros(&[1], Kind::Int64);
    let out = queries.zeros_like();
    let (mut to, mut scratch) = (
        out.shallow_clone(),
        bench.zeros(&[reads.scratch() as i64], Kind::Float),
    );
    let error = || {
        let shared = (shape.heads / shape.kv_heads) as i64;
        let expected = batch.places.iter().enumerate().map(|(row, place)| {
            let [k, v] = [&keys, &values].map(|layer| {
                let context = place.context.map(|c| batch.slot(layer, c.slot));
                let own = batch.slot(layer, place.own.slot);
                Tensor::cat(&context.into_iter().chain([own]).collect::<Vec<_>>(), 1)
            });
            let q = queries.get(row as i64).to_kind(Kind::Double);
            let q = q.view([shape.kv_heads as i64, shared, shape.dim as i64]);
            let scores = q.matmul(&k.transpose(1, 2)) * f64::from(rule.scale);
            scores.softmax(-1, Kind::Double).matmul(&v).view([width])
        });
        max_error(&out, &Tensor::stack(&expected.collect::<Vec<_>>(), 0))
    };
    bench.case(
        "attention",
        2 * 2
            * (batch.groups * batch.prompt + batch.places.len() * batch.own)
            * shape.kv_heads
            * shape.dim,
        |gpu| {
            let (scratch, to) = (Out::of(&mut scratch)?, Out::of(&mut to)?);
            reads.attend(
                gpu,
                Span::of(&step)?,
                layers.layer(0),
                scratch,
                Span::of(&queries)?,
                (to, None),
            )
        },
        error,
        HALF,
    )
}

/// Fused QK norm, RoPE and KV cache write in prefill: one row per token.
fn heads(bench: &mut Bench) -> Result<(), String> {
    let batch = Batch::new(bench)?;
    let AttentionShape {
        heads,
        kv_heads,
        dim,
        ..
    } = batch.shape;
    let place = |row: usize| TokenSlot {
        position: row % batch.prompt,
        context: None,
        own: Positions {
            slot: row / batch.prompt,
            len: row % batch.prompt + 1,
        },
    };
    let places: Vec<TokenSlot> = (0..batch.groups * batch.prompt).map(place).collect();
    let writes = SlotMapping::new(&batch.slots, &places, 1, bench.device)?;
    let frequencies: Vec<f32> = (0..dim / 2)
        .map(|i| 10_000f32.powf(-2.0 * i as f32 / dim as f32))
        .collect();
    let rotary = Rotary::new(&frequencies, batch.prompt);
    let table = Tensor::from_slice(rotary.table()).to_device(bench.device);
    let rows = places.len() as i64;
    let all = (heads + 2 * kv_heads) as i64;
    let qkv = bench.random(&[rows, all, dim as i64], Kind::BFloat16);
    let [q, k] = [(); 2].map(|()| bench.random(&[dim as i64], Kind::BFloat16));
    let step = bench.zeros(&[1], Kind::Int64);
    let queries = bench.zeros(&[rows, heads as i64, dim as i64], Kind::BFloat16);
    let keys = bench.zeros(&[batch.slots.len() as i64], Kind::BFloat16);
    let values = keys.zeros_like();
    let mut layers = KvTensors::new(1, Kind::BFloat16, bench.device)?;
    layers.hold(vec![[&keys, &values].map(Tensor::shallow_clone)])?;
    let mut to_queries = queries.shallow_clone();
    let error = || {
        let half = dim as i64 / 2;
        // Per row and rotated pair; equal for all heads.
        let angles = table.view([-1, 2, half]).to_kind(Kind::Double);
        let angles = angles.repeat([batch.groups as i64, 1, 1]);
        let (cos, sin) = (angles.narrow(1, 0, 1), angles.narrow(1, 1, 1));
        let turned = |first: usize, count: usize, weight: &Tensor| {
            let x = qkv
                .narrow(1, first as i64, count as i64)
                .to_kind(Kind::Double);
            let mean = (&x * &x).mean_dim([-1i64].as_slice(), true, Kind::Double);
            let x = x / (mean + 1e-5).sqrt() * weight.to_kind(Kind::Double);
            let (a, b) = (x.narrow(2, 0, half), x.narrow(2, half, half));
            Tensor::cat(&[&a * &cos - &b * &sin, &b * &cos + &a * &sin], 2)
        };
        let in_cache = |layer: &Tensor| {
            let slots: Vec<Tensor> = (0..batch.groups)
                .map(|slot| batch.slot(layer, slot).transpose(0, 1))
                .collect();
            Tensor::cat(&slots, 0)
        };
        let plain = qkv.narrow(1, (heads + kv_heads) as i64, kv_heads as i64);
        let queries = max_error(&queries, &turned(0, heads, &q));
        let keys = max_error(&in_cache(&keys).contiguous(), &turned(heads, kv_heads, &k));
        queries.max(keys).max(max_error(
            &in_cache(&values).contiguous(),
            &plain.contiguous(),
        ))
    };
    bench.case(
        "rotary, with norms",
        2 * 2 * qkv.numel(),
        |gpu| {
            let from = QkvInput {
                qkv: Span::of(&qkv)?,
                norms: Some(QkNormWeights {
                    queries: Span::of(&q)?,
                    keys: Span::of(&k)?,
                    offset: 0.0,
                    eps: 1e-5,
                }),
                angles: Some(RopeTable {
                    table: Span::of(&table)?,
                    dim,
                }),
            };
            let to = QkvOutput {
                queries: Out::of(&mut to_queries)?,
                layer: layers.layer(0),
            };
            writes.store(gpu, Span::of(&step)?, &from, to)
        },
        error,
        HALF,
    )
}

fn norms(bench: &mut Bench) -> Result<(), String> {
    let (rows, width) = bench.size((5, 64), (8192, 4096));
    let x = bench.random(&[rows, width], Kind::BFloat16);
    let [weight, bias] = [(); 2].map(|()| bench.random(&[width], Kind::BFloat16));
    for (name, kind) in [
        ("norm, rms", NormKind::Rms),
        ("norm, layer", NormKind::Layer),
    ] {
        let y = x.zeros_like();
        let mut to = y.shallow_clone();
        let error = || {
            let x = x.to_kind(Kind::Double);
            let dims = [-1i64];
            let x = match kind {
                NormKind::Rms => x,
                NormKind::Layer => &x - x.mean_dim(dims.as_slice(), true, Kind::Double),
            };
            let square = (&x * &x).mean_dim(dims.as_slice(), true, Kind::Double);
            let normed = x / (square + 1e-5).sqrt() * weight.to_kind(Kind::Double);
            max_error(&y, &(normed + bias.to_kind(Kind::Double)))
        };
        let work = |gpu: &_| {
            let norm = Norm {
                kind,
                weight: Span::of(&weight)?,
                bias: Some(Span::of(&bias)?),
                offset: 0.0,
                eps: 1e-5,
            };
            norm.write(gpu, Span::of(&x)?, Out::of(&mut to)?)
        };
        bench.case(name, 2 * 2 * x.numel(), work, error, HALF)?;
    }
    Ok(())
}

fn gates(bench: &mut Bench) -> Result<(), String> {
    let (rows, width) = bench.size((5, 96), (4096, 14_336));
    let x = bench.random(&[rows, 2 * width], Kind::BFloat16);
    let activations = [
        ("gate, silu", Activation::Silu),
        ("gate, gelu", Activation::Gelu),
        ("gate, gelu by tanh", Activation::GeluTanh),
    ];
    for (name, activation) in activations {
        let out = bench.zeros(&[rows, width], Kind::BFloat16);
        let mut to = out.shallow_clone();
        let error = || {
            let gate = x.narrow(1, 0, width).to_kind(Kind::Double);
            let gate = match activation {
                Activation::Silu => gate.silu(),
                Activation::Gelu => gate.gelu("none"),
                Activation::GeluTanh => gate.gelu("tanh"),
            };
            max_error(&out, &(gate * x.narrow(1, width, width)))
        };
        let work = |gpu: &_| {
            activation::gpu::act_and_mul(
                gpu,
                activation,
                width as usize,
                Span::of(&x)?,
                Out::of(&mut to)?,
            )
        };
        bench.case(name, 3 * 2 * out.numel(), work, error, HALF)?;
    }
    Ok(())
}

fn samples(bench: &mut Bench) -> Result<(), String> {
    let (rows, vocabulary) = bench.size((4, 1000), (64, 128_256));
    let logits = bench.random(&[rows, vocabulary], Kind::BFloat16) * 2.0;
    let stream = Stream::new(1, 2, 3);
    let request = |logits_row: i64| StepRequest {
        logits_row: logits_row as usize,
        row: logits_row as u64,
        sample: 0,
        position: 7,
        banned: &[],
        until: 0,
    };
    let requests: Vec<StepRequest> = (0..rows).map(request).collect();
    let draws = Requests::new(&requests, 1, bench.device)?;
    let step = bench.zeros(&[1], Kind::Int64);
    let rules = [("sample", None), ("sample, top-p", Some(0.9))];
    for (name, top_p) in rules {
        let rule = Rule {
            temperature: 1.0,
            top_k: None,
            top_p,
            min_p: None,
        };
        let tokens = bench.zeros(&[rows], Kind::Int64);
        let mut to = tokens.shallow_clone();
        let mut all = bench.zeros(&[1, rows], Kind::Int64);
        let logps = bench.zeros(&[1, rows], Kind::Float);
        let mut to_logps = logps.shallow_clone();
        // Whether each uniform number falls on the token, and what the token's log-probability is.
        let error = || {
            let exact = logits.to_kind(Kind::Double).log_softmax(-1, Kind::Double);
            let chosen = tokens.unsqueeze(1);
            let logp = exact.gather(1, &chosen, false).squeeze_dim(1);
            let mut p = exact.exp();
            if let Some(top_p) = top_p {
                let (sorted, order) = p.sort_stable(true, -1, true);
                let before = sorted.cumsum(-1, Kind::Double) - &sorted;
                let kept = sorted.masked_fill(&before.ge(top_p), 0.0);
                p = p.zeros_like().scatter(1, &order, &kept);
            }
            let sums = p.cumsum(-1, Kind::Double);
            let uniforms: Vec<f64> = (0..rows)
                .map(|row| stream.uniform(row as u64, 0, 7))
                .collect();
            let target = Tensor::from_slice(&uniforms).to_device(logits.device());
            let target = target.unsqueeze(1) * sums.narrow(1, vocabulary - 1, 1);
            let after = sums.gather(1, &chosen, false);
            let before = &after - p.gather(1, &chosen, false);
            let outside = (&before - &target).maximum(&(&target - &after));
            outside
                .max()
                .double_value(&[])
                .max(max_error(&logps, &logp))
        };
        let work = |gpu: &_| {
            let from = Logits {
                logits: Span::of(&logits)?,
                vocabulary: vocabulary as usize,
                rule,
                stream,
            };
            let history = History {
                tokens: Out::of(&mut all)?,
                logps: Out::of(&mut to_logps)?,
            };
            draws.sample(gpu, Span::of(&step)?, &from, Out::of(&mut to)?, history)
        };
        // The tolerance of an f32 sum of this many weights.
        bench.case(name, 2 * logits.numel(), work, error, 1e-5)?;
    }
    Ok(())
}
