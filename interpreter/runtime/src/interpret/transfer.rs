//! The instructions that move data: results of calls to ranks that did not take part, and weights between copies.

use std::time::Instant;

use rlhf_kernels::cuda::nvtx;
use rlhf_lang::graph::{Elem, ModelId, Node, NodeId, NodeKind, Scope};
use rlhf_plan::program::CopyId;
use tch::{Kind, Tensor};

use super::Rank;
use crate::expr::{Distributions, HiddenStates, addresses};
use crate::fault::{Fault, Result, guarded};
use crate::frame::Frame;
use crate::ranks::{Parcel, Topic, pack_json, unpack_json};
use crate::rollout;
use crate::setup::Setup;
use crate::train::{distribution, metrics};
use crate::value::{Data, Value, numel, storage};

impl Rank<'_> {
    /// Sends the results of a node that this rank has.
    pub fn send(&mut self, id: NodeId, to: usize, frame: &Frame) -> Result<()> {
        let node = self.setup.graph.dag.node(id);
        let mut parcel = parcel(self.setup, node, frame).map_err(|f| f.at(node.span))?;
        if let Some(info) = frame.reward_info.get(&id) {
            parcel.push(pack_json(&[info])?);
        }
        let seconds = frame.seconds.get(&node.name).copied().unwrap_or_default();
        parcel.push(Tensor::from_slice(&[seconds]));
        guarded(|| self.comm.messages().send(Topic::Results(id), &parcel, to))
            .map_err(|f| f.at(node.span))
    }

    /// Waits for the results of a node that ran elsewhere.
    pub fn receive(&mut self, id: NodeId, from: usize, frame: &mut Frame) -> Result<()> {
        let node = self.setup.graph.dag.node(id);
        self.begin_instruction(&node.name, frame.iteration);
        guarded(|| {
            let mut parcel = self.comm.messages().receive(Topic::Results(id), from)?;
            let seconds = parcel.pop().ok_or_else(absent)?;
            frame
                .seconds
                .insert(node.name.clone(), seconds.double_value(&[0]));
            if let (NodeKind::Reward { .. }, 2..) = (&node.kind, parcel.len()) {
                let mut info = unpack_json(&parcel.pop().ok_or_else(absent)?)?;
                frame.record_reward_info(id, info.pop().ok_or_else(absent)?);
            }
            unpack(self.setup, node, parcel, frame)?;
            tch::no_grad(|| frame.env.settle(self.setup.graph))
        })
        .map_err(|f| f.at(node.span))
    }

    /// Weight sync: reshards into a copy the weights that another has at this point of the program, unless it has them already.
    pub fn reallocate(
        &mut self,
        (from, to): (CopyId, CopyId),
        scope: Scope,
        frame: &mut Frame,
    ) -> Result<()> {
        let model: ModelId = self.setup.program.copy(to).model;
        // Within the step, only an EMA reads a model as this iteration's training leaves it.
        let after = scope != Scope::Step || self.setup.program.toward.values().any(|c| *c == to);
        let version = frame.iteration - usize::from(!after);
        if self.copies.has_version(to, version) {
            return Ok(());
        }
        let declared = self.setup.graph.model(model);
        let name = format!("move {}", declared.name);
        self.begin_instruction(&name, frame.iteration);
        let (start, _range) = (Instant::now(), nvtx::range(&name));
        guarded(|| {
            self.copies
                .reallocate((from, to), version, self.comm.messages())?;
            self.comm.synchronize()
        })
        .map_err(|f| f.at(declared.span))?;
        // A rank that only receives late weights mostly waits for their training, which is not counted as a move.
        let gives = self.setup.program.copy(from).mesh.ranks();
        if gives.contains(&self.setup.rank) || !self.setup.program.copy(to).late {
            *frame.seconds.entry(name).or_default() += start.elapsed().as_secs_f64();
        }
        Ok(())
    }
}

