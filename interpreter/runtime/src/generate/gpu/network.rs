//! One decoding step of a model on a GPU, from the last tokens to the next ones.
//!
//! Everything has its place before the first step, and the one number that changes is on the GPU too. So the layers and the
//! head, which are nearly all of its work, are recorded once and launched again; what differs between calls stays outside:
//! how tokens are drawn, and what other stages have to be told.

use rlhf_checkpoint::family::QkNorm;
use rlhf_comm::Combine;
use rlhf_kernels::activation::gpu as activation;
use rlhf_kernels::attention::gpu::{KvTensors, PagedLayout};
use rlhf_kernels::cuda::{Gpu, Out, Real, Span, nvtx};
use rlhf_kernels::delta::States;
use rlhf_kernels::norm::gpu::Norm;
use rlhf_kernels::rotary::gpu::{QkNormWeights, QkvInput, QkvOutput, RopeTable};
use rlhf_kernels::sample::gpu::{History, Logits, Requests, StepRequest};
use tch::{Kind, Tensor};

use super::recording::{Buffers, Recording};
use super::{kernel_fault, read, room};
use crate::fault::Result;
use crate::generate::backend::DecodeStep;
use crate::generate::sampling::DrawResult;
use crate::model::config::{Branches, Gate};
use crate::model::ops::linear::{Projection, Term};
use crate::model::params::weights::{Mlp, NormWeights};
use crate::model::{Layer, Model, embed_scale, gated_parts, logits_into};

/// A model's part of decoding.
pub(super) struct Network<'m> {
    pub(super) model: &'m Model,
    pub(super) request: &'m crate::generate::GenerationRequest<'m>,
    pub(super) gpu: Gpu,
    /// Cosines and sines by position, and how much of a head is turned.
    pub(super) angles: &'m [(Tensor, usize)],
    /// Keys and values.
    pub(super) layers: &'m KvTensors,
    pub(super) slots: &'m PagedLayout,
    pub(super) states: Option<&'m States>,
}

/// Responses that are decoded together for some steps.
pub(super) struct Round<'r> {
    recording: &'r mut Recording,
    /// Whether tokens are drawn here.
    draws: bool,
    requests: Requests,
    /// Positions of the last tokens before the first step.
    positions: Tensor,
    /// The last tokens, then the next ones.
    tokens: Tensor,
    /// What was drawn, `[steps, responses]`.
    drawn: (Tensor, Tensor),
}

