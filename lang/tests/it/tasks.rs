//! Tasks, shared settings, and options from the command line.

use rlhf_lang::compile::{Compiled, Request, compile};
use rlhf_lang::graph::{Base, Const, Graph, ModelKind, NodeKind, Schedule, Scope};

/// A task whose columns have the names of bindings and params of `ppo`.
const TICKETS: &str = r#"
param limit: int = 7
data tickets = csv("tickets.csv") { ref: text, target: text, r: text }
fn prompt() = chat(ref + r)
fn score(roll: rollout) = contains(roll.answer, target)
"#;

/// A program in which `task=` sets a param.
const OWN_TASK_PARAM: &str = r#"
use task.sums { prompts, prompt }
param task: text = ""
"#;

/// Compiles a text, or the shipped program of that name, with `name=value` words.
pub fn compiled(program: &str, words: &[&str]) -> Compiled {
    let shipped = rlhf_shipped::algorithms().iter().find(|(name, _)| *name == program);
    let pairs = words.iter().filter_map(|word| word.split_once('='));
    let overrides = Vec::from_iter(pairs.map(|(name, value)| (name.to_string(), value.to_string())));
    let load = |path: &str| (path == "tickets.rlhf").then(|| TICKETS.to_string());
    compile(&Request {
        name: "mine.rlhf",
        text: shipped.map_or(program, |(_, text)| text),
        overrides: &overrides,
        load: &load,
    })
}

pub fn graph(program: &str, words: &[&str]) -> Graph {
    let Compiled { graph, diagnostics, .. } = compiled(program, words);
    graph.unwrap_or_else(|| panic!("{program} {words:?}: {diagnostics:#?}"))
}

pub fn setting(program: &str, words: &[&str], name: &str) -> f64 {
    let params = graph(program, words).params;
    params.iter().find(|param| param.name == name).and_then(|param| param.value.number()).expect("it is a number")
}

pub fn assert_reports(program: &str, words: &[&str], code: &str, part: &str) {
    let diagnostics = compiled(program, words).diagnostics;
    let is_reported =
        diagnostics.iter().any(|d| d.code == code && format!("{} {:?}", d.message, d.help).contains(part));
    assert!(is_reported, "{program} {words:?}: {diagnostics:#?}");
}

#[test]
fn shipped_tasks_pass_alone_and_are_formatted() {
    for name in rlhf_stdlib::tasks() {
        let text = rlhf_stdlib::declarations(&format!("task.{name}")).expect("it is listed");
        assert_eq!(compiled(text, &[]).diagnostics, [], "{name}");
        assert_eq!(rlhf_lang::fmt::format(text).text, text);
    }
}

#[test]
fn shipped_tasks_with_a_reward_serve_the_main_algorithms_without_a_warning() {
    for task in
        rlhf_stdlib::tasks().filter(|task| !["questions", "pairs", "mistakes", "labels", "demos"].contains(task))
    {
        for algorithm in ["grpo", "ppo", "raft", "remax", "online_dpo", "dapo"] {
            let diagnostics = compiled(algorithm, &[&format!("task={task}")]).diagnostics;
            assert!(
                diagnostics.iter().all(|d| d.level == rlhf_lang::diag::Level::Hint),
                "{algorithm} {task}: {diagnostics:#?}"
            );
        }
    }
}

#[test]
fn task_score_is_checked_without_an_algorithm() {
    assert_reports(&TICKETS.replace("roll.answer", "roll.anser"), &[], "E010", "answer");
}

#[test]
fn task_columns_hide_no_name_of_the_algorithm() {
    let graph = graph("ppo", &["task=tickets.rlhf", "held=0.2"]);
    assert_eq!(graph.evals[0].metrics[0].name, "held_reward");
    assert_eq!(graph.models.len(), 3, "the task's reward takes the place of the reward model");
}

#[test]
fn task_mismatch_points_at_both_task_and_algorithm() {
    for algorithm in ["dpo", "opsd", "gigpo"] {
        let Compiled { diagnostics, sources, .. } = compiled(algorithm, &["task=tickets.rlhf"]);
        let mut places = Vec::from_iter(diagnostics[0].labels.iter().map(|label| &sources.get(label.span.file).name));
        places.dedup();
        assert_eq!(places, ["mine.rlhf", "tickets.rlhf"], "{diagnostics:#?}");
    }
}

#[test]
fn defaults_come_from_the_command_then_the_chosen_task_then_the_program() {
    assert_eq!(setting("dapo", &["task=gsm8k", "batch=2"], "batch"), 2.0);
    assert_eq!(setting("dapo", &["task=gsm8k"], "batch"), 32.0);
    assert_eq!(setting("dapo", &["task=tickets.rlhf"], "batch"), 6.0);
    assert_eq!(setting("dapo", &["task=gsm8k"], "margin"), 128.0);
}

#[test]
fn run_length_defaults_to_one_epoch_of_custom_data() {
    assert_eq!(graph("grpo", &["prompts=mine.csv"]).schedule, Schedule::Epochs(1));
    assert_eq!(graph("grpo", &["epochs=3"]).schedule, Schedule::Epochs(3));
    assert_eq!(graph("grpo", &["prompts=mine.csv", "steps=5"]).schedule, Schedule::Iterations(5));
}

#[test]
fn default_learning_rate_depends_on_lora_and_model_settings() {
    assert_eq!(setting("sft", &["lora=16"], "lr"), 2e-4);
    assert_eq!(setting("grpo", &["hidden_size=4096"], "lr"), 1e-6);
}

