//! The shards of a model that one rank saves and loads.
//!
//! Replicas divide the elements as ZeRO-1 divides the optimizer state, whatever their ZeRO stage is. So each element is written
//! once, and read by one replica and then all-gathered.

use std::ops::Range;

use rlhf_base::progress;
use rlhf_comm::Group;
use tch::Tensor;

use crate::Model;
use crate::fault::Result;
use crate::io::rectangle::Rectangle;
use crate::lora::sharding::Segment;
use crate::parallel::process_groups::{all_gather_rows, own_rows};
use crate::parallel::shard_map::{Buffer, Region};
use crate::parallel::zero::{Storage, ZeroShards, length};
use crate::params::weights::Parameter;

/// A rectangle of a tensor that this rank saves.
pub struct OwnedPart<'m> {
    /// The parameter's name, or [`ADAPTERS`].
    pub tensor: &'m str,
    pub rectangle: Rectangle,
    /// Produces its values, `[rows, columns]`, on the model's device. They may be a view of the model's buffer.
    pub numbers: Box<dyn Fn() -> Tensor + 'm>,
}

/// Reads a rectangle of a parameter to the host; none for a parameter that is initialized otherwise.
pub type ReadParameter<'r> = &'r mut dyn FnMut(&Parameter, &Rectangle) -> Result<Option<Tensor>>;

/// The tensor name of a model's unsharded adapter buffer.
pub const ADAPTERS: &str = "adapters";

/// The replicas that divide a save among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replicas {
    All,
    /// Only this replica, which has all elements; the others are lost.
    OnlyThis,
}

/// The weights of a model that may have adapters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub enum WeightForm {
    Merged,
    /// The frozen base alone, dequantized.
    Base,
}

impl<'m> OwnedPart<'m> {
    /// The part that begins at element `at` of a flat buffer.
    pub fn within(buffer: &Tensor, at: i64, tensor: &'m str, rectangle: Rectangle) -> Self {
        let view = buffer.narrow(0, at, rectangle.area()).view(rectangle.shape());
        OwnedPart { tensor, rectangle, numbers: Box::new(move || view.shallow_clone()) }
    }
}

impl Model {
    /// This rank's parts of the weights, in the model's dtype.
    pub fn owned_weights(&self, replicas: Replicas, form: WeightForm) -> Vec<OwnedPart<'_>> {
        let shards = match replicas {
            Replicas::All => self.zero_shards.at_least_zero1(),
            Replicas::OnlyThis => self.zero_shards.clone(),
        };

        let part = |region: Region| {
            let index = region.index;
            let shape = region.rectangle.shape();
            let offset = region.offset;
            let area = region.rectangle.area();
            OwnedPart {
                tensor: &self.layout.parameters[index].name,
                rectangle: region.rectangle,
                numbers: Box::new(move || {
                    let parameter = &self.layout.parameters[index];
                    let held = self.zero_shards.piece(&parameter.slot).zip(match form {
                        WeightForm::Merged => self.merged_piece(parameter),
                        WeightForm::Base => self.base_piece(parameter),
                    });
                    let ((held, _), (flat_offset, values)) = held.expect("a rank holds the weights that it owns");
                    let first = offset - held.start;
                    let values =
                        self.round_to(flat_offset + first, &values.narrow(0, first, area), self.dtype).view(shape);
                    // NF4 matrices are dequantized into one shared workspace, so they are copied.
                    values.to_dtype(self.dtype.kind(), false, self.is_nf4())
                }),
            }
        };

