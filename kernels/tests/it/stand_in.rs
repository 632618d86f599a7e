//! The stand-in GPU of `tests/gpu` computes what libtorch does on the CPU, and is as strict as a GPU.
#![cfg(target_os = "linux")]

use rlhf_kernels::KernelError;
use rlhf_kernels::cuda::{self, Gpu};
use tch::{Device, Kind, Tensor};

const GPU: Device = Device::Cuda(0);

/// Whether this process has the GPU. If not, the test has passed in a child process that has it and these variables.
fn has_gpu(settings: &[(&str, &str)]) -> bool {
    if !rlhf_test_support::gpu::is_loaded(settings) {
        return false;
    }
    assert!(cuda::libtorch().expect("the stand-in loads") > 0, "the stand-in shows no GPU");
    true
}

/// Deterministic pseudo-random values.
fn numbers(shape: &[i64]) -> Tensor {
    let count: i64 = shape.iter().product();
    ((Tensor::arange(count, (Kind::Double, Device::Cpu)) * 12.9898).sin() * 43758.5453)
        .frac()
        .to_kind(Kind::Float)
        .reshape(shape)
}

/// Compares the result of `work` on the GPU with its result on the CPU.
fn assert_matches_cpu<const N: usize>(label: &str, input: [&Tensor; N], work: impl Fn([Tensor; N]) -> Tensor) {
    let expected = work(input.map(Tensor::copy));
    let actual = work(input.map(|x| x.to_device(GPU)));
    assert_eq!(actual.device(), GPU, "{label}");
    assert_eq!(actual.kind(), expected.kind(), "{label}");
    assert!(actual.to_device(Device::Cpu).allclose(&expected, 1e-6, 1e-6, false), "{label}");
}

#[test]
fn stand_in_ops_match_cpu() {
    if !has_gpu(&[]) {
        return;
    }

    let x = numbers(&[6, 8]);
    let y = numbers(&[8, 5]);

    let indices = Tensor::from_slice(&[3i64, 0, 5, 3]);
    assert_matches_cpu("views", [&x], |[x]| x.tr().slice(0, 1, 7, 2).reshape([-1]));
    assert_matches_cpu("unfold", [&x], |[x]| x.unfold(1, 3, 2).contiguous());
    assert_matches_cpu("numbers", [&x], |[x]| (&x * 2.0 + 1.0).exp() / (1.5 - &x));
    assert_matches_cpu("matrix products", [&x, &y], |[x, y]| x.matmul(&y));
    assert_matches_cpu("batches", [&x], |[x]| {
        let x = x.view([2, 3, 8]);
        x.matmul(&x.transpose(1, 2))
    });
    assert_matches_cpu("in place", [&x], |[mut x]| {
        let _ = x.narrow(0, 1, 2).fill_(7.0);
        let _ = x.g_add_(&x.copy());
        x
    });
    assert_matches_cpu("out", [&x, &y], |[x, y]| {
        let out = Tensor::zeros([6, 5], (Kind::Float, x.device()));
        let _ = x.matmul_out(&out, &y);
        out
    });
    assert_matches_cpu("out that grows", [&x, &y], |[x, y]| {
        let out = Tensor::empty([0], (Kind::Float, x.device()));
        let _ = x.matmul_out(&out, &y);
        out
    });
    assert_matches_cpu("softmax", [&x], |[x]| x.softmax(-1, Kind::Float));
    assert_matches_cpu("attention", [&x], |[x]| {
        let x = x.view([2, 3, 8]);
        Tensor::scaled_dot_product_attention(&x, &x, &x, None::<Tensor>, 0.0, true, None, false)
    });
    assert_matches_cpu("sort", [&x], |[x]| x.sort(1, true).1);
    assert_matches_cpu("sums", [&x], |[x]| {
        x.cumsum(1, Kind::Double).sum_dim_intlist([0i64].as_slice(), true, None::<Kind>)
    });
    assert_matches_cpu("rows", [&x, &indices], |[x, indices]| x.index_select(0, &indices));
    assert_matches_cpu("index", [&x, &indices], |[x, indices]| x.index(&[Some(indices)]));
    assert_matches_cpu("scatter", [&x, &indices], |[x, indices]| {
        let ones = x.index_select(0, &indices).ones_like();
        x.index_add(0, &indices, &ones)
    });
    assert_matches_cpu("masks", [&x], |[x]| x.masked_fill(&x.lt(0.0), 9.0).masked_select(&x.gt(0.1)));
    assert_matches_cpu("joined", [&x], |[x]| Tensor::cat(&[&x, &x.neg()], 0).to_kind(Kind::BFloat16));
    assert_matches_cpu("halves to single", [&x], |[x]| x.to_kind(Kind::Half).softmax(-1, Kind::Double));
    assert_eq!(x.to_device(GPU).get(1).double_value(&[2]), x.double_value(&[1, 2]));
}

