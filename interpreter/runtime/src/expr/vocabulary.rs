//! Chunked reductions over the vocabulary, such as a full KL, without materialising all logits.
//!
//! A forward pass leaves hidden states and its LM head. A reduction computes the logits of one chunk of tokens, evaluates
//! its formula on them, and keeps one value per token. That value is a leaf of the loss; once its gradient is
//! known, each chunk is recomputed and differentiated. Tokens are sharded over the ranks of an update.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::{Combine, Group};
use rlhf_lang::graph::{AxisId, ExprRef, Forward, Graph, Op, Reduce, ValueId};
use rlhf_plan::layout::part;
use tch::{Device, Kind, Tensor};

use super::{Env, Evaluation, elementwise};
use crate::fault::{Fault, Result};
use crate::model::{Config, linear_backward, logits, times, unwind_if_lost};
use crate::sizes::SIZES;
use crate::value::{Data, Shapes, Value, align, arange, numel};

/// The axes within a chunk: its tokens and the vocabulary.
const AXES: [AxisId; 2] = [AxisId(0), AxisId(1)];

/// The next-token distributions of a forward pass.
#[derive(Debug)]
pub struct Distributions {
    /// `[tokens, hidden]`, on the host, f32 at least.
    pub states: Tensor,
    /// LM head, `[vocabulary, hidden]`.
    pub head: Tensor,
    /// Logit soft-capping: x becomes cap · tanh(x / cap).
    pub cap: Option<f64>,
    pub temperature: f64,
    /// Accumulator for this rank's share of the gradient of `states`; set if the model is trained.
    pub grad: Option<Tensor>,
}

impl Distributions {
    /// Distributions without a gradient. The tensors may be flat.
    pub fn new(states: &Tensor, head: &Tensor, config: &Config, forward: &Forward) -> Self {
        let rows = |flat: &Tensor| {
            flat.reshape([(flat.numel() / config.hidden) as i64, config.hidden as i64])
        };
        Distributions {
            states: rows(states),
            head: rows(head),
            cap: config.logit_cap,
            temperature: forward.temperature,
            grad: None,
        }
    }

    fn hidden(&self, rows: &Tensor) -> Tensor {
        self.states
            .index_select(0, rows)
            .to_kind(self.head.kind())
            .to_device(self.head.device())
    }

    fn logp(&self, logits: &Tensor) -> Tensor {
        let softcapped = self
            .cap
            .map_or(logits.shallow_clone(), |cap| (logits / cap).tanh() * cap);
        let scaled = if self.temperature == 1.0 {
            softcapped
        } else {
            softcapped / self.temperature
        };
        scaled.log_softmax(1, None)
    }
}

impl Env {
    /// Stores distributions. Their value is each token's row in the hidden states, so selections and minibatches apply to it.
    pub fn insert_distributions(
        &mut self,
        graph: &Graph,
        id: ValueId,
        of: Distributions,
    ) -> Result<()> {
        let (axes, rows) = (&graph.value(id).ty.axes, of.states.size()[0] as usize);
        let value = Value::num(axes.clone(), &arange(rows)?);
        self.values.insert(id, value);
        self.distributions.insert(id, Rc::new(of));
        Ok(())
    }
}

/// The reductions of one update, which all its ranks evaluate in the same order.
#[derive(Debug)]
pub struct VocabularyTape {
    ranks: Arc<dyn Group>,
    reductions: RefCell<BTreeMap<ExprRef, VocabularyReduction>>,
}

impl VocabularyTape {
    pub fn new(ranks: Arc<dyn Group>) -> VocabularyTape {
        VocabularyTape {
            ranks,
            reductions: RefCell::default(),
        }
    }

    /// Adds this rank's share to the gradients of hidden states and of the LM head. Returns a surrogate with the gradient of
    /// `loss` for all other leaves, through the reductions too.
    pub fn backward(
        &self,
        graph: &Graph,
        mut loss: Tensor,
        d_head: Option<&Tensor>,
    ) -> Result<Tensor> {
        // In reverse, since a reduction may read an earlier one.
        for reduction in self
            .reductions
            .borrow()
            .values()
            .rev()
            .filter(|r| r.result.requires_grad())
        {
            // Keeps a reduction that only a metric reads in the autograd graph.
            let with = &loss + reduction.result.sum(None) * 0.0;
            let grad =
                Tensor::f_run_backward(&[with], &[&reduction.result], true, false)?.remove(0);
            if grad.any().int64_value(&[]) == 0 {
                continue;
            }
            for (operand, grad) in reduction.backward(graph, &grad, d_head)? {
                self.sum(&grad);
                loss = &loss + (operand * grad).sum(None);
            }
        }
        Ok(loss)
    }

