//! Chunked reductions over the vocabulary, such as a full KL, without materialising all logits.
//!
//! A forward pass leaves hidden states and its LM head. A reduction computes the logits of one chunk of tokens, evaluates
//! its formula on them, and keeps one value per token. That value is a leaf of the loss; once its gradient is
//! known, each chunk is recomputed and differentiated. The ranks of a replica divide its tokens. The host waits
//! for the device a few times per reduction, not per chunk.
//!
//! On a CPU, one fused kernel computes a sum over the whole vocabulary together with its gradient. Chunks that fit the tape's room
//! keep that gradient, and are not recomputed.
//!
//! The program's value for a token is the address of its hidden state, a number, so selections and minibatches apply to it as to
//! any other output. The states lie on the device of the rank that holds the token.
//!
//! A sampler and a served model give only their likeliest tokens. Those *stored* distributions take the place of the hidden states, and
//! stay on the host.
//!
//! An address is the row of the hidden state plus 1, so that 0 can mean that the token was not computed.
//!
//! Tokens are split twice. A *chunk* is the tokens whose logits come from one product with the LM head. A *slice* is
//! the part of a chunk on which the formula is evaluated at once. A *source* is a forward pass whose distributions the
//! formula reads.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;

use rlhf_graph::{AxisId, ExprRef, Forward, Graph, Op, Reduce, ValueId};
use rlhf_kernels::FastPath;
use rlhf_kernels::divergence::{self, Logits, Scalars, Step, Sums};
use rlhf_kernels::logp::LogitTransform;
use rlhf_plan::layout::part;
use rlhf_workers::engine::{ABSENT, Candidate};
use tch::{Device, Kind, Tensor};

use super::{Env, Evaluation, elementwise, fused_formula};
use crate::fault::{Fault, Result};
use crate::model::{Config, linear_backward, logits, times, wide};
use crate::sizes::SIZES;
use crate::value::{Data, Shapes, Value, align, numel, to_f64s, to_i64s};

/// The axes within a slice: its tokens and the vocabulary.
const AXES: [AxisId; 2] = [TOKEN_AXIS, VOCABULARY_AXIS];
const TOKEN_AXIS: AxisId = AxisId(0);
const VOCABULARY_AXIS: AxisId = AxisId(1);

/// The tokens of a chunk that has no logits.
const HOST_TOKENS: i64 = 4096;

/// The next-token distributions of a forward pass.
#[derive(Debug)]
pub struct Distributions {
    /// The final hidden states of this rank's tokens, `[tokens, hidden]`, in the model's dtype. Without a head, the likeliest
    /// tokens in descending order, f32 `[tokens, 2 k]`: each has its id, and then its log-probability.
    pub states: Tensor,
    /// Accumulator for this rank's share of the gradient of `states`; set if the model is trained.
    pub grad: Option<Tensor>,
    /// LM head, `[vocabulary, hidden]`.
    pub head: Option<Tensor>,
    /// Logit soft-capping: x becomes cap · tanh(x / cap).
    pub cap: Option<f64>,
    pub temperature: f64,
}

/// The addresses of a number of hidden states, f64. Address 0 marks a token that was not computed.
pub fn addresses(tokens: usize) -> Tensor {
    Tensor::arange_start(1, tokens as i64 + 1, (Kind::Double, Device::Cpu))
}

/// The `k` candidates of each token in the form of [`Distributions::states`]. An f32 holds every id below 16 million exactly.
pub fn likeliest_tensor<'c>(candidates: impl Iterator<Item = &'c Candidate>, k: usize) -> Tensor {
    let numbers = Vec::from_iter(candidates.flat_map(|(id, logp)| [*id as f32, *logp]));
    Tensor::from_slice(&numbers).view([(numbers.len() / (2 * k)) as i64, 2 * k as i64])
}

impl Distributions {
    /// Distributions without a gradient. `head` may be flattened.
    pub fn new(states: Tensor, head: &Tensor, config: &Config, forward: &Forward) -> Self {
        Distributions {
            states,
            grad: None,
            head: Some(head.reshape([(head.numel() / config.hidden) as i64, config.hidden as i64])),
            cap: config.logit_cap,
            temperature: forward.temperature,
        }
    }