#[test]
fn beta_adds_a_reference_model_only_above_zero() {
    assert_eq!(graph("dapo", &[]).models.len(), 1);
    assert!(matches!(graph("dapo", &["beta=0.1"]).models[1].kind, ModelKind::Frozen(_)));
}

#[test]
fn temperature_setting_leaves_greedy_rollouts_greedy() {
    let graph = graph("remax", &["temperature=0.6"]);
    let mut temperatures = Vec::from_iter(graph.kinds().filter_map(|kind| match kind {
        NodeKind::Generate { sampling, .. } => Some(sampling.temperature),
        _ => None,
    }));
    temperatures.sort_by(f64::total_cmp);
    assert_eq!(temperatures, [0.0, 0.0, 0.6]);
}

#[test]
fn options_and_columns_are_set_from_the_command_line() {
    let words = [
        "lora=8",
        "bits=4",
        r#"policy.lora.targets=["q_proj", "v_proj"]"#,
        "policy.optim.weight_decay=0.1",
        "policy.template=my-chat.jinja",
        "prompts=mine.csv",
        "held=test.csv",
        "prompts.prompt=The question",
        "score=a.py:right,b.py:right",
        "score.timeout=5",
        "right_2.timeout=9",
    ];
    let graph = graph("grpo", &words);

    let policy = &graph.models[0];
    assert_eq!(policy.lora.as_ref().map(|lora| (lora.base, lora.targets.len())), Some((Base::Nf4, 2)));
    assert_eq!(policy.optim.as_ref().map(|optim| optim.weight_decay), Some(0.1));
    assert_eq!(policy.template.as_deref(), Some("my-chat.jinja"));
    assert!(graph.data.iter().all(|data| data.columns[0].source == "The question"));
    assert_eq!(Vec::from_iter(graph.rewards.iter().map(|reward| reward.timeout)), [Some(5.0), Some(9.0)]);
    assert!(graph.params.iter().any(|param| param.name == "score.timeout" && param.value == Const::Text("5".into())));
}

#[test]
fn shipped_programs_leave_the_shared_names_their_meaning() {
    for (name, text) in rlhf_shipped::algorithms() {
        for shared in ["task", "prompts", "score", "held", "mix", "measure"] {
            assert!(!text.contains(&format!("param {shared}:")), "{name} declares `{shared}`");
        }
    }

    for name in ["gsm8k", "countdown", "digits", "geometry3k", "sentiment", "family"] {
        for (choice, file) in [("task=tickets.rlhf", "tickets.csv"), ("prompts=mine.csv", "mine.csv")] {
            let graph = graph(name, &[choice, "batch=8"]);
            let (data, rows, _) = graph.loads(Scope::Step).next().expect("the step reads rows");
            assert_eq!((&*graph.data[data.0 as usize].path, graph.most(rows)), (file, Some(8)), "{name} {choice}");
        }
    }
}

#[test]
fn invalid_and_ineffective_settings_are_reported_with_help() {
    for (program, words, code, part) in [
        ("grpo", &["num_generations=4"][..], "E012", "`group=`"),
        ("reward", &["weight_decay=0.1"], "E012", "`judge.optim.weight_decay=`"),
        ("grpo", &["polcy.dtype=bf16"], "E012", "policy"),
        ("grpo", &["policy.optim.weight_decy=0.1"], "E016", "weight_decay"),
        ("grpo", &["prompts=a.csv", "prompts.promt=question"], "E012", "columns are prompt"),
        ("grpo", &["held=10%"], "E013", "held=0.1"),
        (&TICKETS.replace("limit", "limt"), &[], "L001", "`limit`"),
        (&format!("{TICKETS}fn samplng() = {{ top_k: 4 }}"), &[], "L001", "`sampling`"),
        ("grpo", &["task=gsm8"], "E040", "gsm8k"),
        ("grpo", &["task=Be brief."], "E040", "`system=`"),
        ("grpo", &["penalty=0.1"], "E012", "`beta=` may be meant"),
        ("grpo", &["score=a.py:f,a.py:g", "weights=1"], "E013", "weights=1,1"),
        ("grpo", &["held=10"], "E013", "between 0 and 1"),
        ("grpo", &["prompts=10"], "E013", "`held_rows=10`"),
        ("grpo", &["bits=4"], "L002", "lora=16"),
        ("grpo", &["policy.lora.alpha=4"], "L002", "lora=16"),
        ("grpo", &["steps=4", "epochs=2"], "L002", "only one"),
        ("rlvr", &["high=0.5"], "L002", "passes=2"),
        ("dpo", &["temperature=0.5"], "L002", "no effect"),
        ("grpo", &["task=sentiment", "system=Hi"], "L002", "chat template"),
        (OWN_TASK_PARAM, &["task=sums"], "L016", "grpo task=sums"),
        ("gsm8k", &["problems=2"], "E012", "`held_rows=` may be meant"),
    ] {
        assert_reports(program, words, code, part);
    }
}

#[test]
fn diagnostics_about_an_override_point_at_it() {
    for (word, code, marked) in [
        ("colour=red", "E012", "colour"),
        ("group=many", "E013", "many"),
        ("group=0", "E013", "0"),
        ("thinking=maybe", "E013", "maybe"),
        ("stop=['a']", "E013", "['a']"),
        ("task=gsm8", "E040", "gsm8"),
        ("held=1.5", "E013", "1.5"),
        ("bits=4", "L002", "bits=4"),
    ] {
        let Compiled { diagnostics, sources, .. } = compiled("grpo", &["lr=1e-6", word]);
        let span = diagnostics.iter().find(|d| d.code == code).and_then(|d| d.span()).expect(word);
        let source = sources.get(span.file);
        assert_eq!((&*source.name, source.slice(span)), ("command line", marked));
    }
}