    /// All-reduces the ranks' shares in place.
    pub fn sum(&self, tensor: &Tensor) {
        if self.ranks.members().len() > 1 && tensor.numel() > 0 {
            unwind_if_lost(self.ranks.all_reduce(tensor, Combine::Sum));
        }
    }
}

#[derive(Debug)]
struct VocabularyReduction {
    /// Expressions with the vocabulary axis, operands first, and last the reduction itself.
    parts: BTreeSet<ExprRef>,
    /// The forward passes read, with each token's row of hidden states.
    sources: BTreeMap<ExprRef, (Rc<Distributions>, Tensor)>,
    /// Operands without the vocabulary axis, `[tokens]`.
    operands: BTreeMap<ExprRef, Tensor>,
    /// The tokens that this rank computes.
    own: std::ops::Range<usize>,
    /// f64 `[tokens]`
    result: Tensor,
}

impl Evaluation<'_> {
    pub(super) fn over_vocabulary(&self, root: ExprRef) -> Result<Value> {
        let (axes, tape) = (&self.graph.expr(root).ty.axes, self.env.tape.as_ref());
        if let Some(tape) = tape
            && let Some(known) = tape.reductions.borrow().get(&root)
        {
            return Ok(Value::num(axes.clone(), &known.result));
        }
        let reduction = self.reduction(root)?;
        for (start, len) in reduction.chunks() {
            let tensor =
                tch::no_grad(|| reduction.of_chunk(self.graph, &reduction.leaves(start, len)))?;
            reduction.result.narrow(0, start, len).copy_(&tensor);
        }
        let result = reduction.result.shallow_clone();
        if let Some(tape) = tape {
            tape.sum(&result);
            tape.reductions.borrow_mut().insert(root, reduction);
        }
        Ok(Value::num(
            axes.clone(),
            &result.set_requires_grad(self.live[root.0 as usize]),
        ))
    }

    /// The distributions below an `Op::Vocabulary`.
    pub(super) fn distributions(&self, e: ExprRef) -> Option<&Rc<Distributions>> {
        let expr = self.graph.expr(e);
        match expr.op {
            Op::Value(id) => self.env.distributions.get(&id),
            _ => self.distributions(*expr.args.first()?),
        }
    }

    fn reduction(&self, root: ExprRef) -> Result<VocabularyReduction> {
        let axes = &self.graph.expr(root).ty.axes;
        let tokens = numel(axes, &self.shapes)?;
        let mut found = VocabularyReduction {
            parts: BTreeSet::new(),
            sources: BTreeMap::new(),
            operands: BTreeMap::new(),
            own: self.env.tape.as_ref().map_or(0..tokens, |tape| {
                part(tokens, tape.ranks.members().len(), tape.ranks.place())
            }),
            result: Tensor::zeros([tokens as i64], (Kind::Double, Device::Cpu)),
        };
        let mut open = vec![root];
        while let Some(e) = open.pop() {
            let expr = self.graph.expr(e);
            if let Some(value) = &self.memo[e.0 as usize] {
                let value = align(value, axes, &self.shapes)?;
                let tensor = match value.data {
                    Data::Bool(flags) => flags,
                    _ => value.tensor()?,
                };
                found.operands.insert(e, tensor);
            } else if let (Op::Vocabulary(_), Some(of)) = (&expr.op, self.distributions(e)) {
                let rows = self.value(expr.args[0]).tensor()?.to_kind(Kind::Int64);
                found.sources.insert(e, (of.clone(), rows));
            } else if found.parts.insert(e) {
                open.extend(&expr.args);
            }
        }
        Ok(found)
    }
}

impl VocabularyReduction {
    /// The pass with the smallest LM head. Models of one tokenizer differ only in padding rows, which are left out.
    fn shortest(&self) -> &Distributions {
        self.sources
            .values()
            .map(|(of, _)| of)
            .min_by_key(|of| of.head.size()[0])
            .expect("the vocabulary comes from a pass")
    }

    /// A pass's LM head without its padding rows.
    fn unpadded(&self, head: &Tensor) -> Tensor {
        head.narrow(0, 0, self.width())
    }

    fn width(&self) -> i64 {
        self.shortest().head.size()[0]
    }

    /// Start and length of each chunk of this rank's tokens.
    fn chunks(&self) -> impl Iterator<Item = (i64, i64)> {
        // A formula and its gradient hold about a dozen chunks, so on a CPU they are smaller than the head's. A GPU needs more
        // rows to be busy.
        let most = match self.shortest().head.device() {
            Device::Cpu => SIZES.head_logits / 8,
            _ => SIZES.head_logits,
        };
        let rows = (most / self.width()).max(1) as usize;
        self.own
            .clone()
            .step_by(rows)
            .map(move |start| (start as i64, rows.min(self.own.end - start) as i64))
    }

