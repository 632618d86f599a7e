//! Parameters as slots of a model's flat buffer, and as views of it. Gradients and optimizer state use the same slots.

use rlhf_checkpoint::layers::{Extent, Init, Role, RowRange};
use tch::Tensor;

use crate::io::tensor_order;
use crate::names::Form;
use crate::parallel::zero::length;

/// A model's parameters. `T` is a [`Slot`] in a layout and a view in a model; `M` is that type for the parameters of layers,
/// which may have LoRA adapters.
#[derive(Debug)]
pub struct Weights<T, M = T> {
    /// Token embedding, `[vocab, hidden]`.
    pub embed: T,
    /// Learned position embedding, `[positions, hidden]`.
    pub positions: Option<T>,
    /// The parameters of each local layer, by their `ParamId`.
    pub layers: Vec<Vec<M>>,
    /// Final norm, on the last stage of a family that has one.
    pub norm: Option<NormWeights<T>>,
    /// LM head, `[vocab, hidden]`, which is the embedding where tied; or the scalar head, `[1, hidden]`.
    pub head: T,
}

/// The parameters of a norm, each `[width]`.
#[derive(Debug)]
pub struct NormWeights<T> {
    pub weight: T,
    pub bias: Option<T>,
}

/// A tensor's place in the flat buffer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    /// Index of its first element.
    pub offset: i64,
    pub shape: Vec<i64>,
}

impl Slot {
    /// Number of elements.
    pub fn len(&self) -> i64 {
        self.shape.iter().product()
    }

    /// Whether it has no elements.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// This slot in a buffer that begins at element `start` of the flat one.
    pub fn back(&self, start: i64) -> Slot {
        Slot { offset: self.offset - start, shape: self.shape.clone() }
    }

    /// A view of this slot of a flat buffer.
    pub fn view(&self, flat: &Tensor) -> Tensor {
        flat.narrow(0, self.offset, self.len()).view(self.shape.as_slice())
    }
}

/// Allocates consecutive slots, from this element on.
pub(crate) struct Cursor(pub(crate) i64);

impl Cursor {
    pub(crate) fn slot(&mut self, shape: &[i64]) -> Slot {
        let slot = Slot { offset: self.0, shape: shape.to_vec() };
        self.0 += slot.len();
        slot
    }
}

/// This rank's shard of one tensor of a checkpoint.
#[derive(Clone, Debug, PartialEq)]
pub struct Parameter {
    /// Hugging Face name. Each expert has its own, also where the file stacks them.
    pub name: String,
    pub slot: Slot,
    /// Layout in the file.
    pub form: Form,
    pub extent: Extent,
    pub role: Role,
    pub init: Init,
    /// The location in checkpoints that stack the experts of a layer.
    pub stack: Option<StackEntry>,
}

/// An expert's place in a tensor that holds all experts of a layer.
#[derive(Clone, Debug, PartialEq)]
pub struct StackEntry {
    /// Name of the stacked tensor.
    pub name: String,
    /// Shape of the stacked tensor in the file.
    pub shape: Vec<i64>,
    /// The position in the stacked tensor, counted in parameters of this size.
    pub index: usize,
    /// Whether transformers reads the stacked tensor only.
    pub is_required: bool,
}

impl Parameter {
    /// The tensor in the file's layout, from a flat buffer that holds it whole.
    pub fn stored(&self, flat: &Tensor) -> Tensor {
        tensor_order::to_stored(self.form, &self.slot.view(flat))
    }

    /// The local rows of the whole tensor, with all their columns.
    pub(crate) fn rows_of(&self, whole: &Tensor) -> Tensor {
        let rows = |rows: &RowRange| whole.narrow(0, rows.range.start, length(&rows.range));
        match &self.extent.rows[..] {
            [one] => rows(one),
            several => Tensor::cat(&several.iter().map(rows).collect::<Vec<_>>(), 0),
        }
    }

    /// The local rows and columns of the whole tensor.
    pub(crate) fn shard_of(&self, whole: &Tensor) -> Tensor {
        let rows = self.rows_of(whole);
        let columns = &self.extent.columns;
        match self.extent.whole.len() {
            1 => rows,
            _ => rows.narrow(1, columns.start, length(columns)),
        }
    }
}

impl Weights<Slot> {
    /// Views of the parameters outside the layers.
    pub(crate) fn ends<M>(&self, view: impl Fn(&Slot) -> Tensor) -> Weights<Tensor, M> {
        Weights {
            embed: view(&self.embed),
            positions: self.positions.as_ref().map(&view),
            layers: Vec::new(),
            norm: self
                .norm
                .as_ref()
                .map(|norm| NormWeights { weight: view(&norm.weight), bias: norm.bias.as_ref().map(&view) }),
            head: view(&self.head),
        }
    }
}
