//! Models on a GPU match the CPU. The GPU is the stand-in of `tests/gpu`, so this runs anywhere.
#![cfg(target_os = "linux")]

mod gpu_prefill;
mod sharded_decoding;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rlhf_comm::World;
use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
use rlhf_comm::nccl::Nccl;
use rlhf_comm::recorded::{Call, Recorded};
use rlhf_kernels::{FastPath, cuda};
use rlhf_plan::job;
use rlhf_plan::layout::{Layout, Mesh, Offload};
use rlhf_runtime::batch::TokenBatch;
use rlhf_runtime::device::first;
use rlhf_runtime::generate::{
    CacheSize, Generated, GenerationRequest, MAX_ROWS, SampleKey, Sampling, TokenizerInfo, generate, slow_path,
};
use rlhf_runtime::model::{
    AdamW, BaseFormat, Dtype, HeadKind, LivePass, LoraConfig, Model, ModelPart, MomentFormat, RoutingDetail,
    WeightFiles, WeightInit,
};
use tch::{Device, Kind, Tensor};

type Outcome = Result<(), Box<dyn std::error::Error>>;

const GPU: Device = Device::Cuda(0);

fn has_gpu() -> bool {
    has_gpus("1")
}

fn has_gpus(count: &str) -> bool {
    has_gpus_with(&[("RLHF_GPU_COUNT", count)])
}

/// Whether this process has the GPUs. If not, the test has passed in a child process that has them and these variables.
fn has_gpus_with(settings: &[(&str, &str)]) -> bool {
    if !rlhf_test_support::gpu::is_loaded(settings) {
        return false;
    }
    assert_eq!(first(job::DeviceType::Cuda).expect("the stand-in shows a GPU"), GPU);
    true
}

/// One checkpoint for each way in which decoders differ.
const MODELS: [&str; 21] = [
    "llama-untied-biases",
    "qwen2",
    "qwen3",
    "mistral-window",
    "gemma2",
    "gemma3",
    "smollm3",
    "phi3",
    "gpt2",
    "gpt-neox",
    "qwen3-5",
    "glm4-moe",
    "olmo2",
    "granite",
    "mixtral",
    "gpt-oss",
    "deepseek-v3",
    "glm4-moe-lite",
    "gemma4",
    "gemma4-unified",
    "qwen4-exp",
];

/// A model of the fixture's shape with random weights and a head size that GPU kernels support.
fn model(name: &str, dtype: Dtype, device: Device) -> Result<Model, Box<dyn std::error::Error>> {
    model_with(name, dtype, on(device), &[])
}

fn on(device: Device) -> ModelPart {
    ModelPart { device, ..ModelPart::whole() }
}

/// A shard of a [`model`], with some configuration fields changed.
fn model_with(
    name: &str,
    dtype: Dtype,
    part: ModelPart,
    changes: &[(&str, u32)],
) -> Result<Model, Box<dyn std::error::Error>> {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests");
    let text = fs::read_to_string(tests.join("fixtures").join(name).join("config.json"))?;
    let mut config: serde_json::Value = serde_json::from_str(&text)?;
    if config["head_dim"].is_number() || config["num_key_value_heads"].is_number() {
        config["head_dim"] = 8.into();
    }
    if let Some(layers) = config.get_mut("per_layer_config").and_then(|layers| layers.as_object_mut()) {
        layers.values_mut().for_each(|layer| layer["head_dim"] = 16.into());
    }
    config["initializer_range"] = 0.4.into();
    for (key, value) in changes {
        config[*key] = (*value).into();
    }

    let dir = tempfile::tempdir()?;
    fs::write(dir.path().join("config.json"), config.to_string())?;
    let init = WeightInit { seed: 5, model: name };
    Ok(Model::draw_part(dir.path(), HeadKind::Language, dtype, &init, &part)?)
}

fn ids(seed: u32, len: u32) -> Vec<u32> {
    (0..len).map(|i| (seed * 31 + i * i * 7 + i) % 48).collect()
}

/// Prompts with responses of all lengths, including 0 and 1.
fn rows() -> TokenBatch {
    TokenBatch {
        prompts: vec![ids(1, 9).into(), ids(2, 3).into()],
        group: 3,
        responses: vec![ids(3, 12), ids(4, 2), ids(5, 1), ids(6, 7), vec![], ids(7, 5)],
        env_tokens: vec![],
        routing: vec![],
    }
}

