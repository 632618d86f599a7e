//! Rewards that use the GPU of their rank, on the stand-in GPU.
#![cfg(target_os = "linux")]

use rlhf_test_support::{Ran, Scene};

use crate::gpu::on_gpus;

const PROGRAM: &str = r#"
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", dtype: f32)
reward score(response: text) -> float = python("model.py:score", otherwise: 0, OPTIONS)
step over sums[B: 4], iterations: 1 {
  roll = generate(policy, question)[G: 2, T: ..2]
  log reward: mean(score(roll.text))
}
"#;

/// `load` takes 20 GiB through the driver's API, and notes the GPU. It is slower than the start of a rank or of another worker.
const MODEL: &str = r#"
import ctypes, functools, os, pathlib, time

@functools.cache
def load():
    time.sleep(1)
    driver = ctypes.CDLL(os.environ["RLHF_CUDA"] + "/libcuda.so.1")
    assert driver.cuInit(0) == driver.cuDevicePrimaryCtxRetain(ctypes.byref(ctypes.c_void_p()), 0) == 0
    if visible := os.environ.get("CUDA_VISIBLE_DEVICES"):
        pathlib.Path(os.environ["RLHF_GPU_FOREIGN"]).write_text(str(20 << 30))
        with open(pathlib.Path(__file__).with_name("loaded"), "a") as notes:
            print(visible, file=notes)

def score(response):
    load()
    time.sleep(0.4)
    return 1.0
"#;
const LATE_USE: &str = "`score` takes GPU memory in a call";

#[test]
fn reward_loads_once_on_each_gpu_before_memory_is_sized() {
    let (scene, ran) = run("load()", "timeout: 100");
    assert_eq!(loaded(&scene, &ran), ["0,1", "1,0"]);
    assert!(ran.out.contains("less GPU memory than planned") && !ran.err.contains(LATE_USE), "{}{}", ran.out, ran.err);
}

#[test]
fn slow_reward_starts_the_requested_workers() {
    let (scene, ran) = run("load()\nscore = lambda response: 1.0", "timeout: 100, workers: 4");
    assert_eq!(loaded(&scene, &ran), ["0,1", "0,1", "1,0", "1,0"]);
}

#[test]
fn slow_lazily_loaded_reward_keeps_one_process_and_warns() {
    let (scene, ran) = run("", "timeout: 100");
    assert_eq!(loaded(&scene, &ran), ["0,1", "1,0"]);
    assert_eq!(ran.err.matches(LATE_USE).count(), 1, "{}", ran.err);
    assert!(!ran.out.contains("less GPU memory than planned"), "{}", ran.out);
}

#[test]
fn reward_that_fills_the_gpu_ends_the_run_out_of_memory() {
    // The rest is too small for the weights, and enough for the buffers that a rank may allocate during the import.
    let fills = r#"if "CUDA_VISIBLE_DEVICES" in os.environ: pathlib.Path(os.environ["RLHF_GPU_FOREIGN"]).write_text(str((64 << 30) - 70_000))"#;
    let (_, ran) = run(fills, "timeout: 100");
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains("out of memory for"), "{}", ran.err);
}

#[test]
fn slow_reward_out_of_gpu_memory_is_retried() {
    let fails_at_first = r#"
class OutOfMemoryError(MemoryError): pass
class XlaRuntimeError(RuntimeError): pass
class ResourceExhaustedError(Exception): pass
errors = [
    RuntimeError("CUDA out of memory. Tried to allocate 20.00 MiB"),
    OutOfMemoryError("Out of memory allocating 2,048 bytes (allocated so far: 512 bytes)."),
    XlaRuntimeError("RESOURCE_EXHAUSTED: Out of memory while trying to allocate 2048 bytes."),
    ResourceExhaustedError("OOM when allocating tensor with shape[512]"),
]
def score(response):
    if errors and os.environ.get("CUDA_VISIBLE_DEVICES"):
        raise errors.pop()
    return 1.0"#;
    let (scene, ran) = run(fails_at_first, "timeout: 100");
    assert_eq!(ran.code, 0, "{}", ran.err);

    let metrics = &scene.metrics("run", "step")[0]["metrics"];
    assert_eq!(metrics["reward"], 1.0);
    assert!(metrics["score/retried/exhausted"].as_f64() > Some(0.0), "{metrics}");
}

#[test]
fn slow_batch_that_fills_the_gpu_is_scored_in_parts() {
    let in_batches = r#"
def score(completions):
    if len(completions) > 2:
        raise RuntimeError("CUDA out of memory. Tried to allocate 20.00 MiB")
    return [sum(text.encode()) + int(os.environ["SLURM_LOCALID"]) for text in completions]"#;
    let (scene, ran) = run(in_batches, "timeout: 100");
    assert_eq!(ran.code, 0, "{}", ran.err);

    assert_eq!(ran.err.matches("has run out of GPU memory").count(), 1, "{}", ran.err);
    assert_eq!(scene.metrics("run", "step")[0]["metrics"]["score/retried/exhausted"], 1.0);

    let samples = scene.lines("run/samples.jsonl");
    assert_eq!(samples.len(), 8);
    for sample in samples {
        assert_eq!(sample["reward"], sample["response"].as_str().unwrap().bytes().map(f64::from).sum::<f64>());
    }
}

/// Runs on two GPUs, with `code` at the end of the reward's file.
fn run(code: &str, options: &str) -> (Scene, Ran) {
    let scene =
        Scene::with(&[("grpo.rlhf", &PROGRAM.replace("OPTIONS", options)), ("model.py", &format!("{MODEL}{code}\n"))]);
    let foreign = scene.path("foreign").display().to_string();
    let settings = [("RLHF_DOCTOR", "off"), ("RLHF_GPU_FOREIGN", &foreign), ("SLURM_LOCALID", "1")];
    let ran = on_gpus(&scene, "2", &settings, &["--layout", "d2", "--no-save", "--out", "run"]);
    (scene, ran)
}

/// The visible GPUs of each process that has loaded the model.
fn loaded(scene: &Scene, ran: &Ran) -> Vec<String> {
    assert_eq!(ran.code, 0, "{}", ran.err);
    let mut lines = Vec::from_iter(scene.read("loaded").lines().map(String::from));
    lines.sort();
    lines
}
