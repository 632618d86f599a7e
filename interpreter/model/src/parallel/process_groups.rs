//! The process groups of a model shard, and all-gather and reduce-scatter along a tensor's rows. Rows are split into equal
//! contiguous shards, of which the last ones may be smaller or empty.

use std::ops::Range;
use std::sync::Arc;

use rlhf_comm::alone::Alone;
use rlhf_comm::{Combine, Group, Pending, World};
use rlhf_plan::layout::{Layout, Mesh};
use rlhf_plan::logits::LogitsExchange;
use tch::{Device, Kind, Tensor};

pub use crate::fault::unwind_if_lost;
use crate::sizes::SIZES;

/// The process groups of one rank in one mesh.
#[derive(Clone, Debug)]
pub struct ProcessGroups {
    /// The parallel layout of the mesh.
    pub layout: Layout,
    /// The tensor-parallel group.
    pub tensor: Arc<dyn Group>,
    /// The collective by which the tensor-parallel group of a sampler on GPUs makes whole rows of logits.
    pub logits: LogitsExchange,
    /// The data-parallel group.
    pub data: Arc<dyn Group>,
    /// The context-parallel group: the replicas that get the same rows.
    pub context: Arc<dyn Group>,
    /// One rank for each share of a batch; `data` without context parallelism.
    pub batch: Arc<dyn Group>,
    /// The expert-parallel group: the ranks of the replicas that share one set of experts.
    pub experts: Arc<dyn Group>,
    /// The ranks of the data-parallel group that hold the same experts.
    pub expert_data: Arc<dyn Group>,
    /// The pipeline-parallel group, first stage first.
    pub stages: Arc<dyn Group>,
    /// The ranks with the same tensor-parallel index, across all stages and replicas.
    pub rows: Arc<dyn Group>,
    /// All ranks of the mesh.
    pub all: Arc<dyn Group>,
}

impl ProcessGroups {
    /// The groups of a rank that holds a model alone.
    pub fn alone() -> ProcessGroups {
        // A world of one connects to nothing, and its rank is in every mesh of one.
        ProcessGroups::new(&Alone::default(), &Mesh::default()).ok().flatten().expect("a group of one")
    }

    /// Creates the groups of a mesh; none for a rank outside it. Every rank of the run creates them in the same order.
    pub fn new(world: &dyn World, mesh: &Mesh) -> rlhf_comm::Result<Option<ProcessGroups>> {
        let mut joined: [Option<Arc<dyn Group>>; 8] = Default::default();
        for rank in mesh.ranks() {
            // Every rank of a mesh has coordinates in it.
            let Some(coordinates) = mesh.coordinates(rank) else {
                continue;
            };
            let rows = mesh.ranks().filter(|r| mesh.coordinates(*r).map(|s| s.tp) == Some(coordinates.tp));
            let groups = [
                mesh.tensor_group(coordinates),
                mesh.data_group(coordinates),
                mesh.context_group(coordinates),
                mesh.batch_group(coordinates),
                mesh.expert_group(coordinates),
                mesh.expert_data_group(coordinates),
                mesh.stage_group(coordinates),
                rows.collect(),
            ];

            for (members, slot) in groups.iter().zip(&mut joined) {
                // Each group is made once, at its first member's turn.
                if members[0] == rank {
                    let group = world.group(members)?;
                    if members.contains(&world.rank()) {
                        *slot = Some(group);
                    }
                }
            }
        }

        let all = world.group(&mesh.ranks().collect::<Vec<_>>())?;
        let [
            Some(tensor),
            Some(data),
            Some(context),
            Some(batch),
            Some(experts),
            Some(expert_data),
            Some(stages),
            Some(rows),
        ] = joined
        else {
            return Ok(None);
        };
        Ok(Some(ProcessGroups {
            layout: mesh.layout,
            logits: LogitsExchange::default(),
            tensor,
            data,
            context,
            batch,
            experts,
            expert_data,
            stages,
            rows,
            all,
        }))
    }

