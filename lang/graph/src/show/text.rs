//! The graph as lines of text.

use std::fmt::Write;

use super::{count, describe, formula, is_name, label, prompt, updates_model};
use crate::{AxisSize, Const, Edge, Graph, Init, Metric, ModelKind, NodeId, NodeKind, RowOrder, Schedule, Scope};

/// Params, models, axes, then every node with its inputs and outputs.
pub fn text(graph: &Graph) -> String {
    let mut out = format!("{}\n", graph.name);
    if let Some(line) = graph.doc.lines().next() {
        push_line(&mut out, format_args!("  {line}"));
    }

    write_section(&mut out, "params", params(graph));
    write_section(&mut out, "models", models(graph));
    write_section(&mut out, "state", states(graph));
    write_section(&mut out, "axes", axes(graph));
    write_section(&mut out, "imports", graph.imports.clone());

    let mut step_title = match graph.schedule {
        Schedule::Iterations(n) => format!("step, {}", count(n, "iteration")),
        Schedule::Epochs(n) => format!("step, {}", count(n, "epoch")),
    };
    if graph.order == RowOrder::Data {
        step_title += ", rows in the order of the data";
    }
    write_scope(&mut out, graph, &step_title, Scope::Step, &graph.metrics);

    for (i, eval) in graph.evals.iter().enumerate() {
        let title = format!("eval, {}", eval.frequency());
        write_scope(&mut out, graph, &title, Scope::Eval(i as u32), &eval.metrics);
    }
    out
}

fn push_line(out: &mut String, line: std::fmt::Arguments) {
    // Writing to a string cannot fail.
    let _ = writeln!(out, "{line}");
}

fn write_section(out: &mut String, title: &str, lines: Vec<String>) {
    if lines.is_empty() {
        return;
    }
    push_line(out, format_args!("\n{title}"));
    for line in lines {
        push_line(out, format_args!("  {line}"));
    }
}

fn params(graph: &Graph) -> Vec<String> {
    let width = max_width(graph.params.iter().map(|param| param.name.as_str()));
    let value = |c: &Const| match c {
        Const::Bool(b) => b.to_string(),
        Const::Int(i) => i.to_string(),
        Const::Float(f) if *f != 0.0 && f.abs() < 1e-3 => format!("{f:e}"),
        Const::Float(f) => f.to_string(),
        Const::Text(t) => format!("{t:?}"),
    };
    graph.params.iter().map(|param| format!("{:width$}  {}", param.name, value(&param.value))).collect()
}

fn models(graph: &Graph) -> Vec<String> {
    let width = max_width(graph.models.iter().map(|model| model.name.as_str()));
    let line = |model: &crate::Model| {
        let mut text = match &model.kind {
            ModelKind::Causal { checkpoint, .. } => format!("causal {checkpoint:?}"),
            ModelKind::Scalar { checkpoint, per, .. } => format!("scalar {checkpoint:?}, per {}", per.name()),
            ModelKind::Frozen(of) => format!("frozen {}", graph.model(*of).name),
        };

        if model.init == Init::Random {
            text += ", random weights";
        }
        if let Some(lora) = &model.lora {
            text += &format!(", lora rank {} alpha {}", lora.rank, lora.alpha);
            if lora.base == crate::Base::Nf4 {
                text += " on 4 bits";
            }
            if !lora.tokens.is_empty() {
                text += &format!(" with {}", super::count(lora.tokens.len(), "token"));
            }
        }
        if let Some(weight) = model.balance {
            text += &format!(", balance {weight}");
        }
        if let Some(optim) = &model.optim {
            text += &format!(", adamw, lr {}", formula(graph, optim.lr));
        }

        format!("{:width$}  {text}", model.name)
    };
    graph.models.iter().map(line).collect()
}

fn states(graph: &Graph) -> Vec<String> {
    let line = |s: &crate::State| format!("{}: {}", s.name, s.elem.name());
    graph.states.iter().map(line).collect()
}

fn axes(graph: &Graph) -> Vec<String> {
    let name = |n: &str| if n.is_empty() { "rows" } else { n }.to_string();
    let width = max_width(graph.axes.iter().map(|axis| match axis.name.as_str() {
        "" => "rows",
        name => name,
    }));

    let line = |axis: &crate::Axis| {
        let size = match axis.size {
            AxisSize::Vocabulary(top_k) => {
                top_k.map_or("the vocabulary".into(), |k| format!("the {k} likeliest tokens"))
            }
            AxisSize::Steps(_) => "a row per step".to_string(),
            AxisSize::Fixed(n) => n.to_string(),
            AxisSize::Rows(data) => format!("every row of {}", graph.data[data.0 as usize].name),
            AxisSize::Ragged(n) => {
                let over: Vec<String> = axis.parents.iter().map(|p| name(&graph.axis(*p).name)).collect();
                format!("..{n} over [{}]", over.join(", "))
            }
            AxisSize::Subset(limit) => {
                let of = axis.of.map_or("rows".into(), |of| name(&graph.axis(of).name));
                match limit {
                    Some(n) => format!("rows of {of}, at most {n}"),
                    None => format!("rows of {of}"),
                }
            }
        };
        format!("{:width$}  {size}", name(&axis.name))
    };
    graph.axes.iter().map(line).collect()
}