/// The largest difference relative to the largest number.
fn relative_error(a: &Tensor, b: &Tensor) -> f64 {
    let max_magnitude = |tensor: &Tensor| tensor.abs().max().double_value(&[]);
    let on_host = |tensor: &Tensor| tensor.to_device(Device::Cpu).to_kind(Kind::Double);
    max_magnitude(&(on_host(a) - on_host(b))) / max_magnitude(&on_host(b)).max(1e-30)
}

/// Each rank's communication calls in a training step, on CPUs or on GPUs.
fn calls(layout: Layout, on: job::DeviceType) -> Vec<Vec<Call>> {
    // In f64: with the GPU's fused LM head, vocabulary-parallel ranks need fewer all-reduces.
    let steps = step_on_ranks("qwen2", Dtype::F64, layout, on, &rows());
    steps.into_iter().map(|(_, calls)| calls).collect()
}

/// Each rank's [`step`] with its communication calls.
fn step_on_ranks(
    name: &str,
    dtype: Dtype,
    layout: Layout,
    device_type: job::DeviceType,
    rows: &TokenBatch,
) -> Vec<([Tensor; 3], Vec<Call>)> {
    let meet = &meeting_point();
    let ranks = layout.ranks();
    let run = |rank: usize| -> Result<_, Box<dyn std::error::Error>> {
        let gloo = Gloo::rendezvous(&Rendezvous { rank, ranks, meet, timeout: Duration::from_secs(120) })?;
        let (world, device): (Arc<dyn World>, _) = match device_type {
            job::DeviceType::Cpu => (Arc::new(gloo), Device::Cpu),
            job::DeviceType::Cuda => (Arc::new(Nccl::new(gloo, rank)?), Device::Cuda(rank)),
        };
        let world = Recorded::new(world);
        let part = ModelPart::of(&world, &Mesh { first: 0, layout }, device)?;
        let part = part.ok_or("a rank of the mesh")?;
        let mut model = model_with(name, dtype, part, &[])?;
        Ok((step(&mut model, rows)?, world.calls()))
    };

    let run = |rank| run(rank).map_err(|e| e.to_string());
    thread::scope(|scope| {
        let started: Vec<_> = (0..ranks).map(|rank| scope.spawn(move || run(rank))).collect();
        let ended = started.into_iter().map(|rank| rank.join().expect("no panic"));
        ended.map(|calls| calls.unwrap_or_else(|message| panic!("{message}"))).collect()
    })
}

#[test]
fn gpus_issue_the_same_collectives_as_cpus() -> Outcome {
    if !has_gpus("2") {
        return Ok(());
    }
    for layout in ["t2", "t2sp", "p2", "d2", "d2z3"] {
        let layout: Layout = layout.parse()?;
        let [mut on_gpus, mut on_cpus] = [job::DeviceType::Cuda, job::DeviceType::Cpu].map(|on| calls(layout, on));
        assert!(on_gpus.iter().all(|calls| !calls.is_empty()), "{layout}");

        // GPUs gather a block's input ahead of its use, so only the calls of each kind keep their order.
        if layout.sp {
            on_gpus.iter_mut().chain(&mut on_cpus).for_each(|calls| calls.sort_by_key(|call| call.kind));
        }
        assert_eq!(on_gpus, on_cpus, "{layout}");
    }
    Ok(())
}

/// Scores of the rows, the gradient of their weighted sum and the weights after a step.
fn step(model: &mut Model, rows: &TokenBatch) -> Result<[Tensor; 3], Box<dyn std::error::Error>> {
    let weight = Tensor::arange(rows.tokens() as i64, (Kind::Float, Device::Cpu)).sin();
    let live = LivePass::forward(model, rows, 0.7, true);
    let logp = live.logp();
    assert_eq!(logp.device(), Device::Cpu);
    live.backward(model, &weight, Some(&(&weight * 0.3)));
    let gradient = model.gradient().ok_or("there is a gradient")?.copy();
    assert_eq!(gradient.device(), model.device());

    let mut adamw = AdamW::new(model, (0.9, 0.95), 1e-4, 0.1);
    adamw.step(model, 1e-3, Some(1.0));
    Ok([logp, gradient, model.flat().copy()])
}

