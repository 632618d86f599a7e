//! `rlhf run --device cuda`, on the stand-in GPU of `tests/gpu`: the same executables as on a real one.
#![cfg(target_os = "linux")]

use std::process::Command;

use rlhf_test_support::gpu::libraries;
use rlhf_test_support::{Ran, Scene};
use serde_json::Value;

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.kl { k3 }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(lr: 1e-2))
model anchor = frozen(policy)
step over sums[B: 2], iterations: 2 {
  roll = generate(policy, chat(question), temperature: 1)[G: 2, T: ..5]
  ref  = logp(anchor, roll)
  adv  = group_relative(len(roll, T) + mean(roll.logp, T), G)
  train policy {
    lp = logp(policy, roll)
    minimize mean(mean(0.04 * k3(lp, ref) - exp(lp - roll.logp) * adv, T), [B, G])
  }
  log length: mean(len(roll, T))
}
eval every 2 over held {
  best = generate(policy, chat(question), temperature: 0)[T: ..4]
  log confidence: mean(best.logp)
}
"#;

/// Distillation on given answers.
const DISTILL: &str = r#"
use std.kl { full_kl, renormalised }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", dtype: f32, optim: adamw(1e-5, eps: 1e-4))
model teacher = causal("./model", dtype: f32)
step over sums[B: 6], iterations: 1 {
  gold = answer(question, question)[T: ..8]
  q    = logp(teacher, gold, prompt: chat(answer))[V]
  train policy, minibatch: 2 {
    minimize mean(full_kl(logp(policy, gold)[V], renormalised(q, V), V))
  }
}
"#;

/// One rank samples and another trains, so weights move between GPUs. The reference is offloaded to the host.
const APART: &str = "place apart on cluster(nodes: 1, gpus: 2) {
  roll on gpus(0, 1)
  ref on gpus(0, 2) { tp: 2, offload: host }
  train policy on gpus(1, 2) { offload: optimizer }
}
";

fn scene() -> Scene {
    Scene::with(&[("grpo.rlhf", GRPO)])
}

/// Runs `grpo.rlhf` on `gpus` stand-in GPUs, with `settings` as environment variables.
pub fn on_gpus(scene: &Scene, gpus: &str, settings: &[(&str, &str)], words: &[&str]) -> Ran {
    let words: Vec<&str> =
        ["run", "grpo.rlhf", "--device", "cuda", "--threads", "1"].iter().chain(words).copied().collect();
    let mut command: Command = scene.command(&words);
    command.env("RLHF_CUDA", libraries()).env("RLHF_GPU_COUNT", gpus).envs(settings.iter().copied());
    let output = command.output().expect("rlhf starts");
    rlhf_test_support::ran(output)
}

/// Asserts that two runs have the same responses, and the same metrics up to rounding.
pub fn assert_same_run(scene: &Scene, run: &str, reference: &str) {
    let texts = |run: &str| -> Vec<Value> {
        let lines = scene.lines(&format!("{run}/samples.jsonl")).into_iter();
        lines.map(|mut line| line["response"].take()).collect()
    };
    assert_eq!(texts(run), texts(reference), "{run}");
    assert_metrics_close(scene, run, reference);
}

pub fn assert_metrics_close(scene: &Scene, run: &str, reference: &str) {
    for kind in ["step", "eval"] {
        let ours = scene.metrics(run, kind);
        let theirs = scene.metrics(reference, kind);
        assert_eq!(ours.len(), theirs.len(), "{run}");
        for (ours, theirs) in ours.iter().zip(&theirs) {
            let metrics = theirs["metrics"].as_object().expect("metrics");
            for (name, expected) in metrics {
                let a = ours["metrics"][name].as_f64();
                let b = expected.as_f64();
                let error = (a.unwrap_or(f64::NAN) - b.unwrap_or(f64::NAN)).abs();
                assert!(error < 1e-3, "{run}: {name} is {a:?}, not {b:?}");
            }
        }
    }
}

