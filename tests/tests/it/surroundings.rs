//! Runs and their environment: full disks, terminals, and schedulers that restart a job.

use std::process::Command;

use rlhf_test_support::Scene;

const TRAINS: &str = r#"
/// Learning rate.
param lr: float = 1e-3
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: lr))
reward fine(t: text) -> float = python("fine.py:fine", workers: 1)
step over sums[B: 2], iterations: 4 {
  gold = answer(question, answer)[W: ..8]
  train policy { minimize -mean(logp(policy, gold)) }
  log fine: mean(fine(question))
}
"#;

fn scene() -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", TRAINS);
    scene.write("fine.py", "def fine(t):\n    return 1.0\n");
    scene
}

const SAMPLES: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model")
step over sums[B: 2], iterations: 400 {
  roll = generate(policy, question)[G: 4, T: ..4]
  log length: mean(len(roll, T))
}
"#;

#[test]
fn full_disk_leaves_no_partial_json_line() {
    let scene = Scene::new();
    scene.write("samples.rlhf", SAMPLES);
    let run = scene.command(&["run", "samples.rlhf", "--threads", "1", "--quiet", "--out", "run"]);

    // `ulimit -f` counts blocks of 512 bytes. The write that crosses the limit is partial.
    let limit = 96 * 512;
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "trap '' XFSZ; ulimit -f 96; exec \"$@\"", "sh"])
        .arg(run.get_program())
        .args(run.get_args())
        .current_dir(scene.path(""))
        .envs(run.get_envs().filter_map(|(name, value)| Some((name, value?))));

    let output = limited.output().expect("a shell starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("cannot write"), "{stderr}");
    // `lines` panics on a line that is not valid JSON.
    assert!(scene.lines("run/samples.jsonl").len() > 100);
    let length = scene.bytes("run/samples.jsonl").len();
    assert!((limit - 400..=limit).contains(&length), "{length}");
    assert!(!scene.lines("run/metrics.jsonl").is_empty());
}

#[test]
fn control_characters_of_data_and_names_never_reach_the_terminal() {
    let scene = Scene::new();
    let program = |file: &str| {
        let data = format!("data d = jsonl(\"{file}\") {{ question: text, answer: text }}\n");
        let step = "step over d[B: 1], iterations: 1 { log n: mean(chars(question)) }\n";
        scene.write("p.rlhf", &format!("{data}{step}"));
    };
    scene.write("a.jsonl", "{\"que\\u001b[31mstion\": \"a\", \"\\u009b2J\": \"b\"}\n");
    scene.write("b.jsonl", "{\"question\": \"\u{1b}]0;title\u{7}\", \"answer\": \"b\"}\n");
    scene.write("c\u{1b}[2J.jsonl", "{\"question\": 1}\n");

    for file in ["a.jsonl", "b.jsonl", "c\u{1b}[2J.jsonl", "d\u{1b}[2J.jsonl"] {
        program(file);
        for format in ["human", "concise", "github", "json"] {
            let ran = scene.rlhf(&["check", "p.rlhf", "--format", format]);
            let printed = format!("{}{}", ran.out, ran.err);
            assert_eq!(ran.code, 1, "{printed:?}");
            let is_control = |c: char| c.is_control() && c != '\n';
            assert!(!printed.contains(is_control), "{format}: {printed:?}");
        }
    }
}

#[test]
fn ctrl_z_suspends_the_ranks_and_fg_resumes_them() {
    let scene = Scene::new();
    scene.write("samples.rlhf", SAMPLES);
    let mut run = scene.start(&["run", "samples.rlhf", "--json", "--threads", "1", "--out", "run"]);
    run.wait_for(|line| line.contains("\"event\":\"iteration\""));
    run.signal("TSTP");

    // The state of a process and its parent, behind its name in brackets.
    let stat = |id: &str| {
        let text = std::fs::read_to_string(format!("/proc/{id}/stat")).ok()?;
        let mut rest = text.rsplit_once(") ")?.1.split(' ').map(String::from);
        Some((rest.next()?, rest.next()?))
    };
    let process_states = || {
        let entries = std::fs::read_dir("/proc").expect("processes are listed");
        let names = entries.flatten().filter_map(|e| e.file_name().into_string().ok());
        let stats = names.filter_map(|id| Some((stat(&id)?, id)));
        stats
            .filter(|((_, parent), id)| *parent == run.id() || *id == run.id())
            .map(|((state, _), _)| state)
            .collect::<Vec<_>>()
    };

    // A process that is not suspended ends, and stays as a zombie.
    let mut states = process_states();
    while !states.iter().all(|state| state == "T" || state == "Z") {
        std::thread::sleep(std::time::Duration::from_millis(20));
        states = process_states();
    }

    run.signal("CONT");
    assert_eq!(states, ["T", "T"]);
    assert_eq!(run.end().code, 0);
    assert_eq!(scene.metrics("run", "step").len(), 400);
}