#[test]
fn gpu_scores_gradients_and_steps_match_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    for name in MODELS {
        let on_gpu = step(&mut model(name, Dtype::F32, GPU)?, &rows())?;
        let on_cpu = step(&mut model(name, Dtype::F32, Device::Cpu)?, &rows())?;
        for (quantity, (a, b)) in ["scores", "gradient", "weights"].iter().zip(on_gpu.iter().zip(&on_cpu)) {
            let error = relative_error(a, b);
            assert!(error < 1e-4, "{name}: {quantity} {error}");
        }
    }
    Ok(())
}

#[test]
fn ragged_attention_in_bf16_matches_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    for name in ["qwen2", "mistral-window", "llama-untied-biases"] {
        let [logp, gradient, _] = step(&mut model(name, Dtype::Bf16, GPU)?, &rows())?;
        let [cpu_logp, cpu_gradient, _] = step(&mut model(name, Dtype::Bf16, Device::Cpu)?, &rows())?;
        let error = relative_error(&logp, &cpu_logp);
        assert!(error < 0.02, "{name}: scores {error}");
        let error = relative_error(&gradient, &cpu_gradient);
        assert!(error < 0.05, "{name}: gradient {error}");
    }
    Ok(())
}

#[test]
fn attention_over_nested_prefixes_in_bf16_matches_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    // The prompts share a prefix, and so do some responses.
    let extended = |first: Vec<u32>, seed, len| [first, ids(seed, len)].concat();
    let nested = TokenBatch {
        prompts: [2, 3].map(|seed| extended(ids(1, 2), seed, 9).into()).into(),
        group: 4,
        responses: (0..8).map(|i| extended(ids(i / 2, i % 3), i + 9, 3)).collect(),
        env_tokens: vec![],
        routing: vec![],
    };
    let single = rows().select_part(0..1);

    for (name, window, rows) in [
        ("qwen3", 0, &nested),
        ("qwen3", 0, &single),
        // The window hides nothing from the shorter responses.
        ("mistral-window", 14, &nested),
    ] {
        let changes = &[("sliding_window", window)][..usize::from(window > 0)];
        let on = |device| step(&mut model_with(name, Dtype::Bf16, on(device), changes)?, rows);
        let ([logp, gradient, _], [cpu_logp, cpu_gradient, _]) = (on(GPU)?, on(Device::Cpu)?);
        let error = [relative_error(&logp, &cpu_logp), relative_error(&gradient, &cpu_gradient)];
        assert!(error[0] < 0.02 && error[1] < 0.05, "{name}: {error:?}");
    }
    Ok(())
}

#[test]
fn context_parallel_flash_attention_matches_one_gpu() -> Outcome {
    if !has_gpus("3") {
        return Ok(());
    }

    for (name, layout) in
        [("qwen3", "d3c3"), ("mistral-window", "d2c2rc"), ("gpt-oss", "d2c2"), ("deepseek-v3", "d2c2")]
    {
        let [logp, gradient, _] = step(&mut model(name, Dtype::Bf16, GPU)?, &rows())?;
        let ranks = step_on_ranks(name, Dtype::Bf16, layout.parse()?, job::DeviceType::Cuda, &rows());

        let mut sum = gradient.zeros_like().to_device(Device::Cpu);
        for ([rank_logp, rank_gradient, _], _) in &ranks {
            assert!(relative_error(rank_logp, &logp) < 0.02, "{name}");
            sum += rank_gradient.to_device(Device::Cpu);
        }
        let error = relative_error(&sum, &gradient);
        assert!(error < 0.05, "{name}: gradient {error}");
    }
    Ok(())
}