#[test]
fn stand_in_gradients_match_cpu() {
    if !has_gpu(&[]) {
        return;
    }
    let indices = Tensor::from_slice(&[3i64, 0, 5, 3]);
    assert_matches_cpu("a small model", [&numbers(&[6, 8]), &numbers(&[5, 8]), &indices], |[x, y, indices]| {
        let x = x.set_requires_grad(true);
        let y = y.set_requires_grad(true);
        let rows = Tensor::embedding(&x, &indices, -1, false, false);
        let logits = rows.layer_norm([8], None::<Tensor>, None::<Tensor>, 1e-5, false).linear(&y, None::<Tensor>);
        let loss = logits.log_softmax(-1, Kind::Float).select(1, 2).square().mean(Kind::Float);
        loss.backward();
        Tensor::cat(&[x.grad(), y.grad()], 0)
    });

    // Half-to-float softmax is a single op only on a GPU.
    let x = numbers(&[6, 8]).to_kind(Kind::Half);
    assert_matches_cpu("halves", [&x], |[x]| {
        let x = x.set_requires_grad(true);
        x.log_softmax(-1, Kind::Float).select(1, 3).sum(Kind::Float).backward();
        x.grad()
    });
}

#[test]
fn stand_in_refuses_mixed_devices() {
    if !has_gpu(&[]) {
        return;
    }

    let host = numbers(&[4, 4]);
    let x = host.to_device(GPU);
    let message = "Expected all tensors to be on the same device, but found at least two devices, cuda:0 and cpu!";
    for refused in [x.f_add(&host), host.f_matmul(&x), x.f_index_select(0, &Tensor::from_slice(&[1i64]))] {
        let error = refused.expect_err("a tensor on the CPU").to_string();
        assert!(error.contains(message), "{error}");
    }

    // A scalar may come from the CPU, and so may indices.
    assert_eq!((&x * Tensor::from(2f32)).device(), GPU);
    assert_eq!(x.index(&[Some(Tensor::from_slice(&[1i64]))]).size(), [1, 4]);
}

#[test]
fn stand_in_keeps_gpus_separate() {
    if !has_gpu(&[("RLHF_GPU_COUNT", "2")]) {
        return;
    }

    assert_eq!(cuda::libtorch(), Ok(2));
    let first = numbers(&[4, 4]).to_device(GPU);
    let second = first.to_device(Device::Cuda(1)).set_requires_grad(true);
    let product = second.matmul(&second);
    assert_eq!(product.device(), Device::Cuda(1));
    product.sum(Kind::Float).backward();
    assert_eq!(second.grad().device(), Device::Cuda(1));

    let error = first.f_add(&second).expect_err("another GPU's").to_string();
    assert!(error.contains("at least two devices, cuda:0 and cuda:1!"), "{error}");
}

#[test]
fn stand_in_enforces_memory_limit() {
    if !has_gpu(&[("RLHF_GPU_MEMORY", "4000000")]) {
        return;
    }

    let megabyte = || Tensor::f_zeros([1 << 18], (Kind::Float, GPU));
    let three: Vec<_> = (0..3).map(|_| megabyte().expect("it fits")).collect();
    let error = megabyte().expect_err("it does not fit").to_string();
    assert!(error.contains("CUDA out of memory. Tried to allocate 1.00 MiB"), "{error}");
    drop(three);
    assert!(megabyte().is_ok());
}

/// The ops of an MoE router, of sorting tokens by expert, and of token-wise functions. `x` is `[tokens, 8]`.
fn routed(x: &Tensor) -> Tensor {
    let grouped = x.sigmoid().unflatten(1, [4, -1]);
    let group_scores = grouped.sum_dim_intlist(-1, false, Kind::Float);
    let best = group_scores.topk(2, -1, true, true).1;
    let mask = group_scores.full_like(-9.0).scatter_value(1, &best, 0.0);
    let eligible = (grouped + mask.unsqueeze(2)).flatten(1, 2);
    let experts = eligible.topk(2, -1, true, true).1;
    let weights = x.softmax(-1, Kind::Float).gather(1, &experts, false);

    let (sorted, order) = experts.view(-1).sort_stable(true, 0, false);
    let expert_ids = Tensor::arange(8, (Kind::Int64, x.device()));
    let offsets = expert_ids.searchsorted(&sorted, false, true, "right", None::<Tensor>);
    let tokens = order.floor_divide(&order.full_like(2));
    let rows = x.index_select(0, &tokens) * weights.view(-1).index(&[Some(order)]).unsqueeze(1);
    let sum = x.zeros_like().index_add(0, &tokens, &rows);

    let normed = &sum * (sum.square().mean_dim(1, true, Kind::Float) + 0.1).rsqrt();
    let parts = [normed.clamp(-1.0, 1.0), x + offsets.cumsum(0, Kind::Float)];
    Tensor::cat(&parts, 1).constant_pad_nd([0, 3])
}