impl Network<'_> {
    /// Draws a token for each request from logits that are all there.
    pub(super) fn draw(
        &self,
        logits: &Tensor,
        requests: &[StepRequest],
    ) -> Result<Vec<DrawResult>> {
        let (rows, device) = (requests.len() as i64, logits.device());
        let requests = kernel_fault(Requests::new(requests, 1, device))?;
        let step = Tensor::zeros([1], (Kind::Int64, device));
        let mut next = room(&[rows], Kind::Int64, device);
        let mut tokens = room(&[1, rows], Kind::Int64, device);
        let mut logps = room(&[1, rows], Kind::Float, device);
        kernel_fault((|| {
            let history = History {
                tokens: Out::of(&mut tokens)?,
                logps: Out::of(&mut logps)?,
            };
            let from = self.logits(logits)?;
            requests.sample(
                &self.gpu,
                Span::of(&step)?,
                &from,
                Out::of(&mut next)?,
                history,
            )
        })())?;
        read(&tokens, &logps)
    }

    /// Takes a step. What was drawn is in [`Round::drawn`] later.
    pub(super) fn step(&self, round: &mut Round) -> Result<()> {
        let _range = nvtx::range("decode step");
        self.enter(round)?;
        match self.model.config.routing {
            // Where tokens go among experts is known only when they are there.
            Some(_) => self.layers(round.recording)?,
            None => round.recording.take(&self.gpu, |step| self.layers(step))?,
        }
        self.leave(round)
    }

    /// Writes the stream that enters the first layer here.
    fn enter(&self, round: &mut Round) -> Result<()> {
        let (model, stages) = (self.model, &self.model.groups.stages);
        let x = &mut round.recording.buffers.x;
        if !model.shard.is_first() {
            return Ok(stages.receive(x, stages.place() - 1)?);
        }
        let embed = &model.weights.embed;
        match model.groups.tensor.members().len() {
            1 => drop(embed.index_select_out(x, 0, &round.tokens)),
            _ => {
                let own = model.shard.vocabulary(&model.config);
                let ids = &round.tokens - own.start as i64;
                let here = ids.ge(0).logical_and(&ids.lt(own.len() as i64));
                let rows = embed.index_select(0, &ids.clamp(0, own.len() as i64 - 1));
                x.copy_(&(rows * here.unsqueeze(1)));
                model.groups.tensor.all_reduce(x, Combine::Sum)?;
            }
        }
        if let Some(scale) = embed_scale(&model.config, embed.kind()) {
            let _ = x.g_mul_scalar_(scale);
        }
        if let Some(table) = &model.weights.positions {
            let places = &round.positions + &round.recording.step;
            let _ = x.g_add_(&table.index_select(0, &places));
        }
        Ok(())
    }

    /// Runs the layers here, and the head after the last one.
    fn layers(&self, step: &mut Recording) -> Result<()> {
        let model = self.model;
        for index in 0..model.config.layers {
            self.layer(index, step)?;
        }
        if !model.shard.is_last() {
            return Ok(());
        }
        let Buffers {
            x,
            normed,
            logits,
            bent,
            ..
        } = &mut step.buffers;
        kernel_fault(self.norm(Some(&model.weights.norm), x, normed))?;
        if let Some(scale) = model.config.state_scale() {
            let _ = normed.g_mul_scalar_(scale);
        }
        let _ = logits_into(logits, normed, &model.weights.head);
        if let (Some(cap), Some(bent)) = (model.config.logit_cap, bent) {
            bent.copy_(logits);
            let _ = bent.g_div_scalar_(cap).tanh_().g_mul_scalar_(cap);
        }
        Ok(())
    }

    fn layer(&self, index: usize, step: &mut Recording) -> Result<()> {
        let config = &self.model.config;
        let layer = &self.model.weights.layers[index];
        let Buffers { x, normed, .. } = &mut step.buffers;
        kernel_fault(self.norm(layer.input_norm.as_ref(), x, normed))?;
        let attended = kernel_fault(self.mix(index, layer, step))?;
        let buffers = &mut step.buffers;
        if config.branches == Branches::Parallel {
            kernel_fault(self.norm(layer.post_norm.as_ref(), &buffers.x, &mut buffers.normed))?;
        }
        let norm = layer.attention_norm.as_ref();

        let o = (&layer.o, layer.o_bias.as_ref());
        self.join(buffers, &attended, o, norm)?;
        if config.branches == Branches::Sequential {
            let Buffers { x, normed, .. } = &mut *buffers;
            kernel_fault(self.norm(layer.post_norm.as_ref(), x, normed))?;
        }
        match &layer.mlp {
            Mlp::Dense(dense) => {
                project(
                    &buffers.normed,
                    &dense.wide,
                    dense.wide_bias.as_ref(),
                    &buffers.narrowed,
                    &mut buffers.wide,
                );
                kernel_fault(self.activate(buffers))?;
                let inner = buffers.inner.shallow_clone();
                let down = (&dense.down, dense.down_bias.as_ref());
                self.join(buffers, &inner, down, layer.mlp_norm.as_ref())
            }
            Mlp::Experts(experts) => {
                let out = self.model.expert_output(index, experts, &buffers.normed);
                buffers.branch.copy_(&out);
                let tensor = &self.model.groups.tensor;
                tensor.all_reduce(&buffers.branch, Combine::Sum)?;
                self.add_branch(buffers, None, layer.mlp_norm.as_ref())
            }
        }
    }

    /// The input of a layer's output projection, given `normed`.
    fn mix(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        recording: &mut Recording,
    ) -> std::result::Result<Tensor, String> {
        let (config, b) = (&self.model.config, &mut recording.buffers);
        let project = |out: &mut Tensor| {
            project(
                &b.normed,
                &layer.qkv,
                layer.qkv_bias.as_ref(),
                &b.narrowed,
                out,
            )
        };
        if let (Some(weights), Some(states)) = (&layer.delta, self.states) {
            let [projected, out] = &mut b.delta;
            project(projected);
            states.advance_on_gpu(
                &self.gpu,
                config.among_its_kind(index),
                weights,
                &recording.runs,
                projected,
                out,
            )?;
            return Ok(out.shallow_clone());
        }
        let attended = b.attended.shallow_clone();
        if config.gates_width() == 0 {
            project(&mut b.qkv);
            return self.attend(index, layer, recording).map(|()| attended);
        }
        project(&mut b.gated);
        let [queries, mut gates, rest] = gated_parts(config, &b.gated);
        let (width, heads) = (config.gates_width() as i64, [-1, config.head_dim as i64]);
        b.qkv
            .narrow(1, 0, width)
            .unflatten(1, heads)
            .copy_(&queries);
        b.qkv.narrow(1, width, rest.size()[1]).copy_(&rest);
        self.attend(index, layer, recording)?;
        let _ = attended.unflatten(1, heads).g_mul_(&gates.sigmoid_());
        Ok(attended)
    }

    /// Norms all queries of `qkv` at once, and all keys, by way of buffers that are free until attention.
    fn norm_whole(
        &self,
        norms: &[NormWeights<Tensor>; 2],
        b: &Buffers,
    ) -> std::result::Result<(), String> {
        let mut first = 0;
        for norm in norms {
            let (rows, width) = (b.qkv.size()[0], norm.weight.size()[0]);
            let [mut lines, mut normed] = [&b.queries, &b.attended]
                .map(|free| free.view(-1).narrow(0, 0, rows * width).view([rows, width]));
            lines.copy_(&b.qkv.narrow(1, first, width));
            self.norm(Some(norm), &lines, &mut normed)?;
            b.qkv.narrow(1, first, width).copy_(&normed);
            first += width;
        }
        Ok(())
    }

    /// What the heads give for `qkv`, in `attended`.
    fn attend(
        &self,
        index: usize,
        layer: &Layer<Tensor, Projection>,
        recording: &mut Recording,
    ) -> std::result::Result<(), String> {
        let config = &self.model.config;
        let reads = &recording.reads[recording.reads_of[index]];
        let step = Span::of(&recording.step)?;
        let b = &mut recording.buffers;
        let norms = match &layer.qk_norm {
            Some(norms) if config.qk_norm == Some(QkNorm::Whole) => {
                self.norm_whole(norms, b).map(|()| None)?
            }
            Some([queries, keys]) => Some(QkNormWeights {
                queries: Span::of(&queries.weight)?,
                keys: Span::of(&keys.weight)?,
                offset: config.norm.offset as f32,
                eps: config.norm.eps as f32,
            }),
            None => None,
        };
        let angles = match config.rope_of(index).map(|kind| &self.angles[kind]) {
            Some((table, dim)) => Some(RopeTable {
                table: Span::of(table)?,
                dim: *dim,
            }),
            None => None,
        };
        let heads = QkvInput {
            qkv: Span::of(&b.qkv)?,
            norms,
            angles,
        };
        let cached = self.layers.layer(config.among_its_kind(index));
        let stored = QkvOutput {
            queries: Out::of(&mut b.queries)?,
            layer: cached,
        };
        recording.writes.store(&self.gpu, step, &heads, stored)?;
        let mut scratch = b.scratch.narrow(0, 0, reads.scratch() as i64);
        let (scratch, queries) = (Out::of(&mut scratch)?, Span::of(&b.queries)?);
        reads.attend(
            &self.gpu,
            step,
            cached,
            scratch,
            queries,
            Out::of(&mut b.attended)?,
        )
    }

    /// `activation(gate) · up`, or the activation alone, from `wide` to `inner`.
    fn activate(&self, b: &mut Buffers) -> std::result::Result<(), String> {
        match self.model.config.gate {
            Gate::Gated(function) => {
                let width = b.inner.size()[1] as usize;
                let (wide, inner) = (Span::of(&b.wide)?, Out::of(&mut b.inner)?);
                activation::act_and_mul(&self.gpu, function, width, wide, inner)
            }
            Gate::Plain(function) => {
                b.inner.copy_(&b.wide);
                activation::apply(&self.gpu, function, Out::of(&mut b.inner)?)
            }
        }
    }

    /// Adds `inner · weightᵀ + bias` to the stream, through the norm that follows it where there is one. Of several ranks
    /// each has some of the columns of both.
    fn join(
        &self,
        b: &mut Buffers,
        inner: &Tensor,
        (weight, bias): (&Projection, Option<&Tensor>),
        norm: Option<&NormWeights<Tensor>>,
    ) -> Result<()> {
        if norm.is_none() && self.model.groups.tensor.members().len() == 1 {
            let _ = b.x.addmm_(inner, &weight.matrix.dense().tr());
            add_term(inner, weight, &b.narrowed, &mut b.x);
            if let Some(bias) = bias {
                let _ = b.x.g_add_(bias);
            }
            return Ok(());
        }
        project(inner, weight, None, &b.narrowed, &mut b.branch);
        self.model
            .groups
            .tensor
            .all_reduce(&b.branch, Combine::Sum)?;
        self.add_branch(b, bias, norm)
    }

    fn add_branch(
        &self,
        b: &mut Buffers,
        bias: Option<&Tensor>,
        norm: Option<&NormWeights<Tensor>>,
    ) -> Result<()> {
        if let Some(bias) = bias {
            let _ = b.branch.g_add_(bias);
        }
        match norm {
            None => drop(b.x.g_add_(&b.branch)),
            Some(weights) => kernel_fault((|| {
                let norm = self.kernel(weights)?;
                norm.add(&self.gpu, Span::of(&b.branch)?, Out::of(&mut b.x)?)
            })())?,
        }
        Ok(())
    }

    /// Gives the stream to the next stage, or draws from the logits.
    fn leave(&self, round: &mut Round) -> Result<()> {
        let (model, stages) = (self.model, &self.model.groups.stages);
        if round.draws {
            let Buffers { logits, bent, .. } = &round.recording.buffers;
            let own = bent.as_ref().unwrap_or(logits);
            let whole = model.whole_logits(own.shallow_clone());
            // Idle rows go on with the token they have.
            let mut next = round.tokens.narrow(0, 0, round.drawn.0.size()[1]);
            kernel_fault((|| {
                let history = History {
                    tokens: Out::of(&mut round.drawn.0)?,
                    logps: Out::of(&mut round.drawn.1)?,
                };
                let (step, from) = (Span::of(&round.recording.step)?, self.logits(&whole)?);
                let next = Out::of(&mut next)?;
                round.requests.sample(&self.gpu, step, &from, next, history)
            })())?;
        } else if !model.shard.is_last() {
            // A copy, since the next step writes to the stream before this one has arrived.
            stages.send(&round.recording.buffers.x.copy(), stages.place() + 1)?;
        }
        let _ = round.recording.step.g_add_scalar_(1);
        Ok(())
    }

    /// Without weights a copy.
    fn norm(
        &self,
        weights: Option<&NormWeights<Tensor>>,
        x: &Tensor,
        y: &mut Tensor,
    ) -> std::result::Result<(), String> {
        let Some(weights) = weights else {
            y.copy_(x);
            return Ok(());
        };
        self.kernel(weights)?
            .write(&self.gpu, Span::of(x)?, Out::of(y)?)
    }

    fn kernel<'w>(
        &self,
        weights: &'w NormWeights<Tensor>,
    ) -> std::result::Result<Norm<'w>, String> {
        Norm::of(
            &self.model.config.norm,
            &weights.weight,
            weights.bias.as_ref(),
        )
    }
}

