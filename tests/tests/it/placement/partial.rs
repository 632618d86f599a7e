//! Partial rollouts (`stale: a..b`): no plan, clock or interruption changes their tokens.

use rlhf_test_support::Scene;
use serde_json::Value;

/// `newest` and `initial` are the errors of the tokens whose age names the current and the initial weights.
const PROGRAM: &str = r#"param lr: float = 0.01
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(lr: lr, eps: 1e-3))
model anchor = frozen(policy)
reward slow(text: text) -> float = python("user.py:slow", timeout: 60)
env game() = python("user.py:Game", turns: 4, timeout: 60)
state level: int = 0
step over sums[B: 2], iterations: 6 {
  asked = question + text(iteration)
  roll = generate(policy, chat(asked), stop: ["a", "b", "c", "d", "e"], OPTIONS)[G: 4, T: ..24]
  r = slow(roll.text)
  // ROWS
  now = logp(policy, roll)
  ref = logp(anchor, roll)
  train policy { minimize -mean(exp(logp(policy, roll) - roll.logp) * r) }
  next level = level + 1
  log newest: max(if roll.age == 0 then abs(now - roll.logp) else 0), age: max(roll.age)
  log initial: max(if roll.age == iteration - 1 then abs(ref - roll.logp) else 0)
}
"#;

const USER: &str = "import os, random, time
def slow(text):
    time.sleep(os.urandom(1)[0] / 20000)
    return len(text) % 3
class Game:
    def reset(self):
        self.total = random.randrange(9) + os.path.exists('changed')
    def step(self, text):
        self.total += len(text)
        return str(self.total), 0, False
";

const APART: &str = "place p on cluster(gpus: 2) {
  roll on gpus(0, 1) { decode: 4 }
  now on gpus(1, 2)
  ref on gpus(1, 2)
  train policy on gpus(1, 2)
}
";

fn scene(program: &str) -> Scene {
    Scene::with(&[("p.rlhf", program), ("user.py", USER), ("apart.rlhf", APART)])
}

fn samples(scene: &Scene, out: &str, words: &[&str]) -> Vec<Value> {
    scene.train(&[&["p.rlhf", "--out", out], words].concat());
    scene.lines(&format!("{out}/samples.jsonl"))
}

fn curve(scene: &Scene, run: &str, name: &str) -> Vec<f64> {
    let steps = scene.metrics(run, "step");
    steps.iter().map(|step| step["metrics"][name].as_f64().unwrap()).collect()
}

/// Runs a program whole, and then in parts under changing plans.
fn resumes_under_any_plan(program: &str) -> Scene {
    let scene = scene(program);
    let whole = samples(&scene, "whole", &[]);
    for name in ["newest", "initial"] {
        assert!(curve(&scene, "whole", name).iter().all(|gap| *gap < 1e-4), "{name}");
    }

    samples(&scene, "parts", &["--iterations", "1", "--layout", "p2"]);
    scene.train(&["--resume", "parts", "--iterations", "3", "--layout", "d2"]);
    scene.train(&["--resume", "parts", "--plan", "apart.rlhf"]);
    assert_eq!(scene.lines("parts/samples.jsonl"), whole);
    assert_eq!(curve(&scene, "parts", "age"), curve(&scene, "whole", "age"));
    scene
}

#[test]
fn slow_partial_rollouts_match_whole_rollouts_without_updates() {
    for with in ["", ", with: game()"] {
        let [whole, sliced] = ["0", "0..3"].map(|stale| {
            samples(&scene(&PROGRAM.replace("OPTIONS", &format!("stale: {stale}{with}"))), "run", &["lr=0"])
        });
        assert_eq!(whole, sliced);
    }
}

#[test]
fn slow_partial_rollout_keeps_the_prompt_it_started_with() {
    let scene =
        resumes_under_any_plan(&PROGRAM.replace("OPTIONS", "stale: 0..3").replace("text(iteration)", "text(level)"));
    assert_eq!(curve(&scene, "whole", "age"), [0.0, 1.0, 2.0, 3.0, 3.0, 3.0]);
    for sample in scene.lines("whole/samples.jsonl") {
        let level = sample["iteration"].as_u64().unwrap().saturating_sub(4);
        assert!(sample["prompt"].to_string().contains(&format!("={level}")), "{sample}");
    }
}

