//! The search against brute force, and invariants of the cost model.

use proptest::prelude::*;
use rlhf_lang::compile::{Request, compile};
use rlhf_lang::graph::{Dtype, Graph, ModelId};
use rlhf_lang::plan::compile_plan;
use rlhf_lang::source::Sources;
use rlhf_plan::estimate::cluster::Cluster;
use rlhf_plan::estimate::cost::Costs;
use rlhf_plan::estimate::forecast::{Activity, Forecast};
use rlhf_plan::estimate::search::{SearchBudget, SearchResult, TOLERANCE, search};
use rlhf_plan::estimate::simulate::{Calls, Times, length};
use rlhf_plan::estimate::work::{MeanLengths, PassLimits, RewardTime, Workload};
use rlhf_plan::kv_cache::CacheBudget;
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_plan::logits::LogitsExchange;
use rlhf_plan::placement::Placement;
use rlhf_plan::program::RankProgram;
use rlhf_plan::shape::{Mixers, ModelShape};

pub const GRPO: &str = r#"
use std.grpo { group_relative }
use std.ppo { clipped }
data sums = jsonl("sums.jsonl") { question: text }
model policy = causal("./model", dtype: bf16, optim: adamw(1e-6))
model anchor = frozen(policy)
step over sums[B: 64], iterations: 1 {
  roll = generate(policy, question, temperature: 1)[G: 8, T: ..512]
  ref  = logp(anchor, roll)
  adv  = group_relative(len(roll, T), G)
  train policy, minibatch: 16 {
    lp = logp(policy, roll)
    minimize mean(mean((lp - ref) ^ 2 - clipped(exp(lp - roll.logp), adv, 0.2), T), [B, G])
  }
}
"#;

pub const PPO: &str = r#"
use std.ppo { clipped }
data sums = jsonl("sums.jsonl") { question: text }
model actor = causal("./model", dtype: bf16, optim: adamw(1e-6))
model critic = scalar("./model", per: token, dtype: bf16, optim: adamw(1e-6))
model anchor = frozen(actor)
model judge = scalar("./model", per: response, dtype: bf16)
step over sums[B: 64], iterations: 1 {
  roll = generate(actor, question, temperature: 1)[G: 4, T: ..512]
  s    = score(judge, roll)
  ref  = logp(anchor, roll)
  old  = value(critic, roll)
  train actor, minibatch: 16 {
    lp = logp(actor, roll)
    minimize mean((lp - ref) ^ 2 - clipped(exp(lp - roll.logp), s - old, 0.2))
  }
  train critic, minibatch: 16 { minimize mean((value(critic, roll) - s) ^ 2) }
}
"#;

/// A program whose rollouts may be sampled with older weights.
fn late(text: &str) -> Graph {
    graph(&text.replace("temperature: 1)", "temperature: 1, stale: 1)"))
}

pub fn graph(text: &str) -> Graph {
    let compiled = compile(&Request { name: "mine.rlhf", text, overrides: &[], load: &|_| None });
    let diagnostics = compiled.diagnostics;
    compiled.graph.unwrap_or_else(|| panic!("{diagnostics:?}"))
}

/// A Llama with so many layers of this width.
pub fn shape(layers: u64, hidden: u64) -> ModelShape {
    let config = serde_json::json!({
        "num_hidden_layers": layers, "hidden_size": hidden, "num_attention_heads": hidden / 128,
        "num_key_value_heads": hidden / 512, "intermediate_size": 3 * hidden, "vocab_size": 32000,
    });
    ModelShape::from_config(&config).expect("all sizes")
}

fn with_calls<T>(graph: &Graph, shape: ModelShape, cluster: &Cluster, then: impl Fn(&Calls) -> T) -> T {
    let shapes = vec![shape; graph.models.len()];
    let workload = Workload {
        graph,
        shapes: &shapes,
        dtype: Dtype::Bf16,
        lengths: MeanLengths { prompt: 256.0, response: None, prefix: 0 },
        longest_rows: Default::default(),
        recorded: &[],
        rewards: &[],
        limits: PassLimits::OWN,
    };
    then(&Calls::new(Costs { workload, cluster }))
}

fn cluster(text: &str) -> Cluster {
    Cluster::read(text).expect("a known kind")
}

