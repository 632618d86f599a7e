//! The DAG of calls, on petgraph's acyclic graph: an edge that would close a cycle is rejected.

use petgraph::Direction;
use petgraph::acyclic::Acyclic;
use petgraph::data::Build;
use petgraph::stable_graph::{NodeIndex, StableDiGraph};
use petgraph::visit::{EdgeRef, IntoEdgeReferences};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Edge, Node};

/// Index of a node in one [`Dag`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NodeId(pub u32);

/// The acyclic graph of calls.
#[derive(Clone, Debug, Default)]
pub struct Dag {
    inner: Acyclic<StableDiGraph<Node, Edge>>,
}

impl Dag {
    /// Adds a node without edges.
    pub fn add(&mut self, node: Node) -> NodeId {
        NodeId(self.inner.add_node(node).index() as u32)
    }

    /// Adds an edge; false when it would close a cycle.
    pub fn connect(&mut self, from: NodeId, to: NodeId, edge: Edge) -> bool {
        self.inner.try_add_edge(index(from), index(to), edge).is_ok()
    }

    /// A node. Ids come only from [`Dag::add`] of the same value.
    pub fn node(&self, id: NodeId) -> &Node {
        &self.inner.inner()[index(id)]
    }

    /// Sets the model whose tokenizer encodes the texts of an `answer`. No edge depends on it.
    pub fn set_tokenizer(&mut self, answer: NodeId, tokenizer_model: super::ModelId) {
        let node = petgraph::data::DataMapMut::node_weight_mut(&mut self.inner, index(answer));
        if let Some(super::NodeKind::Answer { model, .. }) = node.map(|node| &mut node.kind) {
            *model = tokenizer_model;
        }
    }

    /// Changes the `stale:` of a `generate` call, to forecast its effect. No edge depends on it.
    pub fn set_stale(&mut self, call: NodeId, new: super::Stale) {
        let node = petgraph::data::DataMapMut::node_weight_mut(&mut self.inner, index(call));
        if let Some(super::NodeKind::Generate { stale, .. }) = node.map(|node| &mut node.kind) {
            *stale = new;
        }
    }

    /// Replaces a node's operation by one that reads and makes the same values, so that no edge changes.
    pub fn set_kind(&mut self, id: NodeId, kind: super::NodeKind) {
        if let Some(node) = petgraph::data::DataMapMut::node_weight_mut(&mut self.inner, index(id)) {
            node.kind = kind;
        }
    }

    /// All nodes in an order in which every source precedes its targets.
    pub fn order(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.inner.nodes_iter().map(|i| NodeId(i.index() as u32))
    }

    /// Edges as (source, target, payload).
    pub fn edges(&self) -> impl Iterator<Item = (NodeId, NodeId, &Edge)> + '_ {
        let inner = self.inner.inner();
        inner
            .edge_references()
            .map(|edge| (NodeId(edge.source().index() as u32), NodeId(edge.target().index() as u32), edge.weight()))
    }

    /// Incoming edges of a node, with their sources.
    pub fn inputs(&self, id: NodeId) -> impl Iterator<Item = (NodeId, &Edge)> + '_ {
        let inner = self.inner.inner();
        inner
            .edges_directed(index(id), Direction::Incoming)
            .map(|edge| (NodeId(edge.source().index() as u32), edge.weight()))
    }
}

fn index(id: NodeId) -> NodeIndex {
    NodeIndex::new(id.0 as usize)
}

/// The serialized form of a [`Dag`]. Edges are (source, target, payload).
#[derive(Serialize, Deserialize)]
struct Flat {
    nodes: Vec<Node>,
    edges: Vec<(u32, u32, Edge)>,
}

impl Serialize for Dag {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let inner = self.inner.inner();
        // Nodes are never removed, so indices are dense and insertion order is index order.
        let nodes = inner.node_indices().map(|i| inner[i].clone()).collect();
        let edges = self.edges().map(|(from, to, edge)| (from.0, to.0, edge.clone())).collect();
        Flat { nodes, edges }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Dag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let flat = Flat::deserialize(deserializer)?;

        let mut dag = Dag::default();
        let node_count = flat.nodes.len() as u32;
        for node in flat.nodes {
            dag.add(node);
        }

        for (from, to, edge) in flat.edges {
            if from >= node_count || to >= node_count || !dag.connect(NodeId(from), NodeId(to), edge) {
                return Err(serde::de::Error::custom("the edges do not form an acyclic graph"));
            }
        }
        Ok(dag)
    }
}
