//! Routing replay (R3; Ma et al., 2025, arXiv:2510.11370): records of the MoE experts that sampled each token, and their use in a
//! pass.
//!
//! A sampled token's record describes the position that predicted it. It is a row of i64: a checksum of the experts of all layers,
//! and for replay their ids, a byte or two each. Records add up over pipeline stages. A negative checksum means no record, as for a
//! response's first token: that is predicted within the prompt, which its group shares.
//!
//! The routing of a prompt and of an environment's replies is not replayed, and neither is that of a response which is
//! scored after another `prompt:`. The load-balancing loss uses the recorded experts. Records survive the selection of
//! rows, reasoning steps, pools, partial rollouts and resuming.
//!
//! The metric `routing_drift` is the fraction of sampled tokens whose experts differ in at least one layer, before the
//! first update of an iteration. With replay, it counts the tokens for which the router would have chosen other
//! experts. With `stale` or a pool, it includes the effect of the updates since sampling.
//!
//! The checksum takes 8 bytes of host memory per token on each rank of a replica. An id takes one byte, or two with
//! more than 256 experts, which makes 384 bytes per token for Qwen3-30B-A3B. The planner's forecast includes neither.

use std::ops::Range;
use std::sync::Arc;

use rlhf_checkpoint::layers::{MoeOp, Output};
use rlhf_kernels::moe::Routes;
use rlhf_kernels::philox::Stream;
use tch::{Kind, Tensor};

use crate::Model;

/// The records of a response's tokens, concatenated; empty without any.
pub type RoutingRecords = Arc<[i64]>;

/// The value of every word of a missing record.
pub const NO_RECORD: i64 = -1;

/// The contents of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoutingDetail {
    /// The checksum alone, which tells whether another pass selects the same experts.
    Checksum,
    /// The checksum and the experts.
    Experts,
}

/// Converts between records and the experts of this pipeline stage's layers.
#[derive(Debug)]
pub(crate) struct RoutingCodec {
    /// This stage's layers among all MoE layers.
    local: Range<i64>,
    layers: i64,
    top_k: i64,
    /// The dtype of an expert's id.
    id: Kind,
    /// A fixed random number for each expert, i64 `[local layers, experts]`. The checksum is the sum of the selected
    /// experts' numbers, so it does not depend on the order of selection.
    terms: Tensor,
}

/// The records of a packed batch, on the model's device.
#[derive(Debug)]
pub(crate) struct SampledRouting {
    codec: RoutingCodec,
    /// The packed tokens that have a record.
    recorded: Tensor,
    /// The checksums of the recorded tokens on the first pipeline stage, and zeros on the others.
    checksums: Tensor,
    /// The packed tokens that are replayed.
    replayed: Tensor,
    /// The experts of the replayed tokens, `[replayed, local layers, k]`.
    experts: Tensor,
}

impl RoutingCodec {
    /// The codec of an MoE; a dense model has none.
    pub fn new(model: &Model) -> Option<RoutingCodec> {
        let routing = model.config.routing.as_ref()?;
        let local = model.moe_layers();

        let stream = Stream::new(0, 0, 0);
        let experts = routing.experts as i64;
        let term = |index: i64| (stream.uniform(index as u64, 0, 0) * 2f64.powi(40)) as i64;
        let terms = Vec::from_iter((local.start * experts..local.end * experts).map(term));

        Some(RoutingCodec {
            layers: routing.layers.iter().filter(|is_moe| **is_moe).count() as i64,
            top_k: routing.top_k as i64,
            id: if experts <= 256 { Kind::Uint8 } else { Kind::Int16 },
            terms: Tensor::from_slice(&terms).view([local.end - local.start, experts]).to_device(model.device()),
            local,
        })
    }

    /// Words of a record.
    pub fn width(&self, detail: RoutingDetail) -> usize {
        match detail {
            RoutingDetail::Checksum => 1,
            RoutingDetail::Experts => {
                1 + ((self.layers * self.top_k) as usize * self.id.elt_size_in_bytes()).div_ceil(8)
            }
        }
    }

