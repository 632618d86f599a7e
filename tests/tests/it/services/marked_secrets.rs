//! A marker in every place that can hold a secret reaches no file, name, message, upload or tracker, and the run still resumes.

use std::path::Path;
use std::process::Command;

use rlhf_test_support::{Ran, Scene};

use super::{assert_says, hub, rlhf};

const PROGRAM: &str = r#"
use "own.rlhf" { twice }
param db: text = "mysql://me:MARKED-default@db/x"
param api_key: text = "MARKED-overridden"
param dsn: text = "host=db password=MARKED-dsn"
param licence: secret = "defaultMARKED"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", optim: adamw(1e-5))
reward own(t: text) -> float = python("own.py:own", env: ["KEY", "GRADER"], args: { db: db, licence: licence, key: api_key, dsn: dsn, password: "MARKED7", url: "wss://h/?sig=MARKED-query" })
reward other(t: text) -> float = command("sh -c 'echo $GRADER >&2; sed s/.*/1/'", env: ["GRADER"])
env game() = python("own.py:Game", turns: 2, env: ["KEY"], args: { db: db }, workers: 1)
step over sums[B: 1], iterations: 3 {
  roll = generate(policy, chat(question), with: game())[G: 2, T: ..8]
  r    = twice(own(roll.text)) + other(roll.text) + roll.reward + chars(api_key + question)
  train policy { minimize -mean(r * logp(policy, roll)) }
}
"#;

/// User code that prints every secret it receives, and fails in the way that the file `failure` names.
const CODE: &str = r#"import os, pathlib
failure = lambda: pathlib.Path("failure").read_text()
assert failure() != "import", os.environ.get("KEY")

def own(t, trainer_state, db, licence, key, dsn, password, url):
    assert all("marked" in value.lower() for value in (db, licence, key, dsn, password, url))
    text = " ".join([key * 9, db.split(":")[2], db, licence, dsn, password, url, os.environ["KEY"], os.getenv("GRADER", "")])
    print(text)
    if trainer_state.global_step > 0:
        match failure():
            case "raise": raise ValueError(text)
            case "exit": os._exit(3)
            case "return": return "x" + text
    return {"score": 1, "note": text, key: 1}

class Game:
    def __init__(self, db): self.db = db
    def reset(self):
        print(self.db)
        assert failure() != "episode", self.db
    def step(self, text):
        return "", 1, True
"#;

const SOURCES: [&str; 2] = ["p.rlhf", "own.rlhf"];
const RUN: &str = "run p.rlhf db=postgresql://me:MARKED-given@db/x api_key=MARKED-param licence=givenMARKED --threads 1 --out run --continue";

fn write_program(scene: &Scene) {
    scene.write("p.rlhf", PROGRAM);
    scene.write("own.rlhf", "// redis://:MARKED-library@cache\nfn twice(x: float[..]) -> float[..] = 2 * x\n");
    scene.write("own.py", CODE);
    scene.write("failure", "");
}

fn assert_unmarked(path: &Path) {
    assert!(!path.to_string_lossy().contains("MARKED"), "{}", path.display());
    if let Ok(entries) = std::fs::read_dir(path) {
        entries.flatten().for_each(|entry| assert_unmarked(&entry.path()));
    } else if !SOURCES.iter().any(|name| path.ends_with(name)) {
        let text = String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned();
        assert_eq!(text.lines().find(|line| line.contains("MARKED")), None, "{}", path.display());
    }
}

fn run_without_leaks(scene: &Scene, line: &str, variables: &[(&str, &str)]) -> Ran {
    let ran = rlhf(scene, &Vec::from_iter(line.split(' ')), &[variables, &[("GRADER", "MARKED-variable")]].concat());
    assert!(!ran.out.contains("MARKED") && !ran.err.contains("MARKED"), "{line}: {}{}", ran.out, ran.err);
    assert_unmarked(&scene.path(""));
    ran
}

#[test]
fn secrets_stay_hidden_through_failures_and_resuming() {
    let scene = Scene::new();
    write_program(&scene);
    for (failure, message) in [
        ("import", "AssertionError: ***"),
        ("raise", "ValueError: ***"),
        ("exit", "exit status 3"),
        ("return", "returned 'x***"),
        ("episode", "me:***@db"),
    ] {
        scene.write("failure", failure);
        assert_says(&run_without_leaks(&scene, &format!("{RUN} --json"), &[]), 1, &[message]);
        run_without_leaks(&scene, "report run", &[]);
    }

    scene.write("failure", "");
    assert_says(&run_without_leaks(&scene, "run --resume run --ranks 2 --iterations 2", &[]), 0, &[]);
    assert!(scene.read("run/rewards.log").contains("postgresql://me:***@db/x"));

    // Another machine has another key.
    std::fs::remove_dir_all(scene.path("cache")).expect("a cache");
    assert_says(&run_without_leaks(&scene, "report run", &[]), 0, &[]);
    assert_says(&run_without_leaks(&scene, "run --resume run", &[]), 2, &["sealed secret", "--continue"]);
    assert_says(&run_without_leaks(&scene, &RUN.replace("db/x", "db/y"), &[]), 2, &["`db` was"]);
    assert_says(&run_without_leaks(&scene, &RUN.replace("given", "rotated"), &[]), 0, &["secrets of this command"]);
    assert!(scene.read("run/policy/README.md").contains("postgresql://db/x"));

    for _ in 0..2 {
        let sweep = "sweep p.rlhf api_key=MARKED-one,MARKED-two --iterations 1 --threads 1 --out sweep";
        assert_says(&run_without_leaks(&scene, sweep, &[]), 0, &[]);
    }
}

