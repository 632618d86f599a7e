//! The choice of a job's device, with a mock driver and a script in the place of a rank.
#![cfg(target_os = "linux")]

use std::process::Command;

use rlhf_test_support::gpu::probed_driver;
use rlhf_test_support::scripted::PROGRAM;
use rlhf_test_support::{Scene, ran, root};
use serde_json::Value;

/// A rank that notes its environment, and on a GPU runs `$ON_GPU` before it is ready.
const RANK: &str = r#"
env > environment
if grep -q '"device":"cuda"' "$2"; then eval "$ON_GPU"; fi
echo '{"event":"ready","iterations":3,"done":0}'
echo '{"event":"done","iteration":3,"stopped":false,"peak_memory":1}'
"#;

pub type Variables<'a> = &'a [(&'a str, &'a str)];

pub const NO_GPU: (&str, &str) = ("RLHF_DRY_GPUS", "0");
pub const OLD_DRIVER: (&str, &str) = ("RLHF_DRY_DRIVER", "12040");
pub const OFFLINE: (&str, &str) = ("PIP_NO_INDEX", "1");
/// Leaves the choice of libtorch to rlhf.
pub const SEARCH: (&str, &str) = ("LIBTORCH", "");

/// A machine with one H100, unless variables say otherwise.
pub struct Machine(pub Scene);

impl Machine {
    pub fn new() -> Machine {
        let scene = Scene::scripted();
        scene.rank("cat > submitted; echo 7");
        std::fs::rename(scene.path("rank.sh"), scene.path("sbatch")).unwrap();
        scene.rank(RANK);
        // This package hides the torch of the tests' Python.
        scene.write("users/torch/__init__.py", "");
        Machine(scene)
    }

    /// A machine whose runs log a step, which a sweep's report needs.
    pub fn with_metrics() -> Machine {
        let machine = Machine::new();
        let step =
            r#"{"kind":"step","iteration":1,"metrics":{"reward":1},"seconds":{},"total_seconds":1,"sampled_tokens":8}"#;
        machine.0.rank(&format!("echo '{step}' > \"$(dirname \"$2\")/metrics.jsonl\"\n{RANK}"));
        machine
    }

    pub fn with_index() -> Machine {
        let machine = Machine::new();
        let paths = [machine.0.path("index"), root().join("interpreter/driver/src/launch/releases.json")];
        let status = Command::new("python3").args(["-c", include_str!("mock_index.py")]).args(paths).status();
        assert!(status.unwrap().success());
        machine
    }

    /// Puts a torch into a folder of packages, with these libraries of the index.
    pub fn install(&self, packages: &str, version: &str, libraries: &[&str]) {
        self.0.write(&format!("{packages}/torch/version.py"), &format!("__version__ = '{version}'"));
        self.0.write(&format!("{packages}/torch/lib/libtorch_cpu.so"), "");
        for name in libraries {
            let copy = self.0.path(&format!("{packages}/torch/lib/{name}"));
            std::fs::copy(self.0.path("index/libraries").join(name), copy).unwrap();
        }
    }

    /// Runs `rlhf WORDS`, expects an exit code, and returns all output without its line breaks.
    pub fn rlhf(&self, words: &str, variables: Variables, code: i32) -> String {
        let (actual, output) = self.try_rlhf(words, variables);
        assert_eq!(actual, code, "{words} {variables:?}: {output}");
        output
    }

    /// [`Machine::rlhf`] with any exit code.
    pub fn try_rlhf(&self, words: &str, variables: Variables) -> (i32, String) {
        let ran = ran(self.command(words, variables).output().unwrap());
        let output = format!("{} {}", ran.out, ran.err).replace('│', " ");
        (ran.code, Vec::from_iter(output.split_whitespace()).join(" "))
    }

