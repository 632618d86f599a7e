//! Sweeps with real ranks: over several programs, and killed and started again.

use std::process::Command;

use rlhf_test_support::{Ran, Scene};
use serde_json::{Value, json};

const PROGRAM: &str = r#"
param lr: float = 1e-3
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr))
step over sums[B: 2], iterations: 6 {
  roll = generate(policy, question, temperature: 1)[G: 2, T: ..4]
  r    = if matches(roll.text, "[a-m]") then 1 else 0
  train policy { minimize -mean(mean(logp(policy, roll), T) * (r - 0.5)) }
  log reward: mean(r)
}
eval every 2 over held {
  best = generate(policy, question, temperature: 0)[T: ..4]
  log confidence: mean(mean(best.logp, T))
}
"#;

/// The way a sweep is ended.
enum End {
    /// A signal to the command, whose ranks then save by themselves.
    Signal(&'static str),
    /// SIGKILL to the command and its ranks.
    KillAll,
}

#[test]
fn slow_killed_sweep_ends_with_the_same_report() {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    let words = |out| ["sweep", "p.rlhf", "lr=1e-3,1e-2", "--seeds", "2", "--threads", "1", "--json", "--out", out];
    let whole = scene.rlhf(&words("whole"));
    assert_eq!(whole.code, 0, "{}", whole.err);

    // Each start is ended at the first line that has both parts.
    for (end, parts) in [
        (End::KillAll, ["\"event\":\"saved\"", "1e-3/seed-0"]),
        (End::Signal("KILL"), ["\"event\":\"iteration\"", "1e-2/seed-0"]),
        (End::Signal("INT"), ["\"event\":\"iteration\"", "1e-3/seed-1"]),
        (End::KillAll, ["\"event\":\"run\"", "1e-2/seed-1"]),
        (End::KillAll, ["\"event\":\"done\"", "1e-2/seed-1"]),
    ] {
        let mut sweep = scene.start(&words("cut"));
        sweep.wait_for(|line| parts.iter().all(|part| line.contains(part)) || line.contains("\"event\":\"summary\""));
        match end {
            End::Signal(name) => sweep.signal(name),
            End::KillAll => {
                sweep.signal("STOP");
                let ranks = Command::new("pgrep").args(["-P", &sweep.id()]).output();
                let ranks = String::from_utf8(ranks.expect("pgrep starts").stdout).expect("ids are text");
                for rank in ranks.split_whitespace() {
                    Command::new("kill").args(["-s", "KILL", rank]).status().expect("kill starts");
                }
                sweep.signal("KILL");
            }
        }
        sweep.end();
    }

    let last = scene.rlhf(&words("cut"));
    assert_eq!(last.code, 0, "{}", last.err);
    for name in ["report.html", "curves.svg", "summary.json", "lr=1e-2/seed-1/policy/model.safetensors"] {
        let [whole, cut] = ["whole", "cut"].map(|dir| scene.bytes(&format!("{dir}/{name}")));
        assert!(whole == cut, "{name} differs");
    }
    assert!(scene.read("cut/report.html").contains("<polygon class=\"band"));
}

/// `p.rlhf`, and `wide.rlhf`, which also has the params `group` and `note`.
fn two_programs() -> Scene {
    let scene = Scene::new();
    scene.write("p.rlhf", PROGRAM);
    let wide = PROGRAM.replace("G: 2", "G: group").replace("policy, question", "policy, note + question");
    scene.write("wide.rlhf", &format!("param group: int = 4\nparam note: text = \"\"{wide}"));
    scene
}

#[track_caller]
fn sweep(scene: &Scene, words: &str, code: i32) -> Ran {
    let ran = scene.rlhf(&Vec::from_iter("sweep --threads 1".split(' ').chain(words.split(' '))));
    assert_eq!(ran.code, code, "{}{}", ran.out, ran.err);
    ran
}

fn read_json(scene: &Scene, path: &str) -> Value {
    serde_json::from_str(&scene.read(path)).unwrap()
}

/// One field of each run that a sweep would have.
fn planned(scene: &Scene, words: &str, field: &str) -> Vec<Value> {
    let ran = sweep(scene, &format!("{words} --dry-run --json"), 0);
    let events = ran.out.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    events.filter(|event| event["event"] == "run").map(|event| event[field].clone()).collect()
}

#[test]
fn sweep_compares_programs_by_cost_after_an_interruption() {
    let scene = two_programs();
    let words = "p.rlhf,wide.rlhf wide:lr=0.02 lr=0.01 group=3 --seeds 2 --out s";
    let mut first = scene.start(&Vec::from_iter("sweep --threads 1 --json".split(' ').chain(words.split(' '))));
    first.wait_for(|line| line.contains("\"event\":\"iteration\"") && line.contains("wide/seed-0"));
    first.signal("INT");
    first.end();

    let ran = sweep(&scene, words, 0);
    assert!(ran.out.contains("p seed 0 is complete") && ran.out.contains("confidence at "), "{}", ran.out);
    assert!(ran.err.contains("`group` goes to `wide`; it does not apply to `p`."), "{}", ran.err);

    let summary = read_json(&scene, "s/summary.json");
    for (index, program, lr) in [(0, "p", 0.01), (1, "wide", 0.02)] {
        let variant = &summary["variants"][index];
        assert_eq!(variant["program"], program);
        assert_eq!(variant["seeds"], json!([0, 1]));

        let run = format!("s/{program}/seed-0");
        let steps = scene.metrics(&run, "step");
        assert_eq!(steps[0]["metrics"]["policy.lr"], lr);
        let point = &variant["curve"][2];
        assert_eq!(point["evals"]["confidence"]["values"][0], scene.metrics(&run, "eval")[2]["metrics"]["confidence"]);
        for (cost, field) in [("sampled_tokens", "sampled_tokens"), ("seconds", "total_seconds")] {
            let spent: f64 = steps[..4].iter().map(|step| step[field].as_f64().unwrap()).sum();
            assert!((point[cost]["values"][0].as_f64().unwrap() - spent).abs() < 1e-9, "{point}");
        }
    }

    assert_eq!(scene.rlhf(&["report", "s", "-o", "plot.svg"]).code, 0);
    assert_eq!(scene.read("plot.svg"), scene.read("s/curves.svg"));
    assert_eq!(scene.read("plot.svg").matches("<polygon class=\"band").count(), 4);
    for text in ["plot.svg", "s/report.html"].map(|file| scene.read(file)) {
        assert!(text.contains("against sampled tokens") && text.contains("s of training"));
    }
    assert!(sweep(&scene, &words.replace("0.02", "0.03"), 2).err.contains("different settings"));
}

#[test]
fn sweep_passes_params_only_to_programs_that_declare_them() {
    let scene = two_programs();
    scene.write("rates.toml", "\"p:lr\" = [0.1, 0.2]");
    for (params, variants) in [
        ("group=2,3", ["p", "wide group=2", "wide group=3"]),
        ("lr=0.1,0.2 wide.rlhf:lr=0.3", ["p lr=0.1", "p lr=0.2", "wide"]),
        ("--params rates.toml", ["p lr=0.1", "p lr=0.2", "wide"]),
        (r"note=a:f\,b:g,c:h", ["p", "wide note=a:f,b:g", "wide note=c:h"]),
    ] {
        assert_eq!(planned(&scene, &format!("p.rlhf,wide.rlhf {params}"), "variant"), variants);
    }

    for (params, code, message) in [
        ("grup=2", 1, "`wide.rlhf` has no parameter `grup`"),
        ("p:group=2", 1, "`p.rlhf` has no parameter `group`"),
        ("group=many", 1, "E013"),
        ("ppo:lr=1", 2, "not in the sweep"),
        ("p:lr=1 p:lr=2", 2, "given twice"),
        ("p:lr=1 p.rlhf:lr=2", 2, "the same param"),
        ("./p.rlhf", 2, "are named `p`"),
        ("--seeds 501", 2, "2 variants × 501 seeds"),
        ("group=2 wide:group=3", 0, "`group` has no effect"),
    ] {
        let ran = sweep(&scene, &format!("p.rlhf,wide.rlhf {params} --dry-run"), code);
        assert!(ran.err.contains(message), "{}", ran.err);
    }
}

#[test]
fn sweep_of_an_older_format_accepts_new_programs() {
    let scene = two_programs();
    sweep(&scene, "p.rlhf --out s", 0);
    let mut record = read_json(&scene, "s/sweep.json");
    record.as_object_mut().unwrap().remove("notices");
    record["variants"][0].as_object_mut().unwrap().remove("program");
    scene.write("s/sweep.json", &record.to_string());

    // The second program has the same params, and other data under the same name.
    std::fs::create_dir(scene.path("other")).unwrap();
    scene.write("other/q.rlhf", &PROGRAM.replace("./model", "../model").replace("held.jsonl", "../held.jsonl"));
    scene.write("other/sums.jsonl", &scene.read("sums.jsonl").repeat(2));
    let words = "other/q.rlhf,p.rlhf --out s";
    assert_eq!(planned(&scene, words, "state"), ["new", "complete"]);
    assert!(sweep(&scene, words, 0).out.contains("different versions of `sums.jsonl`"));

    scene.write("other/sums.jsonl", &scene.read("sums.jsonl"));
    assert!(sweep(&scene, words, 2).err.contains("has changed since"));
}
