//! A frozen base in NF4, as in QLoRA. Norms, biases, convolutions and replicated matrices such as routers keep the model's dtype.

use std::collections::BTreeMap;

use rlhf_checkpoint::layers::{Replication, Role};
use rlhf_kernels::nf4::Nf4;
use tch::{Device, Kind, Tensor};

use crate::ops::linear::Matrix;
use crate::params::map::ParameterMap;
use crate::params::weights::{Parameter, Slot};

/// The parameters of the local layers, by the offset that they would have in a flat buffer.
#[derive(Debug)]
pub(crate) struct FourBits(BTreeMap<i64, Matrix>);

impl FourBits {
    /// Layers whose parameters have no values yet.
    pub(crate) fn blank(layout: &ParameterMap, options: (Kind, Device)) -> FourBits {
        let slots = || layout.weights.layers.iter().flatten();
        let workspace = Tensor::empty([slots().map(Slot::len).max().unwrap_or(0)], options);
        let blank = |slot: &Slot| {
            let first = &layout.within(slot)[0];
            let extent = &first.extent;
            let matrix = if !is_rounded(first) {
                Matrix::Dense(Tensor::empty(&slot.shape[..], options))
            } else {
                let columns = extent.columns.start as usize..extent.columns.end as usize;
                let blank = Nf4::blank(slot.shape[0], columns, options.1);
                Matrix::Nf4(blank, workspace.shallow_clone())
            };
            (slot.offset, matrix)
        };
        FourBits(slots().map(blank).collect())
    }

    /// The parameter at a slot of a layer, or one of the stored tensors that it fuses.
    pub(crate) fn at(&self, slot: &Slot) -> Matrix {
        let (start, matrix) = self.0.range(..=slot.offset).next_back().expect("a slot of a layer");
        let columns = slot.shape.get(1).unwrap_or(&1);
        matrix.narrow((slot.offset - start) / columns, slot.shape[0])
    }

    /// Fills the local shard of a parameter, given the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        match self.at(&parameter.slot) {
            Matrix::Dense(mut shard) => shard.copy_(&parameter.shard_of(whole)),
            Matrix::Nf4(mut shard, _) => shard.fill(&parameter.rows_of(whole)),
        }
    }
}

/// The values that a whole quantised matrix has in a model of dtype `kind` with `bits: 4`.
pub(crate) fn rounded(whole: Tensor, kind: Kind) -> Tensor {
    let rows = whole.size()[0];
    let columns = whole.size()[1];
    let mut matrix = Nf4::blank(rows, 0..columns as usize, Device::Cpu);
    matrix.fill(&whole);
    Matrix::Nf4(matrix, Tensor::empty([rows * columns], (kind, Device::Cpu))).dense()
}

/// Whether a parameter of a layer is quantised.
pub(crate) fn is_rounded(parameter: &Parameter) -> bool {
    let is_replicated = matches!(parameter.extent.rows[0].replication, Replication::Replicated | Replication::Partial);
    matches!(parameter.role, Role::Linear | Role::BareLinear) && !is_replicated
}