#[test]
fn slow_paused_episodes_are_replayed_in_refilled_batches() {
    let rows = "rows D = B where sum(r, G) > 3, limit: 2, rounds: 2";
    let scene =
        resumes_under_any_plan(&PROGRAM.replace("OPTIONS", "stale: 1..3, with: game()").replace("// ROWS", rows));
    assert!(curve(&scene, "whole", "D.rounds").contains(&2.0));
}

#[test]
fn diverged_replay_restarts_the_episode_and_resets_its_age() {
    let scene = scene(&PROGRAM.replace("OPTIONS", "stale: 0..3, with: game()"));
    let plans = [["--layout", "d2"], ["--layout", "t2"], ["--plan", "apart.rlhf"]];
    for (run, plan) in ["a", "b", "c"].into_iter().zip(plans) {
        samples(&scene, run, &["--iterations", "2"]);
        scene.write("changed", "");
        let ran = scene.train(&["--resume", run, plan[0], plan[1]]);
        std::fs::remove_file(scene.path("changed")).unwrap();

        assert!(ran.err.contains("replied differently"), "{}", ran.err);
        assert!(scene.read(&format!("{run}/metrics.jsonl")).contains("game/retried/diverged"));
        for name in ["newest", "initial", "game/failed"] {
            assert!(curve(&scene, run, name).iter().all(|gap| *gap < 1e-4), "{name}");
        }
        assert_eq!(scene.lines(&format!("{run}/samples.jsonl")), scene.lines("a/samples.jsonl"));
    }
}

#[test]
fn branch_that_begins_to_lag_samples_its_first_batch_at_age_0() {
    let scene = scene(&PROGRAM.replace("OPTIONS", "stale: 0"));
    scene.train(&["p.rlhf", "--out", "parent", "--iterations", "2"]);
    scene.write("lagging.rlhf", &PROGRAM.replace("OPTIONS", "stale: 2..2"));
    scene.train(&["lagging.rlhf", "--from", "parent", "--out", "branch"]);

    assert!(curve(&scene, "branch", "age").ends_with(&[0.0, 1.0, 2.0, 2.0]));
    assert!(curve(&scene, "branch", "newest").iter().all(|gap| *gap < 1e-4));
}

#[test]
fn extended_run_samples_its_first_batch_at_age_0() {
    let program = PROGRAM.replace("OPTIONS", "stale: 1").replace("iterations: 6", "iterations: steps");
    let scene = scene(&format!("param steps: int = 2\n{program}"));
    scene.train(&["p.rlhf", "--out", "run"]);
    scene.train(&["--resume", "run", "steps=4"]);

    assert_eq!(curve(&scene, "run", "age"), [0.0, 1.0, 0.0, 1.0]);
    assert!(curve(&scene, "run", "newest").iter().all(|gap| *gap < 1e-4));
}

#[test]
fn partial_rollouts_in_four_slices_take_a_quarter_of_the_decode_steps() {
    let [whole, sliced] = ["0", "0..3"].map(|stale| {
        let scene = scene(&PROGRAM.replace("OPTIONS", &format!("stale: {stale}, min_tokens: 24")));
        samples(&scene, "run", &["--iterations", "1"]);
        scene.train(&["--resume", "run", "--iterations", "3", "--layout", "d2"]);
        let counts = scene.lines("run/ranks/0.counts.json");
        counts[0]["calls"]["roll"]["decode_steps"].as_u64().unwrap()
    });
    // A response's first token comes from its prefill.
    assert_eq!((whole, sliced), (2 * 23, 2 * 6));
}

#[test]
fn open_batches_are_trained_before_an_empty_filter_ends_the_run() {
    let filtered = PROGRAM.replace("[B: 2]", "[B: 2] where question != answer and iteration <= 3");
    let scene = scene(&filtered.replace("OPTIONS", "stale: 0..3"));
    assert!(scene.rlhf(&["run", "p.rlhf", "--out", "run"]).err.contains("D314"));
    assert_eq!(curve(&scene, "run", "age"), [0.0, 1.0, 2.0]);
}