type Searched = Result<SearchResult, Box<Forecast>>;

fn search_within(graph: &Graph, shape: ModelShape, cluster: &Cluster, plans: usize) -> Searched {
    let budget = SearchBudget { plans, seed: 1 };
    with_calls(graph, shape, cluster, |calls| search(calls, &[], &budget))
}

/// Every aligned part of eight devices in every layout.
fn meshes() -> Vec<Mesh> {
    let mut meshes = vec![];
    for size in [1, 2, 4, 8] {
        for first in (0..8).step_by(size) {
            for tp in [1, 2, 4, 8] {
                for pp in [1, 2, 4, 8] {
                    if size % (tp * pp) == 0 {
                        let dp = size / tp / pp;
                        let layout = Layout { dp, tp, pp, ..Layout::default() };
                        meshes.push(Mesh { first, layout });
                    }
                }
            }
        }
    }
    meshes
}

/// The search against all aligned plans on eight devices.
fn assert_matches_brute_force(graph: &Graph) {
    let cluster = cluster("8:a100-80g");
    // Small enough that no plan has to save memory.
    let shape = shape(16, 2048);
    let best = search_within(graph, shape, &cluster, 200_000).expect("it fits");
    assert!(best.left < 0.05, "{}", best.left);

    let optimum = with_calls(graph, shape, &cluster, |calls| {
        assert_eq!(calls.all().len(), 3);
        let times = calls.times(best.best.micro_batch_tokens, LogitsExchange::AllToAll);
        // Each call's meshes with their seconds: by default, or with all its rows at once.
        let [rolls, anchors, trains] = [0, 1, 2].map(|call| {
            let timed = |mut mesh: Mesh| {
                mesh.layout.sp = call > 0 && mesh.layout.tp > 1;
                mesh.layout.zero = u8::from(call == 2 && mesh.layout.dp > 1);
                let mut whole = mesh;
                whole.layout.decode = (call == 0).then_some(512);
                whole.layout.micro = (call == 2).then_some(16);
                (mesh, times.call(call, &mesh).min(times.call(call, &whole)))
            };
            meshes().into_iter().map(timed).collect::<Vec<_>>()
        });

        let mut optimum = f64::INFINITY;
        for roll in &rolls {
            for anchor in &anchors {
                for train in &trains {
                    let plan = [roll, anchor, train];
                    let known = KnownTimes(plan.map(|(_, seconds)| *seconds), &times);
                    optimum = length(&calls.run(&plan.map(|(mesh, _)| *mesh), &known)).min(optimum);
                }
            }
        }
        optimum
    });

    // A simpler plan may be 2 % slower.
    let ratio = best.best.seconds / optimum;
    assert!(ratio <= 1.0 + TOLERANCE, "{} against {optimum}", best.best.seconds);
    assert!((1.0 - best.left) * best.best.seconds <= optimum * (1.0 + 1e-9));
}

/// Seconds of `roll`, `ref` and `train policy`, and the source of those of moves.
struct KnownTimes<'t>([f64; 3], &'t dyn Times);

impl Times for KnownTimes<'_> {
    fn call(&self, call: usize, _: &Mesh) -> f64 {
        self.0[call]
    }

    fn reshard(&self, model: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        self.1.reshard(model, from, to)
    }
}

#[test]
fn search_matches_brute_force_on_eight_devices() {
    assert_matches_brute_force(&graph(GRPO));
}

#[test]
fn search_matches_brute_force_with_overlapping_iterations() {
    assert_matches_brute_force(&late(GRPO));
}

/// Seconds of each call, and of a move from device to device.
struct FixedTimes<const CALLS: usize>([f64; CALLS], f64);

impl<const CALLS: usize> Times for FixedTimes<CALLS> {
    fn call(&self, call: usize, _: &Mesh) -> f64 {
        self.0[call]
    }

    fn reshard(&self, _: ModelId, from: &Mesh, to: &Mesh) -> f64 {
        if from == to { 0.0 } else { self.1 }
    }
}