#[test]
fn offloaded_optimizer_matches_the_optimizer_on_the_gpu() -> Outcome {
    if !has_gpus_with(&[("RLHF_TEST_SIZES", "small")]) {
        return Ok(());
    }
    first(job::DeviceType::Cuda)?;

    let trained = |dtype, moments, offload| -> Result<_, Box<dyn std::error::Error>> {
        let mut part = on(GPU);
        part.groups.layout.offload = offload;
        let mut model = model_with("qwen2", dtype, part, &[])?;
        let mut adamw = AdamW::with_moments(&model, (0.9, 0.95), 1e-4, 0.1, moments);

        // Each row has one term of the embedding's gradient, so that no sum depends on its order.
        let rows = TokenBatch { responses: vec![vec![3, 4, 5]], ..TokenBatch::unanswered(vec![[1, 2].into()]) };
        for _ in 0..3 {
            let live = LivePass::forward(&model, &rows, 1.0, false);
            let d_logp = live.logp().cos();
            live.backward(&mut model, &d_logp, None);
            adamw.step(&mut model, 1e-2, Some(1.0));
        }

        let mut state = Vec::from(adamw.moments());
        state.extend(adamw.master().map(Tensor::shallow_clone));
        assert!(offload.is_none() || state.iter().all(|tensor| tensor.device() == Device::Cpu));
        state.push(model.flat().shallow_clone());
        Ok(Vec::from_iter(state.iter().map(|tensor| tensor.to_device(Device::Cpu))))
    };

    for (dtype, moments) in
        [(Dtype::Bf16, MomentFormat::Full), (Dtype::Bf16, MomentFormat::Bytes), (Dtype::F32, MomentFormat::Full)]
    {
        let offloaded = trained(dtype, moments, Some(Offload::Optimizer))?;
        assert!(offloaded[0].numel() > 4 * 1001, "buckets reuse their memory");
        assert!(offloaded == trained(dtype, moments, None)?, "{dtype:?} {moments:?}");
    }
    Ok(())
}

#[test]
fn slow_chunked_vocabulary_scoring_matches_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    // With 300 tokens, a vocabulary chunk is 56064 wide; every second response falls in the other chunk.
    let response = |i: u32| ids(i, 5).iter().map(|id| id + i % 2 * 57_000).collect();
    let rows = TokenBatch { group: 30, responses: (0..60).map(response).collect(), ..rows() };
    let on = |device| {
        let size = [("vocab_size", 60_000)];
        step(&mut model_with("qwen2", Dtype::F32, on(device), &size)?, &rows)
    };

    let ([logp, gradient, _], [cpu_logp, cpu_gradient, _]) = (on(GPU)?, on(Device::Cpu)?);
    let error = [relative_error(&logp, &cpu_logp), relative_error(&gradient, &cpu_gradient)];
    assert!(error.iter().all(|error| *error < 1e-4), "{error:?}");
    Ok(())
}

/// Padding ids, which no token has.
const PADDING_IDS: [u32; 4] = [1, 9, 10, 30];

/// Responses of uneven lengths to two prompts.
fn sample(model: &Model, sampling: &Sampling) -> Result<Generated, rlhf_runtime::fault::Fault> {
    let prompts: Vec<Arc<[u32]>> = [5, 1].map(|len| ids(len, len).into()).to_vec();
    let request = GenerationRequest {
        first_samples: &[],
        slices: &[],
        prompts: &prompts,
        rows: &[4, 9],
        group: 2,
        sampling,
        key: SampleKey { seed: 11, call: 5, iteration: 2 },
        max_rows: MAX_ROWS,
        cache: CacheSize::UNLIMITED,
        routing: Some(RoutingDetail::Experts),
    };
    let tokenizer = TokenizerInfo {
        eos: &[2, 7],
        padding_ids: &PADDING_IDS,
        decode: &|ids| ids.iter().map(|n| char::from(b'a' + (n % 26) as u8)).collect(),
    };
    generate(model, tokenizer, &request, &mut |_| true)
}

/// The responses of [`sample`] with their prompts and their routing.
fn sampled_rows(sampled: &Generated) -> TokenBatch {
    TokenBatch {
        prompts: [5, 1].map(|len| ids(len, len).into()).to_vec(),
        group: 2,
        responses: sampled.responses.clone(),
        env_tokens: vec![],
        routing: sampled.routing.iter().map(|records| records[..].into()).collect(),
    }
}

#[test]
fn recorded_routing_matches_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    // Two rounds of steps, within which some responses end.
    let sampling = Sampling { max_tokens: 12, ..Sampling::default() };
    let expected = sample(&model("mixtral", Dtype::F32, Device::Cpu)?, &sampling)?.routing;
    assert_eq!(expected.len(), 4);
    assert_eq!(sample(&model("mixtral", Dtype::F32, GPU)?, &sampling)?.routing, expected);
    Ok(())
}

