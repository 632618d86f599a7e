//! The instructions that move data: results of calls to sections that did not take part, and weights between copies.
//!
//! A *section* is a range of ranks that run the same calls. In each section one rank, the *holder*, has the tokens and
//! per-token values of a response; the response's *slot* determines which. Results travel as a *parcel*, a list of
//! tensors whose last one has the call's seconds, and whether it has left placeholders.

use std::time::Instant;

use rlhf_graph::{Elem, ForwardOutput, ModelId, Node, NodeId, NodeKind, Scope, ValueId};
use rlhf_kernels::cuda::nvtx;
use rlhf_plan::partition::Slot;
use rlhf_plan::program::{CopyId, Instruction};
use tch::{Device, Kind, Tensor};

use super::Rank;
use crate::expr::{Distributions, addresses};
use crate::fault::{Fault, Result, guarded};
use crate::frame::{Frame, RewardInfo, per_token};
use crate::ranks::{Parcel, Topic, WeightCopies, pack_json, unpack_json};
use crate::rollout;
use crate::setup::Setup;
use crate::train::metrics;
use crate::value::{Data, Ragged, Value, numel, row_index, storage};

impl Rank<'_> {
    /// Sends the results of a node to rank `to` of another section. Responses and per-token values are sent only if
    /// `to` is their holder.
    pub fn send(&mut self, id: NodeId, to: usize, frame: &Frame) -> Result<()> {
        let setup = self.setup;
        let node = self.setup.graph.dag.node(id);
        let source = setup.program.section(setup.rank);
        let target = setup.program.section(to);
        let is_sent = |slot: Slot| {
            source.start + slot.holder(source.len()) == setup.rank && target.start + slot.holder(target.len()) == to
        };
        // Several ranks may send to `to`. Only the first of them sends the LM head.
        let is_first_sender =
            source.start + Slot::overlapping(to - target.start, target.len(), source.len()).start == setup.rank;

        guarded(|| {
            let mut parcel = match &node.kind {
                NodeKind::Generate { rollout, model, .. } => {
                    let rollout = frame.rollout(setup.graph, *rollout)?;
                    // The MoE routing is needed by a section with a copy of the model that sampled, and by the first
                    // section, which saves the pools.
                    let mut copies = setup.program.copies.iter().filter(|copy| copy.model == *model);
                    let needs_routing =
                        target.start == 0 || copies.any(|copy| copy.mesh.ranks().contains(&target.start));
                    let rollout = if needs_routing { rollout } else { &rollout.without_routing() };
                    let sent = (0..rollout.infos.len()).filter(|r| is_sent(rollout.infos[*r].slot));
                    let mut parcel = rollout::to_parcel(rollout, &sent.collect::<Vec<_>>())?;
                    parcel.push(pack_json(frame.weight_sync(&node.name).as_slice())?);
                    parcel
                }
                NodeKind::Forward(_) | NodeKind::Served(_) => {
                    let mut parcel = vec![];
                    for (output, id) in outputs_of(node) {
                        let mut values = flat(*id, frame)?;
                        if per_token(*output) {
                            let tokens = token_axis(setup, *id, frame)?;
                            let sent = slots(tokens).filter(|(_, slot)| is_sent(*slot));
                            let sent = sent.map(|(r, _)| tokens.offsets[r]..tokens.offsets[r + 1]);
                            values = values.f_index_select(0, &row_index(sent, values.device()))?;
                        }
                        parcel.push(values.f_view(-1)?);
                    }
                    if is_first_sender && let Some(head) = head_of(node, frame) {
                        parcel.push(head.reshape(-1));
                    }
                    parcel
                }
                NodeKind::Reward { value, .. } => {
                    let info = frame.reward_info.get(&id).ok_or_else(missing_result)?;
                    vec![flat(*value, frame)?, pack_json(&[info])?]
                }
                NodeKind::Train(train) => vec![Tensor::f_from_slice(&metrics::recorded(setup.graph, train, frame))?],
                _ => return Err(never_sent(node)),
            };

            let seconds = frame.seconds.get(&node.name).copied().unwrap_or_default();
            parcel.push(Tensor::from_slice(&[seconds, frame.partial_calls.contains(&id).into()]));
            self.comm.messages().send(Topic::Results(id), &parcel, to)
        })
        .map_err(|fault| fault.at(node.span))
    }

    /// Waits for the results of a node that ran in another section. There is one `Receive` per sender: the first
    /// receives from all of them, and the others do nothing.
    pub fn receive(&mut self, id: NodeId, from: usize, frame: &mut Frame) -> Result<()> {
        let setup = self.setup;
        let node = self.setup.graph.dag.node(id);
        let senders = setup.program.senders(id);
        if senders[0] != from {
            return Ok(());
        }
        self.begin_instruction(&node.name, frame.iteration);

        let target = setup.program.section(setup.rank);
        let source = setup.program.section(from);
        // For a response that this rank holds: the index of the parcel in which it arrives.
        let sender = |slot: Slot| {
            let is_held_here = target.start + slot.holder(target.len()) == setup.rank;
            is_held_here.then(|| source.start + slot.holder(source.len()) - from)
        };

        guarded(|| {
            if self.comm.messages().is_fake() {
                synthesize(setup, id, &self.copies, frame)?;
                return tch::no_grad(|| frame.env.settle(setup.graph));
            }
            let mut parcels = self.comm.messages().receive_all(Topic::Results(id), &senders)?;
            for parcel in &mut parcels {
                let trailer = Vec::<f64>::try_from(parcel.pop().ok_or_else(missing_result)?)?;
                let [seconds, is_partial] = trailer[..] else { return Err(missing_result()) };
                frame.seconds.insert(node.name.clone(), seconds);
                if is_partial != 0.0 {
                    frame.partial_calls.insert(id);
                }
            }

            match (&node.kind, &parcels[0][..]) {
                (NodeKind::Generate { .. }, [.., weight_sync]) => {
                    if let Some(cost) = unpack_json(weight_sync)?.pop() {
                        frame.record_weight_sync(&node.name, cost);
                    }
                    rollout::from_parcels(setup, node, &parcels, sender, frame)?
                }
                (NodeKind::Forward(_) | NodeKind::Served(_), first) => {
                    let outputs = (0..outputs_of(node).len())
                        .map(|index| joined_output((setup, node, index), &parcels, sender, frame));
                    bind_outputs(setup, node, outputs.collect::<Result<_>>()?, first.last(), frame)?;
                }
                (NodeKind::Reward { value, .. }, [scores, info]) => {
                    frame.record_reward_info(id, unpack_json(info)?.pop().ok_or_else(missing_result)?);
                    bind(setup, *value, scores, frame)?;
                }
                (NodeKind::Train(train), [numbers]) => {
                    metrics::record(setup.graph, train, &Vec::try_from(numbers)?, frame)
                }
                _ => return Err(never_sent(node)),
            }
            tch::no_grad(|| frame.env.settle(setup.graph))
        })
        .map_err(|fault| fault.at(node.span))
    }

    /// Weight sync: reshards the current weights of copy `from` into copy `to`, unless it is up to date.
    pub fn reallocate(&mut self, (from, to): (CopyId, CopyId), scope: Scope, frame: &mut Frame) -> Result<()> {
        let program = &self.setup.program;
        // Within the step, only an EMA and a prefetch read a model as this iteration's training leaves it.
        let is_after_update =
            scope != Scope::Step || program.toward.values().chain(&program.prefetched).any(|copy| *copy == to);
        let version = if is_after_update { frame.iteration } else { frame.iteration - 1 };
        self.sync_weights((from, to), version, scope, frame)
    }

    /// Brings the prefetched copies up to date. Usually the previous iteration has done so, and this moves nothing. It
    /// is needed in the first iteration of a resumed run.
    pub fn refresh_prefetched(&mut self, frame: &mut Frame) -> Result<()> {
        let program = &self.setup.program;
        for &instruction in &program.step {
            if let Instruction::Reallocate { from, to } = instruction
                && program.prefetched.contains(&to)
            {
                self.sync_weights((from, to), frame.iteration - 1, Scope::Step, frame)?;
            }
        }
        Ok(())
    }

    /// Reshards the weights that `from` has after the iteration `version`, unless `to` has them already.
    fn sync_weights(
        &mut self,
        (from, to): (CopyId, CopyId),
        version: usize,
        scope: Scope,
        frame: &mut Frame,
    ) -> Result<()> {
        let model: ModelId = self.setup.program.copy(to).model;
        // A transient copy lasts through the rounds of one iteration.
        let is_transient = self.setup.program.transient.contains(&to);
        if self.copies.has_version(to, version) && (!is_transient || frame.round > 0) {
            return Ok(());
        }

        let declared = self.setup.graph.model(model);
        let name = format!("move {}", declared.name);
        self.begin_instruction(&name, frame.iteration);

        // Start the clock only when the receivers are ready: they may still be sampling.
        guarded(|| self.copies.await_receivers((from, to), self.comm.messages())).map_err(|f| f.at(declared.span))?;

        let start = Instant::now();
        guarded(|| self.copies.allocate(to)).map_err(|f| f.at(declared.span))?;
        let _range = nvtx::range(&name);
        guarded(|| {
            self.copies.reallocate((from, to), version, self.comm.messages())?;
            self.comm.synchronize()
        })
        .map_err(|f| f.at(declared.span))?;
        self.timeline.end_instruction(Instruction::Reallocate { from, to }, scope);

        // A rank that only receives late or prefetched weights mostly waits for their training, which is not counted as a move.
        let senders = self.setup.program.copy(from).mesh.ranks();
        let awaits_training = self.setup.program.copy(to).late || self.setup.program.prefetched.contains(&to);
        if senders.contains(&self.setup.rank) || !awaits_training {
            *frame.seconds.entry(name).or_default() += start.elapsed().as_secs_f64();
        }
        Ok(())
    }
}