    /// This stage's part of the records, `[tokens, width]`, given its `selected` experts, i64 `[local layers, tokens, k]`.
    pub fn encode(&self, selected: &Tensor, detail: RoutingDetail) -> Tensor {
        let records = Tensor::zeros([selected.size()[1], self.width(detail) as i64], (Kind::Int64, selected.device()));
        let terms = self.terms.gather(1, &selected.flatten(1, 2), false).view_as(selected);
        records.select(1, 0).copy_(&terms.sum_dim_intlist([0, 2].as_slice(), false, Kind::Int64));
        if detail == RoutingDetail::Experts {
            self.local_experts(&records).copy_(&selected.transpose(0, 1));
        }
        records
    }

    /// A view of this stage's ids in `records`, `[tokens, local layers, k]`.
    fn local_experts(&self, records: &Tensor) -> Tensor {
        let checksum_width = (8 / self.id.elt_size_in_bytes()) as i64;
        let ids = records.view_dtype(self.id).narrow(1, checksum_width, self.layers * self.top_k);
        ids.unflatten(1, [self.layers, self.top_k]).slice(1, self.local.start, self.local.end, 1)
    }
}

impl SampledRouting {
    /// Reads the record of each packed token, which may be empty. None if all are.
    pub fn new(model: &Model, records: &[Vec<i64>]) -> Option<SampledRouting> {
        if records.iter().all(Vec::is_empty) {
            return None;
        }

        let codec = RoutingCodec::new(model)?;
        let width = codec.width(RoutingDetail::Experts);
        let recorded = || (0i64..).zip(records).filter(|(_, record)| !record.is_empty());
        let replayed = || recorded().filter(|(_, record)| record.len() == width);
        let on_device = |words: Vec<i64>| Tensor::from_slice(&words).to_device(model.device());
        let words = on_device(replayed().flat_map(|(_, record)| record).copied().collect());

        Some(SampledRouting {
            recorded: on_device(recorded().map(|(token, _)| token).collect()),
            checksums: on_device(
                recorded().map(|(_, record)| if model.shard.is_first() { record[0] } else { 0 }).collect(),
            ),
            replayed: on_device(replayed().map(|(token, _)| token).collect()),
            experts: codec.local_experts(&words.view([-1, width as i64])),
            codec,
        })
    }

    /// A layer's `routes` with the sampled experts in place of the router's. Weights stay the router's, and so does their gradient.
    pub fn replay(&self, op: &MoeOp, routes: Routes) -> Routes {
        if self.replayed.numel() == 0 {
            return routes;
        }
        let sampled = self.experts.select(1, op.layer as i64 - self.codec.local.start).to_kind(Kind::Int64);
        Routes::to_experts(&op.router, routes.scores, routes.experts.index_copy(0, &self.replayed, &sampled))
    }

    /// A number per recorded token, whose sum over pipeline stages is 0 if the routers have `selected` the sampled experts.
    pub fn differences(&self, selected: &Tensor) -> Tensor {
        let checksums = self.codec.encode(selected, RoutingDetail::Checksum).view(-1);
        checksums.index_select(0, &self.recorded) - &self.checksums
    }
}

impl Model {
    /// This pipeline stage's layers among all MoE layers.
    fn moe_layers(&self) -> Range<i64> {
        let mut layers = self.blocks().filter_map(|block| match &block.output {
            Output::Moe(op) => Some(op.layer as i64),
            _ => None,
        });
        let Some(first) = layers.next() else { return 0..0 };
        let last = layers.last().unwrap_or(first);
        first..last + 1
    }

    /// The shape of this stage's selected experts in a pass: `[local MoE layers, tokens, k]`.
    pub(crate) fn selection_shape(&self, tokens: i64) -> [i64; 3] {
        let top_k = self.config.routing.as_ref().map_or(0, |routing| routing.top_k);
        [self.moe_layers().count() as i64, tokens, top_k as i64]
    }

    /// Stacks the experts that each local MoE layer has selected in a pass. A stage may have no such layer.
    pub(crate) fn stack_selected(&self, layers: &[Tensor], tokens: i64) -> Tensor {
        match layers {
            [] => Tensor::empty(self.selection_shape(tokens), (Kind::Int64, self.device())),
            _ => Tensor::stack(layers, 0),
        }
    }
}
