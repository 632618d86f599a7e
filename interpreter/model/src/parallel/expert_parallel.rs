//! Expert parallelism across replicas (Lepikhin et al., 2020, arXiv:2006.16668): one all-to-all dispatches each copy of a token to
//! the rank that holds its expert, and another returns the results to be combined.
//!
//! No token is dropped. Where uneven routing would send a rank more rows than its capacity, all ranks exchange in several rounds.

use std::sync::Arc;

use rlhf_checkpoint::shard::part;
use rlhf_comm::Group;
use tch::{Device, Kind, Tensor};

use crate::parallel::process_groups::{ProcessGroups, all_gather_rows, own_rows, unwind_if_lost};
use crate::parallel::zero::length;
use crate::sizes::SIZES;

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
    /// Rounds, the same on all members. Each moves an equal part of the rows between any two.
    pub rounds: usize,
}

/// The tokens that this rank sends, of a tensor over its replica's. Tensor-parallel ranks have the same tokens, so they divide them.
pub(crate) fn own_tokens(groups: &ProcessGroups, all: &Tensor) -> Tensor {
    let (place, count) = (groups.tensor.place(), groups.tensor.members().len());
    let own = own_rows(all.size()[0], place as i64, count as i64);
    all.narrow(0, own.start, length(&own))
}

/// The values of [`own_tokens`] as this rank's part of a sum over the tensor-parallel ranks, of the shape of `like`.
pub(crate) fn as_partial(groups: &ProcessGroups, own: Tensor, like: &Tensor) -> Tensor {
    if own.size() == like.size() {
        return own;
    }
    let partial = like.zeros_like();
    own_tokens(groups, &partial).copy_(&own);
    partial
}

impl TokenExchange {
    /// Plans the exchange of rows on `device`, given one past this rank's last row for each expert of the layer, i32 `[experts]`.
    /// Collective over the expert-parallel group; the host waits for the device.
    pub fn new(groups: &ProcessGroups, ends: &Tensor, device: Device) -> TokenExchange {
        let group = groups.experts.clone();
        let (own, size) = (group.place(), group.members().len());
        let local = ends.size()[0] / size as i64;
        let ends = all_gather_rows(&*group, &ends.unsqueeze(0), size as i64);
        // `[members, experts + 1]`: the first row for each expert, then the number of rows.
        let bounds = |ends: Tensor| ends.to_kind(Kind::Int64).constant_pad_nd([1, 0]);
        // The experts of the received rows follow from the table on the device: an upload would wait for the device again.
        let on_device = bounds(ends.to_device(device));
        let from = |first| on_device.narrow(1, own as i64 * local + first, local);
        let counts = (from(1) - from(0)).reshape([-1]);
        let on_host = bounds(ends.to_device(Device::Cpu));
        let every_rank = |first| on_host.slice(1, first, None, local);
        // `[from, to]`
        let rows = every_rank(local) - every_rank(0).narrow(1, 0, size as i64);
        let most = |dim| rows.sum_dim_intlist(dim, false, Kind::Int64).max();
        let [most_received, most_sent] = [0, 1].map(|dim| most(dim).int64_value(&[]) as usize);
        let capacity = SIZES.expert_capacity * most_sent;
        let [send_rows, receive_rows] =
            [0, 1].map(|dim| Vec::<i64>::try_from(rows.select(dim, own as i64)).expect("a vector on the host"));
        let received: i64 = receive_rows.iter().sum();
        let selected = Tensor::repeat_interleave(&counts, received).remainder(local);
        TokenExchange {
            group,
            send_rows,
            receive_rows,
            selected: selected.unsqueeze(1),
            rounds: most_received.div_ceil(capacity.max(1)).max(1),
        }
    }

    /// Sends the rows of each of the `inputs` to the ranks of their experts, and returns what these compute of them, in the same
    /// order. In each round `compute` gets the local expert of each row that has come, `[rows, 1]`, and those rows.
    pub fn round_trip<const N: usize>(
        &self,
        inputs: Vec<Tensor>,
        mut compute: impl FnMut(&Tensor, Vec<Tensor>) -> [Tensor; N],
    ) -> [Tensor; N] {
        let parts = |round| {
            let part = |rows| self.part(rows, &self.send_rows, round);
            inputs.iter().map(part).collect()
        };
        let by_round: Vec<Vec<Tensor>> = (0..self.rounds).map(parts).collect();
        // Each tensor is freed once it has been sent.
        drop(inputs);
        let mut outputs = [(); N].map(|()| vec![]);
        for (round, inputs) in by_round.into_iter().enumerate() {
            let [out, back] = [&self.send_rows, &self.receive_rows].map(|n| self.counts(n, round));
            let inputs = inputs.into_iter();
            let received = inputs.map(|rows| self.all_to_all(rows, &out, &back));
            let selected = self.part(&self.selected, &self.receive_rows, round);
            let results = compute(&selected, received.collect());
            for (rounds, rows) in outputs.iter_mut().zip(results) {
                rounds.push(self.all_to_all(rows, &back, &out));
            }
        }
        outputs.map(|rounds| self.joined(rounds))
    }