    /// Whether the mesh has a single rank.
    pub fn is_alone(&self) -> bool {
        self.all.members().len() == 1
    }

    /// The members of the first group whose ranks have issued different collectives, if any. Collective over the mesh.
    pub fn mismatched_group(&self) -> rlhf_comm::Result<Option<&[usize]>> {
        let mut compared: Vec<&[usize]> = vec![];
        for group in [
            &self.tensor,
            &self.data,
            &self.context,
            &self.batch,
            &self.experts,
            &self.expert_data,
            &self.stages,
            &self.rows,
            &self.all,
        ] {
            // Groups with the same members are the same group, and are checked once.
            if !compared.contains(&group.members()) && !group.agrees_on_collectives()? {
                return Ok(Some(group.members()));
            }
            compared.push(group.members());
        }
        Ok(None)
    }

    /// Opens the connections of all groups that carry tensors on `device`, and those between pipeline stages, for a model of width
    /// `hidden`. NCCL takes its buffers from the driver at first use, when libtorch's allocator may hold all memory.
    pub fn warm_up(&self, device: Device, hidden: usize) -> rlhf_comm::Result<()> {
        let stage = self.stages.group_rank();
        let stage_count = self.stages.members().len();
        let element = || Tensor::zeros([1], (Kind::Float, device));
        let mut groups = vec![&self.tensor, &self.data, &self.context, &self.stages, &self.all];

        let all_to_all = |group: &dyn Group| {
            let rows = vec![1; group.members().len()];
            let buffer = || element().repeat([rows.len() as i64]);
            group.all_to_all(&buffer(), &rows, &buffer(), &rows)
        };
        if self.layout.expert_replicas() > 1 {
            groups.extend([&self.experts, &self.expert_data]);
            all_to_all(&*self.experts)?;
        }
        if self.logits == LogitsExchange::AllToAll && stage + 1 == stage_count {
            all_to_all(&*self.tensor)?;
        }

        // The largest message is about a layer's weights, and at most a gradient bucket.
        let largest = SIZES.bucket.min(8 * (hidden * hidden) as i64);
        for group in groups.into_iter().filter(|group| group.members().len() > 1) {
            warm_up_algorithms(&**group, largest, device)?;
        }

        // Both directions around the ring: a tied embedding connects the first stage and the last.
        for distance in [1, stage_count - 1] {
            if stage_count > 1 {
                let to = (stage + distance) % stage_count;
                let from = (stage + stage_count - distance) % stage_count;
                self.stages.exchange(&[(&element(), to)], &[(&element(), from)])?;
            }
        }
        Ok(())
    }

    /// All-reduces per-row values over replicas and stages. A replica has zeros for the rows of others, and only the last stage has
    /// any values.
    pub fn sum_over_rows(&self, values: &Tensor) {
        if self.rows.members().len() > 1 && values.numel() > 0 {
            unwind_if_lost(self.rows.all_reduce(values, Combine::Sum));
        }
    }
}

/// Runs the collectives at sizes from about `largest` elements down to one per member. NCCL chooses an algorithm by the size of
/// a message (tree, ring or NVLS), and connects each at its first use.
fn warm_up_algorithms(group: &dyn Group, largest: i64, device: Device) -> rlhf_comm::Result<()> {
    let members = group.members().len() as i64;
    let shards = std::iter::successors(Some(largest / members), |len| Some(len / 32));
    for len in shards.take_while(|len| *len > 1).chain([1]) {
        let part = Tensor::zeros([len], (Kind::Float, device));
        let whole = part.repeat([members]);
        group.all_reduce(&whole, Combine::Sum)?;
        group.all_gather(&part, &whole)?;
        group.reduce_scatter(&whole, &part)?;
    }
    Ok(())
}

/// The shard of `len` rows that belongs to `member` in a group of `count`.
pub(crate) fn own_rows(len: i64, member: i64, count: i64) -> Range<i64> {
    let part = max_shard_rows(len, count);
    (member * part).min(len)..((member + 1) * part).min(len)
}

