//! A plan can change the time of a run and never its numbers: four algorithms on many plans, each rank a process,
//! computed in f64 so that nothing but the order of sums differs.

mod adapters;
mod late;
mod partial;
mod sharded;
mod uneven;

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rlhf_comm::gloo::meeting_point;
use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph, ModelId, NodeId};
use rlhf_plan::job::{DeviceType, Job, RankArgs, patience};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::rehearse::rehearse;
use rlhf_test_support::{Checkpoint, Scene};
use serde_json::Value;
use tch::{Kind, Tensor};

const PPO: &str = r#"
use std.advantage { gae, whiten }
use std.kl { adaptive, k1 }
use std.ppo { clipped, value_loss }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
data held = jsonl("held.jsonl") { question: text, answer: text }
model actor = causal("./model", optim: adamw(1e-3, clip: 0.5))
model critic = scalar("./model", per: token, optim: adamw(1e-3))
model anchor = frozen(actor)
model judge = scalar("./judge", per: response)
state beta: float = 0.2
step over sums[B: 4], iterations: 3 {
  roll = generate(actor, question, temperature: 0.9)[G: 2, T: ..5]
  s    = score(judge, roll)
  ref  = logp(anchor, roll)
  kl   = k1(roll.logp, ref)
  old  = value(critic, roll)
  end  = if roll.finished then 0 else old.end
  adv  = gae(at_last(s, T) - beta * kl, old, 1, 0.95, end: end)
  ret  = adv + old
  a    = whiten(adv, [B, G, T])
  train actor, minibatch: 2, epochs: 2 {
    minimize -mean(clipped(exp(logp(actor, roll) - roll.logp), a, 0.2) + 0.01 * entropy(actor, roll))
  }
  train critic, minibatch: 2 {
    minimize mean(value_loss(value(critic, roll), old, ret, 0.2))
  }
  next beta = adaptive(beta, mean(sum(kl, T)), 0.1, n: 8, horizon: 20)
  next anchor = lerp(anchor, actor, 0.25)
  log score: mean(s), kl: mean(sum(kl, T)), beta: beta, length: mean(len(roll, T))
}
eval every 2 over held {
  best = generate(actor, question, temperature: 0)[S: ..3]
  sure = logp(actor, best)
  log sure: mean(sure)
}
"#;

const GRPO: &str = r#"
use std.grpo { group_relative }
use std.ppo { clipped }
use std.kl { k3 }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3, weight_decay: 0.1))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 3 {
  roll = generate(policy, question, temperature: 1)[G: 3, T: ..5]
  r    = len(roll, T) + (if contains(roll.text, "a") then 1 else 0)
  ref  = logp(anchor, roll)
  adv  = group_relative(r, G)
  train policy, minibatch: 2 {
    lp   = logp(policy, roll)
    loss = 0.04 * k3(lp, ref) - clipped(exp(lp - roll.logp), adv, 0.2)
    minimize mean(mean(loss, T), [B, G])
    log kl: mean(k3(lp, ref))
  }
  log reward: mean(r)
}
"#;

const DPO: &str = r#"
use std.dpo { dpo }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./model", optim: adamw(1e-3))
model anchor = frozen(policy)
step over sums[B: 3], iterations: 3 {
  win      = answer(question, answer)[W: ..4]
  lose     = answer(question, "no " + answer)[L: ..6]
  ref_win  = logp(anchor, win)
  ref_lose = logp(anchor, lose)
  train policy {
    w = sum(logp(policy, win) - ref_win, W)
    l = sum(logp(policy, lose) - ref_lose, L)
    minimize mean(dpo(w - l, 0.1))
    log margin: mean(w - l)
  }
}
"#;

const REMAX: &str = r#"
use std.kl { k3 }
use std.ppo { reinforce }
use std.remax { remax }
data sums = jsonl("sums.jsonl") { question: text, answer: text }
model policy = causal("./mixture", optim: adamw(1e-3))
model anchor = frozen(policy)
step over sums[B: 4], iterations: 3 {
  roll   = generate(policy, question, temperature: 1)[T: ..5]
  greedy = generate(policy, question, temperature: 0)[S: ..5]
  ref    = logp(anchor, roll)
  adv    = remax(len(roll, T), len(greedy, S))
  train policy {
    lp = logp(policy, roll)
    minimize mean(sum(0.04 * k3(lp, ref) - reinforce(lp, adv), T) / 5)
  }
  log reward: mean(len(roll, T)), greedy: mean(len(greedy, S))
}
"#;

