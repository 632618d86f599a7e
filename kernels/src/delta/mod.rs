//! The gated delta layer between its two projections (Yang et al., 2024, arXiv:2412.06464). README.md has the formulas.

mod pieces;
mod scan;
mod states;
#[cfg(test)]
mod tests;

pub use pieces::Pieces;
pub use states::{Runs, States};

/// Added to the sum of squares of a query or key.
const UNIT_EPS: f64 = 1e-6;

/// The parameters of a layer beside its projections.
#[derive(Debug)]
pub struct Weights<T> {
    /// `[channels, taps]`, the latest token's last.
    pub taps: T,
    /// `[heads]`.
    pub log_rate: T,
    /// `[heads]`.
    pub bias: T,
    /// `[value_dim]`.
    pub norm: T,
}

impl<T> Weights<T> {
    /// The same of something else.
    pub fn map<'a, U>(&'a self, f: impl Fn(&'a T) -> U) -> Weights<U> {
        Weights {
            taps: f(&self.taps),
            log_rate: f(&self.log_rate),
            bias: f(&self.bias),
            norm: f(&self.norm),
        }
    }
}
