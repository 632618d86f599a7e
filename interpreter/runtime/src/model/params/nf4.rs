//! Layers whose matrices are held in four bits. Norms, biases, convolutions and routers keep the model's type.

use std::collections::BTreeMap;

use rlhf_kernels::nf4::Nf4;
use tch::{Device, Kind, Tensor};

use crate::model::names::Form;
use crate::model::ops::linear::Matrix;
use crate::model::params::extent::Replication;
use crate::model::params::map::ParameterMap;
use crate::model::params::weights::{Parameter, Slot};

/// What the layers of a part hold, by where it would begin in a flat buffer.
#[derive(Debug)]
pub(crate) struct FourBits(BTreeMap<i64, Matrix>);

impl FourBits {
    /// Layers whose parameters have no values yet.
    pub(crate) fn blank(layout: &ParameterMap, like: (Kind, Device)) -> FourBits {
        let slots = || layout.weights.layers.iter().flat_map(|layer| layer.slots());
        let room = Tensor::empty([slots().map(Slot::len).max().unwrap_or(0)], like);
        let blank = |slot: &Slot| {
            let first = &layout.within(slot)[0];
            let extent = &first.extent;
            let held = if !is_rounded(first) {
                Matrix::Dense(Tensor::empty(&slot.shape[..], like))
            } else {
                let columns = extent.columns.start as usize..extent.columns.end as usize;
                Matrix::Nf4(
                    Nf4::blank(slot.shape[0], columns, like.1),
                    room.shallow_clone(),
                )
            };
            (slot.offset, held)
        };
        FourBits(slots().map(blank).collect())
    }

    /// What lies at a slot of a layer, or at that of one of its parameters.
    pub(crate) fn at(&self, slot: &Slot) -> Matrix {
        let (start, held) = self
            .0
            .range(..=slot.offset)
            .next_back()
            .expect("a slot of a layer");
        let columns = slot.shape.get(1).unwrap_or(&1);
        held.narrow((slot.offset - start) / columns, slot.shape[0])
    }

    /// Fills what is here of a parameter, given the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        match self.at(&parameter.slot) {
            Matrix::Dense(mut own) => own.copy_(&parameter.extent.of(whole)),
            Matrix::Nf4(mut own, _) => own.fill(&parameter.extent.rows_of(whole)),
        }
    }
}

/// The values that a whole parameter of a layer has in a model of type `kind` with `bits: 4`.
pub(crate) fn rounded(parameter: &Parameter, whole: Tensor, kind: Kind) -> Tensor {
    if !is_rounded(parameter) {
        return whole;
    }
    let (rows, columns) = (whole.size()[0], whole.size()[1]);
    let mut matrix = Nf4::blank(rows, 0..columns as usize, Device::Cpu);
    matrix.fill(&whole);
    Matrix::Nf4(matrix, Tensor::empty([rows * columns], (kind, Device::Cpu))).dense()
}

/// Whether a parameter of a layer is held in four bits.
fn is_rounded(parameter: &Parameter) -> bool {
    let routes = matches!(
        parameter.extent.rows[0].held,
        Replication::Alike | Replication::Summed
    );
    parameter.slot.shape.len() == 2 && parameter.form != Form::Taps && !routes
}