#[test]
fn decoding_names_the_reason_for_a_fallback() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let reason = |name, device, dim| {
        let model = model_with(name, Dtype::F32, on(device), &[("head_dim", dim)]);
        model.map(|model| slow_path(&model).unwrap_or("fast"))
    };
    assert_eq!([reason("qwen3", GPU, 8)?, reason("gpt-oss", Device::Cpu, 8)?], ["fast"; 2]);
    assert!(reason("qwen3", GPU, 584)?.contains("no KV cache"));
    assert!(reason("gpt-oss", GPU, 8)?.contains("no CUDA graph"));
    Ok(())
}

/// An MoE in bf16; with `lora`, on an NF4 base with adapters whose B is not zero.
fn moe(name: &str, lora: Option<usize>) -> Result<Model, Box<dyn std::error::Error>> {
    let base = lora.map_or(BaseFormat::Full, |_| BaseFormat::Nf4);
    let mut model = model_with(name, Dtype::Bf16, ModelPart { base, ..on(GPU) }, &[])?;
    if let Some(rank) = lora {
        let lora = LoraConfig { rank, alpha: 8.0, targets: vec![], tokens: vec![] };
        let draws = WeightInit { seed: 6, model: name };
        model.adapt(&model.config.clone(), &lora, &draws)?;
        let weight = Tensor::ones([rows().tokens() as i64], (Kind::Float, Device::Cpu));
        LivePass::forward(&model, &rows(), 1.0, false).backward(&mut model, &weight, None);
        AdamW::new(&model, (0.9, 0.95), 1.0, 0.0).step(&mut model, 0.1, None);
    }
    Ok(model)
}

#[test]
fn slow_moe_kernels_match_the_loop_over_experts() -> Outcome {
    if !has_gpus("2") {
        return Ok(());
    }

    let cases = [("gpt-oss", None), ("glm4-moe", None), ("qwen3-moe", Some(4))];
    let steps = || -> Result<Vec<[Tensor; 3]>, Box<dyn std::error::Error>> {
        let mut results = vec![];
        for (name, lora) in cases {
            results.push(step(&mut moe(name, lora)?, &rows())?);
        }
        for layout in ["t2", "t2e2"] {
            let ranks = step_on_ranks("gpt-oss", Dtype::Bf16, layout.parse()?, job::DeviceType::Cuda, &rows());
            results.extend(ranks.into_iter().map(|(numbers, _)| numbers));
        }
        Ok(results)
    };

    let grouped = steps()?;
    let again = step(&mut moe(cases[0].0, None)?, &rows())?;
    assert!(again.iter().zip(&grouped[0]).all(|(a, b)| a.equal(b)));

    FastPath::GroupedGemm.disable();
    for (case, (ours, looped)) in grouped.iter().zip(steps()?).enumerate() {
        let error = [0, 1].map(|i| relative_error(&ours[i], &looped[i]));
        println!("{case} {error:?}");
        assert!(error[0] < 0.02 && error[1] < 0.05, "case {case}: {error:?}");
    }
    Ok(())
}

#[test]
fn stacked_experts_are_saved_from_the_gpu_and_the_host_together() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let model = model("gpt-oss", Dtype::F32, Device::Cpu)?;
    let mixed = tempfile::tempdir()?;
    let plain = tempfile::tempdir()?;
    WeightFiles::new(&model.config, Dtype::F32, 1)?.write(0, Some(mixed.path()), &|parameter| {
        let is_on_gpu = parameter.name.contains("experts.0.");
        let device = if is_on_gpu { GPU } else { Device::Cpu };
        Ok(parameter.slot.view(model.flat()).to_device(device))
    })?;
    model.save(plain.path())?;

    let read = |dir: &Path| fs::read(dir.join("model.safetensors"));
    assert!(read(mixed.path())? == read(plain.path())?);
    Ok(())
}

