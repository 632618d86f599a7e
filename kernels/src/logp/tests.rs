//! The CUDA source against the f64 reference.

use proptest::prelude::*;
use tch::{Device, Kind, Tensor};

use super::gpu::{Chunk, FoldMode, Sums};
use super::*;
use crate::KernelError;
use crate::cuda::test_device::{download, machine, upload, zeros};
use crate::cuda::{Out, Span};

/// One rank's vocabulary shard: its chunks of logits, each `[rows, width]`, with their first token ids.
struct Rank {
    chunks: Vec<(Tensor, usize)>,
    tops: Tensor,
    sums: Tensor,
}

struct Batch {
    rule: LogitTransform,
    targets: Tensor,
    ranks: Vec<Rank>,
}

impl Batch {
    /// Shards `logits`, `[rows, vocabulary]`, over ranks, and each shard into chunks.
    fn new(logits: &Tensor, targets: Tensor, rule: LogitTransform, splits: &[Vec<i64>]) -> Batch {
        let rows = logits.size()[0];
        let rank = |ends: &Vec<i64>| Rank {
            chunks: ends
                .windows(2)
                .map(|w| (upload(&logits.narrow(1, w[0], w[1] - w[0]).contiguous()), w[0] as usize))
                .collect(),
            tops: zeros(&[rows], Kind::Double),
            sums: zeros(&[3, rows], Kind::Double),
        };
        let ranks = splits.iter().map(rank).collect();
        Batch { rule, targets: upload(&targets), ranks }
    }

    fn chunk<'a>(&'a self, logits: &'a Tensor, first: usize) -> Result<Chunk<'a>, KernelError> {
        Ok(Chunk {
            logits: Span::of(logits)?,
            width: logits.size()[1] as usize,
            first,
            targets: Span::of(&self.targets)?,
            rule: self.rule,
        })
    }

    /// Scores as all ranks see them, and the gradient of all logits.
    fn run(&mut self, d_logp: &Tensor, d_entropy: &Tensor) -> Result<[Tensor; 3], KernelError> {
        let rows = d_logp.size()[0];
        let [d_logp, d_entropy] = &[d_logp, d_entropy].map(upload);
        let mut ranks = std::mem::take(&mut self.ranks);
        for rank in &mut ranks {
            let tops = Out::of(&mut rank.tops)?;
            let sums = Out::of(&mut rank.sums)?;
            let mut sums = Sums { tops, sums };
            for (i, (logits, first)) in rank.chunks.iter().enumerate() {
                let mode = if i == 0 { FoldMode::First } else { FoldMode::Later };
                sums.fold(&machine(), &self.chunk(logits, *first)?, mode)?;
            }
        }

        let tops: Vec<&Tensor> = ranks.iter().map(|rank| &rank.tops).collect();
        let tops = Tensor::stack(&tops, 0).amax([0i64].as_slice(), false);
        for rank in &mut ranks {
            let local_tops = Out::of(&mut rank.tops)?;
            let sums = Out::of(&mut rank.sums)?;
            Sums { tops: local_tops, sums }.rescale(&machine(), Span::of(&tops)?)?;
        }

        let sums: Vec<&Tensor> = ranks.iter().map(|rank| &rank.sums).collect();
        let mut sums = Tensor::stack(&sums, 0).sum_dim_intlist([0i64].as_slice(), false, Kind::Double);
        let mut tops = tops;
        let merged = Sums { tops: Out::of(&mut tops)?, sums: Out::of(&mut sums)? };

        let mut logp = zeros(&[rows], Kind::Float);
        let mut entropy = zeros(&[rows], Kind::Float);
        merged.scores(&machine(), Out::of(&mut logp)?, Some(Out::of(&mut entropy)?))?;

        let mut gradients = vec![];
        for (logits, first) in ranks.iter().flat_map(|rank| &rank.chunks) {
            let mut d_logits = logits.zeros_like();
            let chunk = self.chunk(logits, *first)?;
            let d_logp = Span::of(d_logp)?;
            let d_entropy = Span::of(d_entropy)?;
            let d_entropy = Some(d_entropy);
            merged.gradient(&machine(), &chunk, d_logp, d_entropy, Out::of(&mut d_logits)?)?;
            gradients.push(d_logits);
        }
        Ok([&logp, &entropy, &Tensor::cat(&gradients, 1)].map(download))
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn logp_gpu_matches_reference_over_chunks_and_ranks(
        rows in 1i64..4, vocabulary in 1i64..3000, splits in prop::collection::vec(0f64..1.0, 0..5), ranks in 1usize..4,
        half in any::<bool>(), cap in prop::sample::select(vec![None, Some(6.0)]),
        temperature in prop::sample::select(vec![0.7, 1.0]), spread in prop::sample::select(vec![0.0, 1.0, 9.0]),
        impossible in any::<bool>(),
    ) {
        let kind = if half { Kind::BFloat16 } else { Kind::Float };
        let mut logits = Tensor::randn([rows, vocabulary], (Kind::Float, Device::Cpu)) * spread;
        let targets: Vec<i64> = (0..rows).map(|row| (row * 7919 + vocabulary / 2) % vocabulary).collect();
        if impossible && vocabulary > 1 {
            let _ = logits.narrow(1, (targets[0] + 1) % vocabulary, 1).fill_(f64::NEG_INFINITY);
        }
        logits = logits.to_kind(kind);

        let mut ends: Vec<i64> = splits.iter().map(|split| (split * vocabulary as f64) as i64).collect();
        ends.extend([0, vocabulary]);
        ends.sort_unstable();
        ends.dedup();
        // Each rank has a run of chunks.
        let chunks_per_rank = (ends.len() - 1).div_ceil(ranks);
        let parts: Vec<Vec<i64>> = (0..ends.len() - 1).step_by(chunks_per_rank)
            .map(|i| ends[i..ends.len().min(i + chunks_per_rank + 1)].to_vec()).collect();

        let rule = LogitTransform { cap, temperature };
        let [d_logp, d_entropy] = [(); 2].map(|()| Tensor::randn([rows], (Kind::Float, Device::Cpu)));
        let mut batch = Batch::new(&logits, Tensor::from_slice(&targets), rule, &parts);
        let [logp, entropy, gradient] = batch.run(&d_logp, &d_entropy)?;

        for row in 0..rows {
            // The impossible token may be another row's target, where a gradient has no meaning.
            let values: Vec<f32> = Vec::try_from(logits.get(row).to_kind(Kind::Float)).expect("a row");
            let target = targets[row as usize] as usize;
            let expected = rule.score(&values, target);
            if expected.logp == f64::NEG_INFINITY { continue; }

            // The error of f32 logits grows with their magnitude.
            let near = |a: f64, b: f64, size: f64| (a - b).abs() <= 3e-6 * (size + spread + b.abs());
            prop_assert!(near(logp.double_value(&[row]), expected.logp, 1.0), "{expected:?}");
            prop_assert!(near(entropy.double_value(&[row]), expected.entropy, 3.0), "{expected:?}");

            let [by_logp, by_entropy] = [&d_logp, &d_entropy].map(|d| d.double_value(&[row]));
            let grads = rule.gradient(&values, target, by_logp, by_entropy);
            let ours: Vec<f64> = Vec::try_from(gradient.get(row).to_kind(Kind::Double)).expect("a row");
            let tolerance = if half { 5e-3 } else { 1e-5 };
            for (a, b) in ours.iter().zip(&grads) {
                prop_assert!((a - b).abs() <= tolerance * (b.abs() + 0.05 + 0.4 * spread), "{a}, {b}");
            }
        }
    }
}
