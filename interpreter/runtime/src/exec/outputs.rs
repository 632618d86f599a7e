//! The numbers of a pass by what the program calls them, whatever head the model has.

use rlhf_kernels::cuda::nvtx;
use rlhf_lang::graph::{Forward, ForwardOutput, Graph, ValueId};
use tch::{Device, Kind, Tensor};

use crate::batch::TokenBatch;
use crate::fault::Result;
use crate::model::{LivePass, Model, Packed, RouterStats, ScalarPass, ScalarValues, ValuedStates};
use crate::value::{Shapes, Value, storage};

/// Numbers by output: one a response token, or one a response.
#[derive(Debug, Default)]
pub struct Numbers(Vec<(ForwardOutput, Tensor)>);

impl Numbers {
    /// Those of an output, where it was asked for.
    pub fn get(&self, output: ForwardOutput) -> Option<&Tensor> {
        let found = self.0.iter().find(|(o, _)| *o == output);
        found.map(|(_, numbers)| numbers)
    }

    /// How many tokens and responses have a number, over all outputs.
    pub fn count(&self) -> usize {
        self.0
            .iter()
            .map(|(_, numbers)| numbers.size()[0] as usize)
            .sum()
    }

    /// Those of some responses.
    pub fn select(&self, places: &Places) -> Result<Numbers> {
        let part = |(output, numbers): &(ForwardOutput, Tensor)| {
            Ok((*output, places.among_these(*output, numbers)?))
        };
        Ok(Numbers(self.0.iter().map(part).collect::<Result<_>>()?))
    }

    /// Each output's numbers as something else.
    pub fn map(
        &self,
        mut f: impl FnMut(ForwardOutput, &Tensor) -> Result<Tensor>,
    ) -> Result<Numbers> {
        let each = self.0.iter();
        let each = each.map(|(output, numbers)| Ok((*output, f(*output, numbers)?)));
        Ok(Numbers(each.collect::<Result<_>>()?))
    }

    /// The numbers of several parts of a pass, one after another.
    pub fn joined(parts: &[Numbers], model: &Model, forward: &Forward) -> Result<Numbers> {
        none(model, forward).map(|output, none| {
            let of = parts.iter().filter_map(|part| part.get(output));
            let of: Vec<&Tensor> = of.collect();
            if of.is_empty() {
                Ok(none.shallow_clone())
            } else {
                Ok(Tensor::f_cat(&of, 0)?)
            }
        })
    }

    /// These and hidden states `[tokens, hidden]`, if the pass is asked for distributions.
    fn with_states(mut self, forward: &Forward, states: impl FnOnce() -> Tensor) -> Numbers {
        self.0
            .extend(distribution(forward).map(|_| (ForwardOutput::Distribution, states())));
        self
    }

    fn of_values(values: &ScalarValues, outputs: &[ForwardOutput]) -> Numbers {
        let of = |output| {
            if per_token(output) {
                (output, values.before.shallow_clone())
            } else {
                (output, values.after.shallow_clone())
            }
        };
        Numbers(outputs.iter().copied().map(of).collect())
    }

    fn of_scores(logp: Tensor, entropy: Option<Tensor>) -> Numbers {
        let entropy = entropy.map(|numbers| (ForwardOutput::Entropy, numbers));
        let logp = (ForwardOutput::Logp, logp);
        Numbers([Some(logp), entropy].into_iter().flatten().collect())
    }
}

/// Numbers of a pass as a value over the axes that the program gives it. Gradient tracking is kept.
pub fn value(graph: &Graph, id: ValueId, numbers: &Tensor, shapes: &Shapes) -> Result<Value> {
    let axes = graph.value(id).ty.axes.clone();
    let sizes = storage(&axes, shapes)?;
    Ok(Value::num(axes, &numbers.f_reshape(sizes)?))
}

/// The value of a pass that stands for its distributions, if it is asked for them.
pub fn distribution(forward: &Forward) -> Option<ValueId> {
    Some(
        forward
            .outputs
            .iter()
            .find(|(output, _)| *output == ForwardOutput::Distribution)?
            .1,
    )
}