/// `out = x · weightᵀ + bias`.
fn project(
    x: &Tensor,
    weight: &Projection,
    bias: Option<&Tensor>,
    room: &Tensor,
    out: &mut Tensor,
) {
    let _ = x.mm_out(out, &weight.matrix.dense().tr());
    add_term(x, weight, room, out);
    if let Some(bias) = bias {
        let _ = out.g_add_(bias);
    }
}

/// Adds what the adapters of a projection give. A recorded step allocates nothing, so `x Aᵀ` goes into `room`.
fn add_term(x: &Tensor, weight: &Projection, room: &Tensor, out: &mut Tensor) {
    if let Some(Term { a, b }) = &weight.term {
        let (rows, ranks) = (x.size()[0], a.size()[0]);
        let narrowed = x.mm_out(
            &room.narrow(0, 0, rows * ranks).view([rows, ranks]),
            &a.tr(),
        );
        let _ = out.addmm_(&narrowed, &b.tr());
    }
}

impl Network<'_> {
    fn logits<'l>(&self, logits: &'l Tensor) -> std::result::Result<Logits<'l>, String> {
        Ok(Logits {
            logits: Span::<Real>::of(logits)?,
            vocabulary: logits.size()[1] as usize,
            rule: self.request.rule(),
            stream: self.request.stream(),
        })
    }
}