    /// Distributions of which only the likeliest tokens are known, in the form of [`Distributions::states`].
    fn stored(likeliest: Tensor) -> Self {
        Distributions { states: likeliest, grad: None, head: None, cap: None, temperature: 1.0 }
    }

    /// The `k` likeliest tokens of each distribution, the likeliest first.
    pub fn likeliest(&self, k: usize) -> Result<Vec<Candidate>> {
        let head = self.head.as_ref().ok_or_else(|| Fault::internal("stored distributions have no logits"))?;
        let tiling = Tiling::for_head(head);
        let known = (k as i64).min(tiling.vocabulary);
        let top = |hidden: &Tensor| self.logp(&logits(hidden, head).to_kind(tiling.kind)).topk(known, 1, true, true);
        let (logp, ids): (Vec<_>, Vec<_>) = self.states.f_split(tiling.slice, 0)?.iter().map(top).unzip();

        let ids = to_i64s(&Tensor::f_cat(&ids, 0)?)?.into_iter().map(|id| id as u32);
        let candidates =
            Vec::from_iter(ids.zip(to_f64s(&Tensor::f_cat(&logp, 0)?)?.into_iter().map(|logp| logp as f32)));
        let filled = |position: &[Candidate]| [position, &vec![ABSENT; k - position.len()]].concat();
        Ok(candidates.chunks(known as usize).flat_map(filled).collect())
    }

    /// These distributions with other hidden states, such as those of a batch shard's tokens.
    pub fn with_states(&self, states: Tensor) -> Self {
        Distributions { states, grad: None, head: self.head.as_ref().map(Tensor::shallow_clone), ..*self }
    }

    /// The log-probabilities from logits. Those of stored distributions are log-probabilities already.
    fn logp(&self, logits: &Tensor) -> Tensor {
        if self.head.is_none() {
            return logits.shallow_clone();
        }
        let softcapped = self.cap.map_or(logits.shallow_clone(), |cap| (logits / cap).tanh() * cap);
        let scaled = if self.temperature == 1.0 { softcapped } else { softcapped / self.temperature };
        scaled.log_softmax(1, None)
    }
}

impl Env {
    /// Stores the likeliest tokens at each token of this rank, which [`likeliest_tensor`] has made.
    pub fn insert_likeliest(&mut self, graph: &Graph, id: ValueId, likeliest: Tensor) {
        let addresses = addresses(likeliest.size()[0] as usize);
        self.insert_distributions(graph, id, Distributions::stored(likeliest), &addresses);
    }

    /// Stores distributions. Their value is the address of each token's hidden state.
    pub fn insert_distributions(
        &mut self,
        graph: &Graph,
        id: ValueId,
        distributions: Distributions,
        addresses: &Tensor,
    ) {
        let axes = graph.value(id).ty.axes.clone();
        self.values.insert(id, Value::num(axes, addresses));
        self.distributions.insert(id, Rc::new(distributions));
    }
}

/// A reduction over the vocabulary, ready for its backward pass.
#[derive(Debug)]
pub(super) struct VocabularyReduction {
    /// Expressions with the vocabulary axis, operands first, and last the reduction itself.
    parts: BTreeSet<ExprRef>,
    sources: BTreeMap<ExprRef, Source>,
    operands: BTreeMap<ExprRef, Operand>,
    /// The tokens that this rank computes, on the host.
    local_tokens: Tensor,
    tiling: Tiling,
    /// The formula for the fused kernel, if that can compute it.
    steps: Option<Vec<Step>>,
    /// The fused kernel's gradients that the forward pass has kept, by the first token of their chunk.
    kept: RefCell<BTreeMap<i64, Sums>>,
    /// f64 `[tokens]`; 0 at tokens that a source has not computed, which nothing reads.
    pub result: Tensor,
}

/// A forward pass that a reduction reads.
#[derive(Debug)]
struct Source {
    distributions: Rc<Distributions>,
    /// The row of its states for each token that this rank computes, on their device.
    rows: Tensor,
}