#[test]
fn slow_small_kv_cache_and_small_passes_change_no_response() {
    let scene = Scene::new();
    let uneven = r#"temperature: 1, stop: ["a", "e", "i", "o", "u", "n", "r", "s", "t", "l"])[G: 4, T: ..40]"#;
    scene.write("grpo.rlhf", &GRPO.replace("temperature: 1)[G: 2, T: ..5]", uneven));
    scene.train(&["grpo.rlhf", "--out", "cpu"]);

    for (gpus, layout) in [("1", "d1"), ("2", "p2")] {
        let ran = on_gpus(&scene, gpus, &[("RLHF_TEST_SIZES", "small")], &["--layout", layout, "--out", layout]);
        assert_eq!(ran.code, 0, "{layout}: {}{}", ran.out, ran.err);
        assert_same_run(&scene, layout, "cpu");
    }
}

#[test]
fn slow_gpu_sampling_and_training_match_the_cpu() {
    let scene = scene();
    scene.train(&["grpo.rlhf", "--out", "cpu"]);
    scene.write("apart.rlhf", APART);
    for step in scene.metrics("cpu", "step") {
        assert_eq!(step.get("gpu_memory"), None, "{step}");
    }

    let runs: [(&str, &[&str]); 5] = [
        ("1", &["--out", "one"]),
        ("2", &["--layout", "t2", "--out", "t2"]),
        ("2", &["--layout", "p2", "--out", "p2"]),
        ("2", &["--layout", "d2z3", "--out", "d2z3"]),
        ("2", &["--plan", "apart.rlhf", "--out", "apart"]),
    ];
    for (gpus, words) in runs {
        let ran = on_gpus(&scene, gpus, &[], words);
        assert_eq!(ran.code, 0, "{words:?}: {}{}", ran.out, ran.err);
        let run = words[words.len() - 1];
        assert_same_run(&scene, run, "cpu");
        for step in scene.metrics(run, "step") {
            assert!(step["gpu_memory"].as_u64() > Some(0), "{run}: {step}");
        }
    }
}

#[test]
fn slow_qlora_with_8_bit_adam_matches_the_cpu() {
    let scene = scene();
    scene.write("grpo.rlhf", &GRPO.replace("optim: adamw(", "lora: {rank: 2, bits: 4}, optim: adamw(bits: 8, "));
    scene.write("apart.rlhf", APART);
    scene.train(&["grpo.rlhf", "--out", "cpu"]);
    for words in [["--layout", "t2", "--out", "t2"], ["--plan", "apart.rlhf", "--out", "apart"]] {
        let ran = on_gpus(&scene, "2", &[], &words);
        assert_eq!(ran.code, 0, "{words:?}: {}{}", ran.out, ran.err);
        assert_same_run(&scene, words[3], "cpu");
    }
}

#[test]
fn insufficient_gpu_memory_is_reported() {
    let scene = scene();
    let ran = on_gpus(&scene, "1", &[("RLHF_GPU_MEMORY", "300000")], &["--out", "full"]);
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains("P201"), "{}", ran.err);
}

