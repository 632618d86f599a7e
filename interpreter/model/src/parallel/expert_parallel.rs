//! Expert parallelism across replicas (Lepikhin et al., 2020, arXiv:2006.16668): one all-to-all dispatches each copy of a token to
//! the rank that holds its expert, and another returns the results to be combined.
//!
//! No token is dropped. Where uneven routing would send a rank more rows than its capacity, all ranks exchange in several rounds.
//!
//! GPUs divide each round into chunks, and exchange some while they compute another:
//!
//! ```text
//! side stream   dispatch 0 | dispatch 1 | return 0, dispatch 2 | return 1  | return 2
//! experts                  | chunk 0    | chunk 1              | chunk 2   |
//! ```

use std::ops::Range;
use std::sync::Arc;

use rlhf_checkpoint::shard::part;
use rlhf_comm::{Group, MemberRows};
use tch::{Device, Kind, Tensor};

use crate::parallel::process_groups::{PendingTensor, ProcessGroups, all_gather_rows, own_rows};
use crate::parallel::zero::length;
use crate::sizes::SIZES;

/// The replicas that divide the experts, in one pass.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpertReplicas<'g> {
    pub groups: &'g ProcessGroups,
    /// Chunks of a round, the same on all members.
    pub chunks: usize,
}

/// The exchange of one MoE layer in one pass. Rows that are sent are in the order of their experts, and so of their ranks.
#[derive(Debug)]
pub(crate) struct TokenExchange {
    group: Arc<dyn Group>,
    /// Rows for each member.
    send_rows: Vec<i64>,
    /// Rows from each member.
    receive_rows: Vec<i64>,
    /// The local expert of each row that is received, from 0; i64 `[rows, 1]`.
    selected: Tensor,
    /// Rounds, the same on all members.
    pub rounds: usize,
    /// Chunks of all rounds. Each moves an equal part of the rows between any two members.
    pub chunks: usize,
}

/// Rows on their way to their experts, and `N` results for each on their way back. All members receive and answer every chunk, in
/// order.
pub(crate) struct RoundTrip<'e, const N: usize> {
    exchange: &'e TokenExchange,
    /// This rank's rows. A chunk's results overwrite its rows in the first `N`.
    buffers: Vec<Tensor>,
    /// The next chunk, if its dispatch has begun.
    arriving: Option<Vec<PendingTensor>>,
    /// The results of the last chunk that was answered.
    returning: Option<[PendingTensor; N]>,
}

/// This rank's rows of a tensor over its replica's tokens. Tensor-parallel ranks have the same tokens, so each sends a share.
pub(crate) fn own_tokens(groups: &ProcessGroups, tensor: &Tensor) -> Tensor {
    let group_rank = groups.tensor.group_rank();
    let count = groups.tensor.members().len();
    let rows = own_rows(tensor.size()[0], group_rank as i64, count as i64);
    tensor.narrow(0, rows.start, length(&rows))
}

/// The inverse of [`own_tokens`]: pads `local` with zeros to the shape of `like`, for a sum over the tensor-parallel ranks.
pub(crate) fn as_partial(groups: &ProcessGroups, local: Tensor, like: &Tensor) -> Tensor {
    if local.size() == like.size() {
        return local;
    }
    let partial = like.zeros_like();
    own_tokens(groups, &partial).copy_(&local);
    partial
}