/// The results of a node, for a rank that did not run it.
pub fn parcel(setup: &Setup, node: &Node, frame: &Frame) -> Result<Parcel> {
    let number = |id| {
        if let Some(of) = frame.env.distributions.get(id) {
            return Ok(of.states.for_other_ranks().reshape(-1));
        }
        let value: &Value = frame.env.values.get(id).ok_or_else(absent)?;
        match &value.data {
            Data::Num(numbers) => Ok(numbers.detach().contiguous().view(-1)),
            Data::Bool(flags) => Ok(flags.to_kind(Kind::Int64).contiguous().view(-1)),
            Data::Text(texts) => pack_json(&texts.iter().map(Option::as_deref).collect::<Vec<_>>()),
            _ => Err(Fault::new("a result of this type is not sent")),
        }
    };
    match &node.kind {
        NodeKind::Generate { rollout, .. } => {
            rollout::to_parcel(frame.rollout(setup.graph, *rollout)?)
        }
        NodeKind::Forward(forward) => {
            let head = distribution(forward).and_then(|id| frame.env.distributions.get(&id));
            // Later rounds have the head of the first.
            let head = head.map(|of| match frame.round {
                0 => Ok(of.head.reshape(-1)),
                _ => Ok(of.head.narrow(0, 0, 0).flatten(0, 1)),
            });
            let outputs = forward.outputs.iter().map(|(_, id)| number(id));
            outputs.chain(head).collect()
        }
        NodeKind::Reward { value, .. } => Ok(vec![number(value)?]),
        NodeKind::Train(train) => {
            let numbers = metrics::recorded(setup.graph, train, frame);
            Ok(vec![Tensor::f_from_slice(&numbers)?])
        }
        _ => Err(never_sent(node)),
    }
}

/// Binds the results of a node from its [`parcel`].
pub fn unpack(setup: &Setup, node: &Node, parcel: Parcel, frame: &mut Frame) -> Result<()> {
    let graph = setup.graph;
    let value = |id, flat: &Tensor, frame: &Frame| {
        let axes = graph.value(id).ty.axes.clone();
        if graph.value(id).ty.elem == Elem::Text {
            let texts = unpack_json::<String>(flat)?.into_iter();
            let texts = texts.map(|text| Some(text.into())).collect();
            return Ok(Value::from_text(axes, texts));
        }
        let sizes = storage(&axes, &frame.env.shapes)?;
        let shaped = flat.f_reshape(sizes)?;
        Ok::<_, Fault>(match flat.kind() {
            Kind::Int64 => Value::bool(axes, &shaped.to_kind(Kind::Bool)),
            _ => Value::num(axes, &shaped),
        })
    };
    match &node.kind {
        NodeKind::Generate { .. } => rollout::from_parcel(setup, node, &parcel, frame),
        NodeKind::Forward(forward) => {
            for ((_, id), numbers) in forward.outputs.iter().zip(&parcel) {
                if distribution(forward) == Some(*id) {
                    let head = parcel.last().ok_or_else(absent)?;
                    let config = setup.config(forward.model);
                    let shape = [numbers.numel() / config.hidden, config.hidden].map(|n| n as i64);
                    let states = HiddenStates::whole(numbers.f_view(shape)?);
                    let of = Distributions::new(states, head, config, forward);
                    let tokens = numel(&graph.value(*id).ty.axes, &frame.env.shapes)?;
                    frame
                        .env
                        .insert_distributions(graph, *id, of, &addresses(tokens, 0, 1));
                    continue;
                }
                let value = value(*id, numbers, frame)?;
                frame.env.values.insert(*id, value);
            }
            Ok(())
        }
        NodeKind::Reward { value: id, .. } => {
            let value = value(*id, parcel.first().ok_or_else(absent)?, frame)?;
            frame.env.values.insert(*id, value);
            Ok(())
        }
        NodeKind::Train(train) => {
            let numbers = Vec::<f64>::try_from(parcel.first().ok_or_else(absent)?)?;
            metrics::record(graph, train, &numbers, frame);
            Ok(())
        }
        _ => Err(never_sent(node)),
    }
}

fn absent() -> Fault {
    Fault::new("a result is sent before it is there")
}

fn never_sent(node: &Node) -> Fault {
    Fault::new(format!("`{}` is computed where it is read", node.name))
}