/// The numbers of a pass over no rows.
pub fn none(model: &Model, forward: &Forward) -> Numbers {
    let empty = || Tensor::zeros([0], (model.dtype().wide().kind(), Device::Cpu));
    match Head::of(forward) {
        Head::Language { entropy } => Numbers::of_scores(empty(), entropy.then(empty))
            .with_states(forward, || model.states(None, 0)),
        Head::Scalar(_) => Numbers(outputs(forward).into_iter().map(|o| (o, empty())).collect()),
    }
}

/// Whether an output has a number for each response token rather than one a response.
pub fn per_token(output: ForwardOutput) -> bool {
    match output {
        ForwardOutput::Logp
        | ForwardOutput::Entropy
        | ForwardOutput::Value
        | ForwardOutput::Distribution => true,
        ForwardOutput::End | ForwardOutput::Score => false,
    }
}

/// Whether a pass gives a number for every response, also for one without tokens.
pub fn has_output_per_response(forward: &Forward) -> bool {
    forward
        .outputs
        .iter()
        .any(|(output, _)| !per_token(*output))
}

/// Runs the pass, keeping nothing for a gradient.
pub fn score(model: &Model, rows: &TokenBatch, forward: &Forward) -> Numbers {
    match Head::of(forward) {
        Head::Language { entropy } if distribution(forward).is_some() => {
            let (scores, states) = model.score_with_states(rows, forward.temperature, entropy);
            Numbers::of_scores(scores.logp, scores.entropy).with_states(forward, || states)
        }
        Head::Language { entropy } => {
            let scores = model.score(rows, forward.temperature, entropy);
            Numbers::of_scores(scores.logp, scores.entropy)
        }
        Head::Scalar(states) => Numbers::of_values(&model.values(rows, states), &outputs(forward)),
    }
}

/// Counts where the tokens of the pass go among experts.
pub fn count(model: &Model, rows: &TokenBatch, forward: &Forward, router_stats: &mut RouterStats) {
    match Head::of(forward) {
        Head::Language { .. } => model.count_routing(rows, Packed::rows, router_stats),
        Head::Scalar(states) => model.count_routing(
            rows,
            |rows, sharing| states.packed(rows, sharing),
            router_stats,
        ),
    }
}

/// A pass whose numbers can be differentiated.
#[derive(Debug)]
pub enum Live {
    /// Through a language head.
    Language(LivePass),
    /// Through a scalar head, for these outputs.
    Scalar(ScalarPass, Vec<ForwardOutput>),
}

impl Live {
    /// Runs the pass. For `repeated`, see [`Packed::repeated`].
    pub fn forward(model: &Model, rows: &TokenBatch, repeated: usize, forward: &Forward) -> Live {
        let _range = nvtx::range("forward pass");
        let marked = |packed| Packed { repeated, ..packed };
        match Head::of(forward) {
            Head::Language { entropy } => {
                let packed = marked(Packed::rows(rows, model.sharing()));
                Live::Language(LivePass::of_packed(
                    model,
                    packed,
                    forward.temperature,
                    entropy,
                ))
            }
            Head::Scalar(states) => {
                let packed = marked(states.packed(rows, model.sharing()));
                Live::Scalar(
                    ScalarPass::of_packed(model, rows, packed, states),
                    outputs(forward),
                )
            }
        }
    }

    /// Routing of its tokens; none without tokens.
    pub fn router_stats(&self) -> Option<&RouterStats> {
        match self {
            Live::Language(pass) => pass.router_stats(),
            Live::Scalar(pass, _) => pass.router_stats(),
        }
    }

    /// This pass as one of several whose tokens go where `whole` says; as the only one without it.
    pub fn part_of(self, whole: Option<&RouterStats>) -> Live {
        match (self, whole) {
            (Live::Language(pass), Some(whole)) => Live::Language(pass.part_of(whole)),
            (Live::Scalar(pass, outputs), Some(whole)) => {
                Live::Scalar(pass.part_of(whole), outputs)
            }
            (live, None) => live,
        }
    }

    /// Its numbers.
    pub fn numbers(&self, model: &Model, forward: &Forward) -> Numbers {
        match self {
            Live::Language(pass) => Numbers::of_scores(pass.logp(), pass.entropy())
                .with_states(forward, || pass.states(model)),
            Live::Scalar(pass, outputs) => Numbers::of_values(&pass.values(), outputs),
        }
    }

