//! An element-wise formula as a list of steps, evaluated and differentiated in reverse mode on blocks of elements.

use crate::math::{exp_unbounded, ln, softplus};
use crate::simd::dispatch;

/// Elements that are evaluated at a time. The arrays of a dozen steps fit the L1 cache.
pub(super) const BLOCK: usize = 128;

pub(super) type Block = [f32; BLOCK];

/// An element-wise operation. Values and gradients are those of libtorch, also at ties and bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// −a.
    Neg,
    /// |a|.
    Abs,
    /// a².
    Square,
    /// √a.
    Sqrt,
    /// eᵃ.
    Exp,
    /// ln a.
    Log,
    /// ln(1 + eᵃ).
    Softplus,
    /// max(a, 0), without a gradient at 0.
    Relu,
    /// a, without a gradient.
    Stop,
    /// a + b.
    Add,
    /// a − b.
    Sub,
    /// a · b.
    Mul,
    /// a / b.
    Div,
    /// The smaller of a and b. Equal operands share the gradient.
    Min,
    /// The larger of a and b. Equal operands share the gradient.
    Max,
    /// a, limited to b..=c.
    Clamp,
}

/// One step of a formula. The last step is the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// The log-probabilities of the model at this index.
    Logp(usize),
    /// The number per token at this index.
    Scalar(usize),
    /// An operation on the results of up to three earlier steps.
    Apply(Operation, Vec<usize>),
}

/// The state of one step on one block.
#[derive(Clone)]
#[repr(align(64))]
pub(super) struct Register {
    pub value: Block,
    /// The derivatives of the value by each operand.
    partials: [Block; 3],
    /// The derivative of the formula by the value.
    pub gradient: Block,
}

impl Register {
    pub const ZERO: Register = Register { value: [0.0; BLOCK], partials: [[0.0; BLOCK]; 3], gradient: [0.0; BLOCK] };

    /// Fills the value and the partial derivatives of an operation with `N` operands.
    #[inline(always)]
    fn fill<const N: usize>(&mut self, earlier: &[Register], args: &[usize], f: impl Fn([f32; N]) -> (f32, [f32; N])) {
        let operands: [&Block; N] = std::array::from_fn(|arg| &earlier[args[arg]].value);
        for lane in 0..BLOCK {
            let mut elements = [0.0; N];
            for (element, operand) in elements.iter_mut().zip(operands) {
                *element = operand[lane];
            }

            let (value, partials) = f(elements);
            self.value[lane] = value;
            for (block, partial) in self.partials.iter_mut().zip(partials) {
                block[lane] = partial;
            }
        }
    }
}

dispatch! {
    /// Computes the operations. The registers of the other steps have their values already.
    pub(super) fn evaluate(steps: &[Step], registers: &mut [Register]) = evaluate_body
}

#[inline(always)]
fn evaluate_body<const FMA: bool>(steps: &[Step], registers: &mut [Register]) {
    let flag = |holds: bool| if holds { 1.0 } else { 0.0 };
    // Unlike `f32::min` and `f32::max`, these keep a NaN.
    let min = |a: f32, b: f32| if a < b || a.is_nan() { a } else { b };
    let max = |a: f32, b: f32| if a > b || a.is_nan() { a } else { b };
    let shares = |is_first: bool, is_tie: bool| {
        let first = if is_tie { 0.5 } else { flag(is_first) };
        [first, 1.0 - first]
    };

    for (index, step) in steps.iter().enumerate() {
        let Step::Apply(operation, args) = step else { continue };
        let (earlier, later) = registers.split_at_mut(index);
        let out = &mut later[0];

        // The closures are inlined, so that they are compiled for the instruction set of the caller.
        macro_rules! fill {
            ([$($operand:ident),*] => $result:expr) => {
                out.fill(earlier, args, #[inline(always)] |[$($operand),*]| $result)
            };
        }
        match operation {
            Operation::Neg => fill!([a] => (-a, [-1.0])),
            Operation::Abs => fill!([a] => (a.abs(), [flag(a > 0.0) - flag(a < 0.0)])),
            Operation::Square => fill!([a] => (a * a, [2.0 * a])),
            Operation::Sqrt => fill!([a] => (a.sqrt(), [0.5 / a.sqrt()])),
            Operation::Exp => fill!([a] => {
                let value = exp_unbounded::<FMA>(a);
                (value, [value])
            }),
            Operation::Log => fill!([a] => (ln::<FMA>(a), [1.0 / a])),
            Operation::Softplus => fill!([a] => {
                let (value, sigmoid) = softplus::<FMA>(a);
                (value, [sigmoid])
            }),
            Operation::Relu => fill!([a] => (max(a, 0.0), [flag(a > 0.0)])),
            Operation::Stop => fill!([a] => (a, [0.0])),
            Operation::Add => fill!([a, b] => (a + b, [1.0, 1.0])),
            Operation::Sub => fill!([a, b] => (a - b, [1.0, -1.0])),
            Operation::Mul => fill!([a, b] => (a * b, [b, a])),
            Operation::Div => fill!([a, b] => (a / b, [1.0 / b, -(a / b) / b])),
            Operation::Min => fill!([a, b] => (min(a, b), shares(a < b, a == b))),
            Operation::Max => fill!([a, b] => (max(a, b), shares(a > b, a == b))),
            Operation::Clamp => fill!([a, b, c] => {
                let partials = [flag((a >= b) & (a <= c)), flag((a < b) & (b < c)), flag((a > c) | (c < b))];
                (min(max(a, b), c), partials)
            }),
        }
    }
}

dispatch! {
    /// Computes the gradient of each step that is `live`, after [`evaluate`].
    pub(super) fn differentiate(steps: &[Step], live: &[bool], registers: &mut [Register]) = differentiate_body
}

#[inline(always)]
fn differentiate_body<const FMA: bool>(steps: &[Step], live: &[bool], registers: &mut [Register]) {
    for (index, register) in registers.iter_mut().enumerate().filter(|(index, _)| live[*index]) {
        register.gradient.fill(if index + 1 == steps.len() { 1.0 } else { 0.0 });
    }

    for (index, step) in steps.iter().enumerate().rev().filter(|(index, _)| live[*index]) {
        let Step::Apply(_, args) = step else { continue };
        let (earlier, later) = registers.split_at_mut(index);
        let Register { partials, gradient, .. } = &later[0];
        for (arg, partials) in args.iter().zip(partials).filter(|(arg, _)| live[**arg]) {
            for ((sum, partial), gradient) in earlier[*arg].gradient.iter_mut().zip(partials).zip(gradient) {
                // A branch that was not taken passes nothing on, not even an infinite gradient.
                *sum += if *partial == 0.0 { 0.0 } else { partial * gradient };
            }
        }
    }
}