/// The last batch has one token, so that some ranks send no rows and others receive none.
#[test]
fn slow_moe_kernels_match_the_loop_under_expert_parallelism() -> Outcome {
    if !has_gpus("4") {
        return Ok(());
    }

    let one_token = TokenBatch { responses: vec![ids(3, 1)], ..TokenBatch::unanswered(vec![ids(1, 1).into()]) };
    let cases = [("d2e2", rows()), ("d2t2e4", one_token)];
    let steps = || -> Result<Vec<_>, String> {
        let mut results = vec![];
        for (layout, rows) in &cases {
            let on = job::DeviceType::Cuda;
            results.extend(step_on_ranks("gpt-oss", Dtype::Bf16, layout.parse()?, on, rows));
        }
        Ok(results)
    };

    let grouped = steps()?;
    FastPath::GroupedGemm.disable();
    for (rank, ((ours, _), (looped, _))) in grouped.iter().zip(steps()?).enumerate() {
        let error = [0, 1].map(|i| relative_error(&ours[i], &looped[i]));
        assert!(error[0] < 0.02 && error[1] < 0.05, "{rank}: {error:?}");
    }
    Ok(())
}

#[test]
fn slow_moe_decoding_in_a_cuda_graph_matches_scoring() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let captured = || cuda::gpu(0).map(|gpu| gpu.captured_graphs());
    let sampling = Sampling { max_tokens: 5, ignore_eos: true, ..Sampling::default() };
    for (name, lora) in [("gpt-oss", None), ("deepseek-v3", None), ("glm4-moe-lite", Some(4)), ("qwen3-moe", Some(4))] {
        let model = moe(name, lora)?;
        let before = captured()?;
        assert_eq!(slow_path(&model), None, "{name}");
        let sampled = sample(&model, &sampling)?;
        assert_eq!(captured()? - before, 1, "{name}");

        let scored = model.score(&sampled_rows(&sampled), 1.0, false).logp;
        let error = relative_error(&Tensor::from_slice(&sampled.logp), &scored);
        println!("{name} {error}");
        assert!(error < 0.05, "{name}: {error}");
    }
    Ok(())
}

#[test]
fn f32_residual_reduces_the_error_of_decoding_scoring_and_gradients() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let sampling = Sampling { temperature: 0.7, max_tokens: 4, ignore_eos: true, ..Sampling::default() };
    for device in [Device::Cpu, GPU] {
        let errors = |f32_residual| -> Result<[f64; 3], Box<dyn std::error::Error>> {
            let mut model = model_with("gpt2", Dtype::Bf16, ModelPart { f32_residual, ..on(device) }, &[])?;
            // LayerNorm removes a common offset, but beside it a bf16 residual has few bits left for the blocks' outputs.
            for parameter in model.layout().parameters.iter().filter(|p| p.name.contains(".0.attn.c_proj")) {
                let _ =
                    parameter.slot.view(model.flat()).fill_(if parameter.name.ends_with("bias") { 512.0 } else { 0.0 });
            }
            let mut exact = model.snapshot_in(Dtype::F32);
            exact.place(Device::Cpu, true);

            let sampled = sample(&model, &sampling)?;
            let [logp, gradient, _] = step(&mut model, &sampled_rows(&sampled))?;
            let [exact_logp, exact_gradient, _] = step(&mut exact, &sampled_rows(&sampled))?;
            let decoded = Tensor::from_slice(&sampled.logp);
            Ok([
                relative_error(&decoded, &exact_logp),
                relative_error(&logp, &exact_logp),
                relative_error(&gradient, &exact_gradient),
            ])
        };

        let [wide, narrow] = [errors(true)?, errors(false)?];
        assert!(wide.iter().all(|error| *error < 0.03) && narrow[1] > 3.0 * wide[1], "{device:?}: {wide:?} {narrow:?}");
    }
    Ok(())
}

#[test]
fn attention_sink_gradients_under_flash_attention_match_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    // With all experts selected, rounding cannot change the routing.
    let gradient = |device| -> Result<Tensor, Box<dyn std::error::Error>> {
        let mut model = model_with("gpt-oss", Dtype::Bf16, on(device), &[("num_experts_per_tok", 4)])?;
        let [_, flat_gradient, _] = step(&mut model, &rows())?;
        let of_attention = model.layout().parameters.iter().filter(|parameter| parameter.name.contains("self_attn"));
        Ok(Tensor::cat(
            &of_attention.map(|parameter| parameter.slot.view(&flat_gradient).view(-1)).collect::<Vec<_>>(),
            0,
        ))
    };

    let error = relative_error(&gradient(GPU)?, &gradient(Device::Cpu)?);
    assert!(error < 0.05, "{error}");
    Ok(())
}

