//! Training whose collectives overlap with computation, on the stand-in GPU with its race detector.
#![cfg(target_os = "linux")]

use rlhf_test_support::{Checkpoint, Scene};

use crate::gpu::{assert_metrics_close, on_gpus};

const SFT: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(lr: 1e-2, eps: 1e-4))
step over sums[B: 3], iterations: 2 {
  gold = answer(question, answer)[T: ..8]
  before = logp(policy, gold)
  train policy { minimize -mean(logp(policy, gold)) }
  log before: mean(before)
}
"#;

const SMALL: [(&str, &str); 2] = [("RLHF_TEST_SIZES", "small"), ("RLHF_DOCTOR", "off")];

fn scene(program: &str) -> Scene {
    let scene = Scene::with(&[("grpo.rlhf", program)]);
    Checkpoint::new(5).with_experts(4).write(&scene.path("moe"));
    scene
}

#[test]
fn slow_overlapped_collectives_give_the_numbers_of_one_rank() {
    let moe = SFT.replace("./model", "./moe");
    let lora = moe.replace("optim:", "lora: {rank: 2}, optim:");

    for (program, layouts) in [(SFT, &["t2p2sp"][..]), (&moe, &["t2", "d2t2e4z3sprc"]), (&lora, &["d2e2"])] {
        let scene = scene(program);
        scene.train(&["grpo.rlhf", "--out", "cpu"]);
        for layout in layouts {
            let ran = on_gpus(&scene, "4", &SMALL, &["--layout", layout, "--out", layout]);
            assert_eq!(ran.code, 0, "{layout}: {}{}", ran.out, ran.err);
            assert_metrics_close(&scene, layout, "cpu");
        }
    }
}

#[test]
fn slow_overlapped_collectives_race_without_their_stream_wait() {
    // Replicas that load a checkpoint would have stream waits of their own.
    let scene = scene(&SFT.replace(r#""./model""#, r#"init: random(config: "./moe")"#));

    // The side stream waits once for each collective that begins. The next wait is for the first result.
    for (layout, wait, writer) in [("t2", "2", "ncclAllReduce writes"), ("d2e2", "3", "ncclRecv writes")] {
        let settings = [SMALL[0], SMALL[1], ("RLHF_GPU_SKIP_WAIT", wait)];
        let ran = on_gpus(&scene, "2", &settings, &["--layout", layout, "--out", layout]);
        assert!(ran.code != 0 && ran.err.contains("data race") && ran.err.contains(writer), "{layout}: {}", ran.err);
    }
}
