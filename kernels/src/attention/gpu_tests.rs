//! The CUDA source against the CPU's paged attention.

use proptest::prelude::*;
use tch::{Device, Kind, Tensor};

use super::gpu::{AttentionPlan, CacheContents, Cores, KvTensors, PagedLayout};
use super::*;
use crate::KernelError;
use crate::cuda::test_device::{device, download, machine, to_vec, tolerance, upload, zeros};
use crate::cuda::{Out, Span};

/// Per group, the prompt's length and the lengths of its responses.
type Groups = Vec<(usize, Vec<usize>)>;

/// One random KV cache in both CPU and GPU layout, and the last token of each sample. bf16 represents all values exactly,
/// and positions that were never written hold NaN on the GPU.
struct CacheFixture {
    cache: KvCache,
    slots: PagedLayout,
    keys: Tensor,
    values: Tensor,
    places: Vec<TokenSlot>,
    /// `[places, heads · dim]`
    queries: Vec<f32>,
}

/// A single wide KV head holds latents.
fn contents(shape: AttentionShape) -> CacheContents {
    if shape.kv_heads == 1 && shape.dim > 256 { CacheContents::Latents } else { CacheContents::KeysAndValues }
}

fn fill(shape: AttentionShape, groups: &Groups) -> Result<CacheFixture, KernelError> {
    let mut capacities = vec![];
    let mut places = vec![];
    for (prompt, samples) in groups {
        let context = (*prompt > 0).then_some(Prefix { slot: capacities.len(), len: *prompt });
        capacities.push(*prompt);
        for len in samples {
            let own = Prefix { slot: capacities.len(), len: *len };
            places.push(TokenSlot { position: prompt + len - 1, context, own });
            capacities.push(*len);
        }
    }

    let slots = PagedLayout::new(shape, 64, &capacities)?;
    let mut cache = KvCache::new(shape, capacities.iter().copied());

    let numbers = |len: usize| {
        let numbers = Tensor::randn([len as i64], (Kind::Float, Device::Cpu));
        numbers.to_kind(Kind::BFloat16).to_kind(Kind::Float)
    };
    let list = |t: &Tensor| Vec::<f32>::try_from(t).map_err(KernelError::backend);
    let keys = numbers(slots.len());
    let values = if contents(shape) == CacheContents::Latents { keys.copy() } else { numbers(slots.len()) };
    let all_keys = list(&keys)?;
    let all_values = list(&values)?;
    let AttentionShape { heads, kv_heads, dim, .. } = shape;
    let queries = list(&numbers(places.len() * heads * dim))?;

    let mut unused_queries = vec![];
    let mut unwritten = vec![true; slots.len()];
    for (slot, capacity) in capacities.iter().enumerate() {
        let mut rows = vec![];
        let mut own = vec![];
        for position in 0..*capacity {
            own.push(TokenSlot { position, context: None, own: Prefix { slot, len: position + 1 } });
            rows.extend(std::iter::repeat_n(0.0, heads * dim));
            for numbers in [&all_keys, &all_values] {
                for head in 0..kv_heads {
                    let at = slots.element(slot, head, position);
                    rows.extend(&numbers[at..at + dim]);
                    unwritten[at..at + dim].fill(false);
                }
            }
        }
        let qkv = Panels::from_rows(&rows, (heads + 2 * kv_heads) * dim);
        store(&mut cache, 0, &qkv, &own, None, &mut unused_queries);
    }

    let unwritten = Tensor::from_slice(&unwritten);
    let [keys, values] = [keys, values].map(|tensor| tensor.masked_fill(&unwritten, f64::NAN));
    Ok(CacheFixture { cache, slots, keys, values, places, queries })
}

