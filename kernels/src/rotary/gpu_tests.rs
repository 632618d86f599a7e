//! The CUDA source against the CPU's QK norm and RoPE.

use proptest::prelude::*;
use tch::{Kind, Tensor};

use super::Rotary;
use super::gpu::{QkNormWeights, QkvInput, QkvOutput, RopeTable, SlotMapping};
use crate::KernelError;
use crate::attention::gpu::{CacheContents, KvTensors, PagedLayout};
use crate::attention::{AttentionShape, Prefix, TokenSlot};
use crate::cuda::test_device::{device, machine, randn, to_vec, upload, zeros};
use crate::cuda::{Out, Span};
use crate::norm::rms_norm_heads;
use crate::panel::Panels;

/// Heads, KV heads and head size.
const SHAPES: [(usize, usize, usize); 4] = [(4, 2, 16), (9, 3, 64), (2, 2, 40), (3, 1, 132)];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn kv_store_gpu_matches_cpu(
        (heads, kv_heads, dim) in prop::sample::select(SHAPES.to_vec()),
        // Per row: its length before the first step, and the length of its prefix.
        rows in prop::collection::vec((1usize..9, 0usize..20), 1..6), step_index in 0usize..4, later_steps in 0usize..3,
        rotary_dim in prop::sample::select(vec![0usize, 2, 10, 16]), normed in any::<bool>(), half in any::<bool>(),
    ) {
        let shape = AttentionShape { layers: 1, heads, kv_heads, dim };
        let (kind, tolerance) = if half { (Kind::BFloat16, 0.02) } else { (Kind::Float, 1e-5) };
        let random = |sizes: &[i64]| randn(sizes, kind);
        let steps = step_index + later_steps + 1;
        let capacities: Vec<usize> = rows.iter().map(|(len, _)| len + steps - 1).collect();
        let places: Vec<TokenSlot> = rows.iter().enumerate().map(|(slot, (len, prefix_len))| TokenSlot {
            position: prefix_len + len - 1, context: None, own: Prefix { slot, len: *len },
        }).collect();

        let count = rows.len() as i64;
        let qkv = random(&[count, ((heads + 2 * kv_heads) * dim) as i64]);
        let weights = [(); 2].map(|()| random(&[dim as i64]));
        let frequencies: Vec<f32> = (0..rotary_dim / 2).map(|i| 0.7f32.powi(i as i32)).collect();
        let rotary = Rotary::new(&frequencies, 40);
        let mut queries = random(&[count, (heads * dim) as i64]);

        let slots = PagedLayout::new(shape, step_index + later_steps + 1, &capacities)?;
        let empty = Tensor::full([slots.len() as i64], 7.0, (kind, device()));
        let keys = empty.copy();
        let values = empty;
        let mut run = || {
            let mut layers = KvTensors::new(1, CacheContents::KeysAndValues, kind, device())?;
            layers.hold(vec![[&keys, &values].map(Tensor::shallow_clone)])?;
            let mapping = SlotMapping::new(&slots, &places, steps, device())?;
            let step = upload(&Tensor::from_slice(&[step_index as i64]));
            let table = upload(&Tensor::from_slice(rotary.table()));
            let norms = QkNormWeights {
                queries: Span::of(&weights[0])?, keys: Span::of(&weights[1])?, offset: 1.0, eps: 1e-5,
            };
            let input = QkvInput {
                qkv: Span::of(&qkv)?,
                norms: normed.then_some(norms),
                angles: (rotary_dim > 0).then_some(RopeTable { table: Span::of(&table)?, dim: rotary_dim }),
            };
            let output = QkvOutput { queries: Out::of(&mut queries)?, layer: layers.layer(0) };
            mapping.store(&machine(), Span::of(&step)?, &input, output)
        };
        run()?;

        let width = (heads + 2 * kv_heads) * dim;
        let mut panels = Panels::from_rows(&to_vec(&qkv), width);
        if normed {
            let [q, k] = weights.map(|w| to_vec(&(w.to_kind(Kind::Float) + 1.0)));
            rms_norm_heads(&mut panels, 0, heads, &q, 1e-5);
            rms_norm_heads(&mut panels, heads * dim, kv_heads, &k, 1e-5);
        }

        let near = |ours: &[f32], expected: &[f32]| {
            ours.iter().zip(expected).all(|(a, b)| (a - b).abs() <= tolerance * (1.0 + b.abs()))
        };
        let queries = to_vec(&queries);
        let keys = to_vec(&keys);
        let values = to_vec(&values);
        let mut written = vec![false; slots.len()];
        for (r, place) in places.iter().enumerate() {
            let mut row: Vec<f32> = panels.row(r).collect();
            let (qk, v) = row.split_at_mut((heads + kv_heads) * dim);
            rotary.rotate(place.position + step_index, dim, qk);
            let (q, k) = qk.split_at(heads * dim);
            prop_assert!(near(&queries[r * heads * dim..][..heads * dim], q), "queries of row {r}");
            for h in 0..kv_heads {
                let at = slots.element(place.own.slot, h, place.own.len - 1 + step_index);
                prop_assert!(near(&keys[at..at + dim], &k[h * dim..][..dim]), "keys of row {r}");
                prop_assert!(near(&values[at..at + dim], &v[h * dim..][..dim]), "values of row {r}");
                written[at..at + dim].fill(true);
            }
        }

        let untouched = written.iter().zip(keys.iter().zip(&values)).filter(|(written, _)| !**written);
        prop_assert!(untouched.into_iter().all(|(_, (k, v))| *k == 7.0 && *v == 7.0), "all else stays");
    }
}

#[test]
fn kv_store_refuses_unreserved_slots_and_short_rope_table() -> Result<(), KernelError> {
    let shape = AttentionShape { layers: 1, heads: 1, kv_heads: 1, dim: 4 };
    let slots = PagedLayout::new(shape, 5, &[5])?;
    let place = |slot, len| TokenSlot { position: len, context: None, own: Prefix { slot, len } };
    let mapping = |place, steps| SlotMapping::new(&slots, &[place], steps, device());
    assert!(mapping(place(0, 4), 3).is_err());
    assert!(mapping(place(0, 0), 1).is_err());
    assert!(mapping(place(1, 1), 1).is_err());

    let mapping = mapping(place(0, 4), 2)?;
    let zeros = |len| zeros(&[len], Kind::Float);
    let qkv = zeros(12);
    let step = upload(&Tensor::from_slice(&[0i64]));
    let store = |positions| {
        let table = Rotary::new(&[1.0, 0.5], positions);
        let table = upload(&Tensor::from_slice(table.table()));
        let mut queries = zeros(4);
        let mut layers = KvTensors::new(1, CacheContents::KeysAndValues, Kind::Float, device())?;
        layers.hold(vec![[zeros(20), zeros(20)]])?;
        let input = QkvInput {
            qkv: Span::of(&qkv)?,
            norms: None,
            angles: Some(RopeTable { table: Span::of(&table)?, dim: 4 }),
        };
        let output = QkvOutput { queries: Out::of(&mut queries)?, layer: layers.layer(0) };
        mapping.store(&machine(), Span::of(&step)?, &input, output)
    };

    // The second step is at position 5, the sixth.
    assert_eq!(store(6), Ok(()));
    assert!(store(5).is_err());
    Ok(())
}
