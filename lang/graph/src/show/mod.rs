//! Renderings of the graph: text, Graphviz, Mermaid and SVG.

mod dot;
mod formula;
mod layout;
mod mermaid;
mod svg;
mod text;

pub use dot::dot;
pub use formula::formula;
pub use mermaid::mermaid;
pub use svg::svg;
pub use text::text;

use super::{Edge, ExprRef, Graph, ModelId, ModelKind, NodeId, NodeKind, Op, Prefix, Rollout, Scope, Selection, Type};
use crate::Elem;
use crate::display::number::count;

/// A short description of a node: `generate by policy, temperature 1`.
fn describe(graph: &Graph, id: NodeId) -> String {
    let node = graph.dag.node(id);
    match &node.kind {
        NodeKind::Load { data, axis, filter, .. } => {
            let data = &graph.data[data.0 as usize];
            let size = match graph.axis(*axis).size {
                super::AxisSize::Fixed(n) => count(n, "row"),
                _ => "every row".into(),
            };
            let filter = filter.map(|expr| format!(" where {}", truncate(&formula(graph, expr))));
            let priority = match graph.priority(*axis) {
                Some(super::Priority::Score(expr)) => format!(" by {}", truncate(&formula(graph, expr))),
                Some(super::Priority::Weight(expr)) => {
                    format!(" weight {}", truncate(&formula(graph, expr)))
                }
                None => String::new(),
            };
            format!("load {size} of {}{}{priority}", data.path, filter.unwrap_or_default())
        }
        NodeKind::Generate { model, prompt: from, chat, sampling, stale, start, .. } => {
            let mut text = format!("generate by {}", version(graph, *model, node.scope));
            text.extend(
                node.kind.other_models().into_iter().map(|other| format!(" and {}", version(graph, other, node.scope))),
            );
            text += &format!(", from {}", truncate(&prompt(graph, *from, *chat)));
            let environments = node.kind.externals().into_iter().map(|env| &*graph.rewards[env.0 as usize].name);
            let environments = Vec::from_iter(environments).join(" or ");
            if !environments.is_empty() {
                text += &format!(", with {environments}");
            }

            match start.prefix {
                Some(Prefix::Rollout(source)) => text += &format!(", prefix {}", graph.rollout(source).name),
                Some(Prefix::Text(given) | Prefix::Answer { text: given, .. }) => {
                    text += &format!(", prefix {}", truncate(&formula(graph, given)))
                }
                None => {}
            }
            for (name, operand) in [("keep", start.keep), ("where", start.condition)] {
                text.extend(operand.map(|expr| format!(", {name} {}", truncate(&formula(graph, expr)))));
            }

            text += &format!(", temperature {}", sampling.temperature);
            if let Some(p) = sampling.top_p {
                text += &format!(", top_p {p}");
            }
            if let Some(k) = sampling.top_k {
                text += &format!(", top_k {k}");
            }
            if let Some(p) = sampling.min_p {
                text += &format!(", min_p {p}");
            }
            if sampling.scored_truncation().is_some() {
                text += ", renormalized";
            }
            if sampling.replay_routing {
                text += ", routing replayed";
            }

            match *stale {
                super::Stale::Plain(0) => {}
                super::Stale::Plain(_) => text += ", one version old",
                super::Stale::Range(newest, oldest) => text += &format!(", {newest} to {oldest} versions old"),
            }
            if sampling.min_tokens > 0 {
                text += &format!(", min_tokens {}", sampling.min_tokens);
            }
            if !sampling.stop.is_empty() {
                let quoted = sampling.stop.iter().map(|s| format!("{s:?}"));
                text += &format!(", stop {}", quoted.collect::<Vec<_>>().join(" "));
            }
            text
        }
        NodeKind::Answer { prompt: from, chat, text, .. } => {
            format!("{} as responses to {}", truncate(&formula(graph, *text)), truncate(&prompt(graph, *from, *chat)))
        }
        NodeKind::Select { from, by, .. } => {
            let from = &graph.rollout(*from).name;
            match by {
                Selection::Prompt { prompt: expr, chat, .. } => {
                    format!("put {from} behind {}", truncate(&prompt(graph, *expr, *chat)))
                }
                Selection::Latest(_) => format!("recall the latest responses of {from} to these rows"),
                Selection::Pooled(_) => format!("replay earlier responses of {from}"),
                Selection::Steps { separator: None, .. } => format!("split {from} into turns"),
                Selection::Steps { separator: Some(at), .. } if graph.expr(*at).ty.elem == Elem::Bool => {
                    format!("split {from} at {}", truncate(&formula(graph, *at)))
                }
                Selection::Steps { separator: Some(separator), .. } => {
                    format!("split {from} after {}", truncate(&formula(graph, *separator)))
                }
                Selection::Pick { .. } => format!("pick one response of {from}"),
                Selection::Top { into, .. } => match graph.axis(*into).size {
                    super::AxisSize::Fixed(k) => format!("keep the top {k} responses of {from}"),
                    _ => format!("keep the top responses of {from}"),
                },
            }
        }
        NodeKind::Latest { of, .. } => format!("recall the latest entries of {}", graph.data[of.data.0 as usize].name),
        NodeKind::Append(_) => "append rows for later iterations".into(),
        NodeKind::Next { .. } => "set for the next iteration".into(),
        NodeKind::EmaUpdate { model, toward, .. } => {
            format!("move {} towards {}", graph.model(*model).name, graph.model(*toward).name)
        }
        NodeKind::Forward(forward) => format!("score by {}", version(graph, forward.model, node.scope)),
        NodeKind::Served(served) => format!("score by {} in {}", served.model.name, served.model.engine.kind.name()),
        NodeKind::Reward { reward, .. } => {
            format!("reward {}", graph.rewards[reward.0 as usize].name)
        }
        NodeKind::Map { .. } => "compute".into(),
        NodeKind::Train(train) => {
            let mut text = format!("make the next version of {}", graph.model(train.model).name);
            if let Some(over) = train.over {
                text += &format!(" over {}", graph.axis(over).name);
            }
            if let Some(n) = train.minibatch {
                text += &format!(", minibatch {n}");
            }
            if train.epochs > 1 {
                text += &format!(", {}", count(train.epochs, "epoch"));
            }
            text
        }
    }
}

