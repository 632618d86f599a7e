//! A wrapper that observes every call of a world: it counts the bytes that a rank sends, or logs the calls for tests.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tch::{Kind, Tensor};

use crate::{Combine, Control, Group, MemberRows, Pending, Result, Sending, World, lock};

/// The operations of a [`Group`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Collective {
    /// [`Group::all_reduce`].
    AllReduce,
    /// [`Group::broadcast`].
    Broadcast,
    /// [`Group::all_gather`].
    AllGather,
    /// [`Group::reduce_scatter`].
    ReduceScatter,
    /// [`Group::all_to_all`].
    AllToAll,
    /// [`Group::send`].
    Send,
    /// [`Group::receive`].
    Receive,
}

/// One call of this rank, whether or not it succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The operation.
    pub kind: Collective,
    /// Global ranks of the group's members.
    pub members: Vec<usize>,
    /// The destination of a send, or the source of a receive or broadcast.
    pub peer: Option<usize>,
    /// Bytes of the tensor; of the unsharded one for all-gather and reduce-scatter, of the rows for other members for all-to-all.
    pub bytes: u64,
}

/// The sink for observed calls.
#[derive(Clone, Debug)]
enum CallSink {
    Logged(Arc<Mutex<Vec<Call>>>),
    Counted(fn(u64)),
}

/// A world that observes its calls, except those of [`World::for_checkpoints`].
#[derive(Debug)]
pub struct Recorded {
    world: Arc<dyn World>,
    calls: CallSink,
}

#[derive(Debug)]
struct RecordedGroup {
    group: Arc<dyn Group>,
    calls: CallSink,
}

impl Recorded {
    /// Wraps `world`; calls through the wrapper are logged.
    pub fn new(world: Arc<dyn World>) -> Self {
        let calls = CallSink::Logged(Arc::default());
        Recorded { world, calls }
    }

    /// Wraps `world` without keeping a log: `sent` gets the bytes that this rank sends in each call.
    ///
    /// Collectives count as on a ring of n members, whatever the backend does: (n − 1) / n of the whole tensor for an all-gather
    /// or a reduce-scatter, twice that for an all-reduce, and the tensor for a broadcast, except at the end of the ring.
    pub fn counting(world: Arc<dyn World>, sent: fn(u64)) -> Self {
        let calls = CallSink::Counted(sent);
        Recorded { world, calls }
    }

    #[allow(clippy::arc_with_non_send_sync)] // Worlds and groups stay on their rank's thread.
    fn wrap(&self, group: Arc<dyn Group>) -> Arc<dyn Group> {
        let calls = self.calls.clone();
        Arc::new(RecordedGroup { group, calls })
    }

    /// All logged calls, in their order.
    pub fn calls(&self) -> Vec<Call> {
        match &self.calls {
            CallSink::Logged(calls) => lock(calls).clone(),
            CallSink::Counted(_) => vec![],
        }
    }

    /// Bytes that this rank sent point-to-point.
    pub fn bytes_sent(&self) -> u64 {
        let calls = self.calls();
        let sent = calls.iter().filter(|call| call.kind == Collective::Send);
        sent.map(|call| call.bytes).sum()
    }

    /// Number of calls per operation.
    pub fn counts(&self) -> BTreeMap<Collective, usize> {
        let mut counts = BTreeMap::new();
        for call in self.calls() {
            *counts.entry(call.kind).or_default() += 1;
        }
        counts
    }
}

impl World for Recorded {
    fn rank(&self) -> usize {
        self.world.rank()
    }

    fn size(&self) -> usize {
        self.world.size()
    }

    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.wrap(self.world.group(members)?))
    }

    fn dedicated_group(&self, name: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(self.wrap(self.world.dedicated_group(name, members)?))
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        self.world.for_checkpoints()
    }

    fn control(&self) -> Arc<dyn Control> {
        self.world.control()
    }
}

impl RecordedGroup {
    /// Logs a call; `peer` is a group rank.
    fn log(&self, kind: Collective, tensor: &Tensor, peer: Option<usize>) {
        self.log_elements(kind, tensor.numel(), tensor, peer);
    }

    /// Logs an all-to-all that sends each member a number of rows of a tensor.
    fn log_all_to_all(&self, tensor: &Tensor, rows: &[i64]) {
        let rows_for_peers = rows.iter().sum::<i64>() - rows.get(self.group_rank()).unwrap_or(&0);
        let width: i64 = tensor.size().iter().skip(1).product();
        self.log_elements(Collective::AllToAll, (rows_for_peers.max(0) * width) as usize, tensor, None);
    }

