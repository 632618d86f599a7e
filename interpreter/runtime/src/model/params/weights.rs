//! The parameters of a decoder under its own names, and where each lies in a model's one buffer.
//!
//! The same description serves parameters, gradients and optimizer state. Queries, keys and values are
//! neighbours, so are gate and up, and so are the experts of a layer, so that one matrix product computes them
//! together.

use rlhf_kernels::delta;
use tch::Tensor;

use crate::model::io::tensor_order::FormLayout as _;
use crate::model::names::Form;

use crate::model::params::extent::Extent;

/// A parameter's place: `T` is a [`Slot`] in a layout and a view of a buffer in a model. `M` is the same for the matrices of
/// layers, which may have adapters.
#[derive(Debug)]
pub struct Weights<T, M = T> {
    /// Token embedding, `[vocab, hidden]`.
    pub embed: T,
    /// Learned positions, `[positions, hidden]`.
    pub positions: Option<T>,
    /// The decoder layers.
    pub layers: Vec<Layer<T, M>>,
    /// Last norm.
    pub norm: NormWeights<T>,
    /// Head, `[vocab, hidden]`, the embedding itself where tied; `[1, hidden]` of a scalar model.
    pub head: T,
}

/// The parameters of a norm.
#[derive(Debug)]
pub struct NormWeights<T> {
    /// `[width]`.
    pub weight: T,
    /// `[width]`, where the norm has one.
    pub bias: Option<T>,
}

/// The parameters of one decoder layer. Projections are `[out, in]`, biases `[out]`.
#[derive(Debug)]
pub struct Layer<T, M = T> {
    /// Norm before attention.
    pub input_norm: Option<NormWeights<T>>,
    /// Queries, keys and values as one matrix, `[(heads + 2 · kv_heads) · head_dim, hidden]`, with a gate behind each
    /// query where heads have one; or all inputs of a gated delta layer.
    pub qkv: M,
    /// Their biases as one vector.
    pub qkv_bias: Option<T>,
    /// Norms of queries and of keys: of each head, or of all at once.
    pub qk_norm: Option<[NormWeights<T>; 2]>,
    /// What a gated delta layer has in the place of attention.
    pub delta: Option<delta::Weights<T>>,
    /// Output projection of attention, `[hidden, heads · head_dim]`.
    pub o: M,
    /// Bias of the output projection.
    pub o_bias: Option<T>,
    /// Norm of attention's output.
    pub attention_norm: Option<NormWeights<T>>,
    /// Norm before the MLP.
    pub post_norm: Option<NormWeights<T>>,
    /// The MLP.
    pub mlp: Mlp<T, M>,
    /// Norm of the MLP's output.
    pub mlp_norm: Option<NormWeights<T>>,
}

/// One MLP or a mixture of them.
#[derive(Debug)]
pub enum Mlp<T, M = T> {
    /// One.
    Dense(Dense<T, M>),
    /// A mixture.
    Experts(Experts<M>),
}

/// An MLP.
#[derive(Debug)]
pub struct Dense<T, M = T> {
    /// Gate and up as one matrix, `[2 · intermediate, hidden]`; without a gate
    /// `[intermediate, hidden]`.
    pub wide: M,
    /// Its bias.
    pub wide_bias: Option<T>,
    /// Down projection, `[hidden, intermediate]`.
    pub down: M,
    /// Its bias.
    pub down_bias: Option<T>,
}

/// A mixture of gated MLPs without biases, each matrix stacked expert after expert.
#[derive(Debug)]
pub struct Experts<M> {
    /// Router, `[experts, hidden]`.
    pub router: M,
    /// Gate and up of each expert, `[experts · 2 · width, hidden]`.
    pub wide: M,
    /// Down projections, `[experts · hidden, width]`.
    pub down: M,
    /// How many are stacked.
    pub count: i64,
    /// The expert that every token goes through.
    pub shared: Option<SharedExpert<M>>,
}

/// A gated MLP without biases beside a mixture.
#[derive(Debug)]
pub struct SharedExpert<M> {
    /// Gate and up, `[2 · width, hidden]`.
    pub wide: M,
    /// `[hidden, width]`.
    pub down: M,
    /// `[1, hidden]`; its sigmoid multiplies the output.
    pub gate: Option<M>,
}

/// A tensor's place in the buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// Elements before it.
    pub offset: i64,
    /// Its shape.
    pub shape: Vec<i64>,
}

