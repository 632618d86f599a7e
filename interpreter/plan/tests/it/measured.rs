//! The forecasts against rlhf's own times on one H200. `docs/results/gpus.md` says how they were measured.

use std::path::Path;

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::{Activity, Forecast};
use rlhf_plan::estimate::search::search;
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Workload};
use rlhf_plan::shape::ModelShape;

use crate::jobs::{BRIEF, seconds};

const STEP_TOLERANCE: f64 = 0.15;
const CALL_TOLERANCE: f64 = 0.20;
const PROMPT_TOKENS: f64 = 130.0;

/// A run of a shipped program in bf16, in which every response reaches its limit.
struct Measurement {
    /// The job's name in the manual.
    name: &'static str,
    program: &'static str,
    params: &'static str,
    /// A file of `bench/dry_card/shapes`, and the number of its layers that the job keeps.
    shape: (&'static str, Option<u64>),
    /// Seconds of a step, of its sampling, and of its training.
    step: f64,
    sampling: Option<f64>,
    training: f64,
}

/// The jobs to which the constants are fitted: one each for the latency of kernels, large batches with top-p, LoRA, experts and
/// long attention.
const FITTED: [Measurement; 5] = [
    Measurement {
        name: "GRPO 0.5B, 8 × 8 × 256",
        program: "grpo",
        params: "batch=8 group=8 limit=256",
        shape: ("Qwen2.5-0.5B-Instruct", None),
        step: 0.68,
        sampling: Some(0.39),
        training: 0.19,
    },
    Measurement {
        name: "GRPO 1.7B, 64 × 8 × 512, `top_p=0.95`",
        program: "grpo",
        params: "batch=64 group=8 limit=512 top_p=0.95",
        shape: ("Qwen3-1.7B", None),
        step: 14.82,
        sampling: Some(5.48),
        training: 6.94,
    },
    Measurement {
        name: "GRPO 8B with LoRA, 8 × 8 × 512",
        program: "grpo",
        params: "batch=8 group=8 limit=512 lora=16",
        shape: ("Qwen3-8B", None),
        step: 7.74,
        sampling: Some(4.30),
        training: 2.46,
    },
    Measurement {
        name: "GRPO MoE, 16 × 8 × 512",
        program: "grpo",
        params: "batch=16 group=8 limit=512",
        shape: ("Qwen3-30B-A3B", Some(4)),
        step: 2.13,
        sampling: Some(1.00),
        training: 0.82,
    },
    Measurement {
        name: "SFT 1.7B, 4 × 16,384",
        program: "sft",
        params: "batch=4 limit=16384",
        shape: ("Qwen3-1.7B", None),
        step: 2.99,
        sampling: None,
        training: 2.88,
    },
];

/// The jobs that test the fit. Do not choose a constant by them.
const HELD_OUT: [Measurement; 4] = [
    Measurement {
        name: "GRPO 1.7B, 16 × 8 × 512",
        program: "grpo",
        params: "batch=16 group=8 limit=512",
        shape: ("Qwen3-1.7B", None),
        step: 4.26,
        sampling: Some(1.84),
        training: 1.75,
    },
    Measurement {
        name: "GRPO 1.7B, 2 × 8 × 4,096",
        program: "grpo",
        params: "batch=2 group=8 limit=4096",
        shape: ("Qwen3-1.7B", None),
        step: 16.13,
        sampling: Some(13.40),
        training: 2.03,
    },
    Measurement {
        name: "SFT 1.7B, 32 × 2,048",
        program: "sft",
        params: "batch=32 limit=2048",
        shape: ("Qwen3-1.7B", None),
        step: 2.07,
        sampling: None,
        training: 1.89,
    },
    Measurement {
        name: "SFT 8B with LoRA, 16 × 2,048",
        program: "sft",
        params: "batch=16 limit=2048 lora=16",
        shape: ("Qwen3-8B", None),
        step: 2.70,
        sampling: None,
        training: 2.61,
    },
];

/// The relative errors of a forecast, which are negative where it is too short.
#[derive(Debug)]
struct Errors {
    step: f64,
    sampling: Option<f64>,
    training: f64,
}

impl Measurement {
    fn errors(&self) -> Errors {
        let forecast = self.forecast();
        Errors {
            step: forecast.seconds / self.step - 1.0,
            sampling: self.sampling.map(|measured| seconds(&forecast, Activity::Generate) / measured - 1.0),
            training: seconds(&forecast, Activity::Train) / self.training - 1.0,
        }
    }

    /// The forecast of the plan that a run chooses.
    fn forecast(&self) -> Forecast {
        let graph = self.graph();
        let workload = Workload {
            graph: &graph,
            shapes: &vec![self.shape(); graph.models.len()],
            dtype: Dtype::Bf16,
            lengths: MeanLengths { prompt: PROMPT_TOKENS, response: None, prefix: 0 },
            longest_rows: Default::default(),
            recorded: &[],
            rewards: &[],
            limits: PassLimits::of(&graph),
        };
        let cluster = Cluster::read("h200").expect("a known device");
        search(&Calls::new(Costs { workload, cluster: &cluster }), &[], &BRIEF).expect("it fits").best
    }

    fn graph(&self) -> Graph {
        let params = self.params.split(' ').chain(["held=none"]).filter_map(|param| param.split_once('='));
        let overrides = Vec::from_iter(params.map(|(name, value)| (name.into(), value.into())));
        let text = read(&format!("algorithms/{}.rlhf", self.program));

        let compiled = compile(&Request { name: self.program, text: &text, overrides: &overrides, load: &|_| None });
        compiled.graph.unwrap_or_else(|| panic!("{:?}", compiled.diagnostics))
    }

    fn shape(&self) -> ModelShape {
        let (name, layers) = self.shape;
        let text = read(&format!("bench/dry_card/shapes/{name}.json"));
        let mut config: serde_json::Value = serde_json::from_str(&text).expect("JSON");
        if let Some(layers) = layers {
            config["num_hidden_layers"] = layers.into();
        }
        ModelShape::from_config(&config).expect("all sizes")
    }
}

fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    std::fs::read_to_string(root.join(path)).expect("a file of the repository")
}

fn assert_within_tolerance(jobs: &[Measurement]) {
    for job in jobs {
        let errors = job.errors();
        let mut calls = errors.sampling.into_iter().chain([errors.training]);
        assert!(errors.step.abs() <= STEP_TOLERANCE, "{}: {errors:?}", job.name);
        assert!(calls.all(|error| error.abs() <= CALL_TOLERANCE), "{}: {errors:?}", job.name);
    }
}

#[test]
fn forecasts_match_the_fitted_jobs() {
    assert_within_tolerance(&FITTED);
}

#[test]
fn forecasts_match_the_held_out_jobs() {
    assert_within_tolerance(&HELD_OUT);
}

#[test]
fn manual_shows_the_errors_of_forecasts() {
    let percent = |error: f64| format!("{:+} %", (100.0 * error).round() as i64).replace('-', "−");
    let mut table = String::new();
    for (role, jobs) in [("fitted", &FITTED[..]), ("held out", &HELD_OUT)] {
        for job in jobs {
            let Errors { step, sampling, training } = job.errors();
            let cells = [percent(step), sampling.map_or("–".into(), percent), percent(training)].join(" | ");
            table += &format!("| {} | {role} | {:.2} | {cells} |\n", job.name, job.step * (1.0 + step));
        }
    }
    assert!(read("docs/results/gpus.md").contains(&table), "the manual should have these rows:\n{table}");
}