#[test]
fn stale_weights_let_devices_sample_while_others_train() {
    let run = |graph: &Graph, devices: [usize; 3], times: FixedTimes<3>| {
        with_calls(graph, shape(16, 2048), &cluster("4:h100-80g"), |calls| {
            let mesh = |first| Mesh { first, ..Mesh::default() };
            calls.run(&devices.map(mesh), &times)
        })
    };
    let seconds = |graph: &Graph, devices, calls| length(&run(graph, devices, FixedTimes(calls, 1.0)));
    let late = late(GRPO);
    let on_policy = graph(GRPO);

    // One after the other, and a move where the trained weights are elsewhere.
    assert_eq!(seconds(&on_policy, [0, 1, 1], [10.0, 2.0, 6.0]), 19.0);
    assert_eq!(seconds(&late, [0, 0, 0], [10.0, 2.0, 6.0]), 18.0);
    // The busier device sets the period: the first, then the second.
    assert_eq!(seconds(&late, [0, 1, 1], [10.0, 2.0, 6.0]), 11.0);
    assert_eq!(seconds(&late, [0, 1, 1], [4.0, 2.0, 6.0]), 9.0);

    // On three devices an iteration takes 27 seconds, and at most two are in flight.
    let three = seconds(&late, [0, 2, 1], [10.0, 6.0, 10.0]);
    assert!((three - 13.5).abs() < 1e-9, "{three}");

    // The timeline begins with the sampling of the next rollout beside the work on this one.
    let tasks = run(&late, [0, 1, 1], FixedTimes([10.0, 2.0, 6.0], 1.0));
    let mut spans: Vec<(usize, bool, f64, f64)> =
        tasks.iter().map(|t| (t.call, t.moves.is_some(), t.start, t.end)).collect();
    spans.sort_by(|a, b| a.partial_cmp(b).expect("numbers"));
    let expected = [(0, false, 0.0, 10.0), (0, true, 10.0, 11.0), (1, false, 0.0, 2.0), (2, false, 2.0, 8.0)];
    assert_eq!(spans, expected);
}

#[test]
fn search_finds_the_best_plan_for_a_frozen_sampler() {
    assert_matches_brute_force(&graph(&GRPO.replace("generate(policy", "generate(anchor")));
}

#[test]
fn forecast_trains_the_critic_beside_the_next_sampling() {
    with_calls(&graph(PPO), shape(16, 2048), &cluster("2:h100-80g"), |calls| {
        // `roll`, `s`, `ref`, `old`, `train actor`, `train critic`.
        let times = FixedTimes([10.0, 1.0, 1.0, 2.0, 4.0, 12.0], 1.0);
        let period =
            |devices: [usize; 6]| length(&calls.run(&devices.map(|first| Mesh { first, ..Mesh::default() }), &times));

        assert_eq!(period([0, 0, 0, 0, 0, 0]), 30.0);
        assert_eq!(period([0, 0, 0, 1, 0, 1]), 10.0 + 2.0 + 4.0);
        // The actor's weights leave before the critic trains.
        assert_eq!(period([0, 0, 0, 1, 1, 1]), 2.0 + 4.0 + 1.0 + 12.0);
    });
}

#[test]
fn search_overlaps_iterations_for_a_large_critic() {
    let graph = graph(&PPO.replace("G: 4", "G: 1"));
    let shapes = [shape(16, 2048), shape(40, 5120), shape(16, 2048), shape(16, 2048)];
    let placement = with_calls(&graph, shape(16, 2048), &cluster("2x8:a100-80g"), |calls| {
        let mut costs = calls.costs;
        costs.workload.shapes = &shapes;
        search(&Calls::new(costs), &[], &SearchBudget { plans: 3_000, seed: 0 }).expect("it fits").placement
    });

    assert!(RankProgram::new(&graph, &placement, 0).overlaps, "{}", placement.source(&graph));
}

#[test]
fn reward_scales_with_machines_only_with_workers_on_every_rank() {
    let reward = "reward right(t: text) -> float = python(\"right.py:right\")\nmodel policy";
    let graph = graph(&GRPO.replace("model policy", reward).replace("len(roll, T)", "right(roll.text)"));
    let placement = Placement::symmetric(&graph, Layout::of(32, 1, 1));
    let seconds = |is_per_rank| {
        with_calls(&graph, shape(16, 2048), &cluster("4x8:h100-80g"), |calls| {
            let rewards = [RewardTime { seconds: 0.5, is_per_rank }];
            let mut costs = calls.costs;
            costs.workload.rewards = &rewards;
            let spans = Forecast::new(&Calls::new(costs), &placement).spans;
            let reward = spans.iter().find(|span| span.kind == Activity::Reward);
            reward.map(|span| (span.end - span.start).round())
        })
    };
    assert_eq!([false, true].map(seconds), [Some(256.0), Some(64.0)]);
}

