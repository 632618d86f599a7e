//! The cost model against published measurements: `bench/yardstick`.
//!
//! The first version of ReaL (Mei et al., 2024, arXiv:2406.14088v1) timed PPO on nodes of eight A100-80G: every call
//! on all devices with tp 8 and a stage a node. Two constants are fitted to three of its steps, those of 7B models on
//! one node: the part of the peak that matrix products reach, and the host's time to launch a layer, which bounds
//! decoding without CUDA graphs. Everything else is a prediction.

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::Forecast;
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Work, Workload};
use rlhf_plan::layout::{Layout, Mesh, Offload};
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

const PROGRAM: &str = r#"
use std.advantage { gae, whiten }
use std.kl { k1 }
use std.ppo { clipped, value_loss }
param batch: int = 512
param length: int = 128
data texts = jsonl("texts.jsonl") { prompt: text }
model actor = causal("./actor", dtype: bf16, optim: adamw(1e-6))
model critic = scalar("./critic", per: token, dtype: bf16, optim: adamw(1e-6))
model anchor = frozen(actor)
model judge = scalar("./judge", per: response, dtype: bf16)
step over texts[B: batch], iterations: 1 {
  roll = generate(actor, prompt, temperature: 1, min_tokens: length)[T: ..length]
  s    = score(judge, roll)
  ref  = logp(anchor, roll)
  old  = value(critic, roll)
  adv  = gae(at_last(s, T) - 0.1 * k1(roll.logp, ref), old, 1, 0.95, end: 0)
  ret  = adv + old
  a    = whiten(adv, [B, T])
  train actor, minibatch: batch / 4 {
    minimize -mean(clipped(exp(logp(actor, roll) - roll.logp), a, 0.2))
  }
  train critic, minibatch: batch / 4 {
    minimize mean(value_loss(value(critic, roll), old, ret, 0.2))
  }
}
"#;

/// Tokens of a response and prompts of a step.
const LENGTHS: [(u32, u32); 3] = [(128, 512), (384, 256), (896, 128)];
/// Published seconds per step of 7B models on 8 devices, by length.
const PUBLISHED: [f64; 3] = [31.3, 42.3, 63.3];
/// Layers, hidden, heads, key and value heads, width of the MLP.
const MODELS: [(&str, [u64; 5]); 4] = [
    ("7B", [32, 4096, 32, 32, 11008]),
    ("13B", [40, 5120, 40, 40, 13824]),
    ("34B", [48, 8192, 64, 8, 22016]),
    ("70B", [80, 8192, 64, 8, 28672]),
];

fn shape(name: &str) -> ModelShape {
    let known = MODELS.iter().find(|(n, _)| *n == name);
    let (_, [layers, hidden, heads, kv_heads, intermediate]) = known.expect("one of the four");
    let config = serde_json::json!({
        "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads,
        "num_key_value_heads": kv_heads, "intermediate_size": intermediate,
        "vocab_size": 32000, "max_position_embeddings": 4096,
    });
    ModelShape::from_config(&config).expect("all sizes")
}

fn graph(length: u32, batch: u32) -> Graph {
    let overrides = [("batch", batch), ("length", length)].map(|(n, v)| (n.into(), v.to_string()));
    let compiled = compile(&Request {
        name: "ppo.rlhf",
        text: PROGRAM,
        overrides: &overrides,
        load: &|_| None,
    });
    let diagnostics = compiled.diagnostics;
    compiled.graph.unwrap_or_else(|| panic!("{diagnostics:?}"))
}

/// A job of the measurements.
struct Job {
    actor: &'static str,
    critic: &'static str,
    devices: usize,
}

/// The fitted constants.
#[derive(Clone, Copy)]
struct Fit {
    efficiency: f64,
    launch: f64,
}

impl Job {
    fn cluster(&self, fit: Fit) -> Cluster {
        let text = format!("{}x8:a100-80g", self.devices / 8);
        let mut cluster = Cluster::read(&text).expect("a known device");
        cluster.device.efficiency = fit.efficiency;
        cluster.device.launch = fit.launch;
        // Two collectives of a tensor-parallel layer keep the host as long as all its other operations.
        cluster.device.meet = fit.launch / 2.0;
        cluster
    }

    fn with<T>(&self, (length, batch): (u32, u32), fit: Fit, then: impl Fn(&Calls) -> T) -> T {
        let graph = graph(length, batch);
        let cluster = self.cluster(fit);
        let (actor, critic) = (shape(self.actor), shape(self.critic));
        let shapes = [actor, critic, actor, critic];
        let workload = Workload {
            graph: &graph,
            shapes: &shapes,
            dtype: Dtype::Bf16,
            lengths: MeanLengths {
                prompt: 128.0,
                response: None,
            },
            rewards: &[],
            // That system computes a minibatch at once, or in as many parts as its pipeline wants.
            limits: PassLimits {
                training: f64::INFINITY,
                scoring: f64::INFINITY,
                decoding: f64::INFINITY,
                extra_forwards: 0.0,
            },
        };
        let costs = Costs {
            workload,
            cluster: &cluster,
        };
        then(&Calls::new(costs))
    }