/// Binds synthetic results for those that fake peers would send: zeros from a model, and alternating scores from a reward.
fn synthesize(setup: &Setup, id: NodeId, copies: &WeightCopies, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let shapes = &frame.env.shapes;
    let count = |id: ValueId| numel(&graph.value(id).ty.axes, shapes).map(|count| count as i64);

    let node = graph.dag.node(id);
    match &node.kind {
        NodeKind::Generate { .. } => rollout::synthesize(setup, id, frame),
        NodeKind::Forward(forward) => {
            let config = setup.config(forward.model);
            let dtype = copies.dtype(copies.id(id)?);
            let matrix = |rows| Tensor::zeros([rows, config.hidden as i64], (dtype.kind(), setup.device));
            let zeros = |(output, id): &(ForwardOutput, ValueId)| {
                Ok(match output {
                    ForwardOutput::Distribution => matrix(count(*id)?),
                    _ => Tensor::zeros([count(*id)?], (Kind::Double, Device::Cpu)),
                })
            };
            let outputs = forward.outputs.iter().map(zeros).collect::<Result<_>>()?;
            let head = forward.distribution().map(|_| matrix(config.vocab as i64));
            bind_outputs(setup, node, outputs, head.as_ref(), frame)
        }
        NodeKind::Served(served) => {
            let zeros = |(output, id): &(ForwardOutput, ValueId)| {
                let width = if *output == ForwardOutput::Distribution { state_width(setup, node)? } else { 1 };
                Ok(Tensor::zeros([count(*id)?, width], (Kind::Float, Device::Cpu)))
            };
            bind_outputs(setup, node, served.outputs.iter().map(zeros).collect::<Result<_>>()?, None, frame)
        }
        NodeKind::Reward { value, .. } => {
            let flags = Tensor::arange(count(*value)?, (Kind::Int64, Device::Cpu)).remainder(2);
            let scores = match graph.value(*value).ty.elem {
                Elem::Text => pack_json(&vec![""; flags.numel()])?,
                Elem::Bool => flags,
                _ => flags.to_kind(Kind::Double),
            };
            frame.record_reward_info(id, RewardInfo::default());
            bind(setup, *value, &scores, frame)
        }
        // Only the report reads the metrics of training.
        _ => Ok(()),
    }
}