fn write_scope(out: &mut String, graph: &Graph, title: &str, scope: Scope, metrics: &[Metric]) {
    push_line(out, format_args!("\n{title}"));
    for id in graph.order(scope) {
        write_node(out, graph, id);
    }
    for m in metrics {
        push_line(out, format_args!("  log {}: {}", m.name, formula(graph, m.expr)));
    }
}

fn write_node(out: &mut String, graph: &Graph, id: NodeId) {
    let node = graph.dag.node(id);
    push_line(out, format_args!("  {}: {}", node.name, describe(graph, id)));

    let mut inputs: Vec<String> = graph
        .dag
        .inputs(id)
        .map(|(source, e)| {
            let from = &graph.dag.node(source).name;
            let edge_label = label(graph, source, e);
            match e {
                // An update waits for the readers of the previous version.
                Edge::Version(m) if !updates_model(graph, source, *m) => format!("{edge_label} after {from}"),
                _ if edge_label.starts_with(from.as_str()) => edge_label,
                _ => format!("{edge_label} from {from}"),
            }
        })
        .collect();
    inputs.sort();
    if !inputs.is_empty() {
        push_line(out, format_args!("    reads {}", inputs.join("; ")));
    }
    for line in computed_arguments(graph, id) {
        push_line(out, format_args!("    {line}"));
    }

    let typed = |v: &crate::ValueId| {
        let v = graph.value(*v);
        format!("{}: {}", v.name, graph.show_type(&v.ty))
    };
    let outputs: Vec<String> = match &node.kind {
        NodeKind::Load { columns, .. } => columns.iter().map(|(_, v)| typed(v)).collect(),
        NodeKind::Generate { members, .. } | NodeKind::Answer { members, .. } | NodeKind::Select { members, .. } => {
            members.iter().map(|(_, v)| typed(v)).collect()
        }
        kind @ (NodeKind::Forward(_) | NodeKind::Served(_)) => kind.values().iter().map(typed).collect(),
        NodeKind::Reward { value, .. } | NodeKind::Latest { value, .. } => vec![typed(value)],
        NodeKind::Map { expr, value } => {
            push_line(out, format_args!("    {} = {}", typed(value), formula(graph, *expr)));
            vec![]
        }
        NodeKind::Append(append) => {
            let values = append.values.iter().map(|(column, e, _)| (column, formula(graph, *e)));
            for (column, cell) in values
                .chain(append.rollouts.iter().map(|(column, rollout)| (column, graph.rollout(*rollout).name.clone())))
            {
                let name = &graph.data[append.data.0 as usize].columns[*column].name;
                push_line(out, format_args!("      {name} = {cell}"));
            }
            vec![]
        }
        NodeKind::Next { state, expr } => {
            let state = &graph.states[state.0 as usize].name;
            push_line(out, format_args!("    next {state} = {}", formula(graph, *expr)));
            vec![]
        }
        NodeKind::EmaUpdate { model, toward, rate } => {
            let model = &graph.model(*model).name;
            let target = &graph.model(*toward).name;
            let rate = formula(graph, *rate);
            push_line(out, format_args!("    next {model} = lerp({model}, {target}, {rate})"));
            vec![]
        }
        NodeKind::Train(train) => {
            for forward in &train.forwards {
                for (output, v) in &forward.outputs {
                    let verb = output.name();
                    let m = &graph.model(forward.model).name;
                    let rollout = &graph.rollout(forward.rollout).name;
                    push_line(out, format_args!("    live {} = {verb}({m}, {rollout})", typed(v)));
                }
            }
            push_line(out, format_args!("    minimize {}", formula(graph, train.loss)));
            for assertion in &train.assertions {
                push_line(out, format_args!("    assert {}", formula(graph, assertion.condition)));
            }
            for m in &train.metrics {
                push_line(out, format_args!("    log {}: {}", m.name, formula(graph, m.expr)));
            }
            vec![]
        }
    };

    if !outputs.is_empty() {
        push_line(out, format_args!("    gives {}", outputs.join("; ")));
    }
}

/// The arguments of a call that are not plain names.
fn computed_arguments(graph: &Graph, id: NodeId) -> Vec<String> {
    let mut lines = vec![];
    match &graph.dag.node(id).kind {
        NodeKind::Generate { prompt: from, chat, .. } if !is_name(graph, *from) => {
            lines.push(format!("prompt {}", prompt(graph, *from, *chat)));
        }
        NodeKind::Answer { prompt: from, chat, text, end, .. } => {
            if !is_name(graph, *from) {
                lines.push(format!("prompt {}", prompt(graph, *from, *chat)));
            }
            if !is_name(graph, *text) {
                lines.push(format!("text {}", formula(graph, *text)));
            }
            lines.extend(end.map(|e| format!("end {}", formula(graph, e))));
        }
        NodeKind::Reward { args, condition, .. } => {
            let args: Vec<String> = args.iter().map(|a| formula(graph, *a)).collect();
            lines.push(format!("of {}", args.join(", ")));
            lines.extend(condition.map(|e| format!("where {}", formula(graph, e))));
        }
        _ => {}
    }
    lines
}

fn max_width<'a>(names: impl Iterator<Item = &'a str>) -> usize {
    names.map(|n| n.chars().count()).max().unwrap_or(0)
}
