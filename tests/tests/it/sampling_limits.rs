//! Limits of sampling: a call's own `decode`, free memory, and their effect on training's numbers.

use rlhf_test_support::{Checkpoint, Scene};

const GRPO: &str = r#"
param base: checkpoint = "./model"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal(base, optim: adamw(1e-6))
step over sums[B: 4], iterations: 2 {
  roll = generate(policy, question)[G: 4, T: ..24]
  train policy {
    gap = logp(policy, roll) - roll.logp
    minimize -mean(exp(gap))
    log ratio: mean(exp(gap)), gap: mean(abs(gap))
  }
}
"#;

/// An environment that notes `+` when an episode begins and `-` when it ends.
const GAME: &str = r#"
def note(sign):
    with open(__file__ + ".log", "a") as log:
        log.write(sign)

class Game:
    def reset(self):
        note("+")

    def step(self, text):
        note("-")
        return "", 1, True
"#;

#[test]
fn decode_limit_applies_when_sampling_shares_weights_with_training() {
    let scene = Scene::new();
    let game = "env game() = python(\"game.py:Game\", turns: 1, timeout: 60)\nmodel policy";
    let program =
        GRPO.replace("model policy", game).replace("policy, question)", "policy, chat(question), with: game())");
    scene.write("game.py", GAME);
    scene.write("grpo.rlhf", &program);
    assert_eq!(scene.rlhf(&["check", "grpo.rlhf"]).code, 0);

    scene.write("game.py.log", "");
    scene.train(&["grpo.rlhf", "--layout", "g3", "--out", "run"]);

    let log = scene.read("game.py.log");
    let active = log.chars().scan(0, |active, sign| {
        *active += if sign == '+' { 1 } else { -1 };
        Some(*active)
    });
    assert!(log.len() >= 64 && active.max() <= Some(3), "{log}");
}

#[test]
fn sampling_does_not_reserve_memory_for_the_full_token_limit() {
    let scene = Scene::new();
    let mut long = Checkpoint::new(1);
    long.config["max_position_embeddings"] = 2_000_000.into();
    long.write(&scene.path("long"));
    // At 256 bytes per token, 256 responses at the limit would take 66 GB.
    let short = r#"stop: ["a", "e", "i", "o", "u", "n", "r", "s", "t", "l"])[G: 64, T: ..1000000]"#;
    scene.write("grpo.rlhf", &GRPO.replace(")[G: 4, T: ..24]", &format!(", {short}")));
    scene.train(&["grpo.rlhf", "base=./long", "--out", "run"]);
    assert_eq!(scene.metrics("run", "step").len(), 2);
}

#[test]
fn drift_is_logged_and_warns_even_if_the_mean_ratio_is_one() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", GRPO);
    scene.write("bf16.rlhf", &GRPO.replace("base, optim", "base, dtype: bf16, optim"));

    // Large weights make rounding to bf16 matter.
    let mut sharp = Checkpoint::new(1);
    for (name, (_, numbers)) in &mut sharp.tensors {
        let factor = if name.contains("norm") { 1.0 } else { 6.0 };
        numbers.iter_mut().for_each(|x| *x *= factor);
    }
    sharp.write(&scene.path("sharp"));

    for (program, warns) in [("grpo.rlhf", false), ("bf16.rlhf", true)] {
        let ran = scene.train(&[program, "base=./sharp", "--out", &program[..4]]);
        assert_eq!(ran.err.contains("R404"), warns, "{}", ran.err);
        let steps = scene.metrics(&program[..4], "step");
        assert_eq!(steps.len(), 2);
        for step in steps {
            let metric = |name: &str| step["metrics"][name].as_f64().expect("a number");
            assert!((metric("policy.drift") - metric("gap")).abs() < 1e-9, "{step}");
            assert!((metric("ratio") - 1.0).abs() < 0.03, "{step}");
        }
    }
}

#[test]
fn drift_is_not_logged_when_scoring_with_another_prompt() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", &GRPO.replace("logp(policy, roll)", "logp(policy, roll, prompt: answer + question)"));
    let ran = scene.train(&["grpo.rlhf", "--out", "run"]);
    let metrics = &scene.metrics("run", "step")[0]["metrics"];
    assert!(metrics["gap"].as_f64() > Some(1e-3) && metrics.get("policy.drift").is_none(), "{metrics}");
    assert!(!ran.err.contains("R404"), "{}", ran.err);
}

#[test]
fn no_save_flag_writes_metrics_but_no_model() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", GRPO);
    scene.train(&["grpo.rlhf", "--no-save", "--iterations", "1", "--out", "run"]);
    assert_eq!(scene.metrics("run", "step").len(), 1);
    assert!(!scene.path("run/policy").exists() && !scene.path("run/resume-state").exists());

    // It is not a finished run, so `--continue` begins again.
    scene.train(&["grpo.rlhf", "--continue", "--out", "run"]);
    assert!(scene.metrics("run", "step").len() == 2 && scene.path("run/policy").exists());
}
