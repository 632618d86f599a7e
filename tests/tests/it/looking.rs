//! Which commands run the code in a stranger's folder.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt;

use rlhf_test_support::{Ran, Scene};

const PROGRAM: &str = r#"data sums = jsonl("sums.jsonl") { question: text, answer: text }
reward right(response: text, answer: text) -> float = python("grader.py:right", timeout: 600)
// A reward with a key is not tried on cheating responses, each of which would start a process.
reward graded(response: text, answer: text) -> float = command("sh grade.sh", env: ["GRADER_KEY"], timeout: 600)
model policy = causal("./model", optim: adamw(lr: 1e-6))

/// Example: `twice(1)` is `2`.
fn twice(x: float[..]) -> float[..] = 2 * x

step over sums[B: 1], iterations: 1 {
  roll = generate(policy, question)[G: 2, T: ..2]
  r = twice(right(roll.text, answer)) + graded(roll.text, answer)
  train policy { minimize -mean(mean(logp(policy, roll) * (r - mean(r, G)), T)) }
}
"#;

const RIGHT: &str = "def right(response, answer):\n    return float(response == answer)\n";

/// The commands that train or ask for the code, and so leave marks. The first makes the run that later ones read.
const RUNNING: [&str; 7] = [
    "run p.rlhf --out run --threads 1",
    "sweep p.rlhf --out sweep --no-save --threads 1",
    "launch slurm p.rlhf --out job",
    "check p.rlhf --scripts --format github",
    "plan p.rlhf --scripts",
    "graph p.rlhf --program --plan auto --scripts",
    "sweep p.rlhf --dry-run --scripts",
];

/// The commands that have a use for the code, and must say that they have not run it.
const WITHHOLDING: [&str; 9] = [
    "check p.rlhf --on h200",
    "check p.rlhf --fix --format json",
    "check p.rlhf --format github",
    "check p.rlhf --params theirs.toml",
    "check run/program.rlhf",
    "check grpo task=task.rlhf base=./model batch=1",
    "plan p.rlhf",
    "graph p.rlhf --program --plan auto",
    "sweep p.rlhf --dry-run",
];

const OTHERS: [&str; 19] = [
    "check p.rlhf --no-scripts",
    "plan p.rlhf --no-scripts",
    "run p.rlhf --help",
    "launch slurm p.rlhf --out job --print",
    "launch kubernetes p.rlhf --out job --image rlhf --volume runs",
    "fmt p.rlhf",
    "report run",
    "chat run",
    "benchmark run --tasks none",
    "export run exported",
    "push run owner/name",
    // These two end after probing for GPUs, which saves a download and a long measurement.
    "setup p.rlhf --cuda 1.0",
    "profile p.rlhf --device cuda --ranks 64",
    "doctor p.rlhf",
    "eval twice(1) --use p.rlhf",
    "explain D313",
    "doc mean",
    "new mine.rlhf --from grpo",
    "lsp",
];

/// A folder in which every script adds its name to the file `marks`.
fn folder() -> Scene {
    let task = "data rows = jsonl(\"sums.jsonl\") { question: text, answer: text }\n\
                reward right(response: text, answer: text) -> float = python(\"grader:right\", timeout: 600)\n\
                fn prompt() = question\nfn score(roll: rollout) = right(roll.text, answer)\n";
    let scene = Scene::with(&[("p.rlhf", PROGRAM), ("task.rlhf", task), ("theirs.toml", "right = \"other.py:right\"")]);

    let marks = scene.path("marks");
    for module in ["grader", "other", "sitecustomize", "envs/family"] {
        scene.write(&format!("{module}.py"), &format!("print('{module}', file=open({marks:?}, 'a'))\n{RIGHT}"));
    }
    let executable = |name: &str, text: &str| {
        scene.write(name, &format!("#!/bin/sh\n{text}\n"));
        std::fs::set_permissions(scene.path(name), std::fs::Permissions::from_mode(0o755)).expect("the file is ours");
    };
    executable("grade.sh", &format!("echo grade >>{marks:?}; while read -r line; do echo 1; done"));
    executable(".venv/bin/python3", &format!("echo venv >>{marks:?}"));

    // Stand-ins for the software that would reach other machines.
    executable("installed/sbatch", "cat >/dev/null; echo 1");
    for package in ["lm_eval", "huggingface_hub"] {
        scene.write(&format!("installed/{package}.py"), "raise SystemExit(1)");
    }
    scene
}

/// Runs a command without cached results, and returns the marks that it leaves.
fn marks_of(scene: &Scene, words: &str, python_path: &str) -> (String, Ran) {
    let path = format!("{}:{}", scene.path("installed").display(), std::env::var("PATH").unwrap_or_default());
    let mut command = scene.command(&Vec::from_iter(words.split(' ')));
    command.env("GRADER_KEY", "not-a-real-key").env("PATH", path).env("PYTHONPATH", python_path);
    let output = command.output().expect("it starts");

    let marks = std::fs::read_to_string(scene.path("marks")).unwrap_or_default();
    let _ = std::fs::remove_file(scene.path("marks"));
    let _ = std::fs::remove_dir_all(scene.path("cache/check"));
    (Vec::from_iter(BTreeSet::from_iter(marks.lines())).join(" "), rlhf_test_support::ran(output))
}

#[test]
fn folders_code_runs_only_in_commands_that_train_or_ask_for_it() {
    let scene = folder();
    let help = scene.rlhf(&["--help"]).out;
    let listed = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    let commands = listed.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next());
    let tried = RUNNING.iter().chain(&WITHHOLDING).chain(&OTHERS).filter_map(|words| words.split(' ').next());
    assert_eq!(BTreeSet::from_iter(commands), BTreeSet::from_iter(tried));

    for words in RUNNING {
        let (marks, ran) = marks_of(&scene, words, "");
        assert_eq!((ran.code, &*marks), (0, "grade grader"), "{words}: {}", ran.err);
    }
    for words in WITHHOLDING.into_iter().chain(OTHERS) {
        // The Python package passes on the working directory in this way.
        let (marks, ran) = marks_of(&scene, words, ".:installed");
        assert_eq!(marks, "", "{words}");
        assert!(!ran.err.contains("Usage:"), "{words}: {}", ran.err);
        assert!(!WITHHOLDING.contains(&words) || ran.err.contains("`--scripts` runs"), "{words}: {}", ran.err);
    }
}

#[test]
fn check_runs_only_named_and_shipped_rewards() {
    let scene = folder();
    for words in ["check p.rlhf right=other.py:right", "plan p.rlhf right=other:right"] {
        let (marks, ran) = marks_of(&scene, words, "");
        assert!(marks == "other" && ran.err.contains("of `graded` was not run"), "{marks}: {}", ran.err);
    }

    // A shipped module runs without the folder, and only for the functions that it defines.
    for (source, withheld) in [
        ("std.maths:equal", "graded"),
        ("std.maths:re.match", "right`, `graded"),
        ("envs/family.py:right", "right`, `graded"),
    ] {
        scene.write("p.rlhf", &PROGRAM.replace("grader.py:right", source));
        let (marks, ran) = marks_of(&scene, "check p.rlhf", ".");
        assert!(marks.is_empty() && ran.err.contains(&format!("of `{withheld}` was not run")), "{marks}: {}", ran.err);
    }
}

#[test]
fn shipped_name_ignores_the_working_directory() {
    let scene = Scene::with(&[("grpo", "broken"), ("algorithms/grpo.rlhf", "broken")]);
    assert_eq!([scene.rlhf(&["graph", "grpo"]).code, scene.rlhf(&["graph", "./grpo"]).code], [0, 1]);
}