/// The kernels' output at step `step_index`, from a plan made for step 0.
fn run_kernels(
    fixture: &CacheFixture,
    rule: &ScoreConfig,
    step_index: usize,
    (kind, cores): (Kind, Cores),
) -> Result<[Tensor; 2], KernelError> {
    let mut places = fixture.places.clone();
    places.iter_mut().for_each(|place| place.own.len -= step_index);
    let mut plan = AttentionPlan::new(&fixture.slots, &places, rule, step_index + 1, device())?;
    plan.cores = cores;

    let [keys, values] = [&fixture.keys, &fixture.values].map(|t| upload(&t.to_kind(kind)));
    let queries = upload(&Tensor::from_slice(&fixture.queries).to_kind(kind));
    let step = upload(&Tensor::from_slice(&[step_index as i64]));
    let mut out = queries.zeros_like();
    let mut lse = zeros(&[(places.len() * fixture.slots.shape().heads) as i64], Kind::Float);
    // Stale scratch is NaN.
    let mut scratch = Tensor::full([plan.scratch() as i64], f64::NAN, (Kind::Float, device()));
    let mut layers = KvTensors::new(1, contents(fixture.slots.shape()), kind, device())?;
    layers.hold(vec![[keys, values]])?;

    let scratch = Out::of(&mut scratch)?;
    let queries = Span::of(&queries)?;
    plan.attend(
        &machine(),
        Span::of(&step)?,
        layers.layer(0),
        scratch,
        queries,
        (Out::of(&mut out)?, Some(Out::of(&mut lse)?)),
    )?;
    Ok([download(&out).to_kind(Kind::Float), download(&lse)])
}

/// Compares the output and the log-sum-exp at step `step_index` with the CPU's, for each dtype and kind of cores.
fn compare(
    fixture: &CacheFixture,
    rule: &ScoreConfig,
    step_index: usize,
    modes: &[(Kind, Cores)],
) -> Result<(), KernelError> {
    let AttentionShape { heads, dim, .. } = fixture.slots.shape();
    let mut out = Panels::new(heads * dim);
    let mut lse = Panels::new(heads);
    attend(&fixture.cache, 0, super::Queries::dense(&fixture.queries), &fixture.places, rule, &mut out, Some(&mut lse));
    let expected = [out, lse].map(|panels| Tensor::from_slice(&panels.to_rows()));

    for mode in modes {
        // bf16 rounds the output, and on tensor cores the weights. Scores are summed in f32 for every dtype.
        let of_output = if mode.0 == Kind::Float { 2e-5 } else { 1e-2 };
        let of_lse = if mode.1 == Cores::Tensor { tolerance(2e-5, 1e-4) } else { 2e-5 };
        let tolerances = [of_output, of_lse];
        let actual = run_kernels(fixture, rule, step_index, *mode)?;
        for ((ours, expected), tolerance) in actual.iter().zip(&expected).zip(tolerances) {
            if !ours.allclose(expected, tolerance, tolerance, false) {
                let max_error = (ours - expected).abs().max();
                panic!("{mode:?}, head size {dim}: off by {max_error:?}");
            }
        }
    }
    Ok(())
}

/// Heads, KV heads and head size.
const SHAPES: [(usize, usize, usize); 6] = [(4, 2, 16), (9, 3, 64), (18, 1, 8), (2, 2, 40), (3, 1, 132), (2, 1, 256)];

fn groups() -> impl Strategy<Value = Groups> {
    let prompt = prop_oneof![Just(0usize), 1usize..600];
    let samples = prop::collection::vec(1usize..300, 1..6);
    prop::collection::vec((prompt, samples), 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(50))]

    #[test]
    fn paged_attention_gpu_matches_cpu(
        groups in groups(),
        (heads, kv_heads, dim) in prop::sample::select(SHAPES.to_vec()),
        window in prop::sample::select(vec![None, None, Some(1usize), Some(40), Some(300)]),
        cap in prop::sample::select(vec![None, Some(1.5f32)]),
        steps in prop_oneof![Just(0usize), 1usize..300],
        cores in prop::sample::select(vec![Cores::Tensor, Cores::Tensor, Cores::Cuda]),
    ) {
        let shape = AttentionShape { layers: 1, heads, kv_heads, dim };
        let fixture = fill(shape, &groups)?;
        let rule = ScoreConfig { window, cap, ..ScoreConfig::plain(dim) };
        // Every sample had a position before the first step.
        let shortest = fixture.places.iter().map(|place| place.own.len).min().unwrap_or(1);
        let modes = [(Kind::Float, Cores::Cuda), (Kind::BFloat16, cores)];
        compare(&fixture, &rule, steps.min(shortest - 1), &modes)?;
    }
}