impl TokenExchange {
    /// Plans the exchange of rows on `device`. This rank's rows are sorted by expert, and `ends`, i32 `[experts]`, has
    /// the index at which each expert's rows end. Collective over the expert-parallel group; the host waits for the
    /// device.
    pub fn new(replicas: ExpertReplicas, ends: &Tensor, device: Device) -> TokenExchange {
        let group = replicas.groups.experts.clone();
        let group_rank = group.group_rank();
        let size = group.members().len();
        let local_experts = ends.size()[0] / size as i64;
        let ends = all_gather_rows(&*group, &ends.unsqueeze(0), size as i64);
        // `[members, experts + 1]`: the first row for each expert, then the number of rows.
        let bounds = |ends: Tensor| ends.to_kind(Kind::Int64).constant_pad_nd([1, 0]);

        // `counts` has the number of rows from each member for each local expert. It is computed on the device, because
        // uploading it from the host would synchronize a second time.
        let on_device = bounds(ends.to_device(device));
        let local_bounds = |first| on_device.narrow(1, group_rank as i64 * local_experts + first, local_experts);
        let counts = (local_bounds(1) - local_bounds(0)).reshape([-1]);

        let on_host = bounds(ends.to_device(Device::Cpu));
        let rank_bounds = |first| on_host.slice(1, first, None, local_experts);
        // The number of rows between each pair of members, `[sender, receiver]`.
        let rows = rank_bounds(local_experts) - rank_bounds(0).narrow(1, 0, size as i64);
        let max_total = |dim| rows.sum_dim_intlist(dim, false, Kind::Int64).max();
        let [max_received, max_sent] = [0, 1].map(|dim| max_total(dim).int64_value(&[]) as usize);
        let capacity = SIZES.expert_capacity * max_sent;

        let [send_rows, receive_rows] =
            [0, 1].map(|dim| Vec::<i64>::try_from(rows.select(dim, group_rank as i64)).expect("a vector on the host"));
        let received: i64 = receive_rows.iter().sum();
        let selected = Tensor::repeat_interleave(&counts, received).remainder(local_experts);
        let rounds = max_received.div_ceil(capacity.max(1)).max(1);
        TokenExchange {
            group,
            send_rows,
            receive_rows,
            selected: selected.unsqueeze(1),
            rounds,
            chunks: rounds * replicas.chunks,
        }
    }

    /// Begins to send the rows of each of the `inputs` to the ranks of their experts. The results will have the shapes and dtypes
    /// of the first `N`, and may overwrite them.
    pub fn begin<const N: usize>(&self, mut inputs: Vec<Tensor>) -> RoundTrip<'_, N> {
        let arriving = Some(self.dispatch(&inputs, 0));
        // Nothing is left to send, so the memory is free while the experts compute.
        if self.chunks == 1 {
            inputs.clear();
        }
        RoundTrip { exchange: self, buffers: inputs, arriving, returning: None }
    }

    /// The local expert of each row of a received chunk, `[rows, 1]`.
    pub fn selected(&self, chunk: usize) -> Tensor {
        if self.chunks == 1 {
            return self.selected.shallow_clone();
        }
        let of_member = |rows: Range<i64>| self.selected.narrow(0, rows.start, length(&rows));
        Tensor::cat(&Vec::from_iter(self.ranges(&self.receive_rows, chunk).map(of_member)), 0)
    }

    fn dispatch(&self, inputs: &[Tensor], chunk: usize) -> Vec<PendingTensor> {
        let [sender_ranges, expert_ranges] = &self.chunk_ranges(chunk);
        let begin = |rows| {
            let received = empty_rows(rows, expert_ranges.iter().map(length).sum());
            self.all_to_all(
                MemberRows { tensor: rows, ranges: sender_ranges },
                MemberRows { tensor: &received, ranges: expert_ranges },
            )
        };
        inputs.iter().map(begin).collect()
    }

    fn all_to_all(&self, send: MemberRows, receive: MemberRows) -> PendingTensor {
        PendingTensor::new(self.group.begin_all_to_all(send, receive), receive.tensor.shallow_clone())
    }

    /// Two lists with one range of rows per member. The first has the rows of this rank's inputs that go to that member
    /// in this chunk. The second has the rows of the received chunk that come from that member.
    fn chunk_ranges(&self, chunk: usize) -> [Vec<Range<i64>>; 2] {
        let received = self.ranges(&self.receive_rows, chunk).map(|rows| length(&rows));
        [self.ranges(&self.send_rows, chunk).collect(), consecutive(received).collect()]
    }

    /// The rows of each member that belong to a chunk, in a tensor where member `i` has `counts[i]` consecutive rows.
    fn ranges(&self, counts: &[i64], chunk: usize) -> impl Iterator<Item = Range<i64>> {
        consecutive(counts.iter().copied()).map(move |rows| {
            let within = part(length(&rows) as usize, self.chunks, chunk);
            rows.start + within.start as i64..rows.start + within.end as i64
        })
    }
}

