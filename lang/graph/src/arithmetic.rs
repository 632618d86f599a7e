//! Element-wise operations on scalars, as the ranks compute them with libtorch. Booleans are 0 and 1, and NaN is none.

use super::{Binary, Unary};

impl Unary {
    pub fn apply(self, x: f64) -> f64 {
        let softplus = |x: f64| x.max(0.0) + (-x.abs()).exp().ln_1p();
        match self {
            Unary::Neg => -x,
            Unary::Not => f64::from(x == 0.0),
            Unary::IsScored => f64::from(!x.is_nan()),
            Unary::Exp => x.exp(),
            Unary::Log => x.ln(),
            Unary::Log1p => x.ln_1p(),
            Unary::Expm1 => x.exp_m1(),
            Unary::Abs => x.abs(),
            Unary::Sqrt => x.sqrt(),
            Unary::Sigmoid => 1.0 / (1.0 + (-x).exp()),
            Unary::LogSigmoid => -softplus(-x),
            Unary::Softplus => softplus(x),
            Unary::Relu if x < 0.0 => 0.0,
            Unary::Relu => x,
            Unary::Tanh => x.tanh(),
            Unary::Sign => f64::from(x > 0.0) - f64::from(x < 0.0),
            Unary::Floor => x.floor(),
            Unary::Ceil => x.ceil(),
            Unary::Round => x.round_ties_even(),
        }
    }
}

impl Binary {
    pub fn apply(self, x: f64, y: f64) -> f64 {
        match self {
            Binary::Add => x + y,
            Binary::Sub => x - y,
            Binary::Mul => x * y,
            Binary::Div => x / y,
            // The result has the sign of the divisor.
            Binary::Rem if x % y != 0.0 && (x % y < 0.0) != (y < 0.0) => x % y + y,
            Binary::Rem => x % y,
            Binary::Pow => x.powf(y),
            Binary::Min | Binary::Max if x.is_nan() || y.is_nan() => f64::NAN,
            Binary::Min | Binary::And => x.min(y),
            Binary::Max | Binary::Or => x.max(y),
            Binary::Eq => f64::from(x == y),
            Binary::Ne => f64::from(x.partial_cmp(&y).is_some_and(|order| order.is_ne())),
            Binary::Lt => f64::from(x < y),
            Binary::Le => f64::from(x <= y),
            Binary::Gt => f64::from(x > y),
            Binary::Ge => f64::from(x >= y),
        }
    }
}
