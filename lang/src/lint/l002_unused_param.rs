//! L002 for an override without an effect: the program lowers to the same graph with another value, and without it.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::analysis::{Analysis, Logp};
use crate::compile::{Compiled, Request, lower_for, lower_without};
use crate::diag::{Code, Diagnostic};
use crate::graph::{Binary, Const, Expr, ExprRef, Graph, NodeKind, Op, Param, Sampling, Scope, Stale};
use crate::overrides::Override;
use crate::sema::finish::renumber;
use crate::settings::Setting;

/// Reports those of the overrides named in `given` that change nothing, or only the prompts of an evaluation.
pub(crate) fn check(compiled: &Compiled, request: &Request, given: &[&str]) -> Vec<Diagnostic> {
    // Without settings, each param is the program's own, and is reported if it is unused.
    let has_settings = compiled.sources.iter().any(|(_, source)| source.name == "std.settings");
    if given.is_empty() || compiled.graph.is_none() || !has_settings {
        return vec![];
    }
    let lower = |request: &Request| lower_for(request, compiled.purpose);
    // The caller may have resolved the paths in its own graph.
    let Some(digest) = GraphDigest::of(&lower(request)) else { return vec![] };

    let warning = |given: &Override| {
        let name = &given.name;
        let param = compiled.params.iter().find(|param| param.name == *name)?;
        let setting = Setting::named(name);

        let mut overrides = request.overrides.to_vec();
        overrides.iter_mut().rfind(|(other, _)| other == name)?.1 = another_value(param)?;
        let changed = GraphDigest::of(&lower(&Request { overrides: &overrides, ..*request }))?;
        if setting.is_some() && !name.starts_with("eval_") && digest.differs_only_in_evaluated_prompts(&changed) {
            let message = format!("`{name}=` reaches the evaluation, but no prompt of the training");
            let help = "sample from the task's `prompt`, which carries the settings, also as `prompt + hint`";
            return Some(Diagnostic::warning(Code::TemplateMismatch, given.span, message).help(help));
        }

        let is_same = |other: &GraphDigest| other.without_idle_clips == digest.without_idle_clips;
        if !is_same(&changed) || !is_same(&GraphDigest::of(&lower_without(request, compiled.purpose, Some(name)))?) {
            return None;
        }
        let help = match setting.and_then(Setting::requirement) {
            _ if changed.whole != digest.whole => {
                "the ratio is 1 in the first update on a rollout; `passes=2`, or `epochs: 2` on `train`, makes a second one".into()
            }
            Some(requirement) => format!("it needs {requirement}"),
            None => "with these params, nothing that the run computes depends on it".into(),
        };
        let warning =
            Diagnostic::warning(Code::UnusedParam, given.span, format!("`{name}=` has no effect on this run"));
        Some(warning.label(param.span, "declared here").help(help))
    };
    compiled.overrides.iter().filter(|other| given.contains(&&*other.name)).filter_map(warning).collect()
}

/// A value near that of a param. `None` for the overrides that are written into the graph as they are.
fn another_value(param: &Param) -> Option<String> {
    Some(match &param.value {
        _ if ["task", "option", "data"].contains(&&*param.ty) => return None,
        Const::Bool(value) => (!value).to_string(),
        Const::Int(value) if param.range.as_ref().is_some_and(|range| range.ends_with(&format!("..{value}"))) => {
            value.saturating_sub(1).to_string()
        }
        Const::Int(value) => value.saturating_add(1).to_string(),
        Const::Float(0.0) => "0.5".into(),
        Const::Float(value) => (0.9 * value).to_string(),
        Const::Text(value) if param.ty == "text[]" => format!("0{value}"),
        Const::Text(value) => {
            let mut cases = param.ty.split('"').skip(1).step_by(2);
            cases.find(|case| case != value).map_or(format!("{value}1"), String::from)
        }
    })
}

