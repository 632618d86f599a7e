//! Cases for the ops on weights: the optimizer, NF4, resharding and EMA.

use rlhf_kernels::adamw::{AdamW, Buffers};
use rlhf_kernels::nf4::Nf4;
use rlhf_kernels::tiles::{self, Tile};
use tch::{Device, Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::model::Ema;
use crate::model::ops::variant;

/// Large steps, so that an error in one shows beside the weights.
const RULE: AdamW = AdamW { lr: 0.5, betas: (0.9, 0.95), eps: 1e-8, weight_decay: 0.1, max_norm: Some(1.0) };

pub fn adamw(subject: &Subject) -> BuiltCase<'_> {
    let len = subject.tokens * subject.config.hidden as i64;
    let [gradient, weights, first_moment, second_moment] = [(); 4].map(|()| subject.random_as(Kind::Float, &[len]));
    let mut buffers = Buffers {
        rounded: Some(weights.zeros_like()),
        weights,
        moments: [first_moment / len as f64, second_moment.abs() / len as f64],
    };
    let moved = 9 * bytes(&gradient);

    let case = subject.case(move || {
        let norm = variant(&gradient).squares(&gradient)?.sqrt();
        variant(&gradient).adamw(&RULE, 3, norm, &gradient, &mut buffers)?;
        let state = buffers.moments.iter().chain([&buffers.weights]).chain(&buffers.rounded);
        Ok(state.map(Tensor::shallow_clone).chain([norm.into()]).collect())
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}

/// Two steps, so that the second reads the moments that the first wrote. A difference in the last bit may change
/// a moment by one quantization level.
pub fn adamw_in_bytes(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_none() {
        return Ok(None);
    }

    let len = subject.tokens * 64;
    let [first, second, weights] = [(); 3].map(|()| subject.random_as(Kind::Float, &[len]));
    let mut buffers = Buffers {
        rounded: Some(weights.to_kind(Kind::BFloat16)),
        moments: [(); 2].map(|()| Tensor::zeros([len], (Kind::Uint8, subject.device))),
        weights,
    };
    // A step reads the gradient, reads and writes the weight and both moments, and writes the rounded weight.
    let moved = 2 * (4 + 2 * (4 + 2) + 2) * len as usize;

    let case = subject.case(move || {
        for (count, gradient) in [(1, &first), (2, &second)] {
            variant(gradient).adamw(&RULE, count, 0.5, gradient, &mut buffers)?;
        }
        let state = buffers.rounded.iter().chain([&buffers.weights]);
        Ok(state.map(Tensor::shallow_clone).collect())
    });
    Ok(Some(case.within(5e-2).moving(moved)))
}

pub fn nf4(subject: &Subject) -> BuiltCase<'_> {
    let size = [subject.tokens, subject.config.hidden as i64];
    let mut weights = Nf4::blank(subject.tokens, 0..subject.config.hidden, subject.device);
    weights.fill(&subject.random(&size).to_device(Device::Cpu));
    let mut out = subject.random(&size);
    let moved = bytes(&out) + out.numel() * 9 / 16;

    let case = subject.case(move || {
        variant(&out).expand(&weights, &mut out)?;
        Ok(vec![out.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}

/// Copies the right half of a matrix, as a tensor-parallel rank has it, to the left half of another.
pub fn tiles(subject: &Subject) -> BuiltCase<'_> {
    let rows = subject.tokens;
    let pitch = subject.config.hidden as i64;
    let [source, mut target] = [(); 2].map(|()| subject.random(&[rows * pitch]));
    let half = move |at, rows| Tile { at, pitch, rows, columns: pitch / 2 };
    let moved = bytes(&source);

    let case = subject.case(move || {
        let targets = [half(0, 1), half(pitch, rows - 1)];
        tiles::move_tiles(&source, &[half(pitch / 2, rows)], &mut target, &targets)?;
        Ok(vec![target.shallow_clone()])
    });
    Ok(Some(case.within(0.0).moving(moved)))
}

pub fn ema(subject: &Subject) -> BuiltCase<'_> {
    if subject.gpu().is_none() {
        return Ok(None);
    }

    let len = subject.tokens * subject.config.hidden as i64;
    let exact = subject.random_as(Kind::Float, &[len]);
    let rounded = subject.random(&[len]);
    let toward = subject.random(&[len]);
    let moved = 2 * (bytes(&exact) + bytes(&rounded));

    let case = subject.case(move || {
        Ema::lerp(exact.shallow_clone(), Some(rounded.shallow_clone()), &toward, 0.25);
        Ok(vec![exact.shallow_clone(), rounded.shallow_clone()])
    });
    Ok(Some(case.moving(moved)))
}
