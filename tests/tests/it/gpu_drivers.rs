//! Runs under unusual drivers, libraries and inherited variables, on the stand-in GPU.
#![cfg(target_os = "linux")]

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use rlhf_test_support::Scene;
use rlhf_test_support::gpu::libraries;

use crate::doctor::on_gpu;
use crate::gpu::on_gpus;
use crate::references::assert_succeeds;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(lr: 1e-3))
step over sums[B: 2], iterations: 1 {
  roll = generate(policy, chat(question))[G: 2, T: ..2]
  train policy { minimize -mean((len(roll, T) - mean(len(roll, T), G)) * logp(policy, roll)) }
}
"#;

/// The output of `env` in place of a rank.
fn rank_environment(inherited: &[(&str, &str)]) -> String {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM), ("rank", "#!/bin/sh\nenv >\"$0.env\"\nexit 1\n")]);
    std::fs::set_permissions(scene.path("rank"), PermissionsExt::from_mode(0o755)).unwrap();
    let rank = scene.path("rank").display().to_string();
    on_gpus(&scene, "1", &[inherited, &[("RLHF_RANK", &rank)]].concat(), &[]);
    scene.read("rank.env")
}

#[test]
fn hardware_queues_are_not_inherited() {
    assert!(rank_environment(&[("CUDA_DEVICE_MAX_CONNECTIONS", "1")]).contains("CUDA_DEVICE_MAX_CONNECTIONS=32\n"));
}

#[test]
fn expandable_segments_are_off_under_wsl_and_without_virtual_memory() {
    let expands = |inherited| rank_environment(inherited).contains("expandable_segments:True");
    assert!(expands(&[]));
    assert!(!expands(&[("WSL_DISTRO_NAME", "Debian")]));
    assert!(!expands(&[("RLHF_GPU_VMM", "0")]));
}

#[test]
fn toolkit_stubs_shadow_no_library() {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM), ("stubs/empty.c", "")]);
    for name in ["libcuda.so", "libnccl.so", "libnvrtc.so"] {
        let [source, stub] = ["empty.c", name].map(|file| scene.path("stubs").join(file));
        assert_succeeds(Command::new("cc").arg("-shared").arg(source).arg("-o").arg(stub));
    }

    let stubs = scene.path("stubs").display().to_string();
    let ran =
        on_gpus(&scene, "2", &[("LD_LIBRARY_PATH", &stubs), ("RLHF_DOCTOR", "off")], &["--ranks", "2", "--no-save"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
}

#[test]
fn integrated_gpu_counts_the_page_cache_as_free() {
    let scene = Scene::with(&[("grpo.rlhf", PROGRAM)]);
    let ran = on_gpus(&scene, "1", &[("RLHF_GPU_INTEGRATED", "1"), ("RLHF_DOCTOR", "off")], &["--no-save"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert!(!(ran.out + &ran.err).contains("less GPU memory than planned"));
}

#[test]
fn server_command_names_the_nccl_of_the_ranks() {
    let served =
        PROGRAM.replace("chat(question)", r#"chat(question), engine: vllm("http://localhost:8000", transfer: "nccl")"#);
    let scene = Scene::with(&[("served.rlhf", &served)]);
    let printed = |variables| {
        let ran = on_gpu(&scene, variables, &["check", "served.rlhf", "--no-scripts"]);
        ran.out + &ran.err
    };

    assert!(printed(&[]).contains(&format!("VLLM_NCCL_SO_PATH={}/libnccl.so.2 ", libraries().display())));
    assert!(printed(&[("LIBTORCH", "nowhere")]).contains("# needs the same NCCL as the run"));
}

#[test]
fn nccl_that_vllm_cannot_load_is_refused_with_a_remedy() {
    let served =
        PROGRAM.replace("chat(question)", r#"chat(question), engine: vllm("http://localhost:8000", transfer: "nccl")"#);
    let scene = Scene::with(&[("served.rlhf", &served), ("old/nccl.c", "int ncclGetVersion;\n")]);
    let old = scene.path("old");
    assert_succeeds(Command::new("cc").arg("-shared").arg(old.join("nccl.c")).arg("-o").arg(old.join("libnccl.so.2")));
    for name in ["libcuda.so.1", "libc10_cuda.so", "libtorch_cuda.so"] {
        std::os::unix::fs::symlink(libraries().join(name), old.join(name)).unwrap();
    }

    for words in [&["check", "served.rlhf"][..], &["run", "served.rlhf", "--device", "cuda"]] {
        let ran = on_gpu(&scene, &[("RLHF_CUDA", old.to_str().unwrap())], words);
        let output = ran.out + &ran.err;
        assert_eq!(ran.code, 1, "{output}");
        assert!(["R408", "ncclCommSuspend", "RLHF_CUDA="].iter().all(|part| output.contains(part)), "{output}");
        assert!(!output.contains("vllm serve"), "{output}");
    }
}
