//! Cases for the attention of a vision tower, which has no mask and a head size of its own.

use tch::{Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::Subject;
use crate::model::TowerAttention;

pub fn flash_attention(subject: &Subject) -> BuiltCase<'_> {
    if subject.kind == Kind::Float {
        return Ok(None);
    }
    attention(subject)
}

/// A whole image, and the same patches in windows of two sizes.
pub fn attention(subject: &Subject) -> BuiltCase<'_> {
    let (Ok(tower), Some(_)) = (&subject.config.tower, subject.gpu()) else {
        return Ok(None);
    };
    let dim = tower.hidden / tower.heads;
    let patches = Vec::from_iter(0..subject.tokens);
    let windows = [patches.len(), patches.len().isqrt() + 1];
    let scores: usize = windows.iter().flat_map(|window| patches.chunks(*window)).map(|part| part.len().pow(2)).sum();
    let attentions = windows.map(|window| {
        TowerAttention::new(patches.chunks(window).map(Vec::from).collect(), dim, subject.kind, subject.device)
    });

    let projected = subject.random(&[subject.tokens, 3, tower.heads as i64, dim as i64]);
    let output = move |attention: &TowerAttention| -> Tensor {
        attention.forward([0, 1, 2].map(|part| projected.select(1, part)))
    };
    let case = subject.case(move || Ok(attentions.iter().map(&output).collect()));
    Ok(Some(case.computing(4 * scores * tower.hidden)))
}