/// A default layout that starts at rank 0, and overrides as (call, first rank, layout).
type Plan = (&'static str, &'static [(&'static str, usize, &'static str)]);

/// For each program, plans on 1, 2, 4 and 8 ranks.
const PLANS: [(&str, &str, &[Plan]); 4] = [
    (
        "ppo",
        PPO,
        &[
            ("d1m1rc", &[]),
            ("d2", &[]),
            ("t2", &[]),
            ("p2m1", &[("s", 1, "d1"), ("old", 0, "d1")]),
            ("t2sprc", &[("roll", 0, "d2"), ("ref", 1, "d1")]),
            ("d2z1oo", &[("train critic", 0, "t2"), ("old", 1, "d1oh")]),
            ("d2z3", &[("s", 1, "d1")]),
            ("d2t2", &[("roll", 0, "d4"), ("ref", 0, "p2"), ("old", 2, "t2")]),
            ("d1", &[("train actor", 1, "d1"), ("train critic", 2, "d1"), ("s", 3, "d1")]),
            ("d2t2p2z1", &[("roll", 0, "d8"), ("ref", 4, "d4"), ("train critic", 4, "t4")]),
            ("d2c2", &[("ref", 0, "d2")]),
        ],
    ),
    (
        "grpo",
        GRPO,
        &[
            ("d1m1", &[]),
            ("d2z2", &[]),
            ("p2", &[("roll", 0, "d2")]),
            ("t2", &[("ref", 0, "d2")]),
            ("d4", &[]),
            ("t4", &[("train policy", 0, "d2z3m1")]),
            ("t2p2sp", &[("ref", 3, "d1"), ("roll", 1, "t2")]),
            ("d2p2z2rc", &[("roll", 0, "d4"), ("ref", 0, "t4")]),
            ("d4t2z1", &[("roll", 0, "d8")]),
            ("d4c2z3", &[("ref", 0, "d4c4z3")]),
            ("d2p2c2z1", &[("ref", 0, "d2t2c2sp")]),
        ],
    ),
    (
        "dpo",
        DPO,
        &[
            ("d2", &[]),
            ("p2m1", &[]),
            ("t2sp", &[]),
            ("d3", &[]),
            ("d1", &[("ref_win", 1, "d1"), ("ref_lose", 2, "d2"), ("train policy", 0, "t4")]),
            ("d2t2z3rc", &[]),
            ("d3c3", &[]),
        ],
    ),
    (
        "remax",
        REMAX,
        &[
            ("d1m2", &[]),
            ("t2", &[]),
            ("t2e2", &[]),
            ("d2", &[]),
            ("p2m1", &[("roll", 0, "d2"), ("greedy", 1, "d1")]),
            ("d2t2e2z2", &[("ref", 0, "t4e2")]),
            ("d2t2p2m1", &[("greedy", 4, "d4")]),
            ("d4e4", &[("ref", 0, "d2t2e4sp")]),
            ("d4e2z3", &[("ref", 1, "d2e2oh")]),
            ("d2t2p2e4z1m1sprc", &[("roll", 0, "t4e2")]),
        ],
    ),
];

fn graph(name: &str, text: &str) -> Graph {
    let compiled = compile(&Request { name: &format!("{name}.rlhf"), text, overrides: &[], load: &|_| None });
    let diagnostics = compiled.diagnostics;
    compiled.graph.unwrap_or_else(|| panic!("{name} is sound: {diagnostics:?}"))
}

