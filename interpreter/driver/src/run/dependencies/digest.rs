//! The digest of everything that is upstream of a value in the graph.
//!
//! Each part of the graph is described by its `Debug` text, so that a field which is added later is covered without a change
//! here. Only the fields that change no value are left out. The ids in that text lead to the next parts. They are replaced by
//! the order in which the walk first meets them, so a digest depends neither on how a graph is numbered nor on its spans.
//!
//! Digests are never stored: both sides of a comparison are compiled by the same version.

use std::collections::{BTreeSet, HashMap};
use std::sync::LazyLock;

use indexmap::IndexSet;
use regex::{Captures, Regex};
use rlhf_lang::graph::{
    Axis, AxisId, DataId, ExprRef, Forward, Graph, Model, ModelId, ModelKind, NodeKind, Op, Reward, RewardId, Rollout,
    RolloutId, StateId, ValueId,
};
use sha2::{Digest, Sha256};

/// A string literal, which may contain anything, or a span, or an id.
static TOKEN: LazyLock<Regex> = LazyLock::new(|| {
    let id = r"\b(\w+Id|ExprRef)\((\d+)\)";
    rlhf_text::pattern(&format!(r#""(?:[^"\\]|\\.)*"|(Span) \{{[^}}]*\}}|{id}"#))
});

/// A graph, as the source of digests.
pub struct Upstream<'a> {
    graph: &'a Graph,
    /// The names of the models, rewards and datasets that differ from those on the other side of the comparison in a way that
    /// no graph shows, such as in their files.
    changed: BTreeSet<String>,
    producers: HashMap<ValueId, &'a NodeKind>,
}

impl<'a> Upstream<'a> {
    pub fn new(graph: &'a Graph, changed: BTreeSet<String>) -> Upstream<'a> {
        let producers = graph.kinds().flat_map(|kind| kind.values().into_iter().map(move |value| (value, kind)));
        Upstream { graph, changed, producers: producers.collect() }
    }

    /// The digest of `root`, which is any value with ids of this graph, and of all that those depend on.
    pub fn digest(&self, root: &dyn std::fmt::Debug) -> [u8; 32] {
        self.digest_with(root, |_, _| None)
    }

    /// [`Upstream::digest`], in which `replace` may give another description of a part, from the type and the number of its id.
    pub fn digest_with(
        &self,
        root: &dyn std::fmt::Debug,
        mut replace: impl FnMut(&str, u32) -> Option<String>,
    ) -> [u8; 32] {
        let mut hasher = Sha256::new();
        let mut parts = IndexSet::<(String, u32)>::new();
        let mut description = format!("{root:?}");
        for next in 0.. {
            let canonical = TOKEN.replace_all(&description, |token: &Captures| match (token.get(1), token.get(2)) {
                (Some(_span), _) => String::new(),
                (_, Some(kind)) => {
                    let id = token[3].parse().expect("it was printed from a u32");
                    format!("#{}", parts.insert_full((kind.as_str().into(), id)).0)
                }
                _ => token[0].into(),
            });
            hasher.update(canonical.as_bytes());
            hasher.update("\n");

            let Some((kind, id)) = parts.get_index(next) else { break };
            description = replace(kind, *id).unwrap_or_else(|| self.describe(kind, *id));
        }
        hasher.finalize().into()
    }

    fn describe(&self, kind: &str, id: u32) -> String {
        match kind {
            "AxisId" => self.axis(AxisId(id)),
            "DataId" => self.data(DataId(id)),
            "ExprRef" => format!("{:?}", self.graph.expr(ExprRef(id))),
            "ModelId" => self.model(ModelId(id)),
            "RewardId" => self.reward(RewardId(id)),
            "RolloutId" => self.rollout(RolloutId(id)),
            "StateId" => self.state(StateId(id)),
            "ValueId" => self.value(ValueId(id)),
            _ => unreachable!("`{kind}` is an id of the graph, and needs a description here"),
        }
    }

    /// An axis of rows is described by its dataset and its selection. The size of a batch is no part of a row's value.
    fn axis(&self, id: AxisId) -> String {
        let graph = self.graph;
        let dataset = graph.kinds().find_map(|kind| match kind {
            NodeKind::Load { data, axis, .. } if *axis == graph.origin(id) => Some(data),
            _ => None,
        });
        let selection = graph.exprs.iter().find(|expr| expr.op == Op::Restrict(id)).map(|expr| expr.args[1]);
        match dataset {
            Some(data) => format!("{:?}", (data, selection)),
            None => format!("{:?}", Axis { name: String::new(), ..graph.axis(id).clone() }),
        }
    }

    /// The cells of a dataset are not described: the ranks compare them row by row.
    fn data(&self, id: DataId) -> String {
        let data = &self.graph.data[id.0 as usize];
        let Some(pool) = data.pool else {
            return format!("{:?}", (&data.name, data.options.trl, self.changed.contains(&data.name)));
        };
        let appends = self.graph.kinds().filter(|kind| matches!(kind, NodeKind::Append(append) if append.data == id));
        format!("{:?}", (&data.name, &data.columns, pool.per, Vec::from_iter(appends)))
    }

    /// Training is expected to change a model, so its optimizer is left out. `changed` stands for its checkpoint.
    fn model(&self, id: ModelId) -> String {
        let model = self.graph.model(id);
        let origin = if let ModelKind::Frozen(origin) = model.kind { origin } else { id };
        let described = Model { kind: ModelKind::Frozen(origin), optim: None, balance: None, ..model.clone() };
        format!("{:?}", (described, self.changed.contains(&model.name)))
    }

    fn reward(&self, id: RewardId) -> String {
        let reward = &self.graph.rewards[id.0 as usize];
        let mut described = Reward { timeout: None, workers: None, secrets: vec![], ..reward.clone() };
        // This option changes no score: without it, the run stops.
        described.options.unscored = false;
        format!("{:?}", (described, self.changed.contains(&reward.name)))
    }

    /// A rollout is the same wherever it is sampled, and whichever of its members are read.
    fn rollout(&self, id: RolloutId) -> String {
        let mut call = self.graph.kinds().find(|kind| kind.rollout() == Some(id)).cloned();
        // These are stored with its responses, and cannot be computed later.
        let top_logprobs = call.as_ref().map_or(0, NodeKind::top_logprobs);
        if let Some(
            NodeKind::Generate { members, .. } | NodeKind::Answer { members, .. } | NodeKind::Select { members, .. },
        ) = &mut call
        {
            members.clear();
        }
        if let Some(NodeKind::Generate { engine, .. }) = &mut call {
            *engine = None;
        }
        format!("{:?}", (Rollout { name: String::new(), ..self.graph.rollout(id).clone() }, call, top_logprobs))
    }

    /// A state without rows, such as a KL coefficient, is trained like a model, so only its declaration counts. The state of a
    /// row is a measurement, and depends on its formula.
    fn state(&self, id: StateId) -> String {
        let state = &self.graph.states[id.0 as usize];
        let is_update = |kind: &&NodeKind| matches!(kind, NodeKind::Next { state, .. } if *state == id);
        format!("{:?}", (state, state.per.and_then(|_| self.graph.kinds().find(is_update))))
    }

    /// A value is described without the other results of its call.
    fn value(&self, id: ValueId) -> String {
        let Some(kind) = self.producers.get(&id) else { return String::new() };
        if let Some((member, _)) = kind.members().iter().find(|(_, value)| *value == id) {
            return format!("{:?}", (member, kind.rollout()));
        }
        for forward in kind.forwards() {
            if let Some(output) = forward.outputs.iter().find(|(_, value)| *value == id) {
                return format!("{:?}", Forward { outputs: vec![*output], ..forward.clone() });
            }
        }

        // A server may move, and still be the same model.
        if let Some(served) = kind.served() {
            let output = served.outputs.iter().find(|(_, value)| *value == id).map(|(output, _)| output);
            return format!("{:?}", (&served.model.checkpoint, served.model.dtype, served.rollout, output));
        }

        let NodeKind::Load { data, columns, .. } = kind else { return format!("{kind:?}") };
        let column = columns.iter().find(|(_, value)| *value == id);
        format!("{:?}", (data, column.map(|(column, _)| &self.graph.data[data.0 as usize].columns[*column])))
    }
}