/// An operand without the vocabulary axis.
#[derive(Debug)]
struct Operand {
    /// The values at all tokens, `[tokens]`, on the host.
    full: Tensor,
    /// The values at this rank's tokens, on the device.
    local: Tensor,
}

/// The sizes in which logits are computed.
#[derive(Clone, Copy, Debug)]
struct Tiling {
    /// Rows of the smallest LM head. Models of one tokenizer differ only in padding rows, which are left out.
    vocabulary: i64,
    /// Tokens of a product with the head.
    chunk: i64,
    /// Tokens of a slice. The formula and its gradient hold about a dozen tensors of shape `[slice, vocabulary]`.
    slice: i64,
    /// The dtype in which the formula is computed.
    kind: Kind,
    device: Device,
}

impl Tiling {
    fn for_head(head: &Tensor) -> Tiling {
        // A GEMM with few tokens would be bound by reading the LM head. On a CPU, small slices stay in the cache.
        let logits = match head.device() {
            Device::Cpu => [SIZES.head_logits, SIZES.head_logits / 8],
            _ => [SIZES.loss_logits, SIZES.head_logits],
        };
        let vocabulary = head.size()[0];
        let [chunk, slice] = logits.map(|max_logits| (max_logits / vocabulary).max(1));
        Tiling { vocabulary, chunk, slice, kind: wide(head.kind()), device: head.device() }
    }

    /// For a formula that reads only stored distributions.
    fn on_host() -> Tiling {
        Tiling { vocabulary: i64::MAX, chunk: HOST_TOKENS, slice: HOST_TOKENS, kind: Kind::Double, device: Device::Cpu }
    }

    /// An LM head, or its gradient, without padding rows.
    fn unpadded(&self, head: &Tensor) -> Tensor {
        head.narrow(0, 0, self.vocabulary)
    }
}

/// Consecutive tokens of this rank.
struct Chunk {
    tokens: Range<i64>,
    sources: BTreeMap<ExprRef, ChunkOutputs>,
}

/// The outputs of the fused kernel that a pass needs.
#[derive(Clone, Copy, PartialEq)]
enum Wanted {
    Values,
    /// The values and their gradients.
    Gradients,
}

/// The gradients of a loss at the tokens of a chunk.
struct ChunkGradients {
    /// By trained source: `[tokens, vocabulary]`, in the model's dtype.
    logits: BTreeMap<ExprRef, Tensor>,
    /// By operand that requires a gradient: `[tokens]`.
    operands: BTreeMap<ExprRef, Tensor>,
}

/// The outputs of one forward pass at the tokens of a chunk.
struct ChunkOutputs {
    /// `[tokens, hidden]`; of stored distributions, the ids of the likeliest tokens.
    hidden: Tensor,
    /// `[tokens, vocabulary]`; of stored distributions, the log-probabilities of those tokens.
    logits: Tensor,
}

impl Source {
    /// The states of some of this rank's tokens.
    fn states(&self, tokens: &Range<i64>) -> Tensor {
        self.distributions.states.index_select(0, &rows(&self.rows, tokens))
    }

    fn is_trained(&self) -> bool {
        self.distributions.grad.is_some()
    }
}

impl ChunkOutputs {
    fn of(source: &Source, tokens: &Range<i64>, tiling: &Tiling) -> ChunkOutputs {
        let hidden = source.states(tokens);
        if let Some(head) = &source.distributions.head {
            return ChunkOutputs { logits: logits(&hidden, &tiling.unpadded(head)), hidden };
        }

        // A server's head may have padding rows that a loaded model lacks.
        let [ids, logp] = [0, 1].map(|start| hidden.slice(1, start, None, 2));
        let ids = ids.to_kind(Kind::Int64);
        let is_padding = ids.ge(tiling.vocabulary);
        ChunkOutputs {
            hidden: ids.masked_fill(&is_padding, i64::from(ABSENT.0)).to_device(tiling.device),
            logits: logp.masked_fill(&is_padding, f64::from(ABSENT.1)).to_device(tiling.device),
        }
    }
}

