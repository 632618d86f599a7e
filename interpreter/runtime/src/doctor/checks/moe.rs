//! Cases for an MoE's routing, dispatch and grouped GEMMs.

use rlhf_checkpoint::layers::{MoeOp, Output};
use rlhf_kernels::FastPath;
use rlhf_kernels::moe::{Dispatch, MoePath, Routes};
use rlhf_kernels::nf4::Nf4;
use tch::{Device, Kind, Tensor};

use super::Built;
use crate::doctor::subject::{Case, Subject};
use crate::model::ops::linear::Matrix;

/// Elements of the experts' matrices in a case at most, unless two experts have more.
const ELEMENTS: i64 = 1 << 26;
/// Tokens of a decode step.
const FEW: i64 = 12;

pub fn routing(s: &Subject) -> Built<'_> {
    let Some((op, path)) = moe(s, MoePath::SmallTiles) else {
        return Ok(None);
    };
    // Evenly spaced logits, so that rounding cannot change the selection.
    let experts = op.router.experts as i64;
    let ranks = s.random_as(Kind::Float, &[FEW, experts]).argsort(1, false);
    let logits = ranks.to_kind(Kind::Float) * (4.0 / experts as f64) - 2.0;
    let bias: Vec<f32> = (0..experts).map(|e| (e as f32).sin() * 0.1).collect();
    let case = s.case(move || {
        let routes = Routes::new(path, &op.router, &bias, &logits)?;
        let weights = routes.weights;
        Ok(vec![routes.experts, routes.scores, routes.top_scores, weights])
    });
    Ok(Some(case.within(Case::F32_TOLERANCE)))
}

pub fn grouped_gemm(s: &Subject) -> Built<'_> {
    Ok(moe(s, MoePath::LargeTiles).map(|(op, path)| training(s, op, path)))
}

pub fn torch_grouped_gemm(s: &Subject) -> Built<'_> {
    let path = match FastPath::TorchGroupedGemm.is_enabled() {
        true if !MoePath::has_torch_gemm(s.device) => return Ok(None),
        true => MoePath::Torch,
        false => MoePath::LargeTiles,
    };
    let found = moe(s, path).filter(|(_, path)| *path != MoePath::Loop);
    Ok(found.map(|(op, path)| training(s, op, path)))
}

/// The up projection of a decode step, with dense and with NF4 weights.
pub fn decoding(s: &Subject) -> Built<'_> {
    let Some((op, path)) = moe(s, MoePath::SmallTiles) else {
        return Ok(None);
    };
    let (experts, hidden) = (experts(s, op), s.config.hidden as i64);
    let (selected, x) = (selected(s, op, FEW), s.random(&[FEW, hidden]));
    let dense = Matrix::Dense(s.random(&[experts * op.experts.up.outputs as i64, hidden]));
    // Few outputs, since the host quantises them.
    let rows = s.random(&[experts * 72, hidden]);
    let mut nf4 = Nf4::blank(experts * 72, 0..hidden as usize, s.device);
    nf4.fill(&rows.to_device(Device::Cpu));
    let matrices = [dense, Matrix::Nf4(nf4, rows.flatten(0, 1))];
    Ok(Some(s.case(move || {
        let dispatch = Dispatch::new(path, &selected, 0..experts as usize)?;
        let x = dispatch.permute(&x)?;
        let output = |matrix: &Matrix| dispatch.combine(&dispatch.forward(&x, matrix, None)?, None);
        matrices.iter().map(|matrix| Ok(output(matrix)?)).collect()
    })))
}

/// The weighted up projection of a training pass, with all its gradients.
fn training<'s>(s: &'s Subject, op: &MoeOp, path: MoePath) -> Case<'s> {
    let (experts, hidden) = (experts(s, op), s.config.hidden as i64);
    let (selected, outputs) = (selected(s, op, s.tokens), op.experts.up.outputs as i64);
    let [x, d_y] = [hidden, outputs].map(|width| s.random(&[s.tokens, width]));
    let weights = s.random_as(Kind::Float, &selected.size());
    let matrices = s.random(&[experts * outputs, hidden]);
    let d_matrices = s.random_as(Kind::Float, &matrices.size());
    s.case(move || {
        let dispatch = Dispatch::new(path, &selected, 0..experts as usize)?;
        let (x, d_y) = (dispatch.permute(&x)?, dispatch.permute(&d_y)?);
        let y = dispatch.forward(&x, &matrices, None)?;
        let d_x = dispatch.backward_input(&d_y, &matrices, None)?;
        dispatch.backward_weights(&d_matrices, &dispatch.scale(&x, &weights)?, &d_y)?;
        Ok(vec![
            dispatch.combine(&y, Some(&weights))?,
            dispatch.combine(&d_x, None)?,
            dispatch.dots(&y, &d_y)?,
            d_matrices.shallow_clone(),
        ])
    })
}

/// The model's MoE with `path`, or with the loop while the kernels are disabled. None if it cannot use them.
fn moe(s: &Subject, path: MoePath) -> Option<(&MoeOp, MoePath)> {
    let op = s.blocks().find_map(|block| match &block.output {
        Output::Moe(op) => Some(&**op),
        _ => None,
    })?;
    let path = if FastPath::GroupedGemm.is_enabled() { path } else { MoePath::Loop };
    MoePath::is_supported(op.router.experts, s.kind, s.device).then_some((op, path))
}

/// The number of local experts in a case.
fn experts(s: &Subject, op: &MoeOp) -> i64 {
    let each = (op.experts.up.outputs * s.config.hidden) as i64;
    (ELEMENTS / each).max(2).min(op.router.experts as i64)
}

/// An uneven choice of experts, `[tokens, k]`. One of them belongs to another rank.
fn selected(s: &Subject, op: &MoeOp, tokens: i64) -> Tensor {
    let draws = s.random_as(Kind::Float, &[tokens, op.router.top_k as i64]);
    (draws.square() * ((experts(s, op) + 1) as f64 / 4.0)).to_kind(Kind::Int64)
}
