//! The layers of a frozen base in a smaller format than the model's dtype: NF4, as in QLoRA, or their checkpoint's bf16.
//!
//! Norms, biases, convolutions and replicated matrices such as routers keep the model's dtype, and so do [`DenseMatrices`].
//!
//! A bf16 checkpoint that is trained in f32 by a single rank on an x86 CPU keeps its frozen layers in bf16, which
//! changes no result. The memory forecast still counts them in f32, and is too high in that case.

use std::collections::BTreeMap;

use rlhf_checkpoint::bitsandbytes::DenseMatrices;
use rlhf_checkpoint::layers::{Replication, Role};
use rlhf_kernels::nf4::Nf4;
use tch::{Device, Kind, Tensor};

use crate::ops::linear::Matrix;
use crate::params::map::ParameterMap;
use crate::params::weights::{Cursor, Parameter, Slot};
use crate::{BaseFormat, ModelPart};

/// The parameters of the local layers.
#[derive(Debug)]
pub(crate) struct CompactLayers {
    format: BaseFormat,
    /// By the offset that they would have in a flat buffer.
    parameters: BTreeMap<i64, Matrix>,
}

impl CompactLayers {
    /// Layers whose parameters have no values yet. A [`BaseFormat::Full`] base has none.
    pub(crate) fn blank(layout: &ParameterMap, part: &ModelPart, kind: Kind) -> Option<CompactLayers> {
        let ModelPart { base: format, device, .. } = *part;
        let options = (kind, device);
        let slots = || layout.weights.layers.iter().flatten();
        let layers_of = |compact_matrix: &mut dyn FnMut(&Slot, &Parameter) -> Matrix| {
            let blank = |slot: &Slot| match &layout.within(slot)[0] {
                first if is_compact(first, &part.dense_matrices) => (slot.offset, compact_matrix(slot, first)),
                _ => (slot.offset, Matrix::Dense(Tensor::empty(&slot.shape[..], options))),
            };
            Some(CompactLayers { format, parameters: slots().map(blank).collect() })
        };

        let compact_slots = slots().filter(|slot| is_compact(&layout.within(slot)[0], &part.dense_matrices));
        match format {
            BaseFormat::Full => None,
            BaseFormat::Nf4 => {
                let workspace = Tensor::empty([compact_slots.map(Slot::len).max().unwrap_or(0)], options);
                layers_of(&mut |slot, parameter| {
                    let columns = &parameter.extent.columns;
                    let blank = Nf4::blank(slot.shape[0], columns.start as usize..columns.end as usize, device);
                    Matrix::Nf4(blank, workspace.shallow_clone())
                })
            }
            BaseFormat::Bf16 => {
                let buffer = Tensor::empty([compact_slots.map(Slot::len).sum::<i64>()], (Kind::BFloat16, device));
                rlhf_kernels::storage::prefer_huge_pages(&buffer);
                let mut cursor = Cursor(0);
                layers_of(&mut |slot, _| Matrix::F32InBf16(cursor.slot(&slot.shape).view(&buffer)))
            }
        }
    }

    pub(crate) fn is_nf4(&self) -> bool {
        self.format == BaseFormat::Nf4
    }

    /// The parameter at a slot of a layer, or one of the stored tensors that it fuses.
    pub(crate) fn at(&self, slot: &Slot) -> Matrix {
        let (start, matrix) = self.parameters.range(..=slot.offset).next_back().expect("a slot of a layer");
        let columns = slot.shape.get(1).unwrap_or(&1);
        matrix.narrow((slot.offset - start) / columns, slot.shape[0])
    }

    /// Fills the local shard of a parameter, given the whole tensor.
    pub(crate) fn put(&self, parameter: &Parameter, whole: &Tensor) {
        match self.at(&parameter.slot) {
            Matrix::Dense(mut shard) | Matrix::F32InBf16(mut shard) => shard.copy_(&parameter.shard_of(whole)),
            Matrix::Nf4(mut shard, _) => shard.fill(&parameter.rows_of(whole)),
        }
    }
}

/// The values that a whole quantised matrix has in a model of dtype `kind` with `bits: 4`.
pub(crate) fn rounded_to_nf4(whole: Tensor, kind: Kind) -> Tensor {
    let rows = whole.size()[0];
    let columns = whole.size()[1];
    let mut matrix = Nf4::blank(rows, 0..columns as usize, Device::Cpu);
    matrix.fill(&whole);
    Matrix::Nf4(matrix, Tensor::empty([rows * columns], (kind, Device::Cpu))).dense()
}

/// Whether a parameter of a layer takes the smaller format.
pub(crate) fn is_compact(parameter: &Parameter, dense: &DenseMatrices) -> bool {
    let is_replicated = matches!(parameter.extent.rows[0].replication, Replication::Replicated | Replication::Partial);
    matches!(parameter.role, Role::Linear | Role::BareLinear)
        && !is_replicated
        && !dense.names.contains(&parameter.name)
}