impl Evaluation<'_> {
    pub(super) fn over_vocabulary(&self, root: ExprRef) -> Result<Value> {
        let axes = &self.graph.expr(root).ty.axes;
        let tape = self.env.tape.as_ref();
        if let Some(recorded) = tape.and_then(|tape| tape.reduction(root)) {
            return Ok(Value::num(axes.clone(), &recorded));
        }

        let reduction = self.reduction(root)?;
        let room = tape.filter(|_| self.live[root.0 as usize]).map(|tape| &tape.room);
        tch::no_grad(|| reduction.forward(self.graph, room))?;
        let result = reduction.result.shallow_clone();
        if let Some(tape) = tape {
            tape.sum_within_replica(&result);
            tape.record(root, reduction);
        }
        Ok(Value::num(axes.clone(), &result.set_requires_grad(self.live[root.0 as usize])))
    }

    /// The distributions below an `Op::Vocabulary`.
    pub(super) fn distributions(&self, id: ExprRef) -> Option<&Rc<Distributions>> {
        let expr = self.graph.expr(id);
        match expr.op {
            Op::Value(value) => self.env.distributions.get(&value),
            _ => self.distributions(*expr.args.first()?),
        }
    }

    /// Collects the inputs of the reduction `root`, and chooses this rank's tokens. Computes no logits yet.
    fn reduction(&self, root: ExprRef) -> Result<VocabularyReduction> {
        let axes = &self.graph.expr(root).ty.axes;
        let tokens = numel(axes, &self.shapes)?;

        // Walks down from the reduction to the forward passes, and to the operands that already have values.
        let mut parts = BTreeSet::new();
        let mut operands = BTreeMap::new();
        let mut sources = BTreeMap::new();
        let mut pending = vec![root];
        while let Some(id) = pending.pop() {
            let expr = self.graph.expr(id);
            if let Some(value) = &self.memo[id.0 as usize] {
                let value = align(value, axes, &self.shapes)?;
                let tensor = match value.data {
                    Data::Bool(flags) => flags,
                    _ => value.tensor()?,
                };
                operands.insert(id, tensor);
            } else if let (Op::Vocabulary(_), Some(distributions)) = (&expr.op, self.distributions(id)) {
                let addresses = self.value(expr.args[0]).tensor()?.to_kind(Kind::Int64);
                sources.insert(id, (distributions, Vec::<i64>::try_from(addresses)?));
            } else if parts.insert(id) {
                pending.extend(&expr.args);
            }
        }

        // The ranks of a replica divide the tokens that every source has computed.
        let computed = |token: &i64| sources.values().all(|(_, addresses)| addresses[*token as usize] > 0);
        let computed: Vec<i64> = (0..tokens as i64).filter(computed).collect();
        let (rank, ranks) = self.env.tape.as_ref().map_or((0, 1), |tape| tape.place_in_replica());
        let local_tokens = &computed[part(computed.len(), ranks, rank)];

        let heads = sources.values().filter_map(|(distributions, _)| distributions.head.as_ref());
        let tiling = heads.min_by_key(|head| head.size()[0]).map_or(Tiling::on_host(), Tiling::for_head);

        let has_logits = sources.values().all(|(distributions, _)| distributions.head.is_some());
        let has_kernel = tiling.device == Device::Cpu && tiling.kind == Kind::Float && FastPath::Logp.is_enabled();
        let steps = fused_formula::steps(self.graph, &parts, sources.keys().copied(), operands.keys().copied());

        let source = |(id, (distributions, addresses)): (&ExprRef, &(&Rc<Distributions>, Vec<i64>))| {
            let rows = Vec::from_iter(local_tokens.iter().map(|token| addresses[*token as usize] - 1));
            let rows = Tensor::from_slice(&rows).to_device(distributions.states.device());
            (*id, Source { distributions: Rc::clone(distributions), rows })
        };
        let sources = sources.iter().map(source).collect();

        let local_tokens = Tensor::from_slice(local_tokens);
        let operand = |(id, full): (ExprRef, Tensor)| {
            let kind = match full.kind() {
                Kind::Bool => Kind::Bool,
                _ => tiling.kind,
            };
            let local = full.detach().index_select(0, &local_tokens).to_kind(kind).to_device(tiling.device);
            (id, Operand { full, local })
        };

        Ok(VocabularyReduction {
            parts,
            sources,
            operands: operands.into_iter().map(operand).collect(),
            local_tokens,
            tiling,
            steps: steps.filter(|_| has_logits && has_kernel),
            kept: RefCell::default(),
            result: Tensor::zeros([tokens as i64], (Kind::Double, Device::Cpu)),
        })
    }
}