/// The result of an asynchronous collective.
#[derive(Debug)]
pub(crate) struct PendingTensor(Pending, Tensor);

impl PendingTensor {
    /// The `result` of a collective that has just been started.
    pub(crate) fn new(started: rlhf_comm::Result<Pending>, result: Tensor) -> PendingTensor {
        PendingTensor(unwind_if_lost(started), result)
    }

    /// A result that needs no collective.
    pub(crate) fn done(tensor: Tensor) -> PendingTensor {
        PendingTensor(Pending::done(), tensor)
    }

    pub(crate) fn wait(self) -> Tensor {
        unwind_if_lost(self.0.wait());
        self.1
    }
}

/// All-gathers `len` rows from the members' shards.
pub(crate) fn all_gather_rows(group: &dyn Group, shard: &Tensor, len: i64) -> Tensor {
    let ((), whole) = gather_by(group, shard, len, Group::all_gather);
    whole
}

/// Asynchronous [`all_gather_rows`].
pub(crate) fn begin_all_gather_rows(group: &dyn Group, shard: &Tensor, len: i64) -> PendingTensor {
    let (pending, whole) = gather_by(group, shard, len, Group::begin_all_gather);
    PendingTensor(pending, whole)
}

/// Reduce-scatters: returns this member's shard of the sum over all members.
pub(crate) fn reduce_scatter_rows(group: &dyn Group, whole: &Tensor) -> Tensor {
    let ((), shard) = scatter_by(group, whole, Group::reduce_scatter);
    shard
}

/// Asynchronous [`reduce_scatter_rows`].
pub(crate) fn begin_reduce_scatter_rows(group: &dyn Group, whole: &Tensor) -> PendingTensor {
    let (pending, shard) = scatter_by(group, whole, Group::begin_reduce_scatter);
    PendingTensor(pending, shard)
}

/// A collective from one tensor into another.
type Collective<G, T> = fn(&G, &Tensor, &Tensor) -> rlhf_comm::Result<T>;

fn gather_by<G: Group + ?Sized, T>(group: &G, shard: &Tensor, len: i64, gather: Collective<G, T>) -> (T, Tensor) {
    let count = group.members().len() as i64;
    let shard_rows = max_shard_rows(len, count);
    let whole = Tensor::empty(shape(shard, count * shard_rows), (shard.kind(), shard.device()));
    let issued = unwind_if_lost(gather(group, &padded(shard, shard_rows), &whole));
    (issued, whole.narrow(0, 0, len))
}

fn scatter_by<G: Group + ?Sized, T>(group: &G, whole: &Tensor, scatter: Collective<G, T>) -> (T, Tensor) {
    let len = whole.size()[0];
    let count = group.members().len() as i64;
    let shard_rows = max_shard_rows(len, count);
    let sum = Tensor::empty(shape(whole, shard_rows), (whole.kind(), whole.device()));
    let shard = own_rows(len, group.group_rank() as i64, count);
    let issued = unwind_if_lost(scatter(group, &padded(whole, count * shard_rows), &sum));
    (issued, sum.narrow(0, 0, shard.end - shard.start))
}

/// Rows of the largest shard.
fn max_shard_rows(len: i64, count: i64) -> i64 {
    (len + count - 1) / count
}

/// The shape of `like` with another number of rows.
fn shape(like: &Tensor, rows: i64) -> Vec<i64> {
    let mut shape = like.size();
    shape[0] = rows;
    shape
}

/// Pads with zero rows to `len`.
fn padded(rows: &Tensor, len: i64) -> Tensor {
    let row_count = rows.size()[0];
    if row_count == len {
        return rows.contiguous();
    }
    let padded = Tensor::zeros(shape(rows, len), (rows.kind(), rows.device()));
    padded.narrow(0, 0, row_count).copy_(rows);
    padded
}
