//! A sharded model matches the unsharded one in log-probabilities, gradients and updates. Ranks are threads.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Duration;

use rlhf_comm::World;
use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_plan::shape::ModelShape;
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::model::{AdamW, Config, Dtype, LivePass, Model, ModelPart};
use tch::{Device, Kind, Tensor};

/// One checkpoint for each way in which families differ under sharding.
const FAMILIES: [&str; 22] = [
    "llama-tied-gqa",
    "llama-untied-biases",
    "qwen3",
    "gemma2",
    "gemma3",
    "smollm3",
    "phi3",
    "gpt2",
    "gpt-neox",
    "mixtral",
    "qwen3-moe",
    "qwen3-5",
    "qwen3-5-moe",
    "glm4-moe",
    "olmo3",
    "granite4",
    "gpt-oss",
    "deepseek-v3",
    "glm4-moe-lite",
    "gemma4",
    "gemma4-unified",
    "qwen4-moe",
];

fn folder(name: &str) -> PathBuf {
    let tests = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests");
    tests.join("fixtures").join(name)
}

/// The results of a training step, which every layout must reproduce.
#[derive(Debug)]
struct Step {
    logp: Vec<f64>,
    entropy: Vec<f64>,
    norms: [f64; 2],
    after: Vec<f64>,
}

fn rows() -> TokenBatch {
    TokenBatch {
        prompts: vec![vec![5, 6, 7].into(), vec![8].into(), vec![9, 10].into()],
        group: 2,
        responses: vec![vec![1, 2, 3], vec![4], vec![], vec![11, 12], vec![13, 14, 15, 16], vec![17]],
        env_tokens: vec![],
        routing: vec![],
    }
}

/// Two updates of a loss over log-probabilities and entropies, and the log-probabilities after them.
fn step(model: &mut Model) -> Step {
    let groups = model.groups.clone();
    let numbers = |tensor: &Tensor| {
        // Context-parallel ranks have the same outputs.
        let summed = tensor.to_kind(Kind::Double) / groups.layout.cp as f64;
        groups.sum_over_rows(&summed);
        Vec::<f64>::try_from(&summed).expect("numbers")
    };

    let mut optimizer = AdamW::new(model, (0.9, 0.99), 1e-8, 0.01);
    let batch = rows();
    // Only the first data-parallel rank's rows count; the others take part with a weight of 0.
    let weight = match groups.batch.group_rank() {
        0 => 1.0,
        _ => 0.0,
    };

    let mut norms = [0.0; 2];
    let mut first_outputs = None;
    for norm in &mut norms {
        let live = LivePass::forward(model, &batch, 0.7, true);
        let logp = live.logp() * weight;
        let entropy = live.entropy().expect("asked for") * weight;
        first_outputs.get_or_insert((numbers(&logp), numbers(&entropy)));
        let grad = Tensor::linspace(-1.0, 1.0, logp.numel() as i64, (Kind::Double, logp.device()));
        model.last_backward(|model| live.backward(model, &(&grad * weight), Some(&(grad.square() * weight))));
        *norm = optimizer.step(model, 1e-3, Some(1.0));
    }

    let (logp, entropy) = first_outputs.expect("a step");
    let after = model.score(&batch, 1.0, false).logp * weight;
    Step { logp, entropy, norms, after: numbers(&after) }
}

/// Loads a model in this layout, one shard per rank, and returns each rank's result.
fn on_ranks<T: Send + 'static>(name: &'static str, dtype: Dtype, layout: Layout, work: fn(&mut Model) -> T) -> Vec<T> {
    let meet = meeting_point();
    let mesh = Mesh { first: 0, layout };
    let ranks = layout.ranks();
    let run = |rank: usize, meet: String| {
        move || {
            let world = Gloo::rendezvous(&Rendezvous { rank, ranks, meet: &meet, timeout: Duration::from_secs(60) });
            let world = world.expect("all ranks meet");
            assert_eq!(world.size(), ranks);
            let part = ModelPart::of(&world, &mesh, Device::Cpu).expect("groups").expect("a rank of the mesh");
            let mut model = Model::load_part(&folder(name), dtype, &part).expect("a model");
            work(&mut model)
        }
    };

    let threads: Vec<_> = (0..ranks).map(|rank| std::thread::spawn(run(rank, meet.clone()))).collect();
    threads.into_iter().map(|t| t.join().expect("a rank")).collect()
}

