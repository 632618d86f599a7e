//! A task's prompt carries its settings wherever it goes.

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{ExprRef, Graph, NodeKind, Op, Sampling, Scope};

use crate::tasks::{assert_reports, compiled, graph};

/// Tasks whose prompts are a column of chats, `chat(text)`, a chat with an image, and one with an environment.
const CHAT_TASKS: [&str; 4] = ["prompts=mine.csv", "task=sums", "task=digits", "task=retry"];

const PROMPTS: [&str; 9] = [
    "prompt",
    "(prompt)",
    "chat(prompt)",
    r#"chat(prompt, system: "Be brief.")"#,
    r#"prompt + " Hint.""#,
    r#""Hint. " + prompt"#,
    "_hinted(prompt)",
    r#"if iteration < 3 then prompt + " Hint." else prompt"#,
    r#"if contains(prompt, "7") then "Say 7." else prompt"#,
];

fn program(prompt: &str) -> String {
    format!(
        r#"use std.settings {{ base, limit, lr }}
use task.sums {{ prompts, prompt, score }}
fn _hinted(p: prompt) = p + " Hint."
model policy = causal(base, optim: adamw(lr: lr))
step over prompts[B: 4], iterations: 4 {{
  asked = {prompt}
  roll = generate(policy, asked)[G: 4, T: ..limit]
  r = score(roll)
  train policy {{ minimize -mean(logp(policy, roll) * (r - mean(r, G))) }}
}}"#
    )
}

/// The constant texts in an expression.
pub fn texts(graph: &Graph, expr: ExprRef) -> Vec<&str> {
    let ops = graph.unfolded(expr).into_iter().map(|part| &graph.expr(part).op);
    ops.filter_map(|op| if let Op::Text(text) = op { Some(text.as_str()) } else { None }).collect()
}

/// The texts in the prompt of the step's `generate`, and its options.
fn sampled(graph: &Graph) -> (Vec<&str>, &Sampling) {
    let mut kinds = graph.order(Scope::Step).into_iter().map(|id| &graph.dag.node(id).kind);
    let call = kinds.find_map(|kind| match kind {
        NodeKind::Generate { prompt, sampling, .. } => Some((texts(graph, *prompt), sampling)),
        _ => None,
    });
    call.expect("the step samples")
}

#[test]
fn prompt_keeps_its_settings_through_every_operation() {
    for prompt in PROMPTS {
        for task in CHAT_TASKS {
            let graph =
                graph(&program(prompt), &[task, "system=MARK", "thinking=false", r"stop=\n", "temperature=0.5"]);
            let (texts, sampling) = sampled(&graph);
            assert!(texts.contains(&"MARK") && texts.contains(&r#"{"enable_thinking":false}"#), "{prompt} {task}");
            assert_eq!((&sampling.stop[..], sampling.temperature), (&["\n".to_string()][..], 0.5), "{prompt} {task}");
        }

        let plain = graph(&program(prompt), &["task=sentiment"]);
        assert_eq!(sampled(&plain).1.min_tokens, 12, "{prompt}");
    }
}

#[test]
fn prompt_keeps_its_settings_as_a_qualified_column() {
    assert_eq!(sampled(&graph(&program("prompts.prompt"), &["prompts=mine.csv", "system=MARK"])).0, ["MARK"]);
}

#[test]
fn prompt_options_in_the_program_win_over_thinking() {
    let graph = graph(&program("chat(prompt, enable_thinking: true)"), &["thinking=false"]);
    assert_eq!(sampled(&graph).0, [r#"{"enable_thinking":true}"#]);
}

#[test]
fn prompt_that_has_lost_its_settings_is_reported() {
    for word in ["system=MARK", "thinking=false", "stop=END"] {
        assert_reports(
            &program("chat(lower(prompt))"),
            &["prompts=mine.csv", word],
            "M131",
            "no prompt of the training",
        );
    }
}

#[test]
fn prompt_is_not_reported_for_a_setting_that_adds_or_drops_a_call() {
    for (program, words) in [("grpo", &["beta=0", "metric_calls=false"][..]), ("dapo", &["beta=0"])] {
        let diagnostics = compiled(program, words).diagnostics;
        assert!(diagnostics.iter().all(|diagnostic| diagnostic.code != "M131"), "{diagnostics:?}");
    }
}

#[test]
fn prompt_of_an_agent_can_be_named_but_not_extended() {
    assert!(compiled(&program("prompt"), &["task=poker"]).graph.is_some());
    assert_reports(&program(r#"prompt + " Hint.""#), &["task=poker"], "E016", "an agent writes its own prompts");
}

#[test]
fn imported_names_may_be_columns_of_the_users_file() {
    let graph = graph("opsd", &["prompts=mine.csv", "held=test.csv", "prompts.hinted_prompt=Hinted"]);
    let sources = Vec::from_iter(graph.data[0].columns.iter().map(|column| &column.source));
    assert_eq!(sources, ["prompt", "Hinted"]);
    assert_reports("calculator", &["prompts=mine.csv"], "E042", "is_right");
}

#[test]
fn task_items_that_nothing_reads_are_named() {
    let rows = "data rows = csv(\"rows.csv\") { prompt: text }\nfn score(roll: rollout) = chars(roll.answer)\n";
    let chat = "fn prompt() = chat(prompt)\n";
    for (items, expected) in [
        (chat.to_string(), &[][..]),
        (format!("{chat}fn hinted_prompt() = chat(prompt + \"!\")\nparam top_p: float = 1"), &[]),
        (format!("{chat}data test = csv(\"test.csv\") {{ prompt: text }}"), &["L001"]),
        (format!("{chat}fn options() = {{ top_k: 4 }}"), &["L001"]),
        (format!("{chat}param max_tokens: int = 4"), &["L001"]),
        (format!("{chat}reward right(response: text) -> float = python(\"a.py:f\")"), &["L001"]),
        ("fn prompt() = prompt".into(), &[]),
        (String::new(), &["M131"]),
    ] {
        let load = |path: &str| (path == "job.rlhf").then(|| format!("{rows}{items}"));
        let overrides = [("task".into(), "job.rlhf".into())];
        let compiled =
            compile(&Request { name: "mine.rlhf", text: &program("prompt"), overrides: &overrides, load: &load });

        let of_task = compiled.diagnostics.iter().filter(|d| d.span().map(|span| span.file) == compiled.task);
        let warnings = of_task.filter(|d| d.level != rlhf_lang::diag::Level::Hint && d.code != "M122");
        assert_eq!(Vec::from_iter(warnings.map(|d| d.code.as_str())), expected, "{items}");
    }
}

#[test]
fn prompt_of_a_judge_gets_no_settings() {
    let judged = r#"verdict = generate(judge, chat("Grade: " + prompt + roll.text))[U: ..4]
  r = chars(verdict.text)"#;
    let program = program("prompt").replace("r = score(roll)", judged) + "\nmodel judge = frozen(policy)";
    let graph = graph(&program, &["task=sentiment", "held=none"]);

    let min_tokens = graph.kinds().filter_map(|kind| match kind {
        NodeKind::Generate { sampling, .. } => Some(sampling.min_tokens),
        _ => None,
    });
    assert_eq!(Vec::from_iter(min_tokens), [12, 0]);
}

#[test]
fn prompt_of_the_task_wins_over_a_column_of_other_data() {
    let program =
        program("prompt").replace("[B: 4]", "[B: 4], demos[C: 2]") + "\ndata demos = csv(\"a.csv\") { prompt: text }";
    assert_eq!(sampled(&graph(&program, &["system=MARK"])).0, ["MARK"]);
}