#[test]
fn stale_weights_take_one_more_copy() {
    let weights = |graph: &Graph| {
        with_calls(graph, shape(16, 2048), &cluster("1:h100-80g"), |calls| {
            let ranges = calls.memory(&[Mesh::default(); 3]).ranges;
            ranges[0].memory.weights
        })
    };
    // The policy, its anchor, and the stale policy.
    assert_eq!(2 * weights(&late(GRPO)), 3 * weights(&graph(GRPO)));
}

#[test]
fn offloaded_copy_stays_on_the_device_between_its_calls_and_is_reloaded_once() {
    let graph = graph(GRPO);
    with_calls(&graph, shape(16, 2048), &cluster("1:h100-80g"), |calls| {
        let forecast = |layouts: [&str; 3]| {
            let meshes = layouts.map(|layout| Mesh { first: 0, layout: layout.parse().expect("a layout") });
            let meshes = calls.all().iter().map(|call| call.node.0).zip(meshes).collect();
            Forecast::new(calls, &Placement { ranks: 1, machine: 1, calls: meshes })
        };

        // The reference has the largest pass, and runs between the policy's two calls.
        let resident = forecast(["g8", "m64", "d1"]);
        let offloaded = [["g8oh", "m64", "d1"], ["g8", "m64", "oh"], ["g8oh", "m64", "oh"]].map(forecast);
        assert_eq!(resident.memory[0].largest, "ref");
        assert!(offloaded[0].seconds > resident.seconds);
        for plan in &offloaded {
            assert_eq!((&plan.memory, plan.seconds), (&resident.memory, offloaded[0].seconds));
        }
    });
}

#[test]
fn forecast_scores_in_the_passes_that_a_run_chooses() {
    let graph = graph(GRPO);
    let placement = Placement::single(&graph);
    with_calls(&graph, shape(16, 2048), &cluster("1:h100-80g"), |calls| {
        let mut sized = calls.costs;
        sized.workload.limits.scoring = calls.scoring_tokens(&placement, sized.cluster.device.memory) as f64;

        assert!(sized.workload.limits.scoring > PassLimits::OWN.scoring);
        assert_eq!(Forecast::new(calls, &placement).spans, Forecast::new(&Calls::new(sized), &placement).spans);
    });
}

#[test]
fn training_passes_leave_room_for_reloaded_state_where_sampling_is_the_largest_call() {
    let graph = reinforce(16384);
    with_calls(&graph, shape(32, 4096), &cluster("2:h100-80g"), |calls| {
        let longest_pass = |training: &str| {
            let meshes = ["d2", training].map(|layout| Mesh { first: 0, layout: layout.parse().expect("a layout") });
            let meshes = calls.all().iter().map(|call| call.node.0).zip(meshes).collect();
            calls.recompute_above(&Placement { ranks: 2, machine: 2, calls: meshes }, calls.costs.cluster.device.memory)
        };
        assert_eq!(longest_pass("t2sprcoh"), longest_pass("t2sprc"));
    });
}

/// A policy gradient on responses of at most `limit` tokens.
fn reinforce(limit: usize) -> Graph {
    graph(&format!(
        r#"data d = jsonl("d.jsonl") {{ question: text }}
        model policy = causal("m", optim: adamw(1e-6))
        step over d[B: 64], iterations: 1 {{
          roll = generate(policy, question)[G: 8, T: ..{limit}]
          train policy {{ minimize -mean(logp(policy, roll)) }}
        }}"#
    ))
}

/// The forecast on one H100 and the KV cache of `roll`.
fn sampling(shape: ModelShape, limit: usize, layout: &str) -> (Forecast, CacheBudget) {
    let graph = reinforce(limit);
    let placement = Placement::symmetric(&graph, layout.parse().expect("a layout"));
    with_calls(&graph, shape, &cluster("1:h100-80g"), |calls| {
        let cache = calls.memory_of(&placement).caches.pop_first().expect("one call samples").1;
        (Forecast::new(calls, &placement), cache)
    })
}

