//! The Rust library, `rlhf-driver`: its example, stopping and resuming, and its errors.

#[allow(dead_code)]
#[path = "../../../interpreter/driver/examples/train.rs"]
mod example;

use rlhf_driver::{CheckOptions, ErrorKind, Event, PlacementOptions, PlanOptions, Program, RunDir, RunOptions, Status};
use rlhf_test_support::{Scene, executable};

const PROGRAM: &str = r#"
param iterations: int = 3
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-2))
step over sums[B: 2], iterations: iterations {
  roll = generate(policy, question, temperature: 1)[G: 4, T: ..4]
  r    = if matches(roll.text, "[a-z]") then 1 else 0
  train policy { minimize -mean(sum(logp(policy, roll), T) * (r - mean(r, G))) }
  log reward: mean(r)
}
"#;

fn program(scene: &Scene) -> Program {
    Program::from_text("tiny.rlhf", PROGRAM, scene.path(""))
}

fn options(scene: &Scene, out: &str) -> RunOptions {
    RunOptions {
        out: Some(scene.path(out)),
        threads: Some(1),
        rank_executable: Some(executable("rlhf-rank")),
        ..RunOptions::default()
    }
}

#[test]
fn example_trains_the_same_model_as_the_command_line() {
    let scene = Scene::new();
    let program = program(&scene).with_param("iterations", 8);
    let model = example::train(&program, &options(&scene, "library")).expect("it trains");
    scene.write("tiny.rlhf", PROGRAM);
    scene.train(&["tiny.rlhf", "iterations=8", "--out", "command"]);
    let weights = std::fs::read(model.join("model.safetensors")).expect("it is saved");
    assert!(weights == scene.bytes("command/policy/model.safetensors"));
}

#[test]
fn stopped_run_saves_and_resumes_where_it_was() {
    let scene = Scene::new();
    let endless = program(&scene).with_param("iterations", 1_000_000);
    let mut run = rlhf_driver::start(&endless, &options(&scene, "parts")).expect("it starts");
    assert!(run.any(|event| matches!(event, Event::Iteration(_))));
    run.stop();
    run.stop();
    assert!(run.any(|event| matches!(event, Event::Saved { .. })));

    let stopped = run.wait().expect("stopping is no error");
    assert_eq!(stopped.status, Status::Stopped);
    let dir = RunDir::new(&stopped.dir);
    let completed = stopped.steps.len();
    assert_eq!(stopped.saved_iteration, Some(completed));
    assert!(dir.is_resumable());

    let until = |out| RunOptions { iterations: Some(completed + 2), ..options(&scene, out) };
    let resumed = rlhf_driver::resume(dir.path(), &until("ignored")).and_then(|run| run.wait());
    let resumed = resumed.expect("it resumes");
    assert_eq!((resumed.status, resumed.resumed_steps), (Status::Completed, completed));
    assert_eq!(dir.metrics().expect("it has begun").steps, resumed.steps);
    assert_eq!(dir.program().expect("it is stored").params, endless.params);

    let whole = rlhf_driver::start(&endless, &until("whole")).and_then(|run| run.wait());
    assert_eq!(RunDir::new(whole.expect("it trains").dir).samples(), dir.samples());
    assert!(!dir.samples().is_empty());
    let [parts, whole] = ["parts", "whole"].map(|run| scene.bytes(&format!("{run}/policy/model.safetensors")));
    assert!(parts == whole);
}

#[test]
fn branch_takes_params_and_ends_as_the_unbroken_run() {
    let scene = Scene::new();
    scene.write("tiny.rlhf", PROGRAM);
    scene.train(&["tiny.rlhf", "--iterations", "2", "--out", "parent"]);
    scene.train(&["tiny.rlhf", "iterations=5", "--out", "whole"]);

    let params = [("iterations".to_string(), "5".to_string())];
    let branch = rlhf_driver::branch(scene.path("parent@2"), None, &params, &options(&scene, "branch"));
    assert_eq!(branch.and_then(|run| run.wait()).expect("it trains").status, Status::Completed);
    assert!(scene.bytes("branch/policy/model.safetensors") == scene.bytes("whole/policy/model.safetensors"));
}

#[test]
fn dropping_a_run_saves_it() {
    let scene = Scene::new();
    let endless = program(&scene).with_param("iterations", 1_000_000);
    let mut run = rlhf_driver::start(&endless, &options(&scene, "run")).expect("it starts");
    assert!(run.any(|event| matches!(event, Event::Iteration(_))));
    drop(run);
    assert!(RunDir::new(scene.path("run")).is_resumable());
}

#[test]
fn saved_plan_runs_on_two_ranks() {
    let scene = Scene::new();
    let placement = PlacementOptions { ranks: Some(2), ..PlacementOptions::default() };
    let plan = rlhf_driver::plan(&program(&scene), &PlanOptions { placement, ..PlanOptions::default() });
    let plan = plan.expect("there is a plan");
    assert!(plan.seconds_per_iteration() > 0.0);

    scene.write("two.rlhf", &plan.text);
    let mut options = options(&scene, "run");
    options.placement.plan = Some(scene.path("two.rlhf"));
    let summary = rlhf_driver::start(&program(&scene), &options).and_then(|run| run.wait());
    let summary = summary.expect("it trains");
    assert_eq!((summary.ranks, summary.steps.len()), (2, 3));
}

#[test]
fn errors_carry_their_diagnostics() {
    let scene = Scene::new();
    let mut wrong = program(&scene);
    wrong.text = PROGRAM.replace("mean(r)\n", "mean(rr)\n");
    let report = rlhf_driver::check(&wrong, &CheckOptions::default()).expect("valid options");
    assert!(report.has_errors());
    let planned = rlhf_driver::plan(&wrong, &PlanOptions::default()).expect_err("a mistake");
    let started = rlhf_driver::start(&wrong, &options(&scene, "run")).expect_err("a mistake");
    for error in [planned, started] {
        assert_eq!((error.kind, &*error.diagnostics[0].code), (ErrorKind::Failed, "E010"));
        let span = error.diagnostics[0].span().expect("a place");
        assert_eq!(error.sources.get(span.file).slice(span), "rr");
    }

    let edits: [fn(&mut RunOptions); 5] = [
        |o| o.threads = Some(0),
        |o| o.placement.ranks = Some(0),
        |o| o.track = vec!["wand".into()],
        |o| (o.no_save, o.keep) = (true, Some(1)),
        |o| (o.out, o.continues) = (None, true),
    ];
    for edit in edits {
        let mut options = options(&scene, "run");
        edit(&mut options);
        let error = rlhf_driver::start(&program(&scene), &options).expect_err("invalid options");
        assert_eq!(error.kind, ErrorKind::Usage, "{error}");
    }
    assert!(!scene.path("run").exists());
}

#[test]
fn rank_failure_is_both_an_event_and_an_error() {
    let scene = Scene::new();
    let mut options = options(&scene, "run");
    options.rank_executable = Some("false".into());
    let mut run = rlhf_driver::start(&program(&scene), &options).expect("the program is sound");
    assert!(run.any(|event| matches!(event, Event::Diagnostic { diagnostic, .. } if diagnostic.code == "R402")));
    let error = run.wait().expect_err("the rank exits with 1");
    assert_eq!((error.kind, &*error.diagnostics[0].code), (ErrorKind::Run, "R402"));
}
