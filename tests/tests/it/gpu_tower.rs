//! The attention of a vision tower on the stand-in GPU. The CPU's is compared with transformers in `images.rs`.
#![cfg(target_os = "linux")]

use std::process::Command;

use rlhf_test_support::{Scene, root, variable};

use crate::doctor::{doctor, on_gpu};
use crate::gpu::assert_metrics_close;
use crate::references::assert_succeeds;

const PROGRAM: &str = r#"
data shown = jsonl("shown.jsonl") { question: text, image: image }
model policy = causal("./tower", dtype: DTYPE)
step over shown[B: 1], iterations: 1 {
  given = answer(chat(question, images: image), "a gradient")[T: ..16]
  lp = logp(policy, given)
  log total: sum(lp)
}
"#;

#[test]
fn slow_vision_tower_kernel_and_fallback_match_the_cpu() {
    let scene = scene();
    scene.train(&["f32.rlhf", "--out", "cpu"]);

    for spoiled in ["nothing", "efficient_attention"] {
        let cache = scene.path(&format!("cache-{spoiled}")).display().to_string();
        let words = ["run", "f32.rlhf", "--device", "cuda", "--threads", "1", "--out", spoiled];
        let ran = on_gpu(&scene, &[("RLHF_GPU_SPOIL", spoiled), ("RLHF_CACHE", &cache)], &words);
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_eq!(ran.err.contains("`efficient_attention`"), spoiled != "nothing", "{}", ran.err);
        assert_metrics_close(&scene, spoiled, "cpu");
    }
}

#[test]
fn slow_doctor_checks_both_kernels_of_the_tower() {
    let checks = doctor(&scene(), &[], "bf16.rlhf");
    for name in ["efficient_attention, tower", "flash_attention, tower"] {
        assert!(checks.iter().any(|check| check["check"] == name && check["verdict"] == "agrees"), "{checks:#?}");
    }
}

/// A tiny Qwen2.5-VL, whose blocks have full attention or windows, and an image that ends within a window.
fn scene() -> Scene {
    let scene = Scene::with(&[
        ("f32.rlhf", &PROGRAM.replace("DTYPE", "f32")),
        ("bf16.rlhf", &PROGRAM.replace("DTYPE", "bf16")),
        ("shown.jsonl", r#"{"question": "what is it?", "image": "a.png"}"#),
    ]);
    let script = "import pathlib, sys, files; from PIL import Image
folder = pathlib.Path(sys.argv[1])
files.write_checkpoint(files.FIXTURES / 'vision/qwen2_5_vl', folder / 'tower', {})
Image.radial_gradient('L').resize((28, 20)).save(folder / 'a.png')";
    let mut python = Command::new(variable("RLHF_PYTHON"));
    assert_succeeds(
        python.args(["-c", script]).arg(scene.path(".")).env("PYTHONPATH", root().join("tests/combinations")),
    );
    scene
}
