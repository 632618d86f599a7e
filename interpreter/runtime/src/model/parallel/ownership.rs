//! The numbers of a model that one rank saves and reads.
//!
//! Replicas divide them as ZeRO-1 divides the optimizer's state, whatever their stage is. So each number is written once, and read
//! by one replica, which gives it to the others.

use rlhf_base::progress;
use tch::Tensor;

use crate::fault::Result;
use crate::model::Model;
use crate::model::io::rectangle::Rectangle;
use crate::model::parallel::process_groups::{all_gather_rows, own_rows};
use crate::model::parallel::shard_map::{Buffer, Region};
use crate::model::parallel::zero::{Storage, ZeroShards, length};
use crate::model::params::weights::Parameter;

/// A rectangle of a tensor that this rank saves.
pub struct OwnedPart<'m> {
    /// The parameter's name, or [`ADAPTERS`].
    pub tensor: &'m str,
    pub rectangle: Rectangle,
    /// Makes its numbers, `[rows, columns]`, where the model has them. They may be a view of the model's own.
    pub numbers: Box<dyn Fn() -> Tensor + 'm>,
}

/// Gives a rectangle of a parameter on the host; none for a parameter that gets its numbers otherwise.
pub type ReadParameter<'r> = &'r mut dyn FnMut(&Parameter, &Rectangle) -> Result<Option<Tensor>>;

/// The name of the vector of all adapters of a model.
pub const ADAPTERS: &str = "adapters";

/// The replicas that divide a save among them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replicas {
    All,
    /// This one, which has all numbers: the others are lost.
    OnlyThis,
}

impl<'m> OwnedPart<'m> {
    /// The part that begins at element `at` of a flat buffer.
    pub fn within(buffer: &Tensor, at: i64, tensor: &'m str, rectangle: Rectangle) -> Self {
        let view = buffer
            .narrow(0, at, rectangle.area())
            .view(rectangle.shape());
        OwnedPart {
            tensor,
            rectangle,
            numbers: Box::new(move || view.shallow_clone()),
        }
    }
}

impl Model {
    /// This rank's parts of the weights that it computes with, in its type and with adapters merged.
    pub fn owned_weights(&self, replicas: Replicas) -> Vec<OwnedPart<'_>> {
        let shares = match replicas {
            Replicas::All => self.zero_shards.divided(),
            Replicas::OnlyThis => self.zero_shards.clone(),
        };
        let part = |region: Region| {
            let (index, shape) = (region.index, region.rectangle.shape());
            let (offset, area) = (region.offset, region.rectangle.area());
            OwnedPart {
                tensor: &self.layout.parameters[index].name,
                rectangle: region.rectangle,
                numbers: Box::new(move || {
                    let parameter = &self.layout.parameters[index];
                    let held = self
                        .zero_shards
                        .piece(&parameter.slot)
                        .zip(self.merged_piece(parameter));
                    let ((held, _), (_, numbers)) =
                        held.expect("a rank holds the weights that it owns");
                    let numbers = numbers.narrow(0, offset - held.start, area).view(shape);
                    // Matrices in four bits are expanded into one workspace.
                    numbers.to_dtype(self.dtype.kind(), false, self.four_bits.is_some())
                }),
            }
        };
        let regions = self.regions(&shares, Buffer::Weights).into_iter();
        regions
            .filter(|region| region.is_counted)
            .map(part)
            .collect()
    }

    /// This rank's parts of `numbers`, a buffer over what is trained: the parameters, or the adapters.
    pub fn owned_parts(&self, buffer: Buffer, numbers: &Tensor) -> Vec<OwnedPart<'_>> {
        if self.adapted.is_some() {
            return self.owned_adapters(numbers, Replicas::All);
        }
        let regions = self
            .regions(&self.zero_shards.divided(), buffer)
            .into_iter()
            .filter(|region| region.is_counted);
        regions
            .map(|r| {
                OwnedPart::within(
                    numbers,
                    r.at,
                    &self.layout.parameters[r.index].name,
                    r.rectangle,
                )
            })
            .collect()
    }

    /// This rank's part of `numbers`, a buffer over the adapters.
    pub fn owned_adapters(&self, numbers: &Tensor, replicas: Replicas) -> Vec<OwnedPart<'_>> {
        let own = match replicas {
            Replicas::All => self.own_adapters(),
            Replicas::OnlyThis => Rectangle::whole(&numbers.size()),
        };
        Vec::from_iter(
            (own.area() > 0).then(|| OwnedPart::within(numbers, own.rows.start, ADAPTERS, own)),
        )
    }

    /// Fills `numbers`, a buffer over the parameters. All replicas take part.
    pub fn fill(&self, buffer: Buffer, numbers: &Tensor, read: ReadParameter) -> Result<()> {
        let divided = self.zero_shards.divided();
        for region in self.regions(&divided, buffer) {
            if let Some(read) = read(&self.layout.parameters[region.index], &region.rectangle)? {
                let rectangle = region.rectangle;
                numbers
                    .narrow(0, region.at, rectangle.area())
                    .view(rectangle.shape())
                    .copy_(&read);
            }
            progress::advance();
        }
        if !(buffer.is_optimizers() && self.zero_shards.zero() > 0) {
            divided.all_gather(numbers, &*self.groups.data);
        }
        Ok(())
    }

    /// Fills `numbers`, a buffer over the adapters. All ranks of the mesh take part.
    pub fn fill_adapters(
        &self,
        numbers: &Tensor,
        read: impl FnOnce(&Rectangle) -> Result<Tensor>,
    ) -> Result<()> {
        let own = self.own_adapters();
        let own = match own.area() {
            0 => numbers.narrow(0, 0, 0),
            _ => read(&own)?
                .view(-1)
                .to_kind(numbers.kind())
                .to_device(numbers.device()),
        };
        numbers
            .shallow_clone()
            .copy_(&all_gather_rows(&*self.groups.all, &own, numbers.size()[0]));
        Ok(())
    }

    /// Every rank of the mesh has all adapters, so all divide them.
    fn own_adapters(&self) -> Rectangle {
        let all = &self.groups.all;
        Rectangle::of_vector(own_rows(
            self.trained().size()[0],
            all.place() as i64,
            all.members().len() as i64,
        ))
    }

    /// The regions of a buffer that a replica with these `shares` updates.
    fn regions(&self, shares: &ZeroShards, buffer: Buffer) -> Vec<Region> {
        let is_packed = buffer.is_optimizers() && self.zero_shards.zero() > 0;
        let spans = shares
            .updated(Storage::Replicated)
            .into_iter()
            .zip(shares.updated(shares.weights()));
        let (mut regions, mut packed) = (vec![], 0);
        for ((start, len), (among_weights, _)) in spans {
            let span = start..start + len;
            regions.extend(
                self.layout
                    .regions(&span, if is_packed { packed } else { among_weights }),
            );
            packed += length(&span);
        }
        regions
    }
}
