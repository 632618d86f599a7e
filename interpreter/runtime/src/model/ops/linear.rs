//! A matrix of a layer as passes and decoding compute with it, and where its gradient goes.

use rlhf_kernels::nf4::Nf4;
use rlhf_kernels::product::{add_product, product_onto};
use tch::Tensor;

use crate::model::ops::{biased, expect_kernel, times, variant, wide};

/// `x ↦ x Wᵀ + x Aᵀ Bᵀ`.
#[derive(Debug)]
pub struct Projection {
    /// W, `[out, in]`.
    pub matrix: Matrix,
    /// What adapters add.
    pub term: Option<Term>,
}

/// How a matrix is held.
#[derive(Debug)]
pub enum Matrix {
    /// In the model's type.
    Dense(Tensor),
    /// In four bits, with room for it in the model's type. All matrices of a model have the same room, one at a time.
    Nf4(Nf4, Tensor),
}

/// The adapters of all modules that a [`Projection`] joins, as one. Those of stacked experts are stacked too.
#[derive(Debug)]
pub struct Term {
    /// Their A, one below another, `[ranks, in]`.
    pub a: Tensor,
    /// Their B times alpha/rank, each in its module's rows and its A's columns, `[out, ranks]`.
    pub b: Tensor,
}

/// Where a backward pass adds the gradient of a [`Projection`], in f32 at least.
#[derive(Debug)]
pub(crate) enum GradBuffer {
    /// W is trained.
    Matrix(Tensor),
    /// W is frozen.
    Term(Option<Term>),
}

impl Projection {
    /// `x · selfᵀ + bias`.
    pub(crate) fn apply(&self, x: &Tensor, bias: Option<&Tensor>) -> Tensor {
        biased(self.with_term(x, times(x, &self.matrix.dense().tr())), bias)
    }

    /// `x · selfᵀ` in f32 at least, from factors of that type: for a small matrix whose results are compared.
    pub(crate) fn apply_wide(&self, x: &Tensor) -> Tensor {
        let widened = |t: &Tensor| t.to_kind(wide(x.kind()));
        self.with_term(x, times(&widened(x), &widened(&self.matrix.dense()).tr()))
    }

    /// `start + x · selfᵀ`.
    pub(crate) fn onto(&self, start: &Tensor, x: &Tensor) -> Tensor {
        self.with_term(x, product_onto(start, x, &self.matrix.dense().tr()))
    }

    fn with_term(&self, x: &Tensor, mut y: Tensor) -> Tensor {
        if let Some(Term { a, b }) = &self.term {
            add_product(&mut y, &times(x, &a.tr()), &b.tr());
        }
        y
    }

    /// The gradient of its input, given that of its output.
    pub(crate) fn backward_input(&self, d_y: &Tensor) -> Tensor {
        let mut d_x = times(d_y, &self.matrix.dense());
        if let Some(Term { a, b }) = &self.term {
            add_product(&mut d_x, &times(d_y, b), a);
        }
        d_x
    }

    /// Adds the gradients of what is trained of it, and of its bias.
    pub(crate) fn add_gradient(
        &self,
        x: &Tensor,
        d_y: &Tensor,
        sink: &mut GradBuffer,
        d_bias: Option<&mut Tensor>,
    ) {
        match sink {
            GradBuffer::Matrix(d_matrix) => {
                add_product(d_matrix, &d_y.tr(), x);
                if let Some(d_bias) = d_bias {
                    *d_bias += d_y.sum_dim_intlist(0, false, wide(d_y.kind()));
                }
            }
            GradBuffer::Term(d_term) => {
                if let (Some(Term { a, b }), Some(d_term)) = (&self.term, d_term) {
                    add_product(&mut d_term.a, &times(d_y, b).tr(), x);
                    add_product(&mut d_term.b, &d_y.tr(), &times(x, &a.tr()));
                }
            }
        }
    }

    /// That of one of `count` stacked experts.
    pub(crate) fn expert(&self, e: usize, count: usize) -> Projection {
        Projection {
            matrix: self.matrix.expert(e, count),
            term: self.term.as_ref().map(|term| term.expert(e, count)),
        }
    }
}

impl Matrix {
    /// In the model's type. One in four bits is valid until the next is asked for.
    pub fn dense(&self) -> Tensor {
        match self {
            Matrix::Dense(matrix) => matrix.shallow_clone(),
            Matrix::Nf4(weights, room) => {
                let [rows, columns] = weights.size();
                let mut matrix = room.narrow(0, 0, rows * columns).view([rows, columns]);
                expect_kernel(variant(room).expand(weights, &mut matrix));
                matrix
            }
        }
    }

    /// Some of its rows, in the same memory.
    pub(crate) fn narrow(&self, first: i64, count: i64) -> Matrix {
        match self {
            Matrix::Dense(matrix) => Matrix::Dense(matrix.narrow(0, first, count)),
            Matrix::Nf4(weights, room) => {
                Matrix::Nf4(weights.narrow(first, count), room.shallow_clone())
            }
        }
    }

    fn expert(&self, e: usize, count: usize) -> Matrix {
        let all = match self {
            Matrix::Dense(matrix) => matrix.size()[0],
            Matrix::Nf4(weights, _) => weights.size()[0],
        };
        let rows = all / count as i64;
        self.narrow(e as i64 * rows, rows)
    }
}

impl Term {
    fn expert(&self, e: usize, count: usize) -> Term {
        Term {
            a: of_expert(&self.a, e, count),
            b: of_expert(&self.b, e, count),
        }
    }
}

impl GradBuffer {
    /// That of one of `count` stacked experts.
    pub(crate) fn expert(&self, e: usize, count: usize) -> GradBuffer {
        match self {
            GradBuffer::Matrix(matrix) => GradBuffer::Matrix(of_expert(matrix, e, count)),
            GradBuffer::Term(term) => {
                GradBuffer::Term(term.as_ref().map(|term| term.expert(e, count)))
            }
        }
    }
}

fn of_expert(stacked: &Tensor, e: usize, count: usize) -> Tensor {
    let rows = stacked.size()[0] / count as i64;
    stacked.narrow(0, e as i64 * rows, rows)
}
