//! A setting does what the manual says, or a diagnostic names it.

use rlhf_lang::compile::{Compiled, Request, compile};
use rlhf_lang::diag::Level;
use rlhf_lang::graph::{
    AxisId, Base, Graph, LongResponses, Model, NodeKind, Op, Sampling, Schedule, Scope, TextPrompts,
};
use rlhf_lang::settings::Setting;

use crate::prompts::texts;
use crate::tasks::{assert_reports, compiled, graph, setting};

type Effect = fn(&Graph) -> bool;

/// A value for each setting, with its documented effect.
const EFFECTS: &[(&str, Effect)] = &[
    ("base=mine", |graph| graph.models[0].kind.checkpoint() == Some("mine")),
    ("lora=8", |graph| trained(graph).all(|model| model.lora.as_ref().is_some_and(|lora| lora.rank == 8))),
    ("bits=4", |graph| trained(graph).all(|model| model.lora.as_ref().is_some_and(|lora| lora.base == Base::Nf4))),
    ("template=t.jinja", |graph| trained(graph).all(|model| model.template.as_deref() == Some("t.jinja"))),
    ("image_tokens=99", |graph| trained(graph).all(|model| model.image_tokens == Some(99))),
    ("steps=17", |graph| graph.schedule == Schedule::Iterations(17)),
    ("epochs=3", |graph| graph.schedule == Schedule::Epochs(3)),
    ("batch=14", |graph| has_axis(graph, 14)),
    ("lr=1.23e-6", |graph| has_number(graph, 1.23e-6)),
    ("hidden_size=8192", |graph| [4e-6, 1e-5, 2e-5, 5e-6].iter().any(|rate| has_number(graph, rate / 8.0))),
    ("passes=3", |graph| graph.kinds().all(|kind| !matches!(kind, NodeKind::Train(train) if train.epochs != 3))),
    ("beta=0.037", |graph| has_number(graph, 0.037) || format!("{:?}", graph.states).contains("0.037")),
    ("group=5", |graph| has_axis(graph, 5)),
    ("limit=77", |graph| has_axis(graph, 77)),
    ("temperature=0.6", |graph| samples_with(graph, |sampling| sampling.temperature == 0.6)),
    ("top_p=0.8", |graph| samples_with(graph, |sampling| sampling.top_p == Some(0.8))),
    ("top_k=7", |graph| samples_with(graph, |sampling| sampling.top_k == Some(7))),
    ("renormalize=true", |graph| samples_with(graph, |sampling| sampling.scored_truncation().is_some())),
    (r#"stop=["a", "b"]"#, |graph| all_of_some(samplings(graph).map(|(_, sampling)| sampling.stop == ["a", "b"]))),
    ("system=MARK", |graph| all_prompts_have(graph, "MARK")),
    ("thinking=false", |graph| all_prompts_have(graph, r#"{"enable_thinking":false}"#)),
    ("form=plain", |graph| graph.data.iter().all(|data| data.options.trl == Some(TextPrompts::Plain))),
    ("prompt_limit=55", |graph| has_row_filter(graph) && has_number(graph, 55.0)),
    ("skip_long=true", |graph| has_row_filter(graph) && (has_number(graph, 1024.0) || has_number(graph, 77.0))),
    ("truncate_long=true", |graph| {
        graph.kinds().any(|kind| matches!(kind, NodeKind::Answer { long: LongResponses::Truncated, .. }))
    }),
    ("score=b.py:f", |graph| rewards_mention(graph, "b.py")),
    ("score=llm_judge", |graph| rewards_mention(graph, "Score: N")),
    ("weights=0.31", |graph| has_number(graph, 0.31)),
    ("judge_model=JUDGE", |graph| rewards_mention(graph, "JUDGE")),
    ("judge_url=http://localhost:1/v2", |graph| rewards_mention(graph, "/v2")),
    ("rubric=RUBRIC", |graph| rewards_mention(graph, "RUBRIC")),
    ("held=0.1", |graph| !graph.evals.is_empty() && graph.data.iter().all(|data| data.options.part.is_some())),
    ("held=none", |graph| graph.evals.is_empty()),
    ("eval_every=7", |graph| all_of_some(graph.evals.iter().map(|eval| eval.every == 7))),
    ("held_rows=13", |graph| graph.evals.iter().any(|eval| eval.draws_rows && has_axis(graph, 13 * eval.copies()))),
    ("eval_samples=6", |graph| all_of_some(graph.evals.iter().map(|eval| eval.copies() == 6))),
    ("eval_temperature=0.3", |graph| {
        samplings(graph).any(|(scope, sampling)| scope != Scope::Step && sampling.temperature == 0.3)
    }),
];

fn trained(graph: &Graph) -> impl Iterator<Item = &Model> {
    graph.models.iter().filter(|model| model.optim.is_some())
}

fn has_axis(graph: &Graph, size: usize) -> bool {
    (0..graph.axes.len()).any(|axis| graph.most(AxisId(axis as u32)) == Some(size))
}

fn has_number(graph: &Graph, number: f64) -> bool {
    graph.exprs.iter().any(|expr| expr.op == Op::Number(number))
}

fn has_row_filter(graph: &Graph) -> bool {
    graph.kinds().any(|kind| matches!(kind, NodeKind::Load { filter: Some(_), .. }))
}

fn rewards_mention(graph: &Graph, text: &str) -> bool {
    format!("{:?}", graph.rewards).contains(text)
}

fn all_of_some(results: impl Iterator<Item = bool>) -> bool {
    results.min() == Some(true)
}

fn samplings(graph: &Graph) -> impl Iterator<Item = (Scope, &Sampling)> {
    graph.dag.order().map(|id| graph.dag.node(id)).filter_map(|node| match &node.kind {
        NodeKind::Generate { sampling, .. } => Some((node.scope, sampling)),
        _ => None,
    })
}

fn samples_with(graph: &Graph, holds: fn(&Sampling) -> bool) -> bool {
    all_of_some(samplings(graph).filter(|(scope, _)| *scope == Scope::Step).map(|(_, sampling)| holds(sampling)))
}

fn all_prompts_have(graph: &Graph, text: &str) -> bool {
    all_of_some(graph.kinds().filter_map(|kind| match kind {
        NodeKind::Generate { prompt, .. } | NodeKind::Answer { prompt, .. } => {
            Some(texts(graph, *prompt).contains(&text))
        }
        _ => None,
    }))
}

fn name_of(word: &str) -> &str {
    word.split_once('=').expect("it is an override").0
}

/// Whether a warning or an error points at this override.
fn is_named(compiled: &Compiled, word: &str) -> bool {
    let given = compiled.overrides.iter().find(|given| given.name == name_of(word)).expect("it is given");
    let problems = compiled.diagnostics.iter().filter(|d| d.level != Level::Hint);
    problems.filter_map(|d| d.span()).any(|span| given.span.contains(span))
}

/// Checks every `stride`-th pair of settings. Each setting must either have its effect or be named, and not both.
fn check_pairs(stride: usize) {
    let judge = ["judge_model=any", "judge_url=http://localhost:1/v1"];
    let pairs = (0..EFFECTS.len()).flat_map(|second| (0..second).map(move |first| [EFFECTS[first], EFFECTS[second]]));
    let pairs = Vec::from_iter(pairs.filter(|[first, second]| name_of(first.0) != name_of(second.0)));

    let mut failures = vec![];
    for (program, inputs) in [
        ("grpo", &["prompts=mine.csv"][..]),
        ("ppo", &["prompts=mine.csv"]),
        ("sft", &["demos=mine.csv", "exact=none"]),
        ("dpo", &["pairs=mine.csv"]),
    ] {
        for pair in pairs.iter().step_by(stride) {
            let words = pair.map(|(word, _)| word);
            let required = if words.contains(&"score=llm_judge") { &judge[..] } else { &[] };
            let compiled = compiled(program, &[inputs, required, &words].concat());

            let is_right = match &compiled.graph {
                Some(graph) => pair.iter().all(|(word, effect)| effect(graph) != is_named(&compiled, word)),
                None => words.iter().any(|word| is_named(&compiled, word)),
            };
            if !is_right {
                failures.push(format!("{program} {words:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn every_setting_has_a_comment_and_a_tested_effect() {
    for Setting { name, doc, .. } in Setting::all() {
        assert!(!doc.is_empty(), "`{name}` needs a `///` comment in stdlib/std/settings.rlhf");

        // Alone, `metric_calls` has no call to drop; the lint L020 has its tests.
        let is_listed = EFFECTS.iter().any(|(word, _)| name_of(word) == name);
        assert!(is_listed || name == "metric_calls", "`EFFECTS` in {} lacks `{name}`", file!());
    }
}

#[test]
fn every_setting_has_its_effect_in_some_program() {
    // Programs, with the settings that others depend on.
    let contexts: [(&str, &[&str]); 5] = [
        ("grpo", &[]),
        ("grpo", &["prompts=mine.csv"]),
        ("grpo", &["prompts=mine.csv", "lora=8", "top_k=7", "held=0.1", "eval_samples=6"]),
        ("grpo", &["prompts=mine.csv", "score=llm_judge", "judge_model=any", "judge_url=http://localhost:1/v1"]),
        ("sft", &["demos=mine.csv", "exact=none"]),
    ];
    for (word, effect) in EFFECTS {
        let has_effect = |(program, context): &(&str, &[&str])| {
            let holds_with = |words: &[&str]| compiled(program, words).graph.as_ref().is_some_and(effect);
            let others = Vec::from_iter(context.iter().copied().filter(|other| name_of(other) != name_of(word)));
            !holds_with(&others) && holds_with(&[&others[..], &[*word]].concat())
        };
        assert!(contexts.iter().any(has_effect), "`{word}` has no effect; does stdlib/std/settings.rlhf pass it on?");
    }
}

#[test]
fn settings_in_pairs_have_their_effect_or_are_named() {
    check_pairs(7);
}

#[test]
fn slow_settings_in_all_pairs_have_their_effect_or_are_named() {
    check_pairs(1);
}

#[test]
fn written_answers_are_truncated_only_on_request() {
    use LongResponses::{LeftOut, Truncated, Whole};
    let own_default = shipped("sft").replace("limit, steps, rate }", "steps, rate }\nparam limit: int = 50");
    let literal = shipped("sft").replace("..limit]", "..50]");
    let computed =
        shipped("sft").replace("..limit]", "..longest]").replace("  gold = ", "  longest = 2 * limit\n  gold = ");
    let demonstrations = ["prompts=mine.csv", "prompts.demonstration=answer", "limit=8"];

    let mut cases = vec![
        ("sft", &["limit=50"][..], LeftOut),
        ("sft", &["limit=50", "truncate_long=true"], Truncated),
        (&own_default, &[], LeftOut),
        (&literal, &[], Truncated),
        (&computed, &[], Whole),
        ("hpt", &demonstrations, Whole),
        ("prefix_rft", &demonstrations, Whole),
    ];
    cases.extend(["sft", "dpo", "ipo", "orpo", "simpo", "kto", "reward", "hpt"].map(|name| (name, &[][..], Whole)));
    for (program, words, expected) in cases {
        let graph = graph(program, words);
        let treatments = graph.kinds().filter_map(|kind| match kind {
            NodeKind::Answer { long, .. } => Some(*long == expected),
            _ => None,
        });
        assert!(all_of_some(treatments), "{program} {words:?}");
    }
}

pub fn shipped(name: &str) -> &'static str {
    rlhf_shipped::algorithms().iter().find(|(other, _)| *other == name).expect("it is shipped").1
}

#[test]
fn default_learning_rate_follows_the_model_as_it_is_built() {
    let written = shipped("sft").replace("causal(base,", "causal(base, lora: { rank: 4 },");
    assert_eq!(setting(&written, &[], "lr"), 2e-4);
    assert_eq!(setting("sft", &["policy.lora.rank=8"], "lr"), 2e-4);
    assert_eq!(setting("gsm8k", &["policy.lora.rank=8"], "lr"), 1e-5);

    assert_reports(&written, &["lora=8"], "L002", "no `lora:` in the program");
    assert_reports("ppo", &["policy.lora.rank=8"], "L019", "`critic` has no adapter");
    assert_reports("grpo", &["policy.optim.lr=1e-6", "lr=1e-5"], "L002", "`lr=`");
}

#[test]
fn ema_rate_of_zero_adds_no_update() {
    let updates =
        |word| graph("ppo", &[word]).kinds().filter(|kind| matches!(kind, NodeKind::EmaUpdate { .. })).count();
    assert_eq!([updates("ema=0"), updates("ema=0.02")], [0, 1]);
}

#[test]
fn no_effect_is_judged_by_the_graph_and_not_by_the_name() {
    assert_reports(
        &shipped("grpo").replace("clip:", "width:").replace("clip)", "width)"),
        &["width=0.1"],
        "L002",
        "passes=2",
    );
    for (program, words) in [("dapo", &["low=0.1"][..]), ("dppo", &["passes=1", "delta=0.1"])] {
        assert_reports(program, words, "L002", name_of(words[words.len() - 1]));
    }

    let penalty = shipped("rlvr").replace("score(roll)", "score(roll) - high * len(roll, T)");
    for (program, word) in
        [(&*penalty, "high=0.5"), ("grpo", "lora=0"), ("grpo", "top_p=1"), ("grpo", "weights=1"), ("ppo", "clip=0.1")]
    {
        assert!(!is_named(&compiled(program, &[word]), word), "{word}");
    }
}

#[test]
fn own_param_with_the_name_of_a_sampling_setting_changes_no_sampling() {
    let program =
        shipped("grpo").replace("score(roll)", "score(roll) / top_k") + "/// A scale.\nparam top_k: int = 3\n";
    assert!(samples_with(&graph(&program, &["top_k=5"]), |sampling| sampling.top_k.is_none()));

    let indirect = program.replace("/ top_k", "/ scale") + "/// Its double.\nparam scale: int = 2 * top_k\n";
    assert!(samples_with(&graph(&indirect, &[]), |sampling| sampling.top_k.is_none()));

    let new_default = shipped("grpo").to_string() + "param top_k: int = 3\n";
    assert!(samples_with(&graph(&new_default, &[]), |sampling| sampling.top_k == Some(3)));
}

#[test]
fn none_switches_off_a_setting_that_is_empty_by_default() {
    let graph = graph("grpo", &["task=gsm8k", "system=none", "template=none", "stop=none"]);
    assert!(graph.exprs.iter().all(|expr| !matches!(expr.op, Op::Text(_))) && graph.models[0].template.is_none());
    assert!(samples_with(&graph, |sampling| sampling.stop.is_empty()));
}

#[test]
fn stored_settings_without_implicit_options_keep_their_meaning() {
    let stored =
        rlhf_stdlib::declarations("std.settings").expect("it is shipped").replace("fn sampling_options", "fn _other");
    let overrides = [("lora", "8"), ("system", "none")].map(|(name, value)| (name.to_string(), value.to_string()));
    let load = |path: &str| (path == "std.settings").then(|| stored.clone());

    let graph = compile(&Request { name: "grpo.rlhf", text: shipped("grpo"), overrides: &overrides, load: &load })
        .graph
        .expect("it compiles");
    assert!(graph.models[0].lora.is_none() && all_prompts_have(&graph, "none"));
}

#[test]
fn stored_module_supplies_only_the_names_that_are_no_longer_shipped() {
    let program = shipped("grpo").replace("std.kl { k3 }", "std.kl { k3, retired, whiten }");
    let program = program.replace("log reward: mean(r)", "log reward: mean(retired(whiten(r, [B, G])))");
    // The stored `k3` does not compile, so the shipped one must replace it.
    let stored = "use std.advantage { whiten }\nfn k3(x: float[..]) = missing\nfn retired(x: float[..]) = k3(x, x)\n";
    let load = |path: &str| (path == "std.kl").then(|| stored.to_string());

    let compiled = compile(&Request { name: "grpo.rlhf", text: &program, overrides: &[], load: &load });
    assert!(compiled.graph.is_some(), "{:?}", compiled.diagnostics);
}

#[test]
fn new_setting_that_feeds_an_option_needs_only_its_declaration() {
    let shipped_settings = rlhf_stdlib::declarations("std.settings").expect("it is shipped");
    let settings =
        shipped_settings.replace("stop: stop", "stop: stop, min_tokens: fewest") + "param fewest: int in 0.. = 0\n";
    let load = |path: &str| (path == "std.settings").then(|| settings.clone());

    let request =
        Request { name: "grpo.rlhf", text: shipped("grpo"), overrides: &[("fewest".into(), "3".into())], load: &load };
    let compiled = compile(&request);
    let graph = compiled.graph.unwrap_or_else(|| panic!("{:?}", compiled.diagnostics));
    assert!(samples_with(&graph, |sampling| sampling.min_tokens == 3));
}

#[test]
fn eval_every_has_a_number_where_a_formula_reads_it() {
    let interval = |every: &str, logged: &str| {
        let text = format!(
            "use std.settings {{ eval_every }}\ndata rows = jsonl(\"rows.jsonl\") {{ x: float }}\n\
             step over rows[B: 2], epochs: 1 {{ log x: mean(x) * {logged} }}\n\
             eval every {every} over rows[H] {{ log y: mean(x) }}\n"
        );
        let compiled = compile(&Request { name: "a.rlhf", text: &text, overrides: &[], load: &|_| None });
        compiled.graph.unwrap_or_else(|| panic!("{:?}", compiled.diagnostics)).evals[0].every
    };

    assert_eq!(interval("eval_every", "2"), 0);
    assert_eq!(interval("2 * eval_every", "2"), 100);
    assert_eq!(interval("max(eval_every, 50)", "2"), 50);
    assert_eq!(interval("eval_every", "(iteration % eval_every)"), 50);
}
