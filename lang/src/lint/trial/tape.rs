//! Reverse-mode differentiation of scalars.
//!
//! Each differentiable operation appends an entry to a tape. Walking the tape backwards applies the chain rule.

use crate::graph::{Binary, Reduce, Unary};

/// The tape entry that all constants share. It also fills the unused operands of an entry.
const CONSTANT: usize = 0;

/// A number and the index of its entry on the tape.
#[derive(Clone, Copy, Default)]
pub(super) struct Scalar {
    pub value: f64,
    pub entry: usize,
}

/// For each entry, its two operands with their partial derivatives.
pub(super) struct Tape(Vec<[(usize, f64); 2]>);

impl From<f64> for Scalar {
    fn from(value: f64) -> Self {
        Scalar { value, entry: CONSTANT }
    }
}

impl Tape {
    pub fn new() -> Self {
        Tape(vec![Default::default()])
    }

    pub fn variable(&mut self, value: f64) -> Scalar {
        self.push(value, Default::default())
    }

    pub fn unary(&mut self, op: Unary, x: Scalar) -> Scalar {
        const STEP: f64 = 1e-6;
        let value = op.apply(x.value);
        let derivative = match op {
            _ if x.entry == CONSTANT => return value.into(),
            Unary::Not | Unary::IsScored | Unary::Sign | Unary::Floor | Unary::Ceil | Unary::Round => {
                return value.into();
            }
            Unary::Neg => -1.0,
            Unary::Exp => value,
            Unary::Log => x.value.recip(),
            _ => (op.apply(x.value + STEP) - op.apply(x.value - STEP)) / (2.0 * STEP),
        };
        self.push(value, [(x.entry, derivative), (CONSTANT, 0.0)])
    }

    #[inline]
    pub fn binary(&mut self, op: Binary, x: Scalar, y: Scalar) -> Scalar {
        use Binary::*;
        let value = op.apply(x.value, y.value);
        let partials = match op {
            _ if x.entry == CONSTANT && y.entry == CONSTANT => return value.into(),
            Eq | Ne | Lt | Le | Gt | Ge | And | Or => return value.into(),
            Add => [1.0, 1.0],
            Sub => [1.0, -1.0],
            Mul => [y.value, x.value],
            Div => [y.value.recip(), -value / y.value],
            Rem => [1.0, -(x.value / y.value).floor()],
            Pow => [y.value * x.value.powf(y.value - 1.0), value * x.value.ln()],
            Min | Max if x.value == y.value => [0.5, 0.5],
            Min | Max => return if value == x.value { x } else { Scalar { value, ..y } },
        };
        self.push(value, [(x.entry, partials[0]), (y.entry, partials[1])])
    }

    /// A reduction, as a run computes it. `argument` is a quantile's fraction, or Bessel's correction.
    pub fn reduce(&mut self, op: Reduce, elements: &[Scalar], argument: f64) -> Scalar {
        let count = elements.len() as f64;
        let mut fold = |op| elements.iter().copied().reduce(|a, b| self.binary(op, a, b)).unwrap_or_default();
        match op {
            _ if elements.is_empty() => f64::from(op == Reduce::All).into(),
            Reduce::Sum => fold(Binary::Add),
            Reduce::Min | Reduce::All => fold(Binary::Min),
            Reduce::Max | Reduce::Any => fold(Binary::Max),
            Reduce::Count => count.into(),
            Reduce::Argmax => {
                let largest = fold(Binary::Max).value;
                (elements.iter().position(|x| x.value == largest).unwrap_or(0) as f64).into()
            }
            Reduce::Mean => {
                let sum = fold(Binary::Add);
                let mean = self.binary(Binary::Div, sum, count.into());
                // Whitening would amplify the rounding error in a mean of equal numbers.
                let value = elements[0].value;
                if elements.iter().all(|x| x.value == value) { Scalar { value, ..mean } } else { mean }
            }
            Reduce::Var => {
                let mean = self.reduce(Reduce::Mean, elements, argument);
                let squares = elements.iter().fold(Scalar::default(), |sum, x| {
                    let offset = self.binary(Binary::Sub, *x, mean);
                    let square = self.binary(Binary::Mul, offset, offset);
                    self.binary(Binary::Add, sum, square)
                });
                self.binary(Binary::Div, squares, (count - argument).max(1.0).into())
            }
            Reduce::Std => {
                let variance = self.reduce(Reduce::Var, elements, argument);
                // The root's derivative is infinite at 0, where a run uses 0.
                if variance.value == 0.0 { Scalar::default() } else { self.unary(Unary::Sqrt, variance) }
            }
            Reduce::Quantile => {
                let mut sorted = elements.to_vec();
                sorted.sort_by(|a, b| a.value.total_cmp(&b.value));
                let rank = argument.clamp(0.0, 1.0) * (count - 1.0);
                let gap = self.binary(Binary::Sub, sorted[rank.ceil() as usize], sorted[rank as usize]);
                let offset = self.binary(Binary::Mul, gap, rank.fract().into());
                self.binary(Binary::Add, sorted[rank as usize], offset)
            }
        }
    }

    /// The derivative of `result` with respect to every entry.
    pub fn gradients(&self, result: Scalar) -> Vec<f64> {
        let mut gradients = vec![0.0; self.0.len()];
        gradients[result.entry] = 1.0;
        for entry in (1..=result.entry).rev() {
            let upstream = gradients[entry];
            if upstream != 0.0 {
                for (operand, partial) in self.0[entry] {
                    gradients[operand] += upstream * partial;
                }
            }
        }
        gradients[CONSTANT] = 0.0;
        gradients
    }

    fn push(&mut self, value: f64, operands: [(usize, f64); 2]) -> Scalar {
        self.0.push(operands);
        Scalar { value, entry: self.0.len() - 1 }
    }
}
