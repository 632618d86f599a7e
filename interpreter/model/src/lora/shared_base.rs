//! Models with adapters that read one frozen base, such as a policy and its critic.
//!
//! The *lender* owns the flat buffer. A *borrower* has the same parameters at the same offsets, except for a scalar head, which
//! it keeps apart.

use std::rc::Rc;
use std::sync::Arc;

use tch::Tensor;

use crate::parallel::zero::ZeroShards;
use crate::params::init;
use crate::params::map::ParameterMap;
use crate::params::weights::Slot;
use crate::{Config, HeadKind, Model, ModelPart, WeightInit};

impl Model {
    /// A model of shape `whole` on this one's frozen base, sharded alike, without adapters. A scalar head is drawn if `new_head`
    /// says how, and is otherwise this model's initial one.
    pub fn lend_base(&self, whole: &Config, part: &ModelPart, new_head: Option<&WeightInit>) -> Model {
        let layout = ParameterMap::new(whole, &part.shard);
        let data = &part.groups.data;
        let zero_shards = ZeroShards::new(&layout, data.group_rank(), data.members().len(), part.groups.layout.zero);

        let own_head = (whole.head == HeadKind::Scalar && part.shard.is_last()).then(|| match new_head {
            Some(_) => Tensor::empty(&layout.weights.head.shape[..], (self.dtype.kind(), self.device())),
            None => self.end_view(&self.layout.weights.head),
        });
        let borrower = Model {
            config: whole.clone(),
            groups: part.groups.clone(),
            f32_residual: part.f32_residual,
            layout: Arc::new(layout),
            compact_layers: self.compact_layers.clone(),
            own_head: own_head.map(Rc::new),
            is_borrowed: true,
            ..self.with(zero_shards, self.flat.shallow_clone(), self.dtype)
        };

        if let Some(draws) = new_head {
            init::fill_head(&borrower, draws);
        }
        borrower.with_views()
    }

    /// A parameter outside the layers, without its adapter.
    pub(crate) fn end_view(&self, slot: &Slot) -> Tensor {
        match &self.own_head {
            Some(head) if *slot == self.layout.weights.head => head.shallow_clone(),
            _ => self.zero_shards.end_slot(slot, self.storage()).view(&self.flat),
        }
    }

    /// The distance by which a lender's head moves the layers in the flat buffer. Only under ZeRO-3 do they come after it.
    pub(crate) fn layer_shift(&self) -> i64 {
        if self.is_sharded() { self.flat.size()[0] - self.zero_shards.len(self.storage()) } else { 0 }
    }
}
