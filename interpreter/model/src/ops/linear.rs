//! Linear layers on tensors, dense or compact, with LoRA terms and their gradients.

use rlhf_checkpoint::layers::LinearOp;
use rlhf_kernels::nf4::Nf4;
use rlhf_kernels::product::{add_product, product_onto};
use tch::{Kind, Tensor};

use crate::ops::{biased, expect_kernel, times, variant, wide};

/// A parameter of a layer as ops compute with it: `W`, or `W + B A` with LoRA.
#[derive(Debug)]
pub struct Weight {
    pub matrix: Matrix,
    pub term: Option<LoraTerm>,
}

/// The storage of a parameter.
#[derive(Debug)]
pub enum Matrix {
    /// In the model's dtype.
    Dense(Tensor),
    /// In NF4, with the workspace into which a model's matrices are dequantised one at a time.
    Nf4(Nf4, Tensor),
    /// In bf16, for a model that computes in f32.
    F32InBf16(Tensor),
}

/// The LoRA adapters of all modules that a [`Weight`] fuses. Those of stacked experts are stacked too.
#[derive(Debug)]
pub struct LoraTerm {
    /// The modules' A, concatenated, `[ranks, in]`.
    pub a: Tensor,
    /// The modules' B times alpha / rank, block-diagonal, `[out, ranks]`.
    pub b: Tensor,
}

/// The buffer in which backward passes accumulate a [`Weight`]'s gradient, f32 at least.
#[derive(Debug)]
pub enum GradBuffer {
    /// Gradient of the parameter itself.
    Dense(Tensor),
    /// Gradient of the LoRA term of a frozen matrix, if it has one.
    Lora(Option<LoraTerm>),
}

/// A linear layer bound to its layer's parameters.
#[derive(Clone, Copy)]
pub(crate) struct Linear<'w> {
    op: &'w LinearOp,
    params: &'w [Weight],
}

impl<'w> Linear<'w> {
    pub fn new(op: &'w LinearOp, params: &'w [Weight]) -> Self {
        Linear { op, params }
    }

    /// W in the model's dtype. See [`Matrix::dense`].
    pub fn matrix(&self) -> Tensor {
        self.params[self.op.weight].matrix.dense()
    }

    pub fn term(&self) -> Option<&'w LoraTerm> {
        self.params[self.op.weight].term.as_ref()
    }

    pub fn bias(&self) -> Option<Tensor> {
        Some(self.params[self.op.bias?].matrix.dense())
    }

    /// `x Wᵀ`, without the bias.
    pub fn product(&self, x: &Tensor) -> Tensor {
        self.with_term(x, times(x, &self.operand().tr()))
    }

    /// `x Wᵀ + b`, with the bias only on the rank that owns it.
    pub fn forward(&self, x: &Tensor) -> Tensor {
        let y = self.product(x);
        if self.op.owns_bias { biased(y, self.bias()) } else { y }
    }

    /// `x Wᵀ + b` computed in f32 at least, for router logits.
    pub fn forward_wide(&self, x: &Tensor) -> Tensor {
        let widened = |t: &Tensor| t.to_kind(wide(x.kind()));
        let y = times(&widened(x), &widened(&self.matrix()).tr());
        biased(self.with_term(x, y), self.bias())
    }

    /// `residual + x Wᵀ + b`, in one GEMM.
    pub fn forward_onto(&self, residual: &Tensor, x: &Tensor) -> Tensor {
        let y = product_onto(residual, x, &self.operand().tr());
        biased(self.with_term(x, y), self.bias())
    }

    /// Begins the backward pass for the gradient of the output.
    pub fn begin_backward(self, d_y: &Tensor) -> LinearBackward<'w> {
        LinearBackward {
            linear: self,
            d_y: d_y.shallow_clone(),
            d_low_rank: self.term().map(|term| times(d_y, &term.b)),
        }
    }

    /// Accumulates the gradients of the parameters and returns that of `x`.
    pub fn backward(&self, grads: &[GradBuffer], x: &Tensor, d_y: &Tensor) -> Tensor {
        let backward = self.begin_backward(d_y);
        backward.add_weight_gradients(grads, x);
        backward.input_gradient()
    }

    fn operand(&self) -> Tensor {
        self.params[self.op.weight].matrix.operand()
    }

    fn with_term(&self, x: &Tensor, mut y: Tensor) -> Tensor {
        if let Some(LoraTerm { a, b }) = self.term() {
            add_product(&mut y, &times(x, &a.tr()), &b.tr());
        }
        y
    }
}