/// Hashes of a graph that depend neither on its params nor on the numbering of its expressions.
struct GraphDigest {
    whole: u64,
    /// The hash without the bounds on importance ratios that are always 1.
    without_idle_clips: u64,
    /// The prompt and the sampling options of each `generate` in the step.
    trained_prompts: Vec<u64>,
    /// Those of each `generate` in an evaluation.
    evaluated_prompts: Vec<u64>,
}

impl GraphDigest {
    fn of(compiled: &Compiled) -> Option<GraphDigest> {
        let graph = compiled.graph.as_ref()?;
        let exprs = expression_hashes(graph, &vec![None; graph.exprs.len()]);
        let constants = constant_hashes(graph);
        let on_policy = on_policy_values(&Analysis::new(graph, &compiled.sources));

        let mut digest = GraphDigest {
            whole: graph_hash(graph, &exprs),
            without_idle_clips: graph_hash(graph, &expression_hashes(graph, &on_policy)),
            trained_prompts: vec![],
            evaluated_prompts: vec![],
        };
        for node in graph.dag.order().map(|id| graph.dag.node(id)) {
            if let NodeKind::Generate { prompt, sampling, .. } = &node.kind {
                let prompts =
                    if node.scope == Scope::Step { &mut digest.trained_prompts } else { &mut digest.evaluated_prompts };
                prompts.push(hash((constants[prompt.0 as usize], effective(sampling))));
            }
        }
        Some(digest)
    }

    fn differs_only_in_evaluated_prompts(&self, other: &GraphDigest) -> bool {
        !self.trained_prompts.is_empty()
            && self.trained_prompts == other.trained_prompts
            && self.evaluated_prompts.len() == other.evaluated_prompts.len()
            && self.evaluated_prompts != other.evaluated_prompts
    }
}

/// The hash of a graph in which each expression stands as its entry of `exprs`.
fn graph_hash(graph: &Graph, exprs: &[u64]) -> u64 {
    let by_hash = |expr: &mut ExprRef| *expr = ExprRef(exprs[expr.0 as usize] as u32);
    let mut nodes = Vec::from_iter(graph.kinds().cloned());
    for kind in &mut nodes {
        renumber(kind, &by_hash, &|_| ());
        if let NodeKind::Generate { sampling, .. } = kind {
            *sampling = effective(sampling);
        }
    }

    let mut rest = Graph {
        params: vec![],
        exprs: vec![],
        dag: Default::default(),
        inspection: Default::default(),
        reward_record: Default::default(),
        standard_errors: vec![],
        ..graph.clone()
    };
    let metrics = rest.metrics.iter_mut().chain(rest.evals.iter_mut().flat_map(|eval| &mut eval.metrics));
    let rates = rest.models.iter_mut().filter_map(|model| Some(&mut model.optim.as_mut()?.lr));
    let conditions = rest.assertions.iter_mut().map(|assertion| &mut assertion.condition);
    metrics.map(|metric| &mut metric.expr).chain(rates).chain(conditions).for_each(by_hash);
    rest.imports.clear();
    hash((nodes, rest))
}

/// The structural hash of each expression. A bound counts only if the `known` value of its operand may reach it.
fn expression_hashes(graph: &Graph, known: &[Option<f64>]) -> Vec<u64> {
    let mut hashes: Vec<u64> = vec![];
    for Expr { op, args, ty, .. } in &graph.exprs {
        let operands = Vec::from_iter(args.iter().map(|arg| hashes[arg.0 as usize]));
        let values = Vec::from_iter(args.iter().map_while(|arg| known[arg.0 as usize]));
        hashes.push(match (op, &values[..]) {
            (Op::Clamp, [x, low, high]) if low < x && x < high => operands[0],
            (Op::Binary(Binary::Min), [a, b]) if a != b => operands[usize::from(b < a)],
            (Op::Binary(Binary::Max), [a, b]) if a != b => operands[usize::from(b > a)],
            (Op::Binary(Binary::Lt | Binary::Le | Binary::Gt | Binary::Ge), [a, b]) if a != b => hash((op, a < b)),
            _ => hash((op, operands, &ty.axes)),
        });
    }
    hashes
}

