//! Environments that are written wrongly, or go wrong.

use super::*;

#[test]
fn slow_failed_episode_gets_the_fallback_reward_without_affecting_others() {
    let scene = scene();
    let once = |name: &str, options: &str| program(name, options).replace("iterations: 2", "iterations: 1");
    let baseline = samples(&scene, "sound", &once("Dice", ""));

    for (name, reason) in [
        ("Raises", "KeyError: 'door'"),
        ("Late", "no answer within 5 s"),
        ("Prints", "no answer within 5 s"),
        ("Dies", "was killed by signal 9"),
        ("NotFinite", "gave the reward nan"),
        ("Shapeless", "`step` returned 7"),
    ] {
        let ran = run(&scene, name, &once(name, "timeout: 5, otherwise: -1"));
        assert!(
            ran.code == 0 && ["R406", ", response ", ", turn ", reason].iter().all(|part| ran.err.contains(part)),
            "{}",
            ran.err
        );

        for (sample, baseline) in scene.lines(&format!("{name}/samples.jsonl")).iter().zip(baseline.chunks(1)) {
            if messages_of(baseline, "assistant").iter().any(|text| text.starts_with('a')) {
                assert_eq!((&sample["end"], &sample["reward"]), (&json!("failed"), &json!(-1.0)));
            } else {
                assert_eq!(sample, &baseline[0]);
            }
        }
    }

    for (name, code, message) in [
        ("Raises", 1, "`otherwise: 0` would"),
        ("Wordy", 0, "does not fit into the model's 2048"),
        ("Unseeded", 0, "R407"),
    ] {
        let ran = run(&scene, &format!("bare-{name}"), &once(name, ""));
        assert!(ran.code == code && ran.err.contains(message), "{}", ran.err);
    }
}

#[test]
fn token_limit_that_prevents_a_second_turn_warns_once() {
    let short = program("Dice", "timeout: 60, otherwise: 0").replace("T: ..24", "T: ..1");
    let ran = run(&scene(), "short", &short);
    assert_eq!((ran.code, ran.err.matches("had a second turn").count()), (0, 1), "{}", ran.err);
}

#[test]
fn reset_failure_stops_the_run_only_if_all_resets_fail() {
    let scene = scene();
    for (out, condition, code) in [("some", "int(answer) % 2", 0), ("all", "False", 1)] {
        let class = format!(
            "class Game:\n  def reset(self, answer): assert {condition}\n  def step(self, text): return '', 1, True\n"
        );
        scene.write("games.py", &class);
        let ran = run(&scene, out, &program("Game", "otherwise: 0").replace("B: 2", "B: 6"));
        assert!(ran.code == code && ran.err.contains("in `reset`: line 2"), "{}", ran.err);
    }
    assert_eq!(metrics(&scene, "some")[0]["turns"], 4.0 / 6.0);
    assert_eq!(metrics(&scene, "some")[0]["game/failed"], 2.0 / 6.0);
}