#[test]
fn soft_capped_attention_warns_once_on_gpus() {
    let scene = Scene::new();
    let mut checkpoint = rlhf_test_support::Checkpoint::new(1);
    checkpoint.config["architectures"] = ["Gemma2ForCausalLM"].into();
    checkpoint.config["model_type"] = "gemma2".into();
    checkpoint.write(&scene.path("capped"));
    let capped = DISTILL.replacen(r#""./model""#, r#"init: random(config: "./capped")"#, 1);
    scene.write("grpo.rlhf", &capped.replace("B: 6", "B: 2").replace("..8", "..2"));

    let ran = on_gpus(&scene, "2", &[], &["--layout", "d2"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    let warnings = |ran: Ran| ran.err.matches("soft-caps").count();
    assert_eq!(warnings(ran), 1);

    let on_cpu = scene.train(&["grpo.rlhf", "--out", "cpu"]);
    assert_eq!(warnings(on_cpu), 0);
}

#[test]
fn missing_or_shared_gpu_is_reported() {
    let scene = scene();
    let mut command = scene.command(&["run", "grpo.rlhf", "--device", "cuda"]);
    let ran = rlhf_test_support::ran(command.env("CUDA_VISIBLE_DEVICES", "").output().expect("rlhf starts"));
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    assert!(ran.err.contains("no GPU can be used"), "{}", ran.err);
    assert!(ran.err.contains("`--device cpu`"), "{}", ran.err);
    let ran = on_gpus(&scene, "2", &[("CUDA_VISIBLE_DEVICES", "")], &[]);
    assert!(ran.err.contains("no GPU can be used"), "{}", ran.err);

    let two = |out| ["--layout", "d2", "--out", out];
    let ran = on_gpus(&scene, "1", &[], &two("more"));
    assert!(ran.err.contains("has no GPU: 1 is visible"), "{}", ran.err);
    // A process that was given one GPU takes it, whatever its rank is, but not one that another has.
    let ran = on_gpus(&scene, "4", &[("CUDA_VISIBLE_DEVICES", "3")], &two("same"));
    assert_eq!(ran.code, 1, "{}{}", ran.out, ran.err);
    let message = "ranks 0 and 1 have the same GPU: 1 is visible by `CUDA_VISIBLE_DEVICES=3`";
    assert!(ran.err.contains(message), "{}", ran.err);
    assert!(ran.err.contains("`--ranks`"), "{}", ran.err);
}

/// Runs one process per entry, each with its own variable, and returns the first one's standard error.
fn run_as_tasks(scene: &Scene, gpus: &str, tasks: &[(&str, &str)], words: &[&str]) -> String {
    let address = rlhf_comm::gloo::meeting_point();
    let count = tasks.len().to_string();
    let run = |task: usize| {
        let number = task.to_string();
        let variables = [("RLHF_TASK", &*number), ("RLHF_TASKS", &*count), ("RLHF_MEET", &*address), tasks[task]];
        let ran = on_gpus(scene, gpus, &variables, &[words, &["--patience", "300"]].concat());
        assert_eq!(ran.code, 0, "task {task}: {}{}", ran.out, ran.err);
        ran.err
    };

    std::thread::scope(|scope| {
        for task in 1..tasks.len() {
            scope.spawn(move || run(task));
        }
        run(0)
    })
}

#[test]
fn launcher_processes_stop_if_only_some_have_gpus() {
    let scene = scene();
    let address = rlhf_comm::gloo::meeting_point();
    let run = |task: &str, gpus: &str| {
        let variables = [
            ("RLHF_TASK", task),
            ("RLHF_TASKS", "2"),
            ("RLHF_MEET", &address),
            ("RLHF_DEVICE", ""),
            ("RLHF_GPU_COUNT", gpus),
        ];
        crate::doctor::on_gpu(&scene, &variables, &["run", "grpo.rlhf", "--out", "run", "--patience", "300"])
    };

    let (first, second) = std::thread::scope(|scope| {
        let second = scope.spawn(|| run("1", "0"));
        (run("0", "1"), second.join().unwrap())
    });
    assert_eq!((first.code, second.code), (1, 1), "{}{}", first.err, second.err);
    assert!((first.err + &second.err).contains("uses a GPU, but rank 1"));
}

#[test]
fn slow_ranks_use_local_gpus_under_any_task_distribution() {
    let scene = scene();
    scene.train(&["grpo.rlhf", "--out", "cpu"]);

    let host_a = ("NCCL_HOSTID", "a");
    let host_b = ("NCCL_HOSTID", "b");
    let stderr = run_as_tasks(&scene, "2", &[host_a, host_b], &["--layout", "d2t2", "--out", "blocks"]);
    assert!(!stderr.contains("each other's GPUs"), "{stderr}");
    assert_same_run(&scene, "blocks", "cpu");

    // Cyclic and uneven at once; the weights go from the second machine to both ranks of the first.
    scene.write("three.rlhf", "place three on cluster(gpus: 3) {\n  train policy on gpus(1, 2)\n}\n");
    run_as_tasks(&scene, "2", &[host_a, host_b, host_a], &["--plan", "three.rlhf", "--out", "cyclic"]);
    assert_same_run(&scene, "cyclic", "cpu");

    let bound = [("CUDA_VISIBLE_DEVICES", "0"), ("CUDA_VISIBLE_DEVICES", "1")];
    let stderr = run_as_tasks(&scene, "1", &bound, &["--out", "bound"]);
    assert!(stderr.contains("each other's GPUs"), "{stderr}");
    assert_same_run(&scene, "bound", "cpu");
}

#[test]
fn outdated_driver_error_names_the_required_version() {
    let ran = on_gpus(&scene(), "1", &[("RLHF_GPU_DRIVER", "12040")], &[]);
    assert!(["12.4", "580", "LIBTORCH"].iter().all(|word| ran.err.contains(word)), "{}", ran.err);
}

#[test]
fn slow_new_run_takes_the_gpu_and_resumed_run_keeps_its_device() {
    let scene = scene();
    let without_flag = |words: &str, variables: &[(&str, &str)]| {
        let mut command = scene.command(&Vec::from_iter(words.split(' ').chain(["--threads", "1"])));
        command.env_remove("RLHF_DEVICE").env("RLHF_CUDA", libraries()).env("RLHF_DOCTOR", "off");
        let ran = rlhf_test_support::ran(command.envs(variables.iter().copied()).output().expect("rlhf starts"));
        assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
        ran.out + &ran.err
    };

    scene.train(&["grpo.rlhf", "--out", "cpu", "--iterations", "1"]);
    assert!(without_flag("run --resume cpu", &[]).contains("one rank on cpu"));
    assert!(without_flag("run grpo.rlhf --out gpu --iterations 1", &[]).contains("1 × stand-in GPU"));
    assert!(without_flag("run --resume gpu", &[("RLHF_DEVICE", "cpu")]).contains("one rank on a GPU"));
    assert_same_run(&scene, "gpu", "cpu");

    // Only the ranks find out that the two GPUs are one.
    let twins = [("RLHF_GPU_COUNT", "2"), ("CUDA_VISIBLE_DEVICES", "0,0")];
    let output = without_flag("run grpo.rlhf --out fallback --ranks 2 --json", &twins);
    assert!(output.contains("cannot start on the GPU: ranks 0 and 1 have the same GPU"), "{output}");
    assert_eq!(scene.metrics("fallback", "step").len(), scene.metrics("cpu", "step").len());
}

#[test]
fn slow_gpu_dtype_defaults_to_bf16_unless_stored_otherwise() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", &GRPO.replace("dtype: f32, ", ""));
    let plan_line = |words: &[&str]| {
        let ran = on_gpus(&scene, "1", &[], words);
        assert_eq!(ran.code, 0, "{}{}", ran.out, ran.err);
        ran.out.lines().next().unwrap_or_default().to_string()
    };

    assert!(plan_line(&[]).contains("bf16 with f32 masters"));

    scene.train(&["grpo.rlhf", "--out", "cpu"]);
    let stored = |format| format!("{}/stored/plan-format-{format}.txt", env!("CARGO_MANIFEST_DIR"));
    assert!(!plan_line(&["--plan", &stored(1), "--out", "old"]).contains("bf16"));
    assert_same_run(&scene, "old", "cpu");
    assert!(plan_line(&["--plan", &stored(2)]).contains("bf16"));

    scene.train(&["grpo.rlhf", "--out", "begun", "--iterations", "1"]);
    assert!(!plan_line(&["--out", "begun", "--continue"]).contains("bf16"));
}

#[test]
fn slow_vocabulary_reduction_on_gpus_matches_the_cpu() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", &include_str!("../../methods/distill.rlhf").replace("./model\"", "./model\", dtype: f32"));
    scene.write("apart.rlhf", &APART.replace("ref on", "q on").replace("(0, 2) { tp: 2,", "(0, 1) {"));
    scene.train(&["grpo.rlhf", "--out", "cpu"]);
    let ran = on_gpus(&scene, "2", &[], &["--plan", "apart.rlhf", "--out", "gpus"]);
    assert_eq!(ran.code, 0, "{}", ran.err);
    assert_same_run(&scene, "gpus", "cpu");
}