/// A prompt as the program writes it.
fn prompt(graph: &Graph, prompt: ExprRef, chat: bool) -> String {
    let text = formula(graph, prompt);
    // A column of chats is a prompt by itself.
    if chat && graph.expr(prompt).ty.elem != Elem::Chat { format!("chat({text})") } else { text }
}

/// Truncates a formula that shares a line; the text rendering shows it in full.
fn truncate(formula: &str) -> String {
    const LONGEST: usize = 48;
    if formula.chars().count() <= LONGEST {
        return formula.into();
    }
    let head: String = formula.chars().take(LONGEST - 1).collect();
    head + "…"
}

/// Whether an expression is a plain name.
fn is_name(graph: &Graph, e: ExprRef) -> bool {
    matches!(graph.expr(e).op, Op::Value(_))
}

/// A model with its version: `policy@start` at the start of an iteration, `policy@new` after its update,
/// `policy@initial` before training. A model that never changes has no versions.
fn version(graph: &Graph, model: ModelId, scope: Scope) -> String {
    let name = &graph.model(model).name;
    match (&graph.model(model).kind, graph.changes(model), scope) {
        (_, true, Scope::Step) => format!("{name}@start"),
        (_, true, Scope::Eval(_)) => format!("{name}@new"),
        (ModelKind::Frozen(of), ..) => format!("{name} ({}@initial)", graph.model(*of).name),
        (_, false, _) => name.clone(),
    }
}

/// Whether a node makes the next version of a model.
fn updates_model(graph: &Graph, id: NodeId, model: ModelId) -> bool {
    graph.dag.node(id).kind.changes() == Some(model)
}

/// The label of an edge: `roll.logp: float[B, G, T]`, `policy@new`.
fn label(graph: &Graph, from: NodeId, edge: &Edge) -> String {
    match edge {
        Edge::Data(value) => {
            let value = graph.value(*value);
            format!("{}: {}", value.name, graph.show_type(&value.ty))
        }
        Edge::Rollout(r) => {
            let rollout = graph.rollout(*r);
            format!("{}: {}", rollout.name, tokens(graph, rollout))
        }
        Edge::Version(model) => {
            let which = if updates_model(graph, from, *model) { "new" } else { "start" };
            format!("{}@{which}", graph.model(*model).name)
        }
    }
}

/// `tokens[B, G, T]`
fn tokens(graph: &Graph, rollout: &Rollout) -> String {
    let ty = Type { elem: Elem::Int, axes: [rollout.axes(), vec![rollout.tokens]].concat() };
    let shown = graph.show_type(&ty);
    shown.replacen(Elem::Int.name(), "tokens", 1)
}

/// All edges from one node to another, merged; version edges are drawn separately from data edges.
struct Wire {
    from: NodeId,
    to: NodeId,
    version: bool,
    /// One label per merged edge.
    lines: Vec<String>,
}

fn wires(graph: &Graph) -> Vec<Wire> {
    let mut wires: Vec<Wire> = vec![];
    for (from, to, edge) in graph.dag.edges() {
        let version = matches!(edge, Edge::Version(_));
        let text = label(graph, from, edge);
        let existing = wires.iter_mut().find(|w| (w.from, w.to, w.version) == (from, to, version));
        match existing {
            Some(wire) => wire.lines.push(text),
            None => wires.push(Wire { from, to, version, lines: vec![text] }),
        }
    }
    wires
}

/// The step and every evaluation, with their titles.
fn scopes(graph: &Graph) -> Vec<(Scope, String)> {
    let evals = graph.evals.iter().enumerate().map(|(i, eval)| {
        let title = format!("eval {}", eval.frequency());
        (Scope::Eval(i as u32), title)
    });
    std::iter::once((Scope::Step, "step".to_string())).chain(evals).collect()
}

/// Replaces line ends and control characters, which the graph languages reject, with spaces.
fn printable(text: &str) -> String {
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().map(plain).collect()
}