/// Binds the results that a node had in several rounds as those of one batch. Every response stays with its holder.
pub fn join_rounds(setup: &Setup, node: &Node, rounds: &[Frame], frame: &mut Frame) -> Result<()> {
    let joined = |id: ValueId| {
        let parts = rounds.iter().map(|round| flat(id, round));
        Ok::<_, Fault>(Tensor::f_cat(&parts.collect::<Result<Vec<_>>>()?, 0)?)
    };
    match &node.kind {
        NodeKind::Generate { .. } => rollout::join_rounds(setup, node, rounds, frame),
        NodeKind::Forward(_) | NodeKind::Served(_) => {
            let outputs = outputs_of(node).iter().map(|(_, id)| joined(*id));
            bind_outputs(setup, node, outputs.collect::<Result<_>>()?, head_of(node, &rounds[0]), frame)
        }
        NodeKind::Reward { value, .. } => bind(setup, *value, &joined(*value)?, frame),
        _ => Err(never_sent(node)),
    }
}

/// This rank's elements of a result, as a vector. For distributions, returns the hidden states.
fn flat(id: ValueId, frame: &Frame) -> Result<Tensor> {
    if let Some(distributions) = frame.env.distributions.get(&id) {
        return Ok(distributions.states.shallow_clone());
    }
    match &frame.env.values.get(&id).ok_or_else(missing_result)?.data {
        Data::Num(numbers) => Ok(numbers.detach().contiguous().view(-1)),
        Data::Bool(flags) => Ok(flags.to_kind(Kind::Int64).contiguous().view(-1)),
        Data::Text(texts) => pack_json(&texts.iter().map(Option::as_deref).collect::<Vec<_>>()),
        _ => Err(Fault::internal("transfer: values of this type cannot be sent")),
    }
}