#[test]
fn continue_flag_starts_or_resumes_a_run() {
    let scene = scene();
    let args = ["p.rlhf", "--out", "a night", "--continue"];
    let stopped = scene.train(&[&args[..], &["--iterations", "2"]].concat());
    assert!(stopped.out.contains("rlhf run --resume 'a night'"), "{}", stopped.out);

    let refused = scene.rlhf(&["run", "p.rlhf", "lr=1e-2", "--out", "a night", "--continue"]);
    assert_eq!(refused.code, 2);
    assert!(refused.err.contains("`lr` was 0.001 and is 0.01"), "{}", refused.err);

    let resumed = scene.train(&args);
    assert!(resumed.out.contains("2 iterations in"), "{}", resumed.out);
    assert_eq!(scene.metrics("a night", "step").len(), 4);

    let completed = scene.train(&args);
    assert!(completed.err.contains("has completed all its iterations"), "{}", completed.err);
    assert_eq!(scene.metrics("a night", "step").len(), 4);
}

#[test]
fn continue_flag_ignores_comments_and_layout_but_not_code() {
    let scene = scene();
    let program = format!("use \"rate.rlhf\" {{ half }}\n{TRAINS}").replace("lr: lr", "half(lr)");
    let library = "fn half(x: float) -> float = x / 2\n";
    scene.write("p.rlhf", &program);
    scene.write("rate.rlhf", library);
    let command = ["run", "p.rlhf", "--out", "run", "--continue"];
    scene.train(&[&command[1..], &["--iterations", "2"]].concat());

    scene.write("p.rlhf", &program.replace("..8", "..9"));
    scene.write("rate.rlhf", &library.replace("/ 2", "/ 3"));
    let refused = scene.rlhf(&command);
    assert_eq!(refused.code, 2);
    for changed in ["`p.rlhf` has changed", "`rate.rlhf` has changed"] {
        assert!(refused.err.contains(changed), "{}", refused.err);
    }

    let reworded = program.replace("/// Learning rate.", "\n/// Step size.");
    scene.write("p.rlhf", &reworded.replace("half(lr)", "half(\n  lr,\n)"));
    scene.write("rate.rlhf", &format!("/// Halves a number.\n{library}"));
    let rest = scene.train(&command[1..]);
    assert!(rest.out.contains("2 iterations in"), "{}", rest.out);
    assert_eq!(scene.metrics("run", "step").len(), 4);
    assert_eq!(scene.read("run/program.rlhf"), program);
}

#[test]
fn continue_flag_restarts_a_run_without_a_save() {
    let scene = scene();
    scene.write("night/program.rlhf", TRAINS);
    scene.write("night/metrics.jsonl", "{\"kind\":\"step\",\"itera");
    scene.train(&["p.rlhf", "--out", "night", "--continue"]);
    assert_eq!(scene.metrics("night", "step").len(), 4);

    scene.write("mine/notes.txt", "not a run");
    let refused = scene.rlhf(&["run", "p.rlhf", "--out", "mine", "--continue"]);
    assert_eq!(refused.code, 2);
}

#[test]
fn failed_resume_names_the_existing_checkpoint() {
    let scene = scene();
    scene.train(&["p.rlhf", "--out", "run", "--iterations", "2"]);
    scene.write("fine.py", "def fine(t):\n    raise ValueError('no')\n");
    let failed = scene.rlhf(&["run", "--resume", "run", "--threads", "1"]);
    assert_eq!(failed.code, 1);
    let kept = "checkpoint  run/policy";
    assert!(failed.out.contains(kept), "{}{}", failed.out, failed.err);
}

#[test]
fn continue_flag_refuses_a_damaged_manifest() {
    let scene = scene();
    scene.train(&["p.rlhf", "--out", "night", "--iterations", "2"]);
    scene.write("night/manifest.json", "{");
    let refused = scene.rlhf(&["run", "p.rlhf", "--out", "night", "--continue"]);
    assert!(refused.err.contains("manifest.json` cannot be read"), "{}", refused.err);
    assert_eq!(scene.metrics("night", "step").len(), 2);
}

#[test]
fn check_retries_a_reward_after_its_package_is_installed() {
    let scene = scene();
    let program = TRAINS
        .replace("t: text", "response: text, answer: text")
        .replace("answer(question, answer)", "generate(policy, question)")
        .replace("fine(question)", "fine(gold.text, answer)");
    scene.write("p.rlhf", &program);
    scene.write("fine.py", "import late_package\ndef fine(response, answer):\n    return 1.0\n");

    // Files beside the script count as part of it.
    let site = Scene::new();
    let check = || {
        let mut command = scene.command(&["check", "p.rlhf", "--scripts"]);
        let output = command.env("PYTHONPATH", site.path("")).output();
        output.expect("it starts").status.code()
    };

    assert_eq!(check(), Some(1));
    site.write("late_package.py", "");
    assert_eq!(check(), Some(0));
}