/// The backward pass of a [`Linear`]. Its two halves can run in either order.
pub(crate) struct LinearBackward<'w> {
    linear: Linear<'w>,
    d_y: Tensor,
    /// With LoRA, the gradient of `x Aᵀ`, `[tokens, ranks]`. Both halves need it.
    d_low_rank: Option<Tensor>,
}

impl LinearBackward<'_> {
    pub fn input_gradient(&self) -> Tensor {
        let mut d_x = times(&self.d_y, &self.linear.operand());
        if let Some((term, d_low_rank)) = self.linear.term().zip(self.d_low_rank.as_ref()) {
            add_product(&mut d_x, d_low_rank, &term.a);
        }
        d_x
    }

    /// Accumulates the gradients of the weight and the bias, or of the LoRA term.
    pub fn add_weight_gradients(&self, grads: &[GradBuffer], x: &Tensor) {
        let LinearBackward { linear, d_y, d_low_rank } = self;
        match (&grads[linear.op.weight], linear.term().zip(d_low_rank.as_ref())) {
            (GradBuffer::Dense(d_weight), _) => {
                add_product(&mut d_weight.shallow_clone(), &d_y.tr(), x);
                if let Some(bias) = linear.op.bias {
                    let mut d_bias = grads[bias].dense();
                    d_bias += d_y.sum_dim_intlist(0, false, wide(d_y.kind()));
                }
            }
            (GradBuffer::Lora(Some(d_term)), Some((term, d_low_rank))) => {
                add_product(&mut d_term.a.shallow_clone(), &d_low_rank.tr(), x);
                add_product(&mut d_term.b.shallow_clone(), &d_y.tr(), &times(x, &term.a.tr()));
            }
            (GradBuffer::Lora(_), _) => {}
        }
    }
}

impl Weight {
    /// A vector or another parameter that is never quantised.
    pub(crate) fn tensor(&self) -> &Tensor {
        match &self.matrix {
            Matrix::Dense(tensor) => tensor,
            Matrix::Nf4(..) | Matrix::F32InBf16(_) => unreachable!("only the weights of linear layers are compact"),
        }
    }
}

impl GradBuffer {
    /// The gradient of a parameter that is no linear layer's weight.
    pub fn dense(&self) -> Tensor {
        match self {
            GradBuffer::Dense(tensor) => tensor.shallow_clone(),
            GradBuffer::Lora(_) => unreachable!("only the weights of linear layers have adapters"),
        }
    }
}

impl Matrix {
    /// The matrix in the model's dtype. NF4 is dequantised into a shared workspace, which the next call overwrites.
    pub fn dense(&self) -> Tensor {
        match self {
            Matrix::Dense(matrix) => matrix.shallow_clone(),
            Matrix::F32InBf16(matrix) => matrix.to_kind(Kind::Float),
            Matrix::Nf4(weights, workspace) => {
                let [rows, columns] = weights.size();
                let mut matrix = workspace.narrow(0, 0, rows * columns).view([rows, columns]);
                expect_kernel(variant(workspace).expand(weights, &mut matrix));
                matrix
            }
        }
    }

    /// [`Matrix::dense`] as the right operand of a GEMM, which widens bf16 as it reads it.
    pub(crate) fn operand(&self) -> Tensor {
        match self {
            Matrix::F32InBf16(stored) => stored.shallow_clone(),
            matrix => matrix.dense(),
        }
    }

    /// A view of some rows.
    pub(crate) fn narrow(&self, first: i64, count: i64) -> Matrix {
        match self {
            Matrix::F32InBf16(matrix) => Matrix::F32InBf16(matrix.narrow(0, first, count)),
            Matrix::Dense(matrix) => Matrix::Dense(matrix.narrow(0, first, count)),
            Matrix::Nf4(weights, workspace) => Matrix::Nf4(weights.narrow(first, count), workspace.shallow_clone()),
        }
    }
}