impl Slot {
    /// Elements it holds.
    pub fn len(&self) -> i64 {
        self.shape.iter().product()
    }

    /// Whether it holds none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The place in a buffer that begins with element `start` of this one.
    pub fn back(&self, start: i64) -> Slot {
        Slot {
            offset: self.offset - start,
            shape: self.shape.clone(),
        }
    }

    /// The part of a flat buffer that lies here, sharing its storage.
    pub fn view(&self, flat: &Tensor) -> Tensor {
        flat.narrow(0, self.offset, self.len())
            .view(self.shape.as_slice())
    }
}

/// Gives out neighbouring places, from this element on.
pub(crate) struct Cursor(pub(crate) i64);

impl Cursor {
    pub(crate) fn slot(&mut self, shape: &[i64]) -> Slot {
        let slot = Slot {
            offset: self.0,
            shape: shape.to_vec(),
        };
        self.0 += slot.len();
        slot
    }
}

/// One stored tensor of a checkpoint, or the part of it that is here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Parameter {
    /// Its Hugging Face name.
    pub name: String,
    /// Its place.
    pub slot: Slot,
    /// How the file holds it.
    pub form: Form,
    /// What of it is here.
    pub extent: Extent,
}

impl Parameter {
    /// The tensor as the file holds it, from a flat buffer that has it whole.
    pub fn stored(&self, flat: &Tensor) -> Tensor {
        self.form.stored(&self.slot.view(flat))
    }
}

impl Weights<Slot> {
    /// What is not in a layer.
    pub(crate) fn ends<M>(&self, view: impl Fn(&Slot) -> Tensor) -> Weights<Tensor, M> {
        Weights {
            embed: view(&self.embed),
            positions: self.positions.as_ref().map(&view),
            layers: Vec::new(),
            norm: self.norm.map(&view),
            head: view(&self.head),
        }
    }
}

impl<T> NormWeights<T> {
    pub(crate) fn map<'a, U>(&'a self, f: &impl Fn(&'a T) -> U) -> NormWeights<U> {
        NormWeights {
            weight: f(&self.weight),
            bias: self.bias.as_ref().map(f),
        }
    }
}

impl Layer<Slot> {
    /// Its vectors and matrices.
    pub(crate) fn slots(&self) -> Vec<&Slot> {
        let found = std::cell::RefCell::new(vec![]);
        let add = |slot| found.borrow_mut().push(slot);
        self.map(&add, &|slot, _| add(slot));
        found.into_inner()
    }

    /// `matrix` is also told how many experts' matrices are stacked in a slot.
    pub(crate) fn map<'a, U, N>(
        &'a self,
        f: &impl Fn(&'a Slot) -> U,
        matrix: &impl Fn(&'a Slot, i64) -> N,
    ) -> Layer<U, N> {
        Layer {
            input_norm: self.input_norm.as_ref().map(|n| n.map(f)),
            delta: self.delta.as_ref().map(|delta| delta.map(f)),
            qkv: matrix(&self.qkv, 1),
            qkv_bias: self.qkv_bias.as_ref().map(f),
            qk_norm: self.qk_norm.as_ref().map(|[q, k]| [q.map(f), k.map(f)]),
            o: matrix(&self.o, 1),
            o_bias: self.o_bias.as_ref().map(f),
            attention_norm: self.attention_norm.as_ref().map(|n| n.map(f)),
            post_norm: self.post_norm.as_ref().map(|n| n.map(f)),
            mlp: match &self.mlp {
                Mlp::Dense(dense) => Mlp::Dense(Dense {
                    wide: matrix(&dense.wide, 1),
                    wide_bias: dense.wide_bias.as_ref().map(f),
                    down: matrix(&dense.down, 1),
                    down_bias: dense.down_bias.as_ref().map(f),
                }),
                Mlp::Experts(experts) => Mlp::Experts(Experts {
                    router: matrix(&experts.router, 1),
                    wide: matrix(&experts.wide, experts.count),
                    down: matrix(&experts.down, experts.count),
                    count: experts.count,
                    shared: experts.shared.as_ref().map(|shared| SharedExpert {
                        wide: matrix(&shared.wide, 1),
                        down: matrix(&shared.down, 1),
                        gate: shared.gate.as_ref().map(|gate| matrix(gate, 1)),
                    }),
                }),
            },
            mlp_norm: self.mlp_norm.as_ref().map(|n| n.map(f)),
        }
    }
}