fn placement(graph: &Graph, (layout, others): &Plan) -> Placement {
    let parse = |text: &str| -> Layout { text.parse().expect("a layout") };
    let mut placement = Placement::symmetric(graph, parse(layout));
    for (name, first, layout) in others.iter() {
        let mesh = Mesh { first: *first, layout: parse(layout) };
        placement.ranks = placement.ranks.max(mesh.ranks().end);
        let named = |id: &u32| graph.dag.node(NodeId(*id)).name == *name;
        let calls: Vec<u32> = placement.calls.keys().copied().filter(named).collect();
        assert!(!calls.is_empty(), "no call `{name}`");
        placement.calls.extend(calls.into_iter().map(|id| (id, mesh)));
    }
    placement.machine = placement.ranks;
    placement
}

/// The results of a run that must not depend on its plan.
struct RunOutput {
    /// All metrics of all iterations and evaluations.
    metrics: Vec<(String, f64)>,
    /// The sampled responses.
    samples: Vec<String>,
    weights: BTreeMap<String, Tensor>,
}

/// Three iterations in f64.
fn job(scene: &Scene, graph: &Graph, placement: &Placement) -> Job {
    let path = |name: &str| scene.path(name).display().to_string();
    let models = (0..graph.models.len()).map(|m| graph.head(ModelId(m as u32)).checkpoint());
    Job {
        inspect: vec![],
        graph: graph.clone(),
        placement: placement.clone(),
        checkpoints: models.map(|m| path(m.unwrap_or_default())).collect(),
        adapters: vec![],
        base: path(""),
        out: String::new(),
        seed: 3,
        resume: None,
        iterations: None,
        device: DeviceType::Cpu,
        counted: vec![],
        pass_tokens: rlhf_plan::job::pass_tokens(),
        plan_origin: None,
        peak_flops: None,
        recompute_above: None,
        ceilings: Default::default(),
        reduced_sizes: None,
        scoring_tokens: None,
        kv_caches: Default::default(),
        logits_exchange: Default::default(),
        no_save: false,
        rounding: rlhf_lang::graph::Rounding::Stochastic,
        only_rank: None,
        snapshot_memory: u64::MAX,
        skip_non_finite: 0,
        allows_other_weights: false,
        may_evaluate_trained: vec![],
        allowed_row_faults: vec![],
        outdated: Default::default(),
        reward_columns: vec![],
        threads: 1,
        dtype: Dtype::F32,
        python: "python3".into(),
        patience: patience().min(120.0),
        exact: true,
        trackers: vec![],
        tracks_samples: false,
        template_time: None,
        templates: Default::default(),
        renders_for_scores: true,
        owner: None,
        on: None,
        machine_inputs: None,
        keep: Default::default(),
    }
}

/// Variables of the ranks' environment.
type Settings = &'static [(&'static str, &'static str)];

const SMALL_SIZES: Settings = &[("RLHF_TEST_SIZES", "small")];

fn run(scene: &Scene, job: Job, out: &str) -> RunOutput {
    run_with(scene, job, out, &[])
}

fn run_with(scene: &Scene, mut job: Job, out: &str, settings: Settings) -> RunOutput {
    let path = |name: &str| scene.path(name).display().to_string();
    std::fs::create_dir_all(path(out)).expect("a folder");
    job.out = path(out);
    let graph = &job.graph;
    let placement = &job.placement;
    let file = format!("{out}/job.json");
    scene.write(&file, &serde_json::to_string(&job).expect("a job"));

    let address = meeting_point();
    let ranks = placement.ranks;
    let start = |rank| {
        let rank_args = RankArgs { rank, ranks, meet: address.clone() };
        let mut command = Command::new(rlhf_test_support::executable("rlhf-rank"));
        command.arg("run").arg(scene.path(&file));
        if ranks > 1 {
            command.args(rank_args.words());
        }
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        child.envs(settings.iter().copied()).env("OMP_NUM_THREADS", "1").env("OMP_WAIT_POLICY", "PASSIVE").spawn()
    };

    let mut children: Vec<Child> = (0..ranks).map(|r| start(r).expect("a rank starts")).collect();
    for (rank, child) in children.iter_mut().enumerate() {
        let mut stdout = String::new();
        let events = child.stdout.as_mut().expect("a pipe");
        events.read_to_string(&mut stdout).expect("text");
        let status = child.wait().expect("it ends");
        assert!(status.success(), "{out}: rank {rank} of {placement:?}: {stdout}");
    }

    let mut metrics = vec![];
    for line in scene.lines(&format!("{out}/metrics.jsonl")) {
        for (name, value) in line["metrics"].as_object().expect("metrics") {
            let number = value.as_f64().unwrap_or(f64::NAN);
            metrics.push((format!("{} {} {name}", line["kind"], line["iteration"]), number));
        }
    }
    // Metrics are written in the order in which they reach rank 0.
    metrics.sort_by(|a, b| a.0.cmp(&b.0));

    let samples = if Path::new(&path(&format!("{out}/samples.jsonl"))).is_file() {
        scene.lines(&format!("{out}/samples.jsonl"))
    } else {
        vec![]
    };
    let text = |line: &Value| format!("{} {} {}", line["row"], line["sample"], line["response"]);

    let mut weights = BTreeMap::new();
    let files = graph.models.iter().flat_map(|model| [(model, "/model"), (model, "-adapter/adapter_model")]);
    for (model, file) in files {
        let file = scene.path(&format!("{out}/{}{file}.safetensors", model.name));
        if file.is_file() {
            for (name, tensor) in Tensor::read_safetensors(file).expect("a checkpoint") {
                weights.insert(format!("{} {name}", model.name), tensor);
            }
        }
    }

    RunOutput { metrics, samples: samples.iter().map(text).collect(), weights }
}

