//! Cases for an MoE's routing, dispatch and grouped GEMMs.

use std::collections::BTreeSet;

use rlhf_checkpoint::layers::{MoeOp, Output};
use rlhf_kernels::FastPath;
use rlhf_kernels::moe::{Dispatch, MoePath, Routes};
use rlhf_kernels::nf4::Nf4;
use tch::{Device, Kind, Tensor};

use super::BuiltCase;
use crate::doctor::subject::{Case, Subject, bytes};
use crate::model::ops::linear::Matrix;

/// Maximum number of expert weights in a case, unless two experts have more.
const MAX_ELEMENTS: i64 = 1 << 26;
/// Tokens of a decode step.
const DECODE_TOKENS: i64 = 12;

pub fn routing(subject: &Subject) -> BuiltCase<'_> {
    let Some((op, path)) = moe(subject, MoePath::SmallTiles) else {
        return Ok(None);
    };

    // Evenly spaced logits, so that rounding cannot change the selection.
    let experts = op.router.experts as i64;
    let ranks = subject.random_as(Kind::Float, &[DECODE_TOKENS, experts]).argsort(1, false);
    let logits = ranks.to_kind(Kind::Float) * (4.0 / experts as f64) - 2.0;
    let bias: Vec<f32> = (0..experts).map(|expert| (expert as f32).sin() * 0.1).collect();
    let moved = 2 * bytes(&logits);

    let case = subject.case(move || {
        let routes = Routes::new(path, &op.router, &bias, &logits)?;
        let weights = routes.weights;
        Ok(vec![routes.experts, routes.scores, routes.top_scores, weights])
    });
    Ok(Some(case.within(Case::F32_TOLERANCE).moving(moved)))
}

pub fn grouped_gemm(subject: &Subject) -> BuiltCase<'_> {
    Ok(moe(subject, MoePath::LargeTiles).map(|(op, path)| training(subject, op, path)))
}

pub fn torch_grouped_gemm(subject: &Subject) -> BuiltCase<'_> {
    let path = match FastPath::TorchGroupedGemm.is_enabled() {
        true if !MoePath::has_torch_gemm(subject.device) => return Ok(None),
        true => MoePath::Torch,
        false => MoePath::LargeTiles,
    };
    let grouped = moe(subject, path).filter(|(_, path)| *path != MoePath::Loop);
    Ok(grouped.map(|(op, path)| training(subject, op, path)))
}

/// The up projection of a decode step, with dense and with NF4 weights.
pub fn decoding(subject: &Subject) -> BuiltCase<'_> {
    let Some((op, path)) = moe(subject, MoePath::SmallTiles) else {
        return Ok(None);
    };

    let experts = local_experts(subject, op);
    let hidden = subject.config.hidden as i64;
    let selected = select_experts(subject, op, DECODE_TOKENS);
    let x = subject.random(&[DECODE_TOKENS, hidden]);
    let dense = subject.random(&[experts * op.experts.up.outputs as i64, hidden]);
    // Few outputs, since the host quantises them.
    let rows = subject.random(&[experts * 72, hidden]);
    let mut nf4 = Nf4::blank(experts * 72, 0..hidden as usize, subject.device);
    nf4.fill(&rows.to_device(Device::Cpu));
    // Only the weights of the selected experts are read.
    let used_experts = BTreeSet::from_iter(local_choices(&selected, experts)).len();
    let moved = (bytes(&dense) + rows.numel() * 9 / 16) / experts as usize * used_experts;
    let matrices = [Matrix::Dense(dense), Matrix::Nf4(nf4, rows.flatten(0, 1))];

    let case = subject.case(move || {
        let dispatch = Dispatch::new(path, &selected, 0..experts as usize)?;
        let x = dispatch.permute(&x)?;
        let output = |matrix: &Matrix| dispatch.combine(&dispatch.forward(&x, matrix, None)?, None);
        matrices.iter().map(|matrix| Ok(output(matrix)?)).collect()
    });
    Ok(Some(case.moving(moved)))
}

/// The weighted up projection of a training pass, with all its gradients.
fn training<'s>(subject: &'s Subject, op: &MoeOp, path: MoePath) -> Case<'s> {
    let experts = local_experts(subject, op);
    let hidden = subject.config.hidden as i64;
    let selected = select_experts(subject, op, subject.tokens);
    let outputs = op.experts.up.outputs as i64;
    let [x, d_y] = [hidden, outputs].map(|width| subject.random(&[subject.tokens, width]));
    let weights = subject.random_as(Kind::Float, &selected.size());
    let matrices = subject.random(&[experts * outputs, hidden]);
    let d_matrices = subject.random_as(Kind::Float, &matrices.size());
    let flops = 3 * 2 * local_choices(&selected, experts).len() * (hidden * outputs) as usize;

    let case = subject.case(move || {
        let dispatch = Dispatch::new(path, &selected, 0..experts as usize)?;
        let x = dispatch.permute(&x)?;
        let d_y = dispatch.permute(&d_y)?;
        let y = dispatch.forward(&x, &matrices, None)?;
        let d_x = dispatch.backward_input(&d_y, &matrices, None)?;
        dispatch.backward_weights(&d_matrices, &dispatch.scale(&x, &weights)?, &d_y)?;
        Ok(vec![
            dispatch.combine(&y, Some(&weights))?,
            dispatch.combine(&d_x, None)?,
            dispatch.dots(&y, &d_y)?,
            d_matrices.shallow_clone(),
        ])
    });
    case.computing(flops)
}

/// The model's MoE op and the path to run it on: `path`, or the plain loop over experts while the grouped GEMM is
/// disabled. None if the model has no MoE, or if the kernels do not support it.
fn moe(subject: &Subject, path: MoePath) -> Option<(&MoeOp, MoePath)> {
    let op = subject.blocks().find_map(|block| match &block.output {
        Output::Moe(op) => Some(&**op),
        _ => None,
    })?;
    let path = if FastPath::GroupedGemm.is_enabled() { path } else { MoePath::Loop };
    MoePath::is_supported(op.router.experts, subject.kind, subject.device).then_some((op, path))
}

/// The number of local experts in a case.
fn local_experts(subject: &Subject, op: &MoeOp) -> i64 {
    let per_expert = (op.experts.up.outputs * subject.config.hidden) as i64;
    (MAX_ELEMENTS / per_expert).max(2).min(op.router.experts as i64)
}

/// An uneven choice of experts, `[tokens, k]`. One of them belongs to another rank.
fn select_experts(subject: &Subject, op: &MoeOp, tokens: i64) -> Tensor {
    let draws = subject.random_as(Kind::Float, &[tokens, op.router.top_k as i64]);
    // The draws are within ±2, so this gives indices from 0 up to and including the number of local experts, most of
    // them low. The highest index stands for an expert of another rank.
    (draws.square() * ((local_experts(subject, op) + 1) as f64 / 4.0)).to_kind(Kind::Int64)
}

/// The entries of `selected` that name one of the `experts` local experts.
fn local_choices(selected: &Tensor, experts: i64) -> Vec<i64> {
    let mut choices = Vec::<i64>::try_from(selected.view(-1)).expect("the choices are a flat tensor of i64");
    choices.retain(|expert| *expert < experts);
    choices
}