#[test]
fn slow_uploads_and_trackers_hold_no_secret() {
    let scene = Scene::new();
    let (hub, with_hub) = hub::hub(&scene, None);
    write_program(&scene);
    let python = rlhf_test_support::variable("RLHF_TOOLS_PYTHON");
    let [home, mlruns, trackio] = ["home", "mlruns", "trackio"].map(|name| scene.path(name).display().to_string());
    let local = [
        ("RLHF_PYTHON", &*python),
        ("HOME", &home),
        ("MLFLOW_TRACKING_URI", &mlruns),
        ("TRACKIO_DIR", &trackio),
        ("WANDB_MODE", "offline"),
        ("WANDB_ERROR_REPORTING", "false"),
        ("DO_NOT_TRACK", "true"),
        ("HF_HUB_OFFLINE", "1"),
    ];

    scene.write("failure", "raise");
    assert_says(
        &run_without_leaks(&scene, &format!("{RUN} --track wandb,mlflow,tensorboard,trackio --track-samples"), &local),
        1,
        &[],
    );

    assert_says(&with_hub(&["push", "run", "me/tiny"]), 0, &[]);
    scene.write("commit", &hub.lock().unwrap().commits.concat());
    let decode = "import base64, json; open('uploaded', 'wb').writelines(base64.b64decode(json.loads(line)['value'].get('content', '')) for line in open('commit'))";
    assert!(Command::new(&python).args(["-c", decode]).current_dir(scene.path("")).status().unwrap().success());

    assert_unmarked(&scene.path(""));
    for place in ["uploaded", "mlruns", "trackio", "run/trackers/wandb", "run/trackers/tensorboard"] {
        let status = Command::new("grep").args(["-rq", "postgresql://db/x"]).arg(scene.path(place)).status();
        assert!(status.unwrap().success(), "{place} has no params");
    }
}

#[test]
fn secret_params_are_masked_by_commands_that_only_print() {
    let scene = Scene::new();
    write_program(&scene);

    for line in ["graph p.rlhf licence=aMARKED", "run p.rlhf licence=it'sMARKED --help"] {
        assert!(run_without_leaks(&scene, line, &[]).out.contains("***"), "{line}");
    }
}

const DECLARED: &str = r#"
param token_agg: "token-mean" | "seq-mean" = "token-mean"
param split_key: public = "Train-2024"
param licence: secret = ""
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model")
step over sums[B: 1], iterations: 1 {
  roll = generate(policy, question)[T: ..2]
  log letters: mean(chars(roll.text + token_agg + split_key + licence))
}
"#;

#[test]
fn sweep_names_variants_by_choices_but_not_by_secrets() {
    let scene = Scene::new();
    scene.write("p.rlhf", DECLARED);

    let sweep =
        "sweep p.rlhf token_agg=token-mean,seq-mean licence=/aMARKED,/bMARKED --threads 1 --no-save --out sweep";
    let ran = run_without_leaks(&scene, sweep, &[]);

    assert_says(&ran, 0, &[]);
    assert!(ran.out.contains("token_agg=seq-mean licence=***"), "{}", ran.out);
    assert_eq!(scene.read("sweep/token_agg=seq-mean/licence=___/seed-0/program.rlhf"), DECLARED);
}

#[test]
fn check_reports_a_guessed_secret_until_it_is_declared() {
    let scene = Scene::new();
    let check = |declaration: &str| {
        scene.write("p.rlhf", &DECLARED.replace("param split_key: public", declaration));
        let ran = rlhf(&scene, &["check", "p.rlhf", "--no-scripts"], &[]);
        ran.out + &ran.err
    };

    let output = check("param split_key: text");
    assert!(output.contains("L018") && output.contains("split_key: secret"), "{output}");
    assert!(!output.contains("Train-2024"), "{output}");

    for declaration in ["param split_key: secret", "param split_key: public"] {
        assert!(!check(declaration).contains("L018"), "{declaration}");
    }
}