#[test]
fn slow_hidden_states_reach_the_ranks_that_reduce_over_the_vocabulary() {
    let scene = Scene::new();
    scene.write("grpo.rlhf", DISTILL);
    scene.train(&["grpo.rlhf", "--out", "cpu"]);

    // Replicas exchange the teacher's states, stages share the student's, and a student elsewhere gets all of the teacher's.
    for (out, student) in
        [("replicas", "(0, 2) { dp: 2, zero: 3 }"), ("stages", "(0, 2) { pp: 2 }"), ("elsewhere", "(1, 2)")]
    {
        let calls = format!("q on gpus(0, 2) {{ dp: 2 }}\ntrain policy on gpus{student}");
        scene.write("plan.rlhf", &format!("place p on cluster(nodes: 1, gpus: 2) {{\n{calls}\n}}"));
        let small = [("RLHF_TEST_SIZES", "small")];
        let ran = on_gpus(&scene, "2", &small, &["--plan", "plan.rlhf", "--out", out]);
        assert_eq!(ran.code, 0, "{out}: {}", ran.err);
        assert_metrics_close(&scene, out, "cpu");
    }
}

#[test]
fn cuda_graph_capture_failure_warns_once_and_keeps_results() {
    let scene = scene();
    scene.train(&["grpo.rlhf", "--out", "cpu"]);
    let settings = [("RLHF_GPU_SPOIL", "capture_1"), ("RLHF_DOCTOR", "off")];
    for layout in ["t2", "d2"] {
        let ran = on_gpus(&scene, "2", &settings, &["--layout", layout, "--out", layout]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        assert_eq!(ran.err.matches("could not be captured").count(), 1, "{layout}: {}", ran.err);
        assert_same_run(&scene, layout, "cpu");
    }
}

#[test]
fn nccl_memory_shrinks_passes_and_keeps_results() {
    let scene = scene();
    scene.train(&["grpo.rlhf", "--iterations", "1", "--out", "cpu"]);
    let passes = |nccl: &str| {
        let settings = [("RLHF_DOCTOR", "off"), ("RLHF_GPU_MEMORY", "3145728000"), ("RLHF_GPU_NCCL_BYTES", nccl)];
        let ran = on_gpus(&scene, "2", &settings, &["--layout", "d2", "--iterations", "1", "--out", nccl]);
        assert_eq!(ran.code, 0, "{}", ran.err);
        let job: Value = serde_json::from_str(&scene.read(&format!("{nccl}/resume-state/job.json"))).expect("JSON");
        assert_same_run(&scene, nccl, "cpu");
        job["pass_tokens"].as_u64().expect("a size")
    };
    assert!(passes("3000000000") < passes("0"));
}

/// Runs a class of the tests of those checks that are meant for a real GPU.
fn assert_self_test_passes(class: &str) {
    let scene = Scene::new();
    crate::references::assert_succeeds(
        Command::new(rlhf_test_support::variable("RLHF_PYTHON"))
            .args(["tests/combinations/self_tests.py", class])
            .env("RLHF_EXECUTABLE", rlhf_test_support::executable("rlhf"))
            .env("RLHF_CUDA", libraries())
            .env("RLHF_CACHE", scene.path("cache"))
            .env("HF_HUB_OFFLINE", "1"),
    );
}

#[test]
fn layouts_report_a_failed_task_and_a_hang_with_their_logs() {
    assert_self_test_passes("LayoutFailures");
}

#[test]
fn combinations_tell_a_stop_from_a_failure_and_show_its_logs() {
    assert_self_test_passes("SeedReports");
}

#[test]
fn combinations_notice_a_transformers_that_computes_a_family_differently() {
    assert_self_test_passes("UnfitEngine");
}

#[test]
fn layouts_share_one_gpu_where_users_are_refused() {
    assert_self_test_passes("SharedGpu");
}