#[test]
fn kv_cache_takes_free_memory_up_to_what_responses_need() {
    let peak = |limit, layout| sampling(shape(16, 2048), limit, layout).0.peak().expect("a device").total();
    // Keys and values in bf16, of 16 layers with four heads of 128.
    let token = 2 * 2 * 16 * 4 * 128;
    assert_eq!(peak(4096, "d1") - peak(3072, "d1"), 256 * 1024 * token);
    assert_eq!(peak(4096, "g128") - peak(3072, "g128"), 128 * 1024 * token);
    // 256 responses at this limit would take 137 GB.
    assert!((77e9..85e9).contains(&(peak(16384, "d1") as f64)));
}

#[test]
fn kv_cache_of_a_cpu_has_whole_panels_of_values() {
    let config = serde_json::json!({
        "num_hidden_layers": 2, "hidden_size": 16, "num_attention_heads": 2, "num_key_value_heads": 2,
        "intermediate_size": 32, "vocab_size": 258,
    });
    let shape = ModelShape::from_config(&config).expect("all sizes");
    let machine = rlhf_plan::estimate::machine::estimate(1, 2, 64 << 30);
    let peak = |limit| {
        let graph = reinforce(limit);
        let placement = Placement::symmetric(&graph, Layout::default());
        with_calls(&graph, shape, &machine, |calls| Forecast::new(calls, &placement).peak().expect("a device").total())
    };
    // Two layers with two heads, each with 8 keys and 16 values in f32.
    let token = 2 * 2 * (8 + 16) * 4;
    assert_eq!(peak(4096) - peak(3072), 256 * 1024 * token);
}

#[test]
fn kv_cache_of_an_evaluation_holds_those_of_the_later_tasks() {
    let text = r#"use task.sums { prompts, held, prompt }
        model policy = causal("./model", dtype: bf16, optim: adamw(1e-6))
        step over prompts[B: 2], iterations: 1 {
          roll = generate(policy, prompt)[G: 2, T: ..8]
          train policy { minimize -mean(logp(policy, roll)) }
        }
        eval every 1 over held[H: 64] {
          best = generate(policy, prompt)[T: ..8192]
          log size: mean(len(best, T))
        }"#;
    let task = r#"data rows = jsonl("rows.jsonl") { question: text }
        data held = jsonl("held.jsonl") { question: text }
        fn prompt() = chat(question)"#;
    let peak = |tasks: &str| {
        let overrides = [("task".to_string(), tasks.to_string())];
        let load = |path: &str| ["a.rlhf", "b.rlhf"].contains(&path).then(|| task.to_string());
        let compiled = compile(&Request { name: "mine.rlhf", text, overrides: &overrides, load: &load });
        let graph = compiled.graph.unwrap_or_else(|| panic!("{:?}", compiled.diagnostics));
        let placement = Placement::symmetric(&graph, Layout::default());
        let forecast =
            with_calls(&graph, shape(16, 2048), &cluster("1:h100-80g"), |calls| Forecast::new(calls, &placement));
        forecast.peak().expect("a device").total()
    };
    let token = 2 * 2 * 16 * 4 * 128;
    let [one, two] = ["a.rlhf", "a.rlhf,b.rlhf"].map(peak);
    assert!(two >= one + 64 * 8192 * token, "{one} and {two}");
}

#[test]
fn sampling_counts_the_recurrent_states_of_shared_prefixes() {
    const STATE: u64 = 1 << 28;
    let [(small, cache), (large, _)] = [STATE, 2 * STATE].map(|state| {
        let mixers = Mixers { parameters: 1 << 28, attention_layers: 4, state, kept: 1, transient: 1, parts: 4 };
        let (forecast, cache) = sampling(ModelShape { mixers: Some(mixers), ..shape(16, 2048) }, 64, "g8");
        (forecast.peak().expect("a device").total(), cache)
    });
    assert_eq!(large - small, (cache.capacity.sequences as u64 + 4) * STATE * 4);
}

#[test]
fn kv_cache_limits_concurrency_when_full() {
    let (forecast, cache) = sampling(shape(16, 2048), 16384, "d1");
    let running = cache.capacity.tokens / (16384 + 256 / 8);
    assert!((64..128).contains(&running), "{running}");
    let capped = sampling(shape(16, 2048), 16384, &format!("g{running}")).0;
    assert_eq!(forecast.seconds, capped.seconds);
}