#[test]
fn cuda_graph_pool_is_freed_with_last_graph() -> Result<(), KernelError> {
    if !has_gpu(&[]) {
        return Ok(());
    }

    let gpu = Gpu::open(0)?;
    let mut x = Tensor::empty([5, 8], (Kind::Float, GPU));
    let mut y = Tensor::empty([5, 19], (Kind::Float, GPU));
    // cuBLAS keeps the workspace that it takes at the first capture.
    drop(gpu.capture::<_, KernelError>(|_| Ok(()))?);
    let free = || gpu.memory().map(|(free, _)| free);
    let without_pool = free()?;

    let mut capture = || {
        gpu.capture::<_, KernelError>(|_| {
            y.copy_(&routed(&x));
            Ok(())
        })
    };
    let (first, ()) = capture()?;
    let with_pool = free()?;
    let (second, ()) = capture()?;
    assert!(with_pool < without_pool);
    assert_eq!(free()?, with_pool, "graphs share their temporaries");

    drop(first);
    let input = [1, 2, 3].map(|seed| numbers(&[5, 8]) * seed);
    let mut actual = vec![];
    for input in &input {
        x.copy_(input);
        second.launch()?;
        actual.push(y.to_device(Device::Cpu));
    }
    drop(second);
    assert_eq!(free()?, without_pool);
    for (actual, input) in actual.iter().zip(&input) {
        assert!(actual.allclose(&routed(input), 1e-5, 1e-5, false));
    }

    // A result may outlive its capture, and its pool.
    let (third, negated) = gpu.capture::<_, KernelError>(|_| Ok(x.neg()))?;
    third.launch()?;
    drop(third);
    assert!(negated.equal(&x.neg()));
    Ok(())
}

#[test]
fn capture_refuses_synchronising_and_random_ops() -> Result<(), KernelError> {
    if !has_gpu(&[]) {
        return Ok(());
    }

    let gpu = Gpu::open(0)?;
    let x = numbers(&[4, 4]).to_device(GPU);
    type Work = fn(&Tensor) -> Result<Tensor, tch::TchError>;
    let refused: [Work; 7] = [
        |x| x.f_to_device(Device::Cpu),
        |x| numbers(&[2]).f_to_device(x.device()),
        |x| x.f_double_value(&[0, 0]).map(Tensor::from),
        |x| x.f_nonzero(),
        |x| x.f_index(&[Some(x.f_gt(0.0)?)]),
        |x| x.view(-1).to_kind(Kind::Int64).f_bincount(None::<Tensor>, 4),
        |x| x.f_rand_like(),
    ];

    for (i, work) in refused.iter().enumerate() {
        let captured = gpu.capture(|_| work(&x).map_err(KernelError::backend));
        let error = captured.expect_err("it cannot be captured").message;
        assert!(error.contains("when stream is capturing"), "{i}: {error}");
    }
    gpu.capture(|gpu| gpu.synchronize()).expect_err("nothing is waited for");

    // Failed captures do not affect later ones.
    let (graph, _) = gpu.capture(|_| x.shallow_clone().f_neg_().map_err(KernelError::backend))?;
    graph.launch()
}

#[test]
fn stand_in_poisons_new_memory_and_varies_atomic_sums() {
    if !has_gpu(&[]) {
        return;
    }

    for kind in [Kind::Double, Kind::Float, Kind::BFloat16, Kind::Half] {
        let new = Tensor::empty([3], (kind, GPU));
        assert_eq!(new.isnan().all().int64_value(&[]), 1, "{kind:?}");
    }
    assert!(Tensor::empty([3], (Kind::Int, GPU)).min().int64_value(&[]) > 1 << 30);

    let rows = numbers(&[500, 8]).to_device(GPU);
    let index = Tensor::zeros([500], (Kind::Int64, GPU));
    let sum = || Tensor::zeros([1, 8], (Kind::Float, GPU)).index_add(0, &index, &rows);
    let first = sum();
    let second = sum();
    assert!(!first.equal(&second) && first.allclose(&second, 1e-4, 1e-4, false));
}