/// The largest difference between two tensors, relative to the largest magnitude in `b`.
fn relative_error(a: &Tensor, b: &Tensor) -> f64 {
    let difference = (a - b).abs().max().double_value(&[]);
    difference / b.abs().max().double_value(&[]).max(1e-12)
}

/// A program with its numbers on one rank.
struct Baseline {
    scene: Scene,
    graph: Graph,
    output: RunOutput,
}

impl Baseline {
    fn new(name: &str, text: &str) -> Baseline {
        Baseline::with_files(name, text, &[])
    }

    /// [`Baseline::new`] for a program that reads files with these names and contents.
    fn with_files(name: &str, text: &str, files: &[(&str, &str)]) -> Baseline {
        let scene = Scene::new();
        for (name, text) in files {
            scene.write(name, text);
        }
        Checkpoint::new(9).with_scalar_head().write(&scene.path("judge"));
        Checkpoint::new(5).with_experts(4).write(&scene.path("mixture"));
        let mut balanced = Checkpoint::new(6).with_experts(4);
        balanced.config["output_router_logits"] = true.into();
        balanced.config["router_aux_loss_coef"] = 0.1.into();
        balanced.write(&scene.path("balanced"));

        let graph = graph(name, text);
        let output = run(&scene, job(&scene, &graph, &Placement::single(&graph)), "alone");
        assert!(output.metrics.len() > 3 && !output.weights.is_empty());
        assert!(output.weights.values().all(|t| t.kind() == Kind::Double));
        Baseline { scene, graph, output }
    }

    /// Runs the program on a plan, and compares its samples, metrics and weights with those of one rank.
    fn assert_matches(&self, placement: &Placement, plan: &str) {
        self.assert_matches_with(placement, plan, &[]);
    }

    fn assert_matches_with(&self, placement: &Placement, plan: &str, settings: Settings) {
        let actual = run_with(&self.scene, job(&self.scene, &self.graph, placement), "planned", settings);
        std::fs::remove_dir_all(self.scene.path("planned")).expect("it is there");
        self.assert_output_matches(&actual, plan);
    }

    fn assert_output_matches(&self, actual: &RunOutput, plan: &str) {
        let baseline = &self.output;
        assert_eq!(actual.samples, baseline.samples, "{plan}");
        assert_eq!(actual.metrics.len(), baseline.metrics.len(), "{plan}");
        for ((metric, a), (_, b)) in actual.metrics.iter().zip(&baseline.metrics) {
            let is_close = (a - b).abs() <= 1e-9 * b.abs().max(1.0) || a.is_nan() && b.is_nan();
            assert!(is_close, "{plan}: {metric} is {a}, alone {b}");
        }

        assert_eq!(actual.weights.len(), baseline.weights.len(), "{plan}");
        for (tensor, b) in &baseline.weights {
            let error = relative_error(&actual.weights[tensor], b);
            assert!(error <= 1e-9, "{plan}: {tensor} is {error:e} apart");
        }
    }
}

