//! Jobs of real size, described as a user describes them to `rlhf plan`.

use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph};
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::{Activity, Forecast};
use rlhf_plan::estimate::search::{SearchBudget, search};
use rlhf_plan::estimate::simulate::Calls;
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, Workload};
use rlhf_plan::placement::Placement;
use rlhf_plan::shape::ModelShape;

/// GRPO as verl and NeMo RL run it: with a reference pass, and a pass for the old log-probabilities.
pub const GRPO: &str = r#"
use std.grpo { group_relative }
use std.kl { k3 }
use std.ppo { clipped }
data texts = jsonl("texts.jsonl") { prompt: text }
model policy = causal("./model", optim: adamw(1e-6))
model anchor = frozen(policy)
step over texts[B: PROMPTS], iterations: 1 {
  roll = generate(policy, prompt, temperature: 1)[G: GROUP, T: ..LIMIT]
  old  = logp(policy, roll)
  ref  = logp(anchor, roll)
  adv  = group_relative(len(roll, T), G)
  train policy, minibatch: MINIBATCH {
    lp = logp(policy, roll)
    minimize mean(0.01 * k3(lp, ref) - clipped(exp(lp - old), adv, 0.2))
  }
}
"#;

/// PPO with a critic, a reference and a reward model.
pub const PPO: &str = r#"
use std.advantage { gae, whiten }
use std.kl { k1 }
use std.ppo { clipped, value_loss }
data texts = jsonl("texts.jsonl") { prompt: text }
model actor = causal("./model", optim: adamw(1e-6))
model critic = scalar("./model", per: token, optim: adamw(1e-6))
model anchor = frozen(actor)
model judge = scalar("./model", per: response)
step over texts[B: PROMPTS], iterations: 1 {
  roll = generate(actor, prompt, temperature: 1)[T: ..LIMIT]
  s    = score(judge, roll)
  ref  = logp(anchor, roll)
  old  = value(critic, roll)
  adv  = gae(at_last(s, T) - 0.1 * k1(roll.logp, ref), old, 1, 0.95, end: 0)
  ret  = adv + old
  a    = whiten(adv, [B, T])
  train actor, minibatch: MINIBATCH {
    minimize -mean(clipped(exp(logp(actor, roll) - roll.logp), a, 0.2))
  }
  train critic, minibatch: MINIBATCH {
    minimize mean(value_loss(value(critic, roll), old, ret, 0.2))
  }
}
"#;

/// Layers, hidden size, heads, KV heads, MLP or expert width, experts (8 a token) and vocabulary. All heads have a size of 128.
#[rustfmt::skip]
const MODELS: [(&str, [u64; 7]); 7] = [
    ("Llama-2-7B", [32, 4096, 32, 32, 11008, 0, 32000]),
    ("Llama-3.1-8B", [32, 4096, 32, 8, 14336, 0, 128256]),
    ("Qwen3-30B-A3B", [48, 2048, 32, 4, 768, 128, 151936]),
    ("Qwen2.5-32B", [64, 5120, 40, 8, 27648, 0, 152064]),
    ("Qwen3-32B", [64, 5120, 64, 8, 25600, 0, 151936]),
    ("Llama-3.1-70B", [80, 8192, 64, 8, 28672, 0, 128256]),
    ("Qwen3-235B-A22B", [94, 4096, 64, 4, 1536, 128, 151936]),
];

/// A program with its sizes, on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// [`GRPO`] or [`PPO`].
    pub program: &'static str,
    /// The name of the shape of all its models.
    pub model: &'static str,
    /// The argument of `--on`.
    pub on: &'static str,
    /// Prompts of a step, responses to a prompt, and prompts of an update.
    pub batch: [usize; 3],
    /// The arguments of `--prompt-tokens` and `--response-tokens`, and the limit of a response.
    pub tokens: [usize; 3],
}