#[test]
fn kv_cache_shrinks_for_the_prefill_of_a_long_prompt() {
    let cache = sampling(shape(16, 2048), 16384, "d1").1;
    assert_eq!(cache.beside_prefill(cache.prefill_tokens), cache.capacity);
    let longer = cache.beside_prefill(cache.prefill_tokens + 30_000);
    let per_position = 2 * 2 * 16 * 4 * 128;
    let hidden_state = 2 * 2048;
    let freed_per_token = (cache.capacity.tokens - longer.tokens) * per_position / 30_000;
    // One layer's activations at a time: some hidden states for each token.
    let hidden_states = freed_per_token / hidden_state;
    assert!((4..40).contains(&hidden_states), "{hidden_states}");
}

/// Seconds of the first call, which samples.
fn sampling_seconds(calls: &Calls, layout: &str, logits: LogitsExchange) -> f64 {
    calls.times(2048, logits).call(0, &Mesh { first: 0, layout: layout.parse().expect("a layout") })
}

#[test]
fn logits_go_by_all_to_all_where_its_buffers_fit() {
    let graph = reinforce(256);
    let placement = Placement::symmetric(&graph, Layout::of(1, 4, 1));
    let mut cluster = cluster("4:h100-80g");
    let shape = || ModelShape { vocab: 150_000, ..shape(32, 4096) };
    let roomy = with_calls(&graph, shape(), &cluster, |calls| {
        let seconds = |logits| sampling_seconds(calls, "t4", logits);
        assert!(seconds(LogitsExchange::AllToAll) < seconds(LogitsExchange::AllGather));
        calls.memory_of(&placement)
    });

    cluster.device.memory = roomy.peak() - 1;
    let tight = with_calls(&graph, shape(), &cluster, |calls| calls.memory_of(&placement));
    assert_eq!([roomy.logits, tight.logits], [LogitsExchange::AllToAll, LogitsExchange::AllGather]);
    assert_eq!(roomy.ranges[0].startup - tight.ranges[0].startup, 3 * (400 << 20));
    assert!(tight.peak() <= cluster.device.memory);
}

#[test]
fn pipelined_decoding_gains_where_cache_reads_outweigh_the_weights() {
    let speedup = |limit, rows: usize| {
        with_calls(&reinforce(limit), shape(32, 4096), &cluster("4:h100-80g"), |calls| {
            let seconds =
                |stages: usize| sampling_seconds(calls, &format!("p{stages}g{rows}"), LogitsExchange::AllGather);
            seconds(1) / seconds(4)
        })
    };
    assert!((2.5..4.0).contains(&speedup(8192, 256)), "{}", speedup(8192, 256));
    assert!((0.7..1.05).contains(&speedup(256, 4)), "{}", speedup(256, 4));
}

#[test]
fn recomputation_threshold_is_the_longest_pass_that_fits() {
    let shape = shape(16, 2048);
    let free = 40_000_000_000;
    let graph = reinforce(512);
    let placement = Placement::symmetric(&graph, Layout::default());
    let above = with_calls(&graph, shape, &cluster("1:h100-80g"), |calls| calls.recompute_above(&placement, free));
    // A program whose responses are that long, with a small KV cache.
    let peak = sampling(shape, above, "g1").0.peak().expect("a device").total();
    let filled = peak as f64 / free as f64;
    assert!((0.9..1.0).contains(&filled), "{above} tokens fill {filled}");
}

#[test]
fn resumed_ceilings_fall_only_if_much_memory_is_gone() {
    const GB: u64 = 1_000_000_000;
    let graph = reinforce(512);
    let placement = Placement::symmetric(&graph, Layout::default());
    with_calls(&graph, shape(16, 2048), &cluster("1:h100-80g"), |calls| {
        for free in (40..80).map(|gigabytes| gigabytes * GB) {
            let stored = calls.ceilings(&placement, free);
            assert_eq!(calls.resumed_ceilings(&placement, free - GB, stored), stored);
            assert_eq!(calls.resumed_ceilings(&placement, 2 * free, stored), stored);
            assert!(calls.resumed_ceilings(&placement, free / 2, stored).kept < stored.kept);
        }
    });
}