/// Binds a result from the form of [`flat`].
fn bind(setup: &Setup, id: ValueId, flat: &Tensor, frame: &mut Frame) -> Result<()> {
    let ty = &setup.graph.value(id).ty;
    let axes = ty.axes.clone();
    let value = if ty.elem == Elem::Text {
        let texts = unpack_json::<String>(flat)?.into_iter();
        Value::from_text(axes, texts.map(|text| Some(text.into())).collect())
    } else {
        let shaped = flat.f_reshape(storage(&axes, &frame.env.shapes)?)?;
        match flat.kind() {
            Kind::Int64 => Value::bool(axes, &shaped),
            _ => Value::num(axes, &shaped),
        }
    };
    frame.env.values.insert(id, value);
    Ok(())
}

/// The outputs of a forward call or a served one.
fn outputs_of(node: &Node) -> &[(ForwardOutput, ValueId)] {
    node.kind.scorings().next().map_or(&[], |(_, outputs)| outputs)
}

/// The LM head of a forward call that has distributions.
fn head_of<'f>(node: &Node, frame: &'f Frame) -> Option<&'f Tensor> {
    outputs_of(node).iter().find_map(|(_, id)| frame.env.distributions.get(id)?.head.as_ref())
}

/// The numbers that stand for the distribution at one token.
fn state_width(setup: &Setup, node: &Node) -> Result<i64> {
    match &node.kind {
        NodeKind::Forward(forward) => Ok(setup.config(forward.model).hidden as i64),
        NodeKind::Served(served) => Ok(2 * served.top_k as i64),
        _ => Err(never_sent(node)),
    }
}

/// Binds the outputs of a forward call or a served one. `head` is the LM head of a forward call that has distributions.
pub fn bind_outputs(
    setup: &Setup,
    node: &Node,
    outputs: Vec<Tensor>,
    head: Option<&Tensor>,
    frame: &mut Frame,
) -> Result<()> {
    for ((output, id), tensor) in outputs_of(node).iter().zip(outputs) {
        if *output != ForwardOutput::Distribution {
            bind(setup, *id, &tensor, frame)?;
            continue;
        }
        let NodeKind::Forward(forward) = &node.kind else {
            frame.env.insert_likeliest(setup.graph, *id, tensor.f_to_device(Device::Cpu)?);
            continue;
        };
        let addresses = addresses(tensor.size()[0] as usize);
        let distributions =
            Distributions::new(tensor, head.ok_or_else(missing_result)?, setup.config(forward.model), forward);
        frame.env.insert_distributions(setup.graph, *id, distributions, &addresses);
    }
    Ok(())
}

/// Output `index` of a forward call from the parcels of its senders, which have their responses in order.
fn joined_output(
    (setup, node, index): (&Setup, &Node, usize),
    parcels: &[Parcel],
    sender: impl Fn(Slot) -> Option<usize>,
    frame: &Frame,
) -> Result<Tensor> {
    let (output, id) = outputs_of(node)[index];
    if !per_token(output) {
        return Ok(parcels[0][index].shallow_clone());
    }

    let mut received = Tensor::f_cat(&Vec::from_iter(parcels.iter().map(|parcel| &parcel[index])), 0)?;
    if output == ForwardOutput::Distribution {
        let width = state_width(setup, node)?;
        received = received.f_view([received.size()[0] / width, width])?;
    }

    // Reorder the tokens from the order of the senders to that of the responses.
    let tokens = token_axis(setup, id, frame)?;
    let mut arrived = Vec::from_iter(slots(tokens).filter_map(|(r, slot)| Some((sender(slot)?, r))));
    arrived.sort_unstable();
    let token_ranges = arrived.into_iter().map(|(_, r)| tokens.offsets[r]..tokens.offsets[r + 1]);
    Ok(received.f_empty_like()?.f_index_copy_(0, &row_index(token_ranges, received.device()), &received)?)
}

/// The token axis of a per-token value.
fn token_axis<'f>(setup: &Setup, id: ValueId, frame: &'f Frame) -> Result<&'f Ragged> {
    let axis = setup.graph.value(id).ty.axes.last();
    Ok(axis.and_then(|axis| frame.env.shapes.ragged(*axis)).ok_or_else(missing_result)?)
}

/// The rows of a token axis with their slots.
fn slots(tokens: &Ragged) -> impl Iterator<Item = (usize, Slot)> {
    tokens.responses.iter().flatten().map(|response| response.slot).enumerate()
}

fn missing_result() -> Fault {
    Fault::internal("transfer: the result has not been computed yet")
}

fn never_sent(node: &Node) -> Fault {
    Fault::internal(format!("transfer: `{}` is computed locally, and has no result to send", node.name))
}