fn assert_close(a: &[f64], b: &[f64], label: &str) {
    assert_eq!(a.len(), b.len(), "{label}");
    for (a, b) in a.iter().zip(b) {
        assert!((a - b).abs() <= 1e-10 * (1.0 + b.abs()), "{label}: {a} {b}");
    }
}

#[test]
fn slow_sharded_training_matches_the_whole_model_in_every_family() {
    let plain = Layout::default();
    let layout_of = |dp, tp, pp| Layout { dp, tp, pp, ..plain };
    let layouts = [
        layout_of(1, 2, 1),
        Layout { sp: true, ..layout_of(1, 2, 1) },
        layout_of(1, 1, 2),
        layout_of(2, 1, 1),
        Layout { zero: 1, ..layout_of(2, 1, 1) },
        Layout { zero: 2, ..layout_of(2, 1, 1) },
        Layout { zero: 3, ..layout_of(2, 1, 1) },
        Layout { recompute: true, sp: true, zero: 3, ..layout_of(2, 2, 1) },
        Layout { zero: 2, ..layout_of(2, 1, 2) },
        Layout { cp: 3, ..layout_of(3, 1, 1) },
    ];

    let mut mismatches = HashMap::new();
    for name in FAMILIES {
        let mut model = Model::load(&folder(name), Dtype::F64).expect("a model");
        let whole = step(&mut model);
        // A QK norm over all heads cannot be sharded, nor the tokens of a gated DeltaNet layer, nor layers that share keys.
        for layout in layouts
            .into_iter()
            .filter(|layout| layout.tp == 1 || name != "olmo3")
            .filter(|layout| layout.cp == 1 || model.config.delta.is_none())
            .filter(|layout| layout.pp == 1 || model.config.shared_kv.is_none())
        {
            let outcome = std::panic::catch_unwind(|| {
                for (rank, sharded) in on_ranks(name, Dtype::F64, layout, step).iter().enumerate() {
                    assert_close(&sharded.logp, &whole.logp, &format!("logp on rank {rank}"));
                    assert_close(&sharded.entropy, &whole.entropy, &format!("entropy on rank {rank}"));
                    assert_close(&sharded.norms, &whole.norms, &format!("norms on rank {rank}"));
                    assert_close(&sharded.after, &whole.after, &format!("after on rank {rank}"));
                }
            });
            if let Err(panic) = outcome {
                let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
                mismatches.insert((name, format!("{layout:?}")), text);
            }
        }
    }

    assert!(mismatches.is_empty(), "{mismatches:#?}");
}

/// In [`step`], only the first replica has a gradient.
#[test]
fn replica_that_skips_a_backward_pass_still_gets_the_update() {
    let name = "llama-tied-gqa";
    let whole = step(&mut Model::load(&folder(name), Dtype::F64).expect("a model"));
    for layout in ["d2t2", "d2z1", "d2z2", "d2p2"] {
        for sharded in on_ranks(name, Dtype::F64, layout.parse().expect("a layout"), step) {
            assert_close(&sharded.norms, &whole.norms, layout);
            assert_close(&sharded.after, &whole.after, layout);
        }
    }
}

/// A backward pass would wait for the other rank, which has left.
#[test]
fn zero_gradient_takes_no_backward_pass_under_tensor_parallelism() {
    on_ranks("llama-tied-gqa", Dtype::F32, Layout { tp: 2, ..Layout::default() }, |model| {
        let live = LivePass::forward(model, &rows(), 1.0, false);
        if model.shard.tp.index == 0 {
            let zeros = live.logp().zeros_like();
            live.backward(model, &zeros, None);
            assert_eq!(model.gradient().expect("a gradient").count_nonzero(None).int64_value(&[]), 0);
        }
    });
}

/// Shared experts, biases, a dense first layer and gated DeltaNet, each with one and with two replicas of an expert.
#[test]
fn expert_parallel_training_matches_the_whole_model() {
    for (name, layouts) in [
        ("mixtral", ["d2e2", "d4e2z3"]),
        ("gpt-oss", ["d2t2e4z3sprc", "d4e2z1"]),
        ("deepseek-v3", ["d2p2e2z2", "d4e2"]),
        ("qwen3-5-moe", ["d2t2e4z1", "d4e2z2"]),
    ] {
        let whole = step(&mut Model::load(&folder(name), Dtype::F64).expect("a model"));
        for layout in layouts {
            let label = format!("{name} {layout}");
            for sharded in on_ranks(name, Dtype::F64, layout.parse().expect("a layout"), step) {
                assert_close(&sharded.logp, &whole.logp, &label);
                assert_close(&sharded.norms, &whole.norms, &label);
                assert_close(&sharded.after, &whole.after, &label);
            }
        }
    }
}