    /// The command `rlhf WORDS` on this machine.
    pub fn command(&self, words: &str, variables: Variables) -> Command {
        let url = |index: &str| format!("file://{}", self.0.path(index).display());
        let mut command = self.0.command(&Vec::from_iter(words.split_whitespace()));
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("PIP_")) {
            command.env_remove(name);
        }
        command
            .env_remove("RLHF_DEVICE")
            .env("RLHF_CUDA", probed_driver())
            .env("PATH", format!("{}:{}", self.0.path("").display(), std::env::var("PATH").unwrap()))
            .env("PYTHONPATH", self.0.path("users"))
            .env("PIP_CONFIG_FILE", "/dev/null")
            .env("PIP_INDEX_URL", url("index/default"))
            .env("RLHF_TORCH_INDEX", url("index/pytorch"))
            .envs(variables.iter().copied());
        command
    }

    /// Makes a new run, which must succeed on this device.
    pub fn run(&self, flags: &str, variables: Variables, device: &str) -> String {
        let _ = std::fs::remove_dir_all(self.0.path("run"));
        let output = self.rlhf(&format!("run sums.rlhf --out run {flags}"), variables, 0);
        assert_eq!(self.job("run")["device"], device, "{output}");
        output
    }

    pub fn job(&self, run: &str) -> Value {
        serde_json::from_str(&self.0.read(&format!("{run}/job.json"))).unwrap()
    }

    pub fn assert_rank_had(&self, part: &str) {
        assert!(self.0.read("environment").contains(part), "{part} is not in the rank's environment");
    }
}

#[track_caller]
pub fn assert_contains(output: &str, part: &str) {
    assert!(output.contains(part), "{part} is not in: {output}");
}

/// A script for `$ON_GPU` that reports an error.
pub fn reports(code: &str, message: &str) -> String {
    let error = rlhf_driver::Diagnostic::bare(code, message).help("check the links; `rank.log` has more");
    format!("echo '{}'; exit 1", serde_json::json!(rlhf_plan::job::Event::Diagnostic(error)))
}

/// A script for `$ON_GPU` that reports an error without a code, and blames the device.
fn reports_device_fault(message: &str) -> String {
    format!("echo '{}'; {}", serde_json::json!(rlhf_plan::job::Event::DeviceFault), reports("", message))
}