/// A prompt with two splits of queries per page, more partial results than the join loads at once, and windows that begin in the
/// prompt, at another position for each sample.
#[test]
fn paged_attention_on_tensor_cores_supports_every_head_size() -> Result<(), KernelError> {
    for (dim, window, cap) in [
        (64, None, None),
        (80, Some(90), None),
        (128, None, Some(1.5)),
        (192, Some(1), None),
        (256, Some(150), Some(1.5)),
    ] {
        let shape = AttentionShape { layers: 1, heads: 14, kv_heads: 2, dim };
        let fixture = fill(shape, &vec![(470, vec![3, 65, 48]), (0, vec![17])])?;
        let rule = ScoreConfig { window, cap, ..ScoreConfig::plain(dim) };
        compare(&fixture, &rule, 2, &[(Kind::BFloat16, Cores::Tensor)])?;
    }
    Ok(())
}

#[test]
fn paged_attention_supports_latents_and_wide_heads() -> Result<(), KernelError> {
    for (heads, kv_heads, dim) in [(20, 1, 576), (3, 1, 288), (2, 2, 264)] {
        let fixture = fill(AttentionShape { layers: 1, heads, kv_heads, dim }, &vec![(70, vec![3, 50])])?;
        compare(&fixture, &ScoreConfig::plain(dim), 2, &[(Kind::BFloat16, Cores::Tensor), (Kind::Float, Cores::Cuda)])?;
    }
    Ok(())
}

#[test]
fn paged_attention_confines_nan_key_to_its_row() -> Result<(), KernelError> {
    let shape = AttentionShape { layers: 1, heads: 1, kv_heads: 1, dim: 16 };
    let fixture = fill(shape, &vec![(70, vec![1, 1])])?;
    let _ = fixture.keys.get(fixture.slots.element(1, 0, 0) as i64).fill_(f64::NAN);

    for cores in [Cores::Tensor, Cores::Cuda] {
        let [out, _] = run_kernels(&fixture, &ScoreConfig::plain(16), 0, (Kind::BFloat16, cores))?;
        let nan_counts = out.view([2, 16]).isnan().sum_dim_intlist(1, false, None);
        assert_eq!(nan_counts, Tensor::from_slice(&[16i64, 0]), "{cores:?}");
    }
    Ok(())
}

#[test]
fn attention_plan_reads_shared_prompt_once() -> Result<(), KernelError> {
    let shape = AttentionShape { layers: 1, heads: 4, kv_heads: 2, dim: 64 };
    let slots = PagedLayout::new(shape, 256, &[512, 10, 10, 10, 10, 10, 10, 10, 10])?;
    let place = |slot, len| TokenSlot {
        position: 499 + len,
        context: Some(Prefix { slot: 0, len: 500 }),
        own: Prefix { slot, len },
    };
    let plan = |len, steps| {
        let places: Vec<TokenSlot> = (1..9).map(|slot| place(slot, len)).collect();
        AttentionPlan::new(&slots, &places, &ScoreConfig::plain(64), steps, device())
    };

    // Two splits of the prompt for 8 · 2 queries, and one split per sample.
    assert_eq!(plan(10, 1)?.splits, 2 + 8);
    assert_eq!(plan(4, 7)?.splits, 2 + 8);
    // The slots have no second page.
    assert!(plan(257, 1).is_err() && plan(250, 8).is_err());
    Ok(())
}

#[test]
fn paged_attention_writes_nothing_outside_planned_steps() -> Result<(), KernelError> {
    let shape = AttentionShape { layers: 1, heads: 2, kv_heads: 1, dim: 8 };
    let slots = PagedLayout::new(shape, 9, &[9])?;
    let place = TokenSlot { position: 4, context: None, own: Prefix { slot: 0, len: 5 } };
    let plan = AttentionPlan::new(&slots, &[place], &ScoreConfig::plain(8), 3, device())?;
    let numbers = |len: usize| Tensor::ones([len as i64], (Kind::Float, device()));
    let queries = numbers(16);
    let mut layers = KvTensors::new(1, CacheContents::KeysAndValues, Kind::Float, device())?;
    layers.hold(vec![[(); 2].map(|()| numbers(slots.len()))])?;

    for (step_index, written) in [(-1i64, false), (0, true), (2, true), (3, false)] {
        let mut scratch = numbers(plan.scratch());
        let mut out = numbers(16) * 7.0;
        let step = upload(&Tensor::from_slice(&[step_index]));
        let scratch = Out::of(&mut scratch)?;
        let to = Out::of(&mut out)?;
        plan.attend(&machine(), Span::of(&step)?, layers.layer(0), scratch, Span::of(&queries)?, (to, None))?;
        let expected = if written { 1.0 } else { 7.0 };
        assert_eq!(to_vec(&out), [expected; 16], "step {step_index}");
    }
    Ok(())
}