impl<const N: usize> RoundTrip<'_, N> {
    /// The rows of a chunk that have come for this rank's experts, for each input.
    pub fn receive(&mut self, chunk: usize) -> Vec<Tensor> {
        let exchange = self.exchange;
        let arriving = self.arriving.take().unwrap_or_else(|| exchange.dispatch(&self.buffers, chunk));

        // Prefetch the next chunk, unless a chunk is an entire round: two rounds at a time would exceed the capacity.
        let are_rounds_divided = exchange.chunks > exchange.rounds;
        if are_rounds_divided && chunk + 1 < exchange.chunks {
            self.arriving = Some(exchange.dispatch(&self.buffers, chunk + 1));
        }
        arriving.into_iter().map(PendingTensor::wait).collect()
    }

    /// Begins to return the results of a chunk.
    pub fn answer(&mut self, chunk: usize, results: [Tensor; N]) {
        let exchange = self.exchange;
        if self.buffers.is_empty() {
            self.buffers.extend(results.iter().map(|rows| empty_rows(rows, exchange.send_rows.iter().sum())));
        }

        let [sender_ranges, expert_ranges] = &exchange.chunk_ranges(chunk);
        let returning = std::array::from_fn(|index| {
            let send = MemberRows { tensor: &results[index], ranges: expert_ranges };
            exchange.all_to_all(send, MemberRows { tensor: &self.buffers[index], ranges: sender_ranges })
        });

        // The previous chunk's results were sent during this chunk's computation. Waiting for them frees their memory.
        for earlier in self.returning.replace(returning).into_iter().flatten() {
            let _ = earlier.wait();
        }
    }

    /// The results of all chunks, in the order of the inputs' rows.
    pub fn finish(self) -> [Tensor; N] {
        self.returning.expect("an exchange has a chunk").map(PendingTensor::wait)
    }
}

/// Consecutive ranges of these lengths, from 0 on.
fn consecutive(lengths: impl Iterator<Item = i64>) -> impl Iterator<Item = Range<i64>> {
    lengths.scan(0, |end, length| {
        *end += length;
        Some(*end - length..*end)
    })
}

/// An uninitialised matrix with `count` rows like those of `like`.
fn empty_rows(like: &Tensor, count: i64) -> Tensor {
    Tensor::empty([count, like.size()[1]], (like.kind(), like.device()))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
    use rlhf_plan::layout::Mesh;

    use super::*;

    /// Each of four ranks has two experts, and sends 3 rows to the first expert of all and 7 to the second. Returns the rows that
    /// came to this rank in each chunk.
    fn skewed_round_trip(rank: usize, meet: &str, chunks: usize) -> Vec<i64> {
        let rendezvous = Rendezvous { rank, ranks: 4, meet, timeout: Duration::from_secs(60) };
        let world = Gloo::rendezvous(&rendezvous).expect("all ranks meet");
        let layout = "d4e4".parse().expect("a layout");
        let groups = ProcessGroups::new(&world, &Mesh { first: 0, layout });
        let groups = groups.expect("groups").expect("a rank of the mesh");
        let ends = Tensor::from_slice(&[3, 10, 10, 10, 10, 10, 10, 10]);
        let rows = Tensor::arange(10, (Kind::Int64, Device::Cpu)).unsqueeze(1) + 10 * rank as i64;
        let exchange = TokenExchange::new(ExpertReplicas { groups: &groups, chunks }, &ends, Device::Cpu);

        let mut received = vec![];
        let mut trip = exchange.begin(vec![rows.copy(), rows.copy()]);
        for chunk in 0..exchange.chunks {
            let inputs = trip.receive(chunk);
            received.push(inputs[0].size()[0]);
            trip.answer(chunk, [-&inputs[0], exchange.selected(chunk)]);
        }

        let [back, experts] = trip.finish();
        assert_eq!(back, -&rows);
        assert_eq!(experts, rows.remainder(10).ge(3).to_kind(Kind::Int64));
        received
    }

    #[test]
    fn token_exchange_splits_skewed_routing_into_rounds() {
        for (chunks, expected) in [(1, vec![20; 2]), (5, vec![4; 10])] {
            let meet = &meeting_point();
            let [first, others @ ..] = std::thread::scope(|scope| {
                let ranks = [0, 1, 2, 3].map(|rank| scope.spawn(move || skewed_round_trip(rank, meet, chunks)));
                ranks.map(|rank| rank.join().expect("no panic"))
            });
            assert_eq!(first, expected);
            assert_eq!(others.concat(), vec![0; 3 * expected.len()]);
        }
    }
}