impl VocabularyReduction {
    /// Fills the result at this rank's tokens. `room` is the number of logits whose gradients may still be kept.
    fn forward(&self, graph: &Graph, room: Option<&Cell<i64>>) -> Result<()> {
        let local = Tensor::empty(self.local_tokens.size(), (self.tiling.kind, self.tiling.device));
        let trained = self.sources.values().filter(|source| source.is_trained()).count() as i64;
        for tokens in self.chunk_tokens() {
            let Some(steps) = &self.steps else {
                let chunk = self.chunk(tokens);
                for slice in self.slices(&chunk) {
                    rows(&local, &slice).copy_(&self.reduce_slice(
                        graph,
                        &chunk,
                        &slice,
                        &self.leaves(&chunk, &slice),
                    )?);
                }
                continue;
            };

            let size = (tokens.end - tokens.start) * self.tiling.vocabulary * trained;
            let room = room.filter(|room| room.get() >= size);
            let sums = self.fused(steps, &tokens, if room.is_some() { Wanted::Gradients } else { Wanted::Values });
            rows(&local, &tokens).copy_(&sums.values);
            if let Some(room) = room {
                room.update(|room| room - size);
                self.kept.borrow_mut().insert(tokens.start, sums);
            }
        }
        self.result.shallow_clone().copy_(&self.scattered(&local));
        Ok(())
    }

    /// Values at this rank's tokens as f64 `[tokens]` on the host, with 0 at the others.
    fn scattered(&self, local: &Tensor) -> Tensor {
        let local = local.to_device(Device::Cpu).to_kind(Kind::Double);
        self.result.zeros_like().index_copy_(0, &self.local_tokens, &local)
    }

    /// The tokens of each chunk.
    fn chunk_tokens(&self) -> impl Iterator<Item = Range<i64>> {
        let count = self.local_tokens.size()[0];
        let size = self.tiling.chunk;
        (0..count).step_by(size as usize).map(move |start| start..count.min(start + size))
    }

    fn chunk(&self, tokens: Range<i64>) -> Chunk {
        let sources = self.sources.iter().map(|(id, source)| (*id, ChunkOutputs::of(source, &tokens, &self.tiling)));
        Chunk { sources: sources.collect(), tokens }
    }

    /// Runs the fused kernel on a chunk.
    fn fused(&self, steps: &[Step], tokens: &Range<i64>, wanted: Wanted) -> Sums {
        let logits = self.sources.values().map(|source| Logits {
            values: ChunkOutputs::of(source, tokens, &self.tiling).logits,
            transform: LogitTransform { cap: source.distributions.cap, temperature: source.distributions.temperature },
            has_gradient: wanted == Wanted::Gradients && source.is_trained(),
        });
        let scalars = self.operands.values().map(|Operand { full, local }| Scalars {
            values: rows(local, tokens).to_kind(Kind::Float),
            has_gradient: wanted == Wanted::Gradients && full.requires_grad(),
        });
        divergence::sum(steps, logits.collect(), &Vec::from_iter(scalars))
    }

    fn slices(&self, chunk: &Chunk) -> impl Iterator<Item = Range<i64>> + use<> {
        let slice = self.tiling.slice;
        let end = chunk.tokens.end;
        let starts = chunk.tokens.clone().step_by(slice as usize);
        starts.map(move |start| start..end.min(start + slice))
    }