#[test]
fn slow_sampled_responses_match_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let base = Sampling { max_tokens: 20, ..Sampling::default() };
    let settings = [
        Sampling { temperature: 0.0, ignore_eos: true, ..base.clone() },
        Sampling { min_tokens: 6, ..base.clone() },
        Sampling { top_k: Some(20), top_p: Some(0.9), stop: vec!["ab".into()], ..base.clone() },
        Sampling { max_tokens: 1, ..base },
    ];

    for name in MODELS {
        let gpu = model(name, Dtype::F32, GPU)?;
        let cpu = model(name, Dtype::F32, Device::Cpu)?;
        for sampling in &settings {
            let on_gpu = sample(&gpu, sampling)?;
            let on_cpu = sample(&cpu, sampling)?;
            assert_eq!(on_gpu.responses, on_cpu.responses, "{name}: {sampling:?}");
            let mut tokens = on_gpu.responses.iter().flatten();
            assert!(!tokens.any(|token| PADDING_IDS.contains(token)), "{name}");
            assert_eq!(on_gpu.finished, on_cpu.finished, "{name}: {sampling:?}");

            let pairs = on_gpu.logp.iter().zip(&on_cpu.logp);
            let error = pairs.map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
            assert!(error < 1e-4, "{name}: {error}");
        }
    }
    Ok(())
}

#[test]
fn tensor_core_decoding_matches_the_log_probabilities_of_the_cpu() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let sampling = Sampling { max_tokens: 20, temperature: 0.0, ignore_eos: true, ..Sampling::default() };
    let decode = |name, device| -> Result<Generated, Box<dyn std::error::Error>> {
        let model = model_with(name, Dtype::Bf16, on(device), &[("head_dim", 16)])?;
        Ok(sample(&model, &sampling)?)
    };

    let names = ["qwen3", "mistral-window"];
    let fast = names.map(|name| decode(name, GPU));
    rlhf_kernels::FastPath::TensorCoreAttention.disable();

    for (name, fast) in names.into_iter().zip(fast) {
        let fast = fast?;
        let plain = decode(name, GPU)?;
        let cpu = decode(name, Device::Cpu)?;
        // Tensor cores round the softmax's weights.
        assert_ne!(fast.logp, plain.logp, "{name}");
        for ours in [fast, plain] {
            // Rounding may change a token, and so all that follow it.
            let mut errors = vec![];
            for (i, (response, expected)) in ours.responses.iter().zip(&cpu.responses).enumerate() {
                let common_len = response.iter().zip(expected).take_while(|(a, b)| a == b).count();
                let tokens = (i * sampling.max_tokens..).take(common_len);
                errors.extend(tokens.map(|at| (ours.logp[at] - cpu.logp[at]).abs()));
            }
            let mean = errors.iter().sum::<f32>() / errors.len() as f32;
            assert!(errors.len() >= 20 && mean < 0.05, "{name}: {errors:?}");
        }
    }
    Ok(())
}

#[test]
fn slow_fused_gated_delta_is_about_as_accurate_as_unfused() -> Outcome {
    // With small sizes the pass recomputes its activations.
    if !has_gpus_with(&[("RLHF_TEST_SIZES", "small")]) {
        return Ok(());
    }
    assert_eq!(first(job::DeviceType::Cuda)?, GPU);

    let step = |dtype, device| step(&mut model("qwen3-5", dtype, device)?, &rows());
    // The reference is in f32: in bf16 the CPU would share its roundings with the unfused method.
    let cpu = step(Dtype::F32, Device::Cpu)?;
    let fused = step(Dtype::Bf16, GPU)?;
    FastPath::ChunkedDelta.disable();
    let unfused = step(Dtype::Bf16, GPU)?;

    for (i, quantity) in ["scores", "gradient"].into_iter().enumerate() {
        let [fused_error, unfused_error] = [&fused, &unfused].map(|numbers| relative_error(&numbers[i], &cpu[i]));
        assert!(fused_error < 3.0 * unfused_error, "{quantity}: {fused_error} against {unfused_error}");
    }
    assert!(!fused[1].equal(&unfused[1]), "the kernels round differently");
    Ok(())
}

