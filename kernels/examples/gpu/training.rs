//! Benchmarks of the training and resharding kernels.

use rlhf_kernels::adamw::AdamW;
use rlhf_kernels::adamw::gpu::{Begin, GpuState, PARTS, squares};
use rlhf_kernels::cuda::{Out, Span};
use rlhf_kernels::logp::LogitTransform;
use rlhf_kernels::logp::gpu::{Chunk, FoldMode, Sums};
use rlhf_kernels::tiles::Tile;
use rlhf_kernels::tiles::gpu::{Blend, Moves, Side};
use tch::{Kind, Tensor};

use super::{Bench, max_error};

pub(super) fn run(bench: &mut Bench) -> Result<(), String> {
    adamw(bench)?;
    logp(bench)?;
    tiles(bench)
}

fn adamw(bench: &mut Bench) -> Result<(), String> {
    let count = bench.size(1000, 1 << 28);
    let gradient = bench.random(&[count], Kind::BFloat16);
    let start = bench.random(&[count], Kind::Float);
    let sum = bench.zeros(&[1], Kind::Double);
    let (mut to_sum, mut parts) = (
        sum.shallow_clone(),
        bench.zeros(&[PARTS as i64], Kind::Double),
    );
    bench.case(
        "adamw, squares",
        2 * gradient.numel(),
        |gpu| {
            let (parts, sum) = (Out::of(&mut parts)?, Out::of(&mut to_sum)?);
            squares(gpu, Span::of(&gradient)?, Begin::Zero, parts, sum)
        },
        || {
            let exact = gradient.to_kind(Kind::Double).square().sum(Kind::Double);
            max_error(&sum, &exact.view([1]))
        },
        1e-9,
    )?;
    let rule = AdamW {
        lr: 0.01,
        betas: (0.9, 0.95),
        eps: 1e-8,
        weight_decay: 0.1,
        max_norm: None,
    };
    let weights = start.copy();
    let mut to = weights.shallow_clone();
    let [mut first, mut second] = [(); 2].map(|()| bench.zeros(&[count], Kind::Float));
    let mut rounded = bench.zeros(&[count], Kind::BFloat16);
    bench.case(
        "adamw, step",
        28 * gradient.numel(),
        |gpu| {
            let state = GpuState {
                weights: Out::of(&mut to)?,
                rounded: Some(Out::of(&mut rounded)?),
                first: Out::of(&mut first)?,
                second: Out::of(&mut second)?,
            };
            rule.step_on_gpu(gpu, 1, Span::of(&sum)?, Span::of(&gradient)?, state)
        },
        // In the first step the moments, corrected, are the gradient and its square.
        || {
            let grad = gradient.to_kind(Kind::Double);
            let change = &grad / (grad.abs() + rule.eps) * rule.lr;
            let kept = start.to_kind(Kind::Double) * (1.0 - rule.lr * rule.weight_decay);
            max_error(&weights, &(kept - change))
        },
        1e-5,
    )
}

