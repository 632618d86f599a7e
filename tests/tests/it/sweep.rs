//! Sweeps with real ranks: one that is killed and started again ends with the report of an unbroken one.

use std::process::Command;

use rlhf_test_support::Scene;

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
fn slow_a_killed_sweep_ends_with_the_same_report() {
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