    /// Logits `[len, vocabulary]` and operands `[len]` of a slice.
    fn leaves(&self, chunk: &Chunk, slice: &Range<i64>) -> BTreeMap<ExprRef, Tensor> {
        let sources = chunk.sources.iter().map(|(id, ChunkOutputs { logits, .. })| {
            let leaf = chunk.rows(logits, slice).to_kind(self.tiling.kind).detach();
            (*id, leaf.set_requires_grad(self.sources[id].is_trained()))
        });
        let operands = self.operands.iter().map(|(id, Operand { full, local })| {
            (*id, rows(local, slice).detach().set_requires_grad(full.requires_grad()))
        });
        sources.chain(operands).collect()
    }

    /// The reduction of one slice, `[len]`.
    fn reduce_slice(
        &self,
        graph: &Graph,
        chunk: &Chunk,
        slice: &Range<i64>,
        leaves: &BTreeMap<ExprRef, Tensor>,
    ) -> Result<Tensor> {
        let full = |tensor| Value::new(AXES.into(), Data::Num(tensor));
        let mut values = BTreeMap::new();
        let mut shapes = Shapes::default();
        shapes.set(VOCABULARY_AXIS, self.tiling.vocabulary as usize);
        for (id, leaf) in leaves {
            shapes.set(TOKEN_AXIS, leaf.size()[0] as usize);
            let value = match (self.sources.get(id), leaf.kind()) {
                (Some(source), _) => full(source.distributions.logp(leaf)),
                (None, Kind::Bool) => Value::new(vec![TOKEN_AXIS], Data::Bool(leaf.shallow_clone())),
                (None, _) => Value::new(vec![TOKEN_AXIS], Data::Num(leaf.shallow_clone())),
            };
            values.insert(*id, value);
        }

        for id in &self.parts {
            let expr = graph.expr(*id);
            let args: Vec<&Value> = expr.args.iter().map(|arg| &values[arg]).collect();
            let value = match expr.op {
                Op::OverVocabulary(op, _) => {
                    let x = args[0].tensor()?;
                    return Ok(match op {
                        Reduce::Max => x.amax(1, false),
                        Reduce::Min => x.amin(1, false),
                        Reduce::Mean => x.mean_dim(1, false, None),
                        Reduce::Sum => x.sum_dim_intlist(1, false, None),
                        _ => return Err(Fault::internal(format!("{op:?} is not evaluated over the vocabulary"))),
                    });
                }
                // Stored distributions have their tokens in order.
                Op::Likeliest(axis) if self.sources[&expr.args[1]].distributions.head.is_none() => {
                    let k = graph.most(axis).unwrap_or(1);
                    shapes.set(VOCABULARY_AXIS, k);
                    let ids = chunk.rows(&chunk.sources[&expr.args[1]].hidden, slice).narrow(1, 0, k as i64);
                    let logp = args[0].tensor()?;
                    full(if expr.args[0] == expr.args[1] {
                        logp.narrow(1, 0, k as i64)
                    } else {
                        logp.gather(1, &ids, false)
                    })
                }
                Op::Likeliest(axis) => {
                    let k = graph.most(axis).unwrap_or(1).min(self.tiling.vocabulary as usize);
                    shapes.set(VOCABULARY_AXIS, k);
                    let (_, likeliest) = args[1].tensor()?.topk(k as i64, 1, true, true);
                    full(args[0].tensor()?.gather(1, &likeliest, false))
                }
                Op::Stop => full(args[0].tensor()?.detach()),
                _ => elementwise::apply(&expr.op, &args, &AXES, &shapes)?,
            };
            values.insert(*id, value);

            // Frees the tensors that no later part reads.
            values.retain(|operand, _| {
                self.parts.range(*id..).skip(1).any(|later| graph.expr(*later).args.contains(operand))
            });
        }
        Err(Fault::internal("the expression does not reduce the vocabulary axis"))
    }