    /// Every call on all devices: tp 8 and a stage a node, activations recomputed, the reference and the reward
    /// offloaded after use.
    fn heuristic(&self, calls: &Calls) -> Placement {
        let graph = calls.costs.workload.graph;
        let stages = self.devices / 8;
        let mut placement = Placement::symmetric(graph, Layout::default());
        (placement.ranks, placement.machine) = (self.devices, 8);
        for call in calls.all() {
            let prompts = match call.work {
                Work::Generate(batch) | Work::Score(batch, _) => batch.prompts / stages as f64,
                Work::Train(batch, ..) if stages > 1 => batch.prompts / (2 * stages) as f64,
                Work::Train(batch, ..) => batch.prompts,
                Work::Reward(_) => 1.0,
            };
            let frozen = ["s", "ref"].contains(&graph.dag.node(call.node).name.as_str());
            let layout = Layout {
                tp: 8,
                pp: stages,
                sp: call.trains(),
                micro: Some(prompts as usize),
                recompute: call.trains(),
                offload: frozen.then_some(Offload::Host),
                ..Layout::default()
            };
            let mesh = Mesh { first: 0, layout };
            placement.calls.insert(call.node.0, mesh);
        }
        placement
    }

    fn predicted(&self, size: (u32, u32), fit: Fit) -> f64 {
        self.with(size, fit, |calls| {
            Forecast::new(calls, &self.heuristic(calls)).seconds
        })
    }
}

const FITTED: Job = Job {
    actor: "7B",
    critic: "7B",
    devices: 8,
};

/// The largest relative error on the three published steps.
fn worst(fit: Fit) -> f64 {
    let rows = LENGTHS.into_iter().zip(PUBLISHED);
    let errors =
        rows.map(|(size, published)| (FITTED.predicted(size, fit) / published - 1.0).abs());
    errors.fold(0.0, f64::max)
}

/// The constants with the least worst error, by ever finer steps.
fn fitted() -> Fit {
    let mut best = Fit {
        efficiency: 0.5,
        launch: 1e-3,
    };
    let mut step = 1.5f64;
    while step > 1.002 {
        let factors = [1.0 / step, 1.0, step];
        let around = factors.map(|e| {
            factors.map(|l| Fit {
                efficiency: best.efficiency * e,
                launch: best.launch * l,
            })
        });
        let found = around.into_iter().flatten();
        best = found
            .min_by(|a, b| worst(*a).total_cmp(&worst(*b)))
            .unwrap_or(best);
        step = step.powf(0.8);
    }
    best
}

fn main() {
    let fit = fitted();
    println!(
        "fitted: matrix products reach {:.1} % of the peak, a layer takes {:.2} ms to launch",
        100.0 * fit.efficiency,
        1e3 * fit.launch
    );
    println!("\n7B on 8 devices        published   model   error");
    for (size, published) in LENGTHS.into_iter().zip(PUBLISHED) {
        let model = FITTED.predicted(size, fit);
        let error = 100.0 * (model / published - 1.0);
        println!(
            "  {:>4} tokens           {published:>6.1}  {model:>6.1}  {error:>5.1} %",
            size.0
        );
    }
    let jobs = [
        ("13B", "7B", 16),
        ("34B", "7B", 32),
        ("70B", "7B", 64),
        ("7B", "7B", 16),
        ("13B", "13B", 32),
        ("34B", "34B", 64),
        ("70B", "70B", 128),
    ];
    if std::env::args().any(|word| word == "--fit") {
        return;
    }
    println!("\nseconds per step, heuristic plan / searched plan");
    println!("actor critic devices   128 × 512        384 × 256        896 × 128");
    for (actor, critic, devices) in jobs {
        let job = Job {
            actor,
            critic,
            devices,
        };
        print!("{actor:>5} {critic:>6} {devices:>7}");
        for size in LENGTHS {
            let (heuristic, searched) = job.with(size, fit, |calls| {
                let heuristic = job.heuristic(calls);
                let found = search(
                    calls,
                    std::slice::from_ref(&heuristic),
                    &SearchBudget::default(),
                );
                let seconds = Forecast::new(calls, &heuristic).seconds;
                (seconds, found.map_or(f64::NAN, |f| f.best.seconds))
            });
            print!("   {heuristic:>5.1} / {searched:>5.1}");
        }
        println!();
    }
}