#[test]
fn ceilings_leave_room_for_the_padding_of_delta_chunks() {
    let dense = shape(16, 2048);
    let mixers =
        Mixers { parameters: 1 << 28, attention_layers: 4, state: 0, kept: 1 << 14, transient: 1 << 17, parts: 4 };
    let ceiling = |shape, responses: &str| {
        let graph = graph(&GRPO.replace("G: 8, T: ..512", responses));
        let placement = Placement::symmetric(&graph, Layout::default());
        with_calls(&graph, shape, &cluster("1:h100-80g"), |calls| calls.ceilings(&placement, 40 << 30).recomputed)
    };

    // A chunk has 64 tokens, so responses of 4 are mostly padding.
    let [short, long] = ["G: 512, T: ..4", "G: 2, T: ..1024"];
    let hybrid = ModelShape { mixers: Some(mixers), ..dense };
    assert!(8 * ceiling(hybrid, short) < ceiling(hybrid, long));
    assert!(2 * ceiling(dense, short) > ceiling(dense, long));
}

#[test]
fn vocabulary_loss_counts_the_gathered_head_under_tensor_parallelism() {
    let graph = graph(
        r#"data d = jsonl("d.jsonl") { question: text }
        model policy = causal("m", optim: adamw(1e-6))
        step over d[B: 1], iterations: 1 {
          roll = generate(policy, question)[G: 2, T: ..8]
          train policy { minimize mean(sum(logp(policy, roll)[V] ^ 2, V)) }
        }"#,
    );
    let placement = Placement::symmetric(&graph, Layout::of(1, 2, 1));
    let shape = ModelShape { vocab: 250_000, ..shape(2, 2048) };
    let forecast = with_calls(&graph, shape, &cluster("2:h100-80g"), |calls| Forecast::new(calls, &placement));

    // The head in bf16, and its gradient in f32.
    assert!(forecast.peak().expect("a device").activations > 250_000 * 2048 * 6);
}

#[test]
fn moe_groups_stay_whole_only_with_a_balance_loss() {
    let activations = |balance: bool| {
        let config = serde_json::json!({
            "model_type": "qwen3_moe", "num_hidden_layers": 8, "output_router_logits": balance,
        });
        let shape = ModelShape::from_config(&config).expect("its defaults");
        sampling(shape, 8192, "g1").0.peak().expect("a device").activations as f64
    };
    let ratio = activations(true) / activations(false);
    assert!((6.0..8.0).contains(&ratio), "{ratio}");
}

#[test]
fn search_result_fits_and_is_no_slower_than_a_given_plan() {
    let graph = graph(PPO);
    for (devices, shape) in [("8:a100-80g", shape(32, 4096)), ("2x8:h100-80g", shape(40, 5120))] {
        let cluster = cluster(devices);
        let (given, best) = with_calls(&graph, shape, &cluster, |calls| {
            let layout: Layout = format!("t8p{}rc", cluster.nodes).parse().expect("a layout");
            let placement = Placement::symmetric(&graph, layout);
            let budget = SearchBudget { plans: 5_000, seed: 0 };
            let best = search(calls, std::slice::from_ref(&placement), &budget);
            (Forecast::new(calls, &placement), best.expect("it fits"))
        });

        let peak = best.best.peak().expect("devices").total();
        assert!(peak <= cluster.device.memory, "{peak}");
        assert!(best.best.seconds <= given.seconds);
        assert!(!best.runners_up.is_empty());
    }
}

#[test]
fn search_fails_if_no_plan_fits() {
    let graph = graph(GRPO);
    let large = shape(80, 8192);
    let least = search_within(&graph, large, &cluster("1:a100-80g"), 1_000).expect_err("it is too large");
    let peak = least.peak().expect("a device").total();
    assert!(peak > least.device_memory);
}

#[test]
fn search_is_deterministic_and_its_plan_text_round_trips() {
    let graph = graph(PPO);
    let cluster = cluster("2x4:h100-80g");
    let shape = shape(24, 2048);
    let search = || search_within(&graph, shape, &cluster, 20_000).expect("it fits");
    let best = search();
    assert_eq!(search(), best);

    let planned = compile_plan(
        &Request { name: "plan.rlhf", text: &best.best.place, overrides: &[], load: &|_| None },
        &graph,
        &Sources::default(),
    );
    let place = planned.place.expect("the text is a plan");
    assert_eq!(Placement::of(&graph, &place), Ok(best.placement));
}