    fn all_to_all(&self, rows: Tensor, send_rows: &[i64], receive_rows: &[i64]) -> Tensor {
        let shape = [receive_rows.iter().sum(), rows.size()[1]];
        let received = Tensor::empty(shape, (rows.kind(), rows.device()));
        let (group, rows) = (&self.group, rows.contiguous());
        unwind_if_lost(group.all_to_all(&rows, send_rows, &received, receive_rows));
        received
    }

    /// A round's rows for each member, given those of all rounds.
    fn counts(&self, all: &[i64], round: usize) -> Vec<i64> {
        let count = |all: &i64| part(*all as usize, self.rounds, round).len() as i64;
        all.iter().map(count).collect()
    }

    /// A round's part of `rows`, given each member's number of rows.
    fn part(&self, rows: &Tensor, counts: &[i64], round: usize) -> Tensor {
        if self.rounds == 1 {
            return rows.shallow_clone();
        }
        let of_member = |rows: Tensor| {
            let own = part(rows.size()[0] as usize, self.rounds, round);
            rows.narrow(0, own.start as i64, own.len() as i64)
        };
        let parts = rows.split_with_sizes(counts, 0).into_iter().map(of_member);
        Tensor::cat(&parts.collect::<Vec<_>>(), 0)
    }

    /// The inverse of [`TokenExchange::part`] for the rows that this rank sends.
    fn joined(&self, mut rounds: Vec<Tensor>) -> Tensor {
        if self.rounds == 1 {
            return rounds.remove(0);
        }
        let split = |(round, rows): (usize, &Tensor)| rows.split_with_sizes(self.counts(&self.send_rows, round), 0);
        let rounds: Vec<Vec<Tensor>> = rounds.iter().enumerate().map(split).collect();
        let members = 0..self.send_rows.len();
        let parts = members.flat_map(|member| rounds.iter().map(move |round| &round[member]));
        Tensor::cat(&parts.collect::<Vec<_>>(), 0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
    use rlhf_plan::layout::Mesh;

    use super::*;

    /// Each of four ranks has two experts, and sends 3 rows to the first expert of all and 7 to the second. Returns the rows that
    /// came to this rank in each round.
    fn skewed_round_trip(rank: usize, meet: &str) -> Vec<i64> {
        let rendezvous = Rendezvous { rank, ranks: 4, meet, timeout: Duration::from_secs(60) };
        let world = Gloo::meet(&rendezvous).expect("all ranks meet");
        let layout = "d4e4".parse().expect("a layout");
        let groups = ProcessGroups::new(&world, &Mesh { first: 0, layout });
        let groups = groups.expect("groups").expect("a rank of the mesh");
        let ends = Tensor::from_slice(&[3, 10, 10, 10, 10, 10, 10, 10]);
        let rows = Tensor::arange(10, (Kind::Int64, Device::Cpu)).unsqueeze(1) + 10 * rank as i64;
        let exchange = TokenExchange::new(&groups, &ends, Device::Cpu);
        let mut received = vec![];
        let [back, experts] = exchange.round_trip(vec![rows.copy()], |selected, inputs| {
            received.push(inputs[0].size()[0]);
            [-&inputs[0], selected.copy()]
        });
        assert_eq!(back, -&rows);
        assert_eq!(experts, rows.remainder(10).ge(3).to_kind(Kind::Int64));
        received
    }

    #[test]
    fn a_rank_that_is_sent_everything_takes_it_in_rounds() {
        let meet = &meeting_point();
        let received = std::thread::scope(|scope| {
            let ranks = [0, 1, 2, 3].map(|rank| scope.spawn(move || skewed_round_trip(rank, meet)));
            ranks.map(|rank| rank.join().expect("no panic"))
        });
        assert_eq!(received, [[20, 20], [0, 0], [0, 0], [0, 0]]);
    }
}
