//! Fused AdamW (Loshchilov and Hutter, 2019, arXiv:1711.05101) over flat buffers, with gradient clipping by the global norm.

pub mod bytes;
mod fused;
pub mod gpu;

pub use fused::Buffers;

/// AdamW's hyperparameters. Weight decay is decoupled and applies to all weights.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct AdamW {
    /// Learning rate.
    pub lr: f64,
    /// Decay of the two moments.
    pub betas: (f64, f64),
    /// Added to the root of the second moment.
    pub eps: f64,
    /// Each step multiplies a weight by `1 − lr · weight_decay`.
    pub weight_decay: f64,
    /// Gradient clipping: the largest L2 norm that is not scaled down.
    pub max_norm: Option<f64>,
}

/// Weights and their moments, each `[weights]`.
#[derive(Debug)]
pub struct State<'a> {
    /// Master weights in f32, whatever the model's dtype.
    pub weights: &'a mut [f32],
    /// First moment: the moving average of gradients.
    pub first: &'a mut [f32],
    /// Second moment: the moving average of squared gradients.
    pub second: &'a mut [f32],
}

/// Scalar coefficients of one fused step; mirrors the end of `struct Step` in `kernel.cu`.
#[derive(Clone, Copy)]
#[repr(C)]
struct Rates {
    /// `1 − lr · weight_decay`.
    keep: f32,
    /// `1 − β₁`.
    rate1: f32,
    /// `1 − β₂`.
    rate2: f32,
    /// The learning rate times the first moment's bias correction.
    lr: f32,
    /// The bias correction of the second moment's root.
    correction: f32,
    eps: f32,
    dither: bytes::Dither,
}

impl AdamW {
    /// Takes step `count`, from 1 on. `norm` is the global L2 norm, of which `gradient` may be a shard; a non-finite norm skips
    /// the update.
    ///
    /// The plain reference of the kernel.
    pub fn step(&self, count: i32, norm: f64, gradient: &[f32], state: State) {
        if !norm.is_finite() {
            return;
        }

        let scale = self.clipping(norm);
        let (beta1, beta2) = self.betas;
        let bias1 = 1.0 - beta1.powi(count);
        let bias2 = 1.0 - beta2.powi(count);

        let moments = state.first.iter_mut().zip(state.second);
        for ((w, g), (m, v)) in state.weights.iter_mut().zip(gradient).zip(moments) {
            let g = f64::from(*g) * scale;
            let first = beta1 * f64::from(*m) + (1.0 - beta1) * g;
            let second = beta2 * f64::from(*v) + (1.0 - beta2) * g * g;
            let change = first / bias1 / ((second / bias2).sqrt() + self.eps);
            *w = (f64::from(*w) * (1.0 - self.lr * self.weight_decay) - self.lr * change) as f32;
            (*m, *v) = (first as f32, second as f32);
        }
    }

    /// The clipping coefficient for a gradient of this norm.
    fn clipping(&self, norm: f64) -> f64 {
        self.max_norm.map_or(1.0, |max| (max / (norm + 1e-6)).min(1.0))
    }

    fn rates(&self, count: i32) -> Rates {
        Rates {
            keep: (1.0 - self.lr * self.weight_decay) as f32,
            rate1: (1.0 - self.betas.0) as f32,
            rate2: (1.0 - self.betas.1) as f32,
            lr: (self.lr / (1.0 - self.betas.0.powi(count))) as f32,
            correction: (1.0 / (1.0 - self.betas.1.powi(count)).sqrt()) as f32,
            eps: self.eps as f32,
            dither: bytes::Dither::of_step(count),
        }
    }
}

#[cfg(test)]
mod tests;