    /// Adds to the gradient of `model`, given `slope`: d loss / d numbers of an output, where the loss
    /// has one.
    pub fn backward(self, model: &mut Model, slope: impl Fn(ForwardOutput) -> Option<Tensor>) {
        let _range = nvtx::range("backward pass");
        match self {
            Live::Language(pass) => {
                let d_logp = slope(ForwardOutput::Logp).unwrap_or_else(|| pass.logp().zeros_like());
                let d_entropy = slope(ForwardOutput::Entropy);
                pass.with_state_gradient(slope(ForwardOutput::Distribution))
                    .backward(model, &d_logp, d_entropy.as_ref());
            }
            Live::Scalar(pass, outputs) => {
                let mut grads = pass.values();
                grads.before = grads.before.zeros_like();
                grads.after = grads.after.zeros_like();
                for output in outputs {
                    let Some(d) = slope(output) else {
                        continue;
                    };
                    if per_token(output) {
                        grads.before += d
                    } else {
                        grads.after += d
                    }
                }
                pass.backward(model, &grads);
            }
        }
    }
}

/// What a pass runs through. A model has one head, so its outputs agree.
enum Head {
    Language { entropy: bool },
    Scalar(ValuedStates),
}

impl Head {
    fn of(forward: &Forward) -> Head {
        let asked = |output| forward.outputs.iter().any(|(o, _)| *o == output);
        let after = asked(ForwardOutput::End) || asked(ForwardOutput::Score);
        match (asked(ForwardOutput::Value), after) {
            (false, false) => Head::Language {
                entropy: asked(ForwardOutput::Entropy),
            },
            (true, false) => Head::Scalar(ValuedStates::Before),
            (false, true) => Head::Scalar(ValuedStates::After),
            (true, true) => Head::Scalar(ValuedStates::All),
        }
    }
}

/// Whether two passes ask one head for the same.
pub fn same_head(a: &Forward, b: &Forward) -> bool {
    a.temperature == b.temperature && outputs(a) == outputs(b)
}

/// What a pass is asked for.
pub fn outputs(forward: &Forward) -> Vec<ForwardOutput> {
    forward.outputs.iter().map(|(o, _)| *o).collect()
}

/// Places of tokens and of responses.
#[derive(Debug)]
pub struct Places {
    tokens: Tensor,
    responses: Tensor,
    /// How many there are of both.
    all_tokens: i64,
    all_responses: i64,
}

impl Places {
    /// Those of some responses among all of `rows`.
    pub fn of(rows: &TokenBatch, responses: impl Iterator<Item = usize>) -> Result<Places> {
        Places::among(rows.responses.iter().map(Vec::len), responses)
    }

    /// The places of a subset of the responses, given the `lengths` of all.
    pub fn among(
        lengths: impl Iterator<Item = usize>,
        responses: impl Iterator<Item = usize>,
    ) -> Result<Places> {
        let responses: Vec<i64> = responses.map(|r| r as i64).collect();
        let mut offsets = vec![0];
        for length in lengths {
            offsets.push(offsets[offsets.len() - 1] + length as i64);
        }
        let tokens: Vec<i64> = responses
            .iter()
            .flat_map(|r| offsets[*r as usize]..offsets[*r as usize + 1])
            .collect();
        Ok(Places {
            tokens: Tensor::f_from_slice(&tokens)?,
            responses: Tensor::f_from_slice(&responses)?,
            all_tokens: offsets[offsets.len() - 1],
            all_responses: offsets.len() as i64 - 1,
        })
    }

    /// Numbers of these responses among all, which have 0.
    pub fn among_all(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        let (at, count) = if per_token(output) {
            (&self.tokens, self.all_tokens)
        } else {
            (&self.responses, self.all_responses)
        };
        let kind = if output == ForwardOutput::Distribution {
            numbers.kind()
        } else {
            Kind::Double
        };
        let zeros = Tensor::f_zeros(
            [&[count], &numbers.size()[1..]].concat(),
            (kind, numbers.device()),
        )?;
        Ok(zeros.f_index_copy(0, at, &numbers.f_to_kind(kind)?)?)
    }

    /// These responses' part of numbers of all.
    pub fn among_these(&self, output: ForwardOutput, numbers: &Tensor) -> Result<Tensor> {
        let at = if per_token(output) {
            &self.tokens
        } else {
            &self.responses
        };
        Ok(numbers.f_index_select(0, at)?)
    }
}