fn logp(bench: &mut Bench) -> Result<(), String> {
    let (rows, width) = bench.size((3, 1000), (4096, 128_256));
    let logits = bench.random(&[rows, width], Kind::BFloat16);
    let targets = Tensor::randint(width, [rows], (Kind::Int64, bench.device));
    let [logp, entropy] = [(); 2].map(|()| bench.zeros(&[rows], Kind::Float));
    let [mut to_logp, mut to_entropy] = [&logp, &entropy].map(Tensor::shallow_clone);
    let (mut tops, mut sums) = (
        bench.zeros(&[rows], Kind::Double),
        bench.zeros(&[3, rows], Kind::Double),
    );
    let chunk = || -> Result<Chunk, String> {
        Ok(Chunk {
            logits: Span::of(&logits)?,
            width: width as usize,
            first: 0,
            targets: Span::of(&targets)?,
            rule: LogitTransform {
                cap: None,
                temperature: 1.0,
            },
        })
    };
    // A few rows suffice, and all of them in f64 do not fit every GPU.
    let some = rows.min(64);
    let exact = logits.narrow(0, 0, some).to_kind(Kind::Double);
    let exact = exact.log_softmax(-1, Kind::Double);
    let chosen = targets.narrow(0, 0, some).unsqueeze(1);
    let entropies = -(exact.exp() * &exact).sum_dim_intlist([-1i64].as_slice(), true, Kind::Double);
    let part = |tensor: &Tensor| tensor.narrow(0, 0, some);
    bench.case(
        "logp, scores",
        2 * logits.numel(),
        |gpu| {
            let mut all = Sums {
                tops: Out::of(&mut tops)?,
                sums: Out::of(&mut sums)?,
            };
            all.fold(gpu, &chunk()?, FoldMode::First)?;
            let entropy = Some(Out::of(&mut to_entropy)?);
            all.scores(gpu, Out::of(&mut to_logp)?, entropy)
        },
        || {
            let logps = max_error(&part(&logp), &exact.gather(1, &chosen, false).view([some]));
            logps.max(max_error(&part(&entropy), &entropies.view([some])))
        },
        1e-5,
    )?;
    let [d_logp, d_entropy] = [(); 2].map(|()| bench.random(&[rows], Kind::Float));
    let gradient = logits.zeros_like();
    let mut to = gradient.shallow_clone();
    bench.case(
        "logp, gradient",
        2 * 2 * logits.numel(),
        |gpu| {
            let all = Sums {
                tops: Out::of(&mut tops)?,
                sums: Out::of(&mut sums)?,
            };
            let d_entropy = Some(Span::of(&d_entropy)?);
            all.gradient(
                gpu,
                &chunk()?,
                Span::of(&d_logp)?,
                d_entropy,
                Out::of(&mut to)?,
            )
        },
        || {
            let p = exact.exp();
            let hit = p.zeros_like().scatter_value(1, &chosen, 1.0);
            let [by_logp, by_entropy] = [&d_logp, &d_entropy].map(|d| part(d).unsqueeze(1));
            let expected = (hit - &p) * by_logp - &p * (&exact + &entropies) * by_entropy;
            max_error(&part(&gradient), &expected)
        },
        8e-3,
    )
}

/// Half of the columns of a matrix, as a tensor-parallel rank has them.
fn tiles(bench: &mut Bench) -> Result<(), String> {
    let (rows, columns) = bench.size((6, 16), (1 << 16, 8192));
    let matrix = bench.random(&[rows, columns], Kind::BFloat16);
    let half = columns / 2;
    let part = [Tile {
        at: half,
        pitch: columns,
        rows,
        columns: half,
    }];
    let count = (rows * half) as usize;
    let whole = [Tile::whole(count)];
    let sides = (
        Side {
            len: matrix.numel(),
            tiles: &part,
        },
        Side {
            len: count,
            tiles: &whole,
        },
    );
    let moves = Moves::new(Kind::BFloat16, sides.0, sides.1, bench.device)?;
    let packed = bench.zeros(&[rows, half], Kind::BFloat16);
    let mut to = packed.shallow_clone();
    bench.case(
        "tiles, move",
        2 * 2 * count,
        |gpu| moves.run(gpu, Span::of(&matrix)?, Out::of(&mut to)?),
        || max_error(&packed, &matrix.narrow(1, half, half).contiguous()),
        0.0,
    )?;
    let blend = Blend::new(sides.0, sides.1, bench.device)?;
    let average = bench.zeros(&[rows, half], Kind::Float);
    let mut to = average.shallow_clone();
    let mut rounded = packed.zeros_like();
    bench.case(
        "tiles, blend",
        12 * count,
        |gpu| {
            let (exact, rounded) = (Out::of(&mut to)?, Out::of(&mut rounded)?);
            blend.run(gpu, Span::of(&matrix)?, 0.25, exact, Some(rounded))
        },
        || {
            max_error(
                &average,
                &(matrix.narrow(1, half, half).to_kind(Kind::Double) * 0.25),
            )
        },
        1e-6,
    )
}