/// The hash of each expression's shape and constants, which is all that a setting can change in a prompt. The numbers of
/// values and axes are left out, since they shift when a setting adds a call, as `beta=` adds the reference's.
fn constant_hashes(graph: &Graph) -> Vec<u64> {
    let mut hashes: Vec<u64> = vec![];
    for Expr { op, args, .. } in &graph.exprs {
        let constant = matches!(op, Op::Number(_) | Op::Bool(_) | Op::Text(_)).then_some(op);
        hashes.push(hash((constant, Vec::from_iter(args.iter().map(|arg| hashes[arg.0 as usize])))));
    }
    hashes
}

/// The constant value of each expression that has one if all updates are on-policy, where a log-ratio is 0.
fn on_policy_values(analysis: &Analysis) -> Vec<Option<f64>> {
    let graph = analysis.graph;
    let is_on_policy = graph.kinds().all(|kind| match kind {
        NodeKind::Train(train) => {
            train.epochs == 1
                && train.minibatch.is_none_or(|size| graph.trained_rows(train).is_some_and(|rows| rows <= size))
        }
        NodeKind::Generate { stale, engine, .. } => *stale == Stale::Plain(0) && engine.is_none(),
        NodeKind::Append(_) => false,
        _ => true,
    });

    let mut values: Vec<Option<f64>> = vec![];
    // Two expressions with equal hashes have equal values.
    let mut hashes: Vec<u64> = vec![];
    for Expr { op, args, .. } in &graph.exprs {
        let operands = Vec::from_iter(args.iter().map(|arg| hashes[arg.0 as usize]));
        let known = Vec::from_iter(args.iter().map_while(|arg| values[arg.0 as usize]));
        values.push(match (op, &known[..]) {
            (Op::Number(x), _) => Some(*x),
            (Op::Binary(Binary::Sub), _) if is_on_policy && operands[0] == operands[1] => Some(0.0),
            (Op::Binary(op @ (Binary::Add | Binary::Sub | Binary::Mul | Binary::Div)), [a, b]) => {
                Some(op.apply(*a, *b))
            }
            (Op::Binary(Binary::Mul), _) if args.iter().any(|arg| values[arg.0 as usize] == Some(0.0)) => Some(0.0),
            (Op::Unary(op), [x]) => Some(op.apply(*x)),
            (Op::Clamp, [x, low, high]) => Some(x.max(*low).min(*high)),
            (Op::Stop | Op::Restrict(_), [x]) => Some(*x),
            (Op::Reduce { op, .. }, [0.0]) if op.properties().is_linear => Some(0.0),
            _ => None,
        });

        let logp = if let Op::Value(value) = op { analysis.logps.get(value) } else { None };
        hashes.push(match (op, logp) {
            (_, Some(Logp { model, rollout, temperature, .. })) => hash((model, rollout, temperature)),
            (Op::Stop | Op::Restrict(_), _) => operands[0],
            _ => hash((op, operands)),
        });
    }
    values
}

/// Sampling options without those that cannot change a response or its probability.
fn effective(sampling: &Sampling) -> Sampling {
    if sampling.temperature == 0.0 {
        return Sampling { top_p: None, top_k: None, min_p: None, renormalize: false, ..sampling.clone() };
    }
    Sampling { renormalize: sampling.scored_truncation().is_some(), ..sampling.clone() }
}

/// Graphs hold floats, which are not `Hash`, so their serialized form is hashed.
fn hash(value: impl serde::Serialize) -> u64 {
    let mut hasher = DefaultHasher::new();
    serde_json::to_vec(&value).unwrap_or_default().hash(&mut hasher);
    hasher.finish()
}