    /// Propagates `grad`, the gradient at the result, through each chunk. Accumulates into the
    /// gradients of the trained sources' hidden states, and into `d_head`. Returns each operand that requires a
    /// gradient, with this rank's share of that gradient.
    pub(super) fn backward(
        &self,
        graph: &Graph,
        grad: &Tensor,
        d_head: Option<&Tensor>,
    ) -> Result<Vec<(&Tensor, Tensor)>> {
        let Tiling { kind, device, .. } = self.tiling;
        let grad = grad.index_select(0, &self.local_tokens).to_kind(kind).to_device(device);
        let live = self.operands.iter().filter(|(_, operand)| operand.full.requires_grad());
        let d_operands: BTreeMap<_, _> = live.map(|(id, _)| (*id, grad.zeros_like())).collect();

        for tokens in self.chunk_tokens() {
            let gradients = match &self.steps {
                Some(steps) => self.fused_gradients(steps, &tokens, &grad),
                None => self.autograd_gradients(graph, &self.chunk(tokens.clone()), &grad)?,
            };
            for (id, gradient) in &gradients.operands {
                rows(&d_operands[id], &tokens).copy_(gradient);
            }

            // The backward pass through the LM head.
            for (id, d_logits) in &gradients.logits {
                let source = &self.sources[id];
                if let (Some(grad), Some(head)) = (&source.distributions.grad, &source.distributions.head) {
                    let d_hidden = times(d_logits, &self.tiling.unpadded(head));
                    let _ = grad.shallow_clone().index_add_(0, &rows(&source.rows, &tokens), &d_hidden);
                }
                if let Some(d_head) = d_head {
                    linear_backward(&source.states(&tokens), d_logits, &mut self.tiling.unpadded(d_head));
                }
            }
        }

        let on_host = |(id, local)| (&self.operands[&id].full, self.scattered(&local));
        Ok(d_operands.into_iter().map(on_host).collect())
    }

    /// The gradients of a chunk by the fused kernel, given `grad` at all tokens of this rank.
    fn fused_gradients(&self, steps: &[Step], tokens: &Range<i64>, grad: &Tensor) -> ChunkGradients {
        let kept = self.kept.borrow_mut().remove(&tokens.start);
        let Sums { d_logits, d_scalars, .. } = kept.unwrap_or_else(|| self.fused(steps, tokens, Wanted::Gradients));

        let grad = rows(grad, tokens);
        let logits = self.sources.iter().zip(d_logits).filter_map(|((id, source), d_logits)| {
            let mut d_logits = d_logits?;
            d_logits *= grad.unsqueeze(1);
            Some((*id, d_logits.to_kind(source.distributions.states.kind())))
        });
        let operands = self.operands.keys().zip(d_scalars).filter_map(|(id, d_scalar)| Some((*id, d_scalar? * &grad)));
        ChunkGradients { logits: logits.collect(), operands: operands.collect() }
    }

    /// The gradients of a chunk by libtorch's autograd, given `grad` at all tokens of this rank.
    fn autograd_gradients(&self, graph: &Graph, chunk: &Chunk, grad: &Tensor) -> Result<ChunkGradients> {
        let logits = self.sources.iter().filter(|(_, source)| source.is_trained()).map(|(id, source)| {
            let options = (source.distributions.states.kind(), self.tiling.device);
            (*id, Tensor::zeros(chunk.sources[id].logits.size(), options))
        });
        let live = self.operands.iter().filter(|(_, operand)| operand.full.requires_grad());
        let operands = live.map(|(id, _)| (*id, rows(grad, &chunk.tokens).zeros_like()));
        let gradients = ChunkGradients { logits: logits.collect(), operands: operands.collect() };

        for slice in self.slices(chunk) {
            let leaves = self.leaves(chunk, &slice);
            let reduced = self.reduce_slice(graph, chunk, &slice, &leaves)?;
            if !reduced.requires_grad() {
                break;
            }
            (rows(grad, &slice) * reduced).sum(None).f_backward()?;

            for (id, gradient) in gradients.operands.iter().chain(&gradients.logits) {
                if leaves[id].grad().defined() {
                    chunk.rows(gradient, &slice).copy_(&leaves[id].grad());
                }
            }
        }
        Ok(gradients)
    }
}

impl Chunk {
    /// A slice of a tensor over this chunk's tokens.
    fn rows(&self, tensor: &Tensor, slice: &Range<i64>) -> Tensor {
        tensor.narrow(0, slice.start - self.tokens.start, slice.end - slice.start)
    }
}

fn rows(tensor: &Tensor, slice: &Range<i64>) -> Tensor {
    tensor.narrow(0, slice.start, slice.end - slice.start)
}