        let regions = self.regions(&shards, Buffer::Weights).into_iter();
        regions.filter(|region| region.is_counted).map(part).collect()
    }

    /// This rank's parts of `values`, a buffer over the trained parameters: the model's, or the adapters.
    pub fn owned_parts(&self, buffer: Buffer, values: &Tensor) -> Vec<OwnedPart<'_>> {
        if self.adapted.is_some() {
            return self.owned_adapters(values, Replicas::All);
        }

        let part = |region: Region| {
            let name = &self.layout.parameters[region.index].name;
            OwnedPart::within(values, region.at, name, region.rectangle)
        };
        let regions = self.regions(&self.zero_shards.at_least_zero1(), buffer);
        let counted = regions.into_iter().filter(|region| region.is_counted);
        counted.map(part).collect()
    }

    /// This rank's parts of `values`, a buffer over its adapters.
    pub fn owned_adapters(&self, values: &Tensor, replicas: Replicas) -> Vec<OwnedPart<'_>> {
        let Some(adapters) = self.adapters() else { return vec![] };
        let shard = &adapters.map.shard;

        let owned = |range: Range<i64>, holders: &dyn Group| match replicas {
            Replicas::All => shard.segments_in(owned_range(&range, holders)),
            Replicas::OnlyThis => shard.segments_in(range),
        };
        let mut segments = Vec::from_iter(owned(0..shard.replicated, &*self.groups.all));
        if !shard.is_whole() && self.is_primary_of_experts() {
            segments.extend(owned(shard.experts(), &*self.groups.expert_data));
        }

        let part = |Segment { whole, at }| OwnedPart::within(values, at, ADAPTERS, Rectangle::of_vector(whole));
        segments.into_iter().map(part).collect()
    }

    /// Fills `values`, a buffer over the parameters. Collective over the data-parallel group.
    pub fn fill(&self, buffer: Buffer, values: &Tensor, read: ReadParameter) -> Result<()> {
        let at_least_zero1 = self.zero_shards.at_least_zero1();
        for region in self.regions(&at_least_zero1, buffer) {
            if let Some(read) = read(&self.layout.parameters[region.index], &region.rectangle)? {
                let rectangle = region.rectangle;
                values.narrow(0, region.at, rectangle.area()).view(rectangle.shape()).copy_(&read);
            }
            progress::advance();
        }

        let stays_sharded = buffer.is_optimizer_state() && self.zero_shards.zero > 0;
        if !stays_sharded {
            at_least_zero1.all_gather(values, &self.groups);
        }
        Ok(())
    }

    /// Fills `values`, a buffer over this rank's adapters. `read` returns a range of the unsharded buffer. Collective over the mesh.
    pub fn fill_adapters(&self, values: &Tensor, read: impl Fn(&Rectangle) -> Result<Tensor>) -> Result<()> {
        let Some(adapters) = self.adapters() else { return Ok(()) };
        let shard = &adapters.map.shard;
        let view = |range: &Range<i64>| values.narrow(0, range.start, length(range));

        let ranges = [(0..shard.replicated, &*self.groups.all), (shard.experts(), &*self.groups.expert_data)];
        for (range, holders) in ranges.into_iter().filter(|(range, _)| !range.is_empty()) {
            let owned = owned_range(&range, holders);
            for Segment { whole, at } in shard.segments_in(owned.clone()) {
                values.narrow(0, at, length(&whole)).copy_(&read(&Rectangle::of_vector(whole))?.view(-1));
                progress::advance();
            }
            if holders.members().len() > 1 {
                view(&range).copy_(&all_gather_rows(holders, &view(&owned), length(&range)));
            }
        }
        Ok(())
    }

    /// The rectangles of parameters that a replica with these `shards` updates, each with its offset in `buffer`.
    fn regions(&self, shards: &ZeroShards, buffer: Buffer) -> Vec<Region> {
        // Under ZeRO, optimizer state holds only the updated ranges, concatenated. Other buffers are laid out like the
        // weights.
        let is_packed = buffer.is_optimizer_state() && self.zero_shards.zero > 0;
        let spans = shards.updated(Storage::Replicated).into_iter().zip(shards.updated(shards.weights()));

        let mut regions = vec![];
        let mut packed_offset = 0;
        for ((start, len), (weight_offset, _)) in spans {
            let span = start..start + len;
            let offset = if is_packed { packed_offset } else { weight_offset };
            regions.extend(self.layout.regions(&span, offset));
            packed_offset += length(&span);
        }
        regions
    }
}

/// This rank's part of a range of elements that all `holders` have.
fn owned_range(range: &Range<i64>, holders: &dyn Group) -> Range<i64> {
    let part = own_rows(length(range), holders.group_rank() as i64, holders.members().len() as i64);
    range.start + part.start..range.start + part.end
}