impl<'r> Round<'r> {
    pub(super) fn new(
        network: &Network,
        recording: &'r mut Recording,
        step: &DecodeStep,
    ) -> Result<Round<'r>> {
        recording.begin(network.slots, &step.places, step.repeats)?;
        if let Some(states) = network.states {
            let slots: Vec<usize> = step.places.iter().map(|place| place.own.slot).collect();
            states.fill(&mut recording.runs, &slots);
        }
        let (device, rows) = (network.model.device(), recording.rows());
        let of_rows = |mut numbers: Vec<i64>| {
            numbers.resize(rows, 0);
            Tensor::from_slice(&numbers).to_device(device)
        };
        let shape = [step.repeats as i64, step.draws.len() as i64];
        Ok(Round {
            recording,
            draws: network.model.shard.is_last() && !step.draws.is_empty(),
            requests: kernel_fault(Requests::new(&step.draws, step.repeats, device))?,
            positions: of_rows(step.places.iter().map(|p| p.position as i64).collect()),
            tokens: of_rows(step.tokens.iter().map(|t| i64::from(*t)).collect()),
            drawn: (
                room(&shape, Kind::Int64, device),
                room(&shape, Kind::Float, device),
            ),
        })
    }

    /// What its steps have drawn; nothing where others draw.
    pub(super) fn drawn(&self) -> Result<Vec<DrawResult>> {
        if !self.draws {
            return Ok(vec![]);
        }
        read(&self.drawn.0, &self.drawn.1)
    }
}