#[test]
fn slow_cuda_graphs_are_reused_across_iterations() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let captured = || cuda::gpu(0).map(|gpu| gpu.captured_graphs());
    // One has sliding windows in some layers, one learned positions.
    for (name, positions, max_graphs, final_tokens) in [
        // The last responses go on for more than a round.
        ("qwen2", "max_position_embeddings", 3, 260),
        // A prompt may be beyond the window or not.
        ("gemma2", "max_position_embeddings", 6, 8),
        ("gpt2", "n_positions", 3, 8),
    ] {
        let before = captured()?;
        let long = |device| model_with(name, Dtype::F32, on(device), &[(positions, 512)]);
        let mut gpu = long(GPU)?;
        let cpu = long(Device::Cpu)?;

        let mut earlier = vec![];
        for iteration in 0..4 {
            let sampling = Sampling {
                max_tokens: 20,
                // Some end early, and one evaluation is greedy.
                temperature: if iteration == 2 { 0.0 } else { 1.0 },
                ignore_eos: iteration == 0,
                ..Sampling::default()
            };
            let on_gpu = sample(&gpu, &sampling)?;
            let on_cpu = sample(&cpu, &sampling)?;
            assert_eq!(on_gpu.responses, on_cpu.responses, "{name}: {iteration}");
            assert!(!earlier.contains(&on_gpu.responses), "{name}: {iteration}");
            earlier.push(on_gpu.responses);
            let _numbers = step(&mut gpu, &rows())?;
            cpu.flat().shallow_clone().copy_(gpu.flat());
        }

        // One CUDA graph each for four, two and one responses.
        let graphs = captured()? - before;
        assert!((1..=max_graphs).contains(&graphs), "{name}: {graphs}");

        // Weights at new addresses invalidate the captured graphs.
        gpu.place(Device::Cpu, true);
        gpu.place(GPU, true);
        let long = Sampling { max_tokens: final_tokens, ignore_eos: true, ..Sampling::default() };
        let on_gpu = sample(&gpu, &long)?;
        let on_cpu = sample(&cpu, &long)?;
        assert_eq!(on_gpu.responses, on_cpu.responses, "{name}");
        assert!(captured()? - before > graphs, "{name}");
    }
    Ok(())
}

#[test]
fn offload_and_reload_preserve_the_weights() -> Outcome {
    if !has_gpu() {
        return Ok(());
    }

    let mut model = model("qwen2", Dtype::F32, GPU)?;
    let before = model.score(&rows(), 1.0, false).logp;
    model.place(Device::Cpu, true);
    assert!(model.score(&rows(), 1.0, false).logp.allclose(&before, 1e-5, 1e-5, false));
    model.place(GPU, true);
    assert!(model.score(&rows(), 1.0, false).logp.equal(&before));

    // Unchanged weights are already in the host buffer, so nothing is copied.
    let _ = model.flat().shallow_clone().zero_();
    model.place(Device::Cpu, false);
    model.place(GPU, false);
    assert!(model.score(&rows(), 1.0, false).logp.equal(&before));
    Ok(())
}

#[test]
fn kv_cache_allocation_retries_with_a_smaller_size() -> Outcome {
    const MEMORY: usize = 64 << 20;
    if !has_gpus_with(&[("RLHF_GPU_MEMORY", &MEMORY.to_string())]) {
        return Ok(());
    }

    let long = |device| model_with("qwen2", Dtype::F32, on(device), &[("max_position_embeddings", 1 << 17)]);
    let gpu = long(GPU)?;
    // Every text contains the empty stop string, so responses end at `min_tokens`.
    let sampling = Sampling { max_tokens: 100_000, min_tokens: 4, stop: vec![String::new()], ..Sampling::default() };
    let responses = sample(&gpu, &sampling)?.responses;
    assert_eq!(responses, sample(&long(Device::Cpu)?, &sampling)?.responses);

    let per_token = 2 * gpu.config.layers * gpu.config.kv_heads * gpu.config.head_dim * size_of::<f32>();
    assert!(responses.len() * sampling.max_tokens * per_token > MEMORY);
    Ok(())
}