fn assert_plans_match(name: &str, text: &str, plans: &[Plan]) {
    let baseline = Baseline::new(name, text);
    for (i, plan) in plans.iter().enumerate() {
        // Every other plan crosses the size thresholds too.
        let settings = [SMALL_SIZES, &[]][i % 2];
        baseline.assert_matches_with(
            &placement(&baseline.graph, plan),
            &format!("{name} {plan:?} {settings:?}"),
            settings,
        );
    }
}

/// A seeded linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        (self.0 >> 33) as usize % bound
    }
}

/// Every call in a layout of its own, on any ranks of four.
fn random_plan(graph: &Graph, random: &mut Random) -> Placement {
    let mut placement = Placement::symmetric(graph, Layout::default());
    placement.ranks = 4;
    placement.machine = 1 + random.below(4);
    for mesh in placement.calls.values_mut() {
        let degrees = [(1, 1), (2, 1), (4, 1), (1, 2), (2, 2)];
        let (tp, pp) = degrees[random.below(degrees.len())];
        let dp = 1 + random.below(4 / (tp * pp));
        mesh.layout = Layout {
            dp,
            tp,
            pp,
            sp: tp > 1 && random.below(2) == 1,
            zero: if dp > 1 { random.below(4) as u8 } else { 0 },
            micro: [None, Some(1)][random.below(2)],
            recompute: random.below(2) == 1,
            ..Layout::default()
        };
        mesh.first = random.below(5 - mesh.layout.ranks());
    }
    placement
}

#[test]
fn slow_random_plans_pass_rehearsal_and_match_one_rank() {
    let baseline = Baseline::new("ppo", PPO);
    let mut random = Random(11);
    for i in 0..200 {
        let placement = random_plan(&baseline.graph, &mut random);
        let programs = RankProgram::all(&baseline.graph, &placement);
        let rehearsal = rehearse(&baseline.graph, &placement, &programs);
        assert!(rehearsal.is_ok(), "{placement:?}: {rehearsal:?}");
        if i % 50 == 0 {
            baseline.assert_matches(&placement, &placement.source(&baseline.graph));
        }
    }
}

/// Under ZeRO, the f32 master weights are sharded across replicas.
#[test]
fn slow_ema_tracks_bf16_weights_under_every_zero_stage() {
    let scene = Scene::new();
    Checkpoint::new(9).with_scalar_head().write(&scene.path("judge"));
    // With a rate of 1, the EMA equals the trained model.
    let graph = graph("ppo", &PPO.replace("actor, 0.25)", "actor, 1)"));
    for layout in ["d2", "d2z1", "d2z2", "d2z3"] {
        let mut job = job(&scene, &graph, &placement(&graph, &(layout, &[])));
        job.exact = false;
        job.dtype = Dtype::Bf16;
        let weights = run(&scene, job, layout).weights;

        let source_name = |name: &String| name.strip_prefix("anchor ").map(|n| format!("actor {n}"));
        let pairs = weights.iter().filter_map(|(n, w)| Some((w, source_name(n)?)));
        assert!(pairs.clone().count() > 0);
        for (average, name) in pairs {
            assert_eq!(relative_error(average, &weights[&name]), 0.0, "{layout}: {name}");
        }
    }
}

#[test]
fn slow_ppo_gives_the_same_numbers_on_every_plan() {
    assert_plans_match("ppo", PLANS[0].1, PLANS[0].2);
}

#[test]
fn grpo_gives_the_same_numbers_on_every_plan() {
    assert_plans_match("grpo", PLANS[1].1, PLANS[1].2);
}

#[test]
fn slow_dpo_gives_the_same_numbers_on_every_plan() {
    assert_plans_match("dpo", PLANS[2].1, PLANS[2].2);
}

#[test]
fn slow_remax_on_moe_gives_the_same_numbers_on_every_plan() {
    assert_plans_match("remax", PLANS[3].1, PLANS[3].2);
}