#[test]
fn new_run_takes_the_gpu_and_says_so() {
    let machine = Machine::new();
    let output = machine.run("", &[("RLHF_DRY_GPUS", "8"), ("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", "1")], "cuda");
    assert_contains(&output, "gpu 1 of 8 × NVIDIA H100 80GB HBM3; `--ranks 8` uses all");
    assert_contains(&output, "bf16");
    machine.assert_rank_had("NVIDIA_TF32_OVERRIDE=0");
    assert!(!machine.0.read("environment").contains("TORCH_ALLOW_TF32"));

    for (flags, variable) in [("", NO_GPU), ("", ("RLHF_DEVICE", "cpu")), ("--device cpu", ("RLHF_DEVICE", "cuda"))] {
        let output = machine.run(flags, &[variable], "cpu");
        assert!(!output.contains("GPU") && !output.contains("CPU"), "{output}");
    }
    assert_contains(&machine.rlhf("run sums.rlhf", &[("RLHF_DEVICE", "gpu")], 2), "RLHF_DEVICE=gpu names no device");
    assert_contains(&machine.rlhf("plan sums.rlhf", &[], 0), r#"gpus: 1, device: "h100-80g""#);
    let on_cpu = machine.rlhf("plan sums.rlhf --ranks 2", &[], 0);
    assert_contains(&on_cpu, "`--on gpus` plans for this machine's NVIDIA H100");
}

#[test]
fn new_run_falls_back_to_the_cpu_with_the_reason() {
    let machine = Machine::new();
    machine.0.write("sums.rlhf", &PROGRAM.replace("data sums", "param unused: int = 1\n\ndata sums"));
    machine.install(".", "2.13.0+cu130", &[]);

    for (flags, variable, reason) in [
        ("--ranks 2", ("RLHF_DRY_GPUS", "1"), "the plan has 2 ranks, and this machine has 1 GPU"),
        ("", ("RLHF_DRY_FREE_MIB", "1"), "other processes hold"),
        ("--plan auto", ("RLHF_DRY_FREE_MIB", "1"), "does not fit on 1x1:h100-80g"),
        ("", ("RLHF_DRY_INIT_ERROR", "803"), "fails in cuInit with error 803"),
        ("", OLD_DRIVER, "needs driver 580 or newer, and this one supports only CUDA 12.4"),
        ("", ("ON_GPU", "echo uncorrectable ECC error >&2; exit 1"), "uncorrectable ECC error"),
        ("", ("ON_GPU", &reports_device_fault("norm cannot run")), "norm cannot run"),
        ("", ("RLHF_DRY_DRIVER", "11080"), "no build of libtorch fits"),
    ] {
        let output = machine.run(flags, &[variable], "cpu");
        assert_contains(&output, "using the CPU");
        assert_contains(&output, reason);
        assert_contains(&output, "policy 210k f32");
        assert_eq!(output.matches("L002").count(), 1, "{output}");

        let stored = machine.0.read("run/diagnostics.jsonl");
        assert_eq!(stored.matches("using the CPU").count(), 1, "{stored}");
        assert!(!stored.contains("\"error\""), "{stored}");
    }
}

#[test]
fn fallback_is_a_json_warning_with_the_code_of_its_cause() {
    let output = Machine::new().run("--json --quiet", &[("ON_GPU", &reports("R426", "wrong sums"))], "cpu");
    assert_contains(&output, r#""level":"warning""#);
    assert_contains(&output, r#""code":"R427""#);
    assert_contains(&output, r#""message":"using the CPU, since the run cannot start on the GPU (R426): wrong sums""#);
    assert_contains(
        &output,
        r"has more\n`--device cuda` makes this an error, and keeps the ranks' logs, which this run overwrites",
    );
}

#[test]
fn unknown_all_reduce_is_refused_before_a_job_is_submitted() {
    let machine = Machine::new();
    assert_contains(
        &machine.rlhf("launch slurm sums.rlhf --gpus 8", &[("RLHF_ALL_REDUCE", "symetric")], 1),
        "is no all-reduce",
    );
    assert!(!machine.0.exists("submitted"));
}

#[test]
fn gpu_line_precedes_the_lines_of_the_plan() {
    assert_contains(&Machine::new().run("--plan auto", &[], "cuda"), "uses the CPU plan one rank on a GPU");
}

#[test]
fn fallback_does_not_hide_other_errors() {
    let machine = Machine::new();
    let reward = reports("R403", "the reward finds no CUDA");
    let checkpoint = reports("", "the GPU checkpoint has no tensor `model.norm.weight`");

    for (flags, variable, code) in [
        ("--device cuda", ("RLHF_DRY_FREE_MIB", "1"), "P201"),
        ("--device cuda", ("ON_GPU", "exit 1"), "R402"),
        ("", ("ON_GPU", &reward), "R403"),
        ("", ("ON_GPU", &checkpoint), "has no tensor"),
        ("", ("RLHF_ALL_REDUCE", "symetric"), "is no all-reduce"),
        ("", ("LIBTORCH", "missing"), "LIBTORCH="),
        ("", ("ON_GPU", r#"echo '{"event":"ready","iterations":3,"done":0}'; exit 1"#), "R402"),
    ] {
        let output = machine.rlhf(&format!("run sums.rlhf {flags}"), &[variable], 1);
        assert!(output.contains(code) && !output.contains("using the CPU"), "{output}");
    }
}

#[test]
fn launcher_processes_all_default_to_the_gpus() {
    let machine = Machine::new();
    let task = |index, gpus| {
        [("RLHF_TASK", index), ("RLHF_TASKS", "2"), ("RLHF_MEET", "127.0.0.1:29500"), ("RLHF_DRY_GPUS", gpus)]
    };
    for (gpus, device) in [("2", "cuda"), ("0", "cpu")] {
        machine.run("", &task("0", gpus), device);
        machine.rlhf("run sums.rlhf --out run", &task("1", gpus), 0);
        assert_contains(&machine.0.read("run/ranks/1.json"), &format!(r#""device":"{device}""#));
    }
}

#[test]
fn cluster_job_stops_instead_of_falling_back_to_the_cpu() {
    let machine = Machine::new();
    let slurm = [("SLURM_JOB_ID", "7")];
    let torchrun = [("RANK", "0"), ("WORLD_SIZE", "1")];
    for (job, fault, reason) in [
        (&slurm[..], ("ON_GPU", "exit 1"), "R402"),
        (&slurm, ("RLHF_DRY_FREE_MIB", "1"), "P201"),
        (&torchrun, ("ON_GPU", "exit 1"), "R402"),
    ] {
        let failing = [job, &[fault]].concat();
        let output = machine.rlhf("run sums.rlhf", &failing, 1);
        assert!(output.contains(reason) && !output.contains("using the CPU"), "{output}");
    }

    // A faulty driver is left to the rank, which reports it.
    assert_contains(&machine.run("", &[slurm[0], ("RLHF_DRY_INIT_ERROR", "803")], "cuda"), "error 803");
    machine.run("--device cpu", &slurm, "cpu");
    machine.run("", &[slurm[0], NO_GPU], "cpu");
}

#[test]
fn sweep_keeps_the_device_of_its_earlier_runs() {
    let machine = Machine::with_metrics();
    for (gpus, device) in [("0", "cpu"), ("1", "cuda")] {
        machine.rlhf(&format!("sweep sums.rlhf --seeds 1 --out {device}"), &[("RLHF_DRY_GPUS", gpus)], 0);
        machine.rlhf(&format!("sweep sums.rlhf --seeds 2 --out {device}"), &[], 0);
        assert_eq!(machine.job(&format!("{device}/seed-1"))["device"], device);
    }
}

#[test]
fn sweep_confines_a_fallback_to_its_variant_and_reports_it() {
    let machine = Machine::with_metrics();
    let first_fails = ("ON_GPU", r#"case "$2" in *batch=1/seed-0*) exit 1;; esac"#);
    let output = machine.rlhf("sweep sums.rlhf batch=1,2 --seeds 2 --out mixed", &[first_fails], 0);

    assert_eq!(machine.job("mixed/batch=1/seed-1")["device"], "cpu");
    assert_eq!(machine.job("mixed/batch=2/seed-0")["device"], "cuda");
    assert_contains(&output, "using the CPU, like the earlier seeds");
    assert_contains(&output, "`batch=1` ran on the CPU and the rest on GPUs");
    assert_contains(&machine.0.read("mixed/report.html"), "times are not comparable");
    assert_contains(&machine.0.read("mixed/summary.json"), r#""device": "cpu""#);
}

#[test]
fn sweep_stored_on_the_cpu_continues_there_unless_a_device_is_requested() {
    let machine = Machine::with_metrics();
    machine.0.write("sums.jsonl", &machine.0.read("sums.jsonl").repeat(2));
    let sweep = |batches: &str, variables: Variables| {
        machine.rlhf(&format!("sweep sums.rlhf batch={batches} --seeds 1 --out grid"), variables, 0)
    };
    sweep("1,2", &[NO_GPU]);
    assert!(!sweep("1,2,3", &[NO_GPU]).contains("CPU"));

    assert_contains(&sweep("1,2,3,4", &[]), "using the CPU, like the sweep's stored runs");
    assert_eq!(machine.job("grid/batch=4/seed-0")["device"], "cpu");

    assert_contains(&sweep("1,2,3,4,5", &[("RLHF_DEVICE", "cuda")]), "times are not comparable");
    assert_eq!(machine.job("grid/batch=5/seed-0")["device"], "cuda");
}

#[test]
fn restart_before_a_save_keeps_the_gpu() {
    let machine = Machine::new();
    // The rank is lost after its first start, and then no longer starts.
    let script = r#"mkdir started && echo '{"event":"ready","iterations":3,"done":0}'; exit 1"#;
    let output = machine.rlhf("run sums.rlhf --out run --restarts 2", &[("ON_GPU", script)], 1);

    assert_contains(&output, "restart 2 of at most 2");
    assert_eq!(machine.job("run")["device"], "cuda", "{output}");
}

#[test]
fn trackers_start_once_with_or_without_a_fallback() {
    let machine = Machine::new();
    machine.0.write("users/wandb.py", "raise ImportError('the tracker has started')");

    for (script, device) in [("exit 1", "cpu"), ("", "cuda")] {
        let output = machine.run("--track wandb", &[("ON_GPU", script)], device);
        assert_eq!(output.matches("the tracker has started").count(), 1, "{output}");
    }
}

#[test]
fn memory_of_mig_and_gb10_is_known_without_nvml() {
    let machine = Machine::new();
    let card = |nvml, capability| {
        let sizes = [("RLHF_DRY_TOTAL_MIB", "3000"), ("RLHF_DRY_FREE_MIB", "2900")];
        machine.run("", &[sizes, [("RLHF_DRY_NVML", nvml), ("RLHF_DRY_CAPABILITY", capability)]].concat(), "cuda")
    };
    assert_contains(&card("1", "90"), "of 3.04 GB");
    // The probe's own context takes 300 MiB.
    assert_contains(&card("0", "90"), "of 2.73 GB");
    assert!(!machine.job("run")["reduced_sizes"].is_null());
    // The host has that much available.
    assert_contains(&card("0", "121"), "of 3.15 GB");
}