#[test]
fn shard_size_matches_the_planner() {
    let config = Config::load(&folder("glm4-moe")).expect("a configuration");
    let layout: Layout = "d4e4".parse().expect("a layout");
    let shape = ModelShape::of(&config).expect("a shape");
    let [others, experts] = shape.rank_parameters(&layout);
    for held in on_ranks("glm4-moe", Dtype::F32, layout, |model| model.flat().numel()) {
        assert_eq!(held as u64, others + experts);
    }
}

/// Outputs and gradient norms of passes with 1, 2 and 50 packed tokens, so that some ranks have no token or predict none.
fn short_and_long_passes(model: &mut Model) -> Vec<f64> {
    let mut optimizer = AdamW::new(model, (0.9, 0.99), 1e-8, 0.0);
    let mut outputs = vec![];
    for (prompt, responses) in [(1, [1, 0]), (2, [1, 1]), (9, [30, 13])] {
        let rows = TokenBatch {
            group: 2,
            responses: responses.map(|len| (0..len).map(|i| i + len % 7).collect()).into(),
            ..TokenBatch::unanswered(vec![(1..=prompt).collect()])
        };

        let live = LivePass::forward(model, &rows, 1.0, false);
        let logp = live.logp();
        let states = live.states(model).expect("the last stage");
        for output in [&logp, &states] {
            outputs.extend(Vec::<f64>::try_from(output.view(-1)).expect("numbers"));
        }
        live.with_state_gradient(Some(states.sin())).backward(model, &logp.cos(), None);
        outputs.push(optimizer.step(model, 1e-3, None));
    }
    outputs
}

/// In f32 a CPU has a kernel for attention, and in f64 libtorch's operators.
#[test]
fn context_parallel_training_matches_one_rank_at_any_length() {
    for (name, layout, dtype, tolerance) in [
        ("gemma2", "d4c4", Dtype::F32, 1e-3),
        ("gpt-oss", "d3c3z3rc", Dtype::F32, 1e-3),
        ("deepseek-v3", "d2t2e4c2z2sprc", Dtype::F64, 1e-9),
    ] {
        let mut model = Model::load(&folder(name), dtype).expect("a model");
        let whole = short_and_long_passes(&mut model);
        let layout = layout.parse().expect("a layout");
        for sharded in on_ranks(name, dtype, layout, short_and_long_passes) {
            assert_eq!(sharded.len(), whole.len());
            for (a, b) in sharded.iter().zip(&whole) {
                assert!((a - b).abs() <= tolerance * (1.0 + b.abs()), "{name}: {a} {b}");
            }
        }
    }
}

/// Under ZeRO each replica keeps the master weights of its shard; together they cover the model.
#[test]
fn master_weights_have_the_layout_of_the_model_at_every_zero_stage() {
    let dense = ["d1", "d2", "d2z1", "d3z1", "d2z2", "d3z2", "d2z3", "d3z3"];
    let dense = dense.map(|layout| ("llama-tied-gqa", layout));
    let moe = ["d4e2z1", "d2e2z3"].map(|layout| ("mixtral", layout));
    for (name, layout) in dense.into_iter().chain(moe) {
        let layout = layout.parse().expect("a layout");
        on_ranks(name, Dtype::Bf16, layout, |model| {
            let mut optimizer = AdamW::new(model, (0.9, 0.99), 1e-8, 0.5);
            let live = LivePass::forward(model, &rows(), 1.0, false);
            let grad = live.logp().ones_like();
            live.backward(model, &grad, None);
            optimizer.step(model, 1e-3, None);
            let exact = model.all_gather_master(optimizer.master().expect("bf16 has exact weights beside it"));
            assert_eq!(exact.to_kind(Kind::BFloat16), *model.flat());
            assert_ne!(exact, model.flat().to_kind(Kind::Float));
        });
    }
}
