//! Cases for the ops on weights: the optimizer, NF4, resharding and EMA.

use rlhf_kernels::adamw::{AdamW, Buffers};
use rlhf_kernels::nf4::Nf4;
use rlhf_kernels::tiles::{self, Tile};
use tch::{Device, Kind, Tensor};

use super::Built;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::model::Ema;
use crate::model::ops::variant;

/// Large steps, so that an error in one shows beside the weights.
const RULE: AdamW = AdamW { lr: 0.5, betas: (0.9, 0.95), eps: 1e-8, weight_decay: 0.1, max_norm: Some(1.0) };

pub fn adamw(s: &Subject) -> Built<'_> {
    let len = s.tokens * s.config.hidden as i64;
    let [gradient, weights, first, second] = [(); 4].map(|()| s.random_as(Kind::Float, &[len]));
    let mut buffers = Buffers {
        rounded: Some(weights.zeros_like()),
        weights,
        moments: [first / len as f64, second.abs() / len as f64],
    };
    let moved = 9 * bytes(&gradient);
    let case = s.case(move || {
        let norm = variant(&gradient).squares(&gradient)?.sqrt();
        variant(&gradient).adamw(&RULE, 3, norm, &gradient, &mut buffers)?;
        let state = buffers.moments.iter().chain([&buffers.weights]).chain(&buffers.rounded);
        Ok(state.map(Tensor::shallow_clone).chain([norm.into()]).collect())
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}

/// Two steps, so that the second reads the moments that the first wrote. A last bit may move a moment by a level.
pub fn adamw_in_bytes(s: &Subject) -> Built<'_> {
    if s.gpu().is_none() {
        return Ok(None);
    }
    let len = s.tokens * 64;
    let [first, second, weights] = [(); 3].map(|()| s.random_as(Kind::Float, &[len]));
    let mut buffers = Buffers {
        rounded: Some(weights.to_kind(Kind::BFloat16)),
        moments: [(); 2].map(|()| Tensor::zeros([len], (Kind::Uint8, s.device))),
        weights,
    };
    let case = s.case(move || {
        for (count, gradient) in [(1, &first), (2, &second)] {
            variant(gradient).adamw(&RULE, count, 0.5, gradient, &mut buffers)?;
        }
        let state = buffers.rounded.iter().chain([&buffers.weights]);
        Ok(state.map(Tensor::shallow_clone).collect())
    });
    Ok(Some(case.within(5e-2)))
}

pub fn nf4(s: &Subject) -> Built<'_> {
    let size = [s.tokens, s.config.hidden as i64];
    let mut weights = Nf4::blank(s.tokens, 0..s.config.hidden, s.device);
    weights.fill(&s.random(&size).to_device(Device::Cpu));
    let mut out = s.random(&size);
    let moved = bytes(&out) + out.numel() * 9 / 16;
    let case = s.case(move || {
        variant(&out).expand(&weights, &mut out)?;
        Ok(vec![out.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}

/// The right half of a matrix, as a tensor-parallel rank has it, to the left half of another.
pub fn tiles(s: &Subject) -> Built<'_> {
    let (rows, pitch) = (s.tokens, s.config.hidden as i64);
    let [from, mut to] = [(); 2].map(|()| s.random(&[rows * pitch]));
    let half = move |at, rows| Tile { at, pitch, rows, columns: pitch / 2 };
    let moved = bytes(&from);
    let case = s.case(move || {
        let targets = [half(0, 1), half(pitch, rows - 1)];
        tiles::move_tiles(&from, &[half(pitch / 2, rows)], &mut to, &targets)?;
        Ok(vec![to.shallow_clone()])
    });
    Ok(Some(case.within(0.0).moving(moved)))
}

pub fn ema(s: &Subject) -> Built<'_> {
    if s.gpu().is_none() {
        return Ok(None);
    }
    let len = s.tokens * s.config.hidden as i64;
    let (exact, rounded, toward) = (s.random_as(Kind::Float, &[len]), s.random(&[len]), s.random(&[len]));
    let moved = 2 * (bytes(&exact) + bytes(&rounded));
    let case = s.case(move || {
        Ema::lerp(exact.shallow_clone(), Some(rounded.shallow_clone()), &toward, 0.25);
        Ok(vec![exact.shallow_clone(), rounded.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}