/// One of the aligned meshes of eight devices, for every call.
fn any_plan() -> impl Strategy<Value = Vec<Mesh>> {
    let one = proptest::sample::select(meshes());
    proptest::collection::vec(one, 6)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]

    #[test]
    fn simulated_time_covers_the_critical_path_and_the_busiest_device(plan in any_plan(), is_stale: bool) {
        // An iteration that overlaps the next spans two periods at most.
        let is_critic_apart = plan[5].ranks().all(|rank| !plan[0].ranks().contains(&rank));
        let periods = if is_stale || is_critic_apart { 2.0 } else { 1.0 };
        let graph = if is_stale { late(PPO) } else { graph(PPO) };
        let cluster = cluster("8:h100-80g");
        with_calls(&graph, shape(16, 2048), &cluster, |calls| {
            let times = calls.times(2048, LogitsExchange::AllToAll);
            let tasks = calls.run(&plan, &times);
            let seconds = length(&tasks);

            for device in 0..8 {
                let busy: f64 = tasks
                    .iter()
                    .filter(|t| t.devices.contains(&device) || t.from.contains(&device))
                    .map(|t| t.end - t.start)
                    .sum();
                assert!(busy <= seconds * (1.0 + 1e-9));
            }

            let mut chains: Vec<f64> = vec![];
            for (i, call) in calls.all().iter().enumerate() {
                let before = call.needs.iter().map(|n| chains[*n]).fold(0.0, f64::max);
                chains.push(before + times.call(i, &plan[i]));
            }
            assert!(chains.iter().all(|chain| *chain <= periods * seconds * (1.0 + 1e-9)));
        });
    }

    #[test]
    fn simulated_time_never_grows_with_faster_devices(plan in any_plan(), factor in 1.0..4.0f64, which in 0..6usize) {
        let graph = graph(PPO);
        let before = cluster("2x4:h100-80g");
        let mut after = before.clone();
        let device = &mut after.device;
        match which {
            0 => device.flops *= factor,
            1 => device.bandwidth *= factor,
            2 => device.inside.bandwidth *= factor,
            3 => device.between.bandwidth *= factor,
            4 => device.host *= factor,
            _ => device.launch /= factor,
        }
        let seconds = |cluster: &Cluster| {
            with_calls(&graph, shape(16, 2048), cluster, |calls| {
                length(&calls.run(&plan, &calls.times(2048, LogitsExchange::AllToAll)))
            })
        };
        prop_assert!(seconds(&after) <= seconds(&before) * (1.0 + 1e-9));
    }

    #[test]
    fn peak_memory_never_grows_with_a_larger_mesh(at in 0..3usize, dimension in 0..3usize) {
        let graph = graph(PPO);
        let cluster = cluster("8:h100-80g");
        let layout = |size: usize| {
            let mut layout = Layout::default();
            match dimension {
                0 => (layout.dp, layout.zero) = (size, 3),
                1 => layout.tp = size,
                _ => layout.pp = size,
            }
            layout
        };
        let peak = |size: usize| {
            with_calls(&graph, shape(16, 2048), &cluster, |calls| {
                let plan = vec![Mesh { first: 0, layout: layout(size) }; 6];
                let ranges = calls.memory(&plan).ranges;
                ranges.iter().map(|s| s.memory.total()).max().unwrap_or(0)
            })
        };
        prop_assert!(peak(2 << at) <= peak(1 << at));
    }
}

#[test]
fn search_result_is_never_slower_with_more_memory() {
    let graph = graph(PPO);
    let mut cluster = cluster("4:a100-80g");
    let mut before = f64::INFINITY;
    for gigabytes in [60, 80, 120, 400] {
        cluster.device.memory = gigabytes * 1_000_000_000;
        let best = search_within(&graph, shape(32, 4096), &cluster, 60_000);
        let seconds = best.map_or(f64::INFINITY, |f| f.best.seconds);
        assert!(seconds <= before * (1.0 + TOLERANCE), "{gigabytes}: {seconds} after {before}");
        before = seconds;
    }
    assert!(before.is_finite());
}