    /// Logs a call that moves `elements` elements of a tensor.
    fn log_elements(&self, kind: Collective, elements: usize, tensor: &Tensor, peer: Option<usize>) {
        let members = self.group.members();
        let bytes = (elements * tensor.kind().elt_size_in_bytes()) as u64;
        match &self.calls {
            CallSink::Logged(calls) => lock(calls).push(Call {
                kind,
                peer: peer.and_then(|group_rank| members.get(group_rank).copied()),
                members: members.to_vec(),
                bytes,
            }),
            CallSink::Counted(sent) => sent(self.sent_on_ring(kind, bytes, peer)),
        }
    }

    fn sent_on_ring(&self, kind: Collective, bytes: u64, peer: Option<usize>) -> u64 {
        let count = self.group.members().len();
        let next_member = (self.group.group_rank() + 1) % count;
        let ring_size = count as u64;
        match kind {
            Collective::AllReduce => 2 * bytes * (ring_size - 1) / ring_size,
            Collective::AllGather | Collective::ReduceScatter => bytes * (ring_size - 1) / ring_size,
            // The last member of the ring does not send back to the root.
            Collective::Broadcast if peer == Some(next_member) => 0,
            Collective::Broadcast | Collective::AllToAll | Collective::Send => bytes,
            Collective::Receive => 0,
        }
    }
}

impl Group for RecordedGroup {
    fn group_rank(&self) -> usize {
        self.group.group_rank()
    }

    fn members(&self) -> &[usize] {
        self.group.members()
    }

    fn is_fake(&self) -> bool {
        self.group.is_fake()
    }

    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()> {
        self.log(Collective::AllReduce, tensor, None);
        self.group.all_reduce(tensor, how)
    }

    fn open_symmetric_buffer(&self, timeout: Duration) -> Result<()> {
        self.group.open_symmetric_buffer(timeout)
    }

    fn symmetric_tensor(&self, shape: &[i64], kind: Kind) -> Option<Tensor> {
        self.group.symmetric_tensor(shape, kind)
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        self.log(Collective::Broadcast, tensor, Some(from));
        self.group.broadcast(tensor, from)
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        self.log(Collective::AllGather, whole, None);
        self.group.all_gather(part, whole)
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        self.log(Collective::ReduceScatter, whole, None);
        self.group.reduce_scatter(whole, part)
    }

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()> {
        self.log_all_to_all(send, send_rows);
        self.group.all_to_all(send, send_rows, receive, receive_rows)
    }

    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        self.log(Collective::AllGather, whole, None);
        self.group.begin_all_gather(part, whole)
    }

    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        self.log(Collective::ReduceScatter, whole, None);
        self.group.begin_reduce_scatter(whole, part)
    }

    fn begin_all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<Pending> {
        self.log(Collective::AllReduce, tensor, None);
        self.group.begin_all_reduce(tensor, how)
    }

    fn begin_all_to_all(&self, send: MemberRows, receive: MemberRows) -> Result<Pending> {
        self.log_all_to_all(send.tensor, &send.counts());
        self.group.begin_all_to_all(send, receive)
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        self.log(Collective::Send, tensor, Some(to));
        self.group.send(tensor, to)
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        self.log(Collective::Receive, tensor, Some(from));
        self.group.receive(tensor, from)
    }

    fn exchange(&self, sends: &[(&Tensor, usize)], receives: &[(&Tensor, usize)]) -> Result<Sending> {
        for (tensor, to) in sends {
            self.log(Collective::Send, tensor, Some(*to));
        }
        for (tensor, from) in receives {
            self.log(Collective::Receive, tensor, Some(*from));
        }
        self.group.exchange(sends, receives)
    }

    fn agrees_on_collectives(&self) -> Result<bool> {
        self.group.agrees_on_collectives()
    }

    fn synchronize(&self) -> Result<()> {
        self.group.synchronize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alone::Alone;

    #[test]
    fn recorded_logs_calls_with_their_sizes() -> Result<()> {
        let world = Recorded::new(Arc::new(Alone::default()));
        let group = world.group(&[0])?;
        let tensor = Tensor::from_slice(&[1f32, 2.0, 3.0]);
        group.broadcast(&tensor, 0)?;
        group.all_reduce(&tensor, Combine::Max)?;
        group.all_reduce(&tensor.to_kind(Kind::BFloat16), Combine::Sum)?;

        let call = |kind, peer, bytes| {
            let members = vec![0];
            Call { kind, members, peer, bytes }
        };
        let expected = [
            call(Collective::Broadcast, Some(0), 12),
            call(Collective::AllReduce, None, 12),
            call(Collective::AllReduce, None, 6),
        ];
        assert_eq!(world.calls(), expected);
        assert_eq!(world.counts()[&Collective::AllReduce], 2);
        assert_eq!(world.bytes_sent(), 0);
        Ok(())
    }
}
