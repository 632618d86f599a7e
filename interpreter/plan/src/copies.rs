//! The copies of every model's weights that a placement asks for, and which of them changes.

use std::collections::BTreeMap;

use rlhf_lang::graph::{Base, Graph, ModelId, Node, NodeId, NodeKind, Scope};
use serde::{Deserialize, Serialize};

use crate::layout::{Layout, Mesh, Offload};
use crate::needs::scopes;
use crate::placement::Placement;

/// Index into [`RankProgram::copies`](crate::program::RankProgram::copies).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CopyId(pub u32);

/// One set of a model's weights, laid out in one way. Calls whose weights lie alike share a copy, if they want them of
/// the same age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightCopy {
    /// Whose weights.
    pub model: ModelId,
    /// Where and how they lie; the other settings are those of the model's training where that shares the
    /// copy, else of the first call that reads it.
    pub mesh: Mesh,
    /// Held in f32 whatever the model's type is: the exact weights that an average moves towards.
    pub exact: bool,
    /// Follows the copy that changes one iteration late: what a `generate` with `stale` samples with.
    pub late: bool,
}

impl WeightCopy {
    /// A model's weights as they are.
    fn of(model: ModelId, mesh: Mesh) -> WeightCopy {
        WeightCopy {
            model,
            mesh,
            exact: false,
            late: false,
        }
    }
}

/// All copies of a placement.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copies {
    pub all: Vec<WeightCopy>,
    /// The copy that a call reads or changes, by node.
    pub of: BTreeMap<u32, CopyId>,
    /// The copy that a blend moves towards, by node.
    pub toward: BTreeMap<u32, CopyId>,
    /// The copy that changes, by model: the others follow it.
    pub source: BTreeMap<ModelId, CopyId>,
}

impl Copies {
    /// The copies of all calls, those of the step first.
    pub fn of(graph: &Graph, placement: &Placement) -> Copies {
        let mut copies = Copies::default();
        let nodes = scopes(graph).flat_map(|scope| graph.order(scope));
        let nodes: Vec<NodeId> = nodes.collect();
        for id in &nodes {
            let node = graph.dag.node(*id);
            let (model, trains) = match &node.kind {
                NodeKind::Generate { model, .. } => (*model, false),
                NodeKind::Forward(forward) => (forward.model, false),
                NodeKind::Train(train) => (train.model, true),
                _ => continue,
            };
            let Some(mesh) = placement.mesh(*id) else {
                continue;
            };
            let mesh = Mesh {
                layout: storage_layout(graph, model, mesh.layout),
                ..*mesh
            };
            let copy = copies.shared(WeightCopy {
                late: samples_late(graph, node),
                ..WeightCopy::of(model, mesh)
            });
            copies.of.insert(id.0, copy);
            let target = &mut copies.all[copy.0 as usize].mesh;
            let offload = target.layout.offload;
            if trains {
                target.layout = mesh.layout;
                copies.source.insert(model, copy);
            }
            // One call that wants the weights out of the way is enough.
            target.layout.offload = target.layout.offload.or(offload).or(mesh.layout.offload);
        }
        for id in &nodes {
            if let NodeKind::Blend { model, toward, .. } = graph.dag.node(*id).kind {
                copies.blend(*id, model, toward);
            }
        }
        copies
    }

    pub fn get(&self, id: CopyId) -> &WeightCopy {
        &self.all[id.0 as usize]
    }

    /// The copy that is like this one and lies like it, made if there is none.
    fn shared(&mut self, wanted: WeightCopy) -> CopyId {
        let alike = |c: &WeightCopy| {
            let mesh = wanted.mesh;
            c.mesh.shards_like(&mesh) && WeightCopy { mesh, ..*c } == wanted
        };
        let known = self.all.iter().position(alike);
        let index = known.unwrap_or_else(|| {
            self.all.push(wanted);
            self.all.len() - 1
        });
        CopyId(index as u32)
    }

    /// An average moves where its model's first copy lies, which the others follow from then on.
    fn blend(&mut self, id: NodeId, model: ModelId, toward: ModelId) {
        let first = |of: ModelId| {
            let own = |c: &WeightCopy| c.model == of && !c.exact && !c.late;
            let found = self.all.iter().position(own);
            found.map(|i| CopyId(i as u32))
        };
        let trained = self.source.get(&toward).copied();
        let near = trained.or(first(toward));
        let moved = first(model).unwrap_or_else(|| {
            // Nothing reads the average yet: it is kept beside what it follows.
            let mesh = near.map_or(Mesh::default(), |c| self.get(c).mesh);
            self.shared(WeightCopy::of(model, mesh))
        });
        let mesh = self.get(moved).mesh;
        let alike = near.filter(|c| self.get(*c).mesh.shards_like(&mesh));
        let target = alike.unwrap_or_else(|| {
            let mut mesh = mesh;
            mesh.layout.offload = None;
            self.shared(WeightCopy {
                exact: trained.is_some(),
                ..WeightCopy::of(toward, mesh)
            })
        });
        self.of.insert(id.0, moved);
        self.toward.insert(id.0, target);
        self.source.insert(model, moved);
    }

    /// Whether some ranks sample with late weights while others hold those that change.
    pub fn overlap(&self) -> bool {
        let source =
            |copy: &WeightCopy| Some(self.get(*self.source.get(&copy.model)?).mesh.ranks());
        let mut late = self.all.iter().filter(|c| c.late);
        late.any(|copy| source(copy) != Some(copy.mesh.ranks()))
    }

    /// Whether a call needs what leaves the device between calls.
    pub fn needs_reload(&self, id: CopyId, trains: bool) -> bool {
        match self.get(id).mesh.layout.offload {
            None => false,
            Some(Offload::Host) => true,
            Some(Offload::Optimizer) => trains,
        }
    }
}

/// Whether a call samples with the weights from before the latest training. An evaluation wants the newest, and what never
/// changes has no age.
pub(crate) fn samples_late(graph: &Graph, node: &Node) -> bool {
    match node.kind {
        NodeKind::Generate { model, stale, .. } => {
            stale > 0 && node.scope == Scope::Step && graph.changes(model)
        }
        _ => false,
    }
}

/// How a model is held for a call. Every rank has all adapters, which are small. So of an adapted model, and of the frozen
/// copy that its base serves as, replicas can share the base alone, and one in four bits they do not.
pub(crate) fn storage_layout(graph: &Graph, model: ModelId, mut layout: Layout) -> Layout {
    if graph
        .lora(model)
        .is_some_and(|lora| layout.zero < 3 || lora.base == Base::Nf4)
    {
        layout.zero = 0;
    }
    layout
}
