//! The shipped programs keep the params, sources and metrics that they had in release `54dc2ac`.

use std::collections::BTreeSet;

use rlhf_lang::graph::{AxisId, AxisSize, Const, Graph, NodeKind, Op, Param};
use rlhf_lang::source::Span;

use crate::tasks::graph;

/// The released text of a shipped program, with its task written out.
pub fn program(name: &str) -> Option<String> {
    std::fs::read_to_string(format!("{}/../tests/stored/programs/{name}.rlhf", env!("CARGO_MANIFEST_DIR"))).ok()
}

pub fn programs() -> Vec<(&'static str, String)> {
    let released =
        Vec::from_iter(rlhf_shipped::algorithms().iter().filter_map(|(name, _)| Some((*name, program(name)?))));
    assert_eq!(released.len(), 42);
    released
}

fn metrics(graph: &Graph) -> BTreeSet<&str> {
    let of_training =
        graph.kinds().flat_map(|kind| if let NodeKind::Train(train) = kind { &train.metrics[..] } else { &[] });
    let of_evaluations = graph.evals.iter().flat_map(|eval| &eval.metrics);
    graph.metrics.iter().chain(of_training).chain(of_evaluations).map(|metric| metric.name.as_str()).collect()
}

/// The lengths, sizes, models and files of a run.
fn outline(graph: &Graph) -> String {
    let models = Vec::from_iter(graph.models.iter().map(|m| (&m.name, m.kind.checkpoint(), &m.lora, m.image_tokens)));
    // The axis of `gdpo`'s one reward adds no size, and neither do the rows that `ppo` trains after the critic's warm-up.
    let mut unsized_axes = vec![("R", AxisSize::Fixed(1))];
    if graph.params.iter().any(|param| param.name == "critic_warmup") {
        unsized_axes.push(("D", AxisSize::Subset(None)));
    }
    // `distill` has gained an evaluation of its divergence, at the end of its file.
    let (added, evaluations): (Vec<_>, Vec<_>) =
        graph.evals.iter().partition(|eval| eval.metrics.iter().any(|metric| metric.name == "held_kl"));
    let is_added = |span: Span| added.iter().any(|eval| span.file == eval.span.file && span.lo >= eval.span.lo);

    let axes = (0..graph.axes.len() as u32).map(AxisId).filter(|axis| !is_added(graph.axis(*axis).span));
    let sized = axes.filter(|axis| !unsized_axes.contains(&(graph.axis(*axis).name.as_str(), graph.axis(*axis).size)));
    let sizes = Vec::from_iter(sized.map(|axis| graph.most(axis)));
    let evaluations = Vec::from_iter(evaluations.iter().map(|eval| eval.every));
    let training_rows = (&graph.data[0].path, graph.data[0].options.trl);
    format!("{:?}", (graph.schedule, models, sizes, evaluations, training_rows))
}

/// The texts and the coefficients below 1 in a graph's expressions.
fn constants(graph: &Graph) -> BTreeSet<String> {
    BTreeSet::from_iter(graph.exprs.iter().filter_map(|expr| match &expr.op {
        Op::Text(text) => Some(text.clone()),
        Op::Number(number) if *number < 1.0 => Some(format!("{number:.6e}")),
        _ => None,
    }))
}

fn another_value(param: &Param) -> String {
    match &param.value {
        Const::Bool(value) => (!value).to_string(),
        Const::Int(value) => (if *value > 100 { value - 2 } else { value + 2 }).to_string(),
        Const::Float(value) => (value / 2.0).to_string(),
        Const::Text(value) => param.ty.rsplit('"').nth(1).map_or(format!("{value}2"), String::from),
    }
}

/// The params with which the changelog restores a default that depends on `changed`.
fn restored_defaults(program: &str, changed: &str) -> &'static [&'static str] {
    match (program, changed) {
        ("sft", "lora") => &["lr=2e-5"],
        ("reward", "lora") => &["lr=3e-5"],
        ("dpo" | "ipo" | "kto" | "orpo" | "simpo", "lora") => &["lr=5e-6"],
        ("dapo", "limit") => &["margin=4"],
        _ => &[],
    }
}

/// A shipped program with `words`, and with the params by which the changelog restores its released defaults.
fn as_released(program: &str, words: &[&str]) -> Graph {
    let restoring: &[&str] = match program {
        "reward" => &["task=pairs"],
        "ppo" | "ppo_ema" => &["solved=none"],
        _ => &[],
    };
    let is_given = |word: &&str| words.iter().any(|given| given.split('=').next() == word.split('=').next());
    let restoring = restoring.iter().copied().filter(|word| !is_given(word));
    graph(program, &Vec::from_iter(words.iter().copied().chain(restoring)))
}

#[test]
fn released_params_keep_their_defaults_and_their_effect() {
    for (name, text) in programs() {
        let now = as_released(name, &[]);
        for old in graph(&text, &[]).params {
            let value = |graph: &Graph| {
                graph.params.iter().find(|param| param.name == old.name).map(|param| param.value.clone())
            };
            assert_eq!(value(&now), Some(old.value.clone()), "{name} {}", old.name);

            let changed = format!("{}={}", old.name, another_value(&old));
            let before = graph(&text, &[&changed]);
            let restored = restored_defaults(name, &old.name);
            let now = as_released(name, &[&[changed.as_str()], restored].concat());
            assert_eq!(outline(&now), outline(&before), "{name} {changed}");

            let lost = Vec::from_iter(constants(&before).difference(&constants(&now)).cloned());
            assert!(lost.is_empty(), "{name} {changed}: {lost:?}");
        }
    }
}

#[test]
fn released_sources_can_be_replaced_by_files_with_the_same_columns() {
    for (name, text) in programs() {
        let before = graph(&text, &[]);
        for old in before.data.iter().filter(|data| data.pool.is_none()) {
            let now = graph(name, &[&format!("{}=mine.csv", old.name)]);
            let new = now.data.iter().find(|data| data.path == "mine.csv").expect("it is read");
            let [old_columns, new_columns] =
                [old, new].map(|data| Vec::from_iter(data.columns.iter().map(|c| (&c.source, c.elem))));
            assert_eq!((&new.name, new_columns), (&old.name, old_columns), "{name}");
        }
        for old in &before.rewards {
            let now = graph(name, &[&format!("{}=mine.py:f", old.name)]);
            let new = now.rewards.iter().find(|reward| reward.options.is_replaced).expect("it is called");
            assert_eq!((&new.name, &new.params, new.timeout), (&old.name, &old.params, old.timeout), "{name}");
        }
    }
}

#[test]
fn released_metrics_models_and_lengths_remain() {
    for (name, text) in programs() {
        let before = graph(&text, &[]);
        let now = as_released(name, &[]);
        assert!(metrics(&before).is_subset(&metrics(&now)), "{name}: {:?}", metrics(&now));
        assert_eq!(outline(&now), outline(&before), "{name}");
    }
}