impl Job {
    /// The cluster, with the constants that every user gets.
    pub fn cluster(&self) -> Cluster {
        Cluster::read(self.on).expect("a known device")
    }

    /// Gives `then` the cost model that `rlhf plan` builds for the job.
    pub fn with_calls<T>(&self, cluster: &Cluster, then: impl FnOnce(&Calls) -> T) -> T {
        let graph = self.graph();
        let shapes = vec![self.shape(); graph.models.len()];
        let workload = Workload {
            graph: &graph,
            shapes: &shapes,
            dtype: Dtype::Bf16,
            lengths: MeanLengths { prompt: self.tokens[0] as f64, response: Some(self.tokens[1] as f64), prefix: 0 },
            longest_rows: Default::default(),
            recorded: &[],
            rewards: &[],
            limits: PassLimits::of(&graph),
        };
        then(&Calls::new(Costs { workload, cluster }))
    }

    fn graph(&self) -> Graph {
        let sizes = self.batch.into_iter().chain([self.tokens[2]]);
        let placeholders = ["PROMPTS", "GROUP", "MINIBATCH", "LIMIT"].into_iter().zip(sizes);
        let text =
            placeholders.fold(self.program.to_string(), |text, (name, size)| text.replace(name, &size.to_string()));

        let compiled = compile(&Request { name: "job.rlhf", text: &text, overrides: &[], load: &|_| None });
        let diagnostics = compiled.diagnostics;
        compiled.graph.unwrap_or_else(|| panic!("{diagnostics:?}"))
    }

    fn shape(&self) -> ModelShape {
        let entry = MODELS.iter().find(|(name, _)| *name == self.model);
        let (_, [layers, hidden, heads, kv_heads, width, experts, vocab]) = entry.expect("a known model");

        let mut config = serde_json::json!({
            "model_type": if self.model.starts_with("Qwen3") { "qwen3" } else { "llama" },
            "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": heads,
            "num_key_value_heads": kv_heads, "head_dim": 128, "intermediate_size": width, "vocab_size": vocab,
        });
        if *experts > 0 {
            config["model_type"] = "qwen3_moe".into();
            config["num_experts"] = (*experts).into();
            config["num_experts_per_tok"] = 8.into();
            config["moe_intermediate_size"] = (*width).into();
        }
        ModelShape::from_config(&config).expect("all sizes")
    }
}

/// A hundredth of the default effort.
pub const BRIEF: SearchBudget = SearchBudget { plans: 3_000, seed: 0 };

pub fn grpo(model: &'static str, on: &'static str, batch: [usize; 3], tokens: [usize; 3]) -> Job {
    Job { program: GRPO, model, on, batch, tokens }
}

/// The forecast of the plan that the search finds, which passes the checks and leaves memory free.
pub fn planned(job: Job) -> Forecast {
    job.with_calls(&job.cluster(), |calls| {
        let result = search(calls, &[], &BRIEF).unwrap_or_else(|_| panic!("{} on {} is refused", job.model, job.on));

        let workload = calls.costs.workload;
        let problems = result.placement.check(workload.graph, workload.shapes);
        assert!(problems.iter().all(|d| d.level != rlhf_lang::diag::Level::Error), "{problems:?}");

        let best = &result.best;
        let host = result.best.host.expect("a new forecast");
        let peak = best.peak().expect("devices").total();
        assert!(peak as f64 <= 0.96 * best.device_memory as f64 && host.offloaded <= host.memory, "{}", best.place);
        result.best
    })
}

pub fn in_layout(job: Job, layout: &str) -> Forecast {
    job.with_calls(&job.cluster(), |calls| {
        let placement = Placement::symmetric(calls.costs.workload.graph, layout.parse().expect("a layout"));
        Forecast::new(calls, &placement)
    })
}

pub fn seconds(forecast: &Forecast, kind: Activity) -> f64 {
    let spans = forecast.spans.iter().filter(|s| s.kind == kind);
    spans.map(|s| s.end - s.start).sum()
}