#[test]
fn failure_rate_covers_all_rounds_and_evaluations_under_any_plan() {
    let scene = scene();
    scene.write(
        "user.py",
        "def marks(i): return 1 / i\nclass Game:\n  def reset(self, i): self.i = i\n  def step(self, text): return '', marks(self.i), True\n",
    );
    let program = r#"
data n = range(4) { i: int }
data held = range(2) { j: int }
model policy = causal("./model", optim: adamw(1e-5))
env game(i: int) = python("user.py:Game", turns: 1, timeout: 60, otherwise: 0)
reward marks(i: int) -> float = python("user.py:marks", timeout: 60, otherwise: 0)
step over n[B: 2], iterations: 1 {
  play = generate(policy, chat("?"), with: game(i))[G: 2, T: ..2]
  r    = marks(i)
  rows D = B where r + mean(play.reward, G) >= 0, limit: 4, rounds: 2
  train policy over D { minimize -mean(logp(policy, play) * r) }
}
// allow(M118): the game that fails is played in both
eval every 1 over held[H: 2] {
  again = generate(policy, chat("?"), with: game(j))[K: 1, U: ..2]
  after = generate(policy, again)[V: ..2]
  log length: mean(len(after, V))
}
"#;
    let plan = "place two on cluster(nodes: 1, gpus: 2) {\n  play on gpus(1, 2) { dp: 1 }\n  r on gpus(1, 2) { dp: 1 }\n  \
                again on gpus(1, 2) { dp: 1 }\n after on gpus(1, 2) { dp: 1 }\n  train policy on gpus(0, 1) { dp: 1 }\n}\n";

    for (out, plan) in [("one", ""), ("two", plan)] {
        let ran = run(&scene, out, &format!("{program}{plan}"));
        assert_eq!(ran.code, 0, "{}", ran.err);
        let step = &metrics(&scene, out)[0];
        assert_eq!([&step["game/failed"], &step["marks/failed"]], [0.25; 2]);
        assert_eq!(scene.metrics(out, "eval")[0]["metrics"]["game/failed"], 0.5);
    }
}

#[test]
fn check_reads_a_class_without_running_it() {
    let scene = scene();
    scene.write("talk.rlhf", &program("Game", "timeout: 5, otherwise: 0"));
    for (methods, message) in [
        (&["reset(self, answer)"][..], "has no `step`"),
        (&["step(self, text)"], "has no `reset`"),
        (&["reset(self, answer)", "step(self)"], "`step` with 0 arguments in line 4"),
        (&["reset(self, answer)", "step(self, a: str, b, c=1)"], "`step` with 2 arguments"),
        (&["reset(self, word: str)", "step(self, text)"], "needs `word`"),
        (&["reset(self, seed=None)", "step(self, text)"], "takes no `answer`"),
        (&["reset(self, answer)", "guess(self, word)"], "gives no reward"),
        (&["reset(self, seed, **row)", "step(self, text, /, loud=False)"], ""),
    ] {
        let methods: String = methods.iter().map(|method| format!("  def {method}: pass\n")).collect();
        scene.write("games.py", &format!("open('ran', 'w')\nclass Game:\n{methods}"));
        let ran = scene.rlhf(&["check", "talk.rlhf", "--scripts"]);
        let output = ran.out + &ran.err;
        assert!(output.contains(message) && (ran.code == 0) == message.is_empty(), "{output}");
    }

    scene.write("talk.rlhf", &unscored(&program("Game", "")));
    for (values, message) in [("text, 1", "returns 2 values"), ("text, 1, True", "the program reads none")] {
        scene.write(
            "games.py",
            &format!("class Game:\n  def reset(self): pass\n  def step(self, text): return {values}\n"),
        );
        let ran = scene.rlhf(&["check", "talk.rlhf", "--scripts"]);
        assert!((ran.out + &ran.err).contains(message), "{message}");
    }

    assert!(!scene.path("ran").exists());
}

#[test]
#[cfg(target_os = "linux")]
fn episodes_survive_supervisor_exit_and_resume_without_leaking_processes() {
    let scene = scene();
    let watched = program("Watched", "timeout: 60, otherwise: 0, workers: 2");
    scene.write("end-supervisor", "");
    let recovered = samples(&scene, "ended", &watched);
    assert!(scene.read("ended/metrics.jsonl").contains("retried/transient"));

    let expected = samples(&scene, "whole", &watched);
    assert_eq!(recovered, expected);

    scene.train(&["talk.rlhf", "--out", "parts", "--iterations", "1"]);
    scene.train(&["--resume", "parts"]);
    assert_eq!(scene.lines("parts/samples.jsonl"), expected);
    assert_eq!(metrics(&scene, "parts"), metrics(&scene, "whole"));

    for pid in scene.read("pids").split_whitespace() {
        let folder = std::fs::read_link(format!("/proc/{pid}/cwd")).ok();
        assert_ne!(folder, scene.path(".").canonicalize().ok(), "{pid}");
    }
}