    /// Logits `[len, vocabulary]` and operands `[len]` of a chunk.
    fn leaves(&self, start: i64, len: i64) -> BTreeMap<ExprRef, Tensor> {
        let (kind, device) = (self.shortest().states.kind(), self.shortest().head.device());
        let sources = self.sources.iter().map(|(e, (of, rows))| {
            let hidden = of.hidden(&rows.narrow(0, start, len));
            let logits = logits(&hidden, &self.unpadded(&of.head)).to_kind(kind);
            (*e, logits.set_requires_grad(of.grad.is_some()))
        });
        let operands = self.operands.iter().map(|(e, all)| {
            let own = all.detach().narrow(0, start, len).to_device(device);
            match own.kind() {
                Kind::Bool => (*e, own),
                _ => (*e, own.to_kind(kind).set_requires_grad(all.requires_grad())),
            }
        });
        sources.chain(operands).collect()
    }

    /// The reduction of one chunk, `[len]`.
    fn of_chunk(&self, graph: &Graph, leaves: &BTreeMap<ExprRef, Tensor>) -> Result<Tensor> {
        let wide = |tensor| Value::new(AXES.into(), Data::Num(tensor));
        let (mut values, mut shapes) = (BTreeMap::new(), Shapes::default());
        shapes.set(AXES[1], self.width() as usize);
        for (e, leaf) in leaves {
            shapes.set(AXES[0], leaf.size()[0] as usize);
            let value = match (self.sources.get(e), leaf.kind()) {
                (Some((of, _)), _) => wide(of.logp(leaf)),
                (None, Kind::Bool) => Value::new(vec![AXES[0]], Data::Bool(leaf.shallow_clone())),
                (None, _) => Value::new(vec![AXES[0]], Data::Num(leaf.shallow_clone())),
            };
            values.insert(*e, value);
        }
        for e in &self.parts {
            let expr = graph.expr(*e);
            let args: Vec<&Value> = expr.args.iter().map(|arg| &values[arg]).collect();
            let value = match expr.op {
                Op::OverVocabulary(op, _) => {
                    let x = args[0].tensor()?;
                    return Ok(match op {
                        Reduce::Max => x.amax(1, false),
                        Reduce::Min => x.amin(1, false),
                        Reduce::Mean => x.mean_dim(1, false, None),
                        _ => x.sum_dim_intlist(1, false, None),
                    });
                }
                Op::Likeliest(axis) => {
                    let k = graph.most(axis).unwrap_or(1).min(self.width() as usize);
                    shapes.set(AXES[1], k);
                    let (_, likeliest) = args[1].tensor()?.topk(k as i64, 1, true, true);
                    wide(args[0].tensor()?.gather(1, &likeliest, false))
                }
                Op::Stop => wide(args[0].tensor()?.detach()),
                _ => elementwise::apply(&expr.op, &args, &AXES, &shapes)?,
            };
            values.insert(*e, value);
            values.retain(|done, _| {
                self.parts
                    .range(*e..)
                    .skip(1)
                    .any(|later| graph.expr(*later).args.contains(done))
            });
        }
        Err(Fault::new("the vocabulary is not reduced"))
    }

    /// Returns each operand that requires a gradient, with this rank's share of it.
    fn backward(
        &self,
        graph: &Graph,
        grad: &Tensor,
        d_head: Option<&Tensor>,
    ) -> Result<Vec<(&Tensor, Tensor)>> {
        let live = self.operands.iter().filter(|(_, all)| all.requires_grad());
        let operands: BTreeMap<_, _> = live.map(|(e, all)| (e, (all, grad.zeros_like()))).collect();
        for (start, len) in self.chunks() {
            let leaves = self.leaves(start, len);
            let tensor = self.of_chunk(graph, &leaves)?;
            if !tensor.requires_grad() {
                break;
            }
            (grad.narrow(0, start, len).to_device(tensor.device()) * tensor)
                .sum(None)
                .f_backward()?;
            for (e, gradient) in leaves
                .iter()
                .map(|(e, leaf)| (e, leaf.grad()))
                .filter(|(_, gradient)| gradient.defined())
            {
                if let Some((_, all)) = operands.get(e) {
                    all.narrow(0, start, len).copy_(&gradient);
                }
                if let Some((of, rows)) = self.sources.get(e)
                    && let Some(d_states) = &of.grad
                {
                    let rows = rows.narrow(0, start, len);
                    let d_logits = gradient.to_kind(of.head.kind());
                    let d_hidden = times(&d_logits, &self.unpadded(&of.head));
                    let d_hidden = d_hidden.to_device(Device::Cpu).to_kind(d_states.kind());
                    let _ = d_states.shallow_clone().index_add_(0, &rows, &d_hidden);
                    if let Some(d_head) = d_head {
                        linear_backward(&of.hidden(&rows), &d_logits, &mut self.unpadded(d_head));
                    }
                }
            }
        }
        Ok(operands.into_values().collect())
    }
}
