//! One rank of a large run without its peers, like PyTorch's fake process group. Operations return at once, and what they deliver
//! is plausible but meaningless.
//!
//! | operation | result |
//! |---|---|
//! | all-gather | the own shard in every member's place. On the host, floats and the rows of a matrix are rotated differently for each member, so that peers have other rewards and lengths |
//! | reduce-scatter, all-reduce | the own values: peers add zeros |
//! | all-to-all | the rows that are sent, repeated as needed; so an exchange of sizes returns the own sizes. For i32 on the host, which is token ids, pseudo-random ones |
//! | send | the tensor stays allocated until this rank waits: for that send, or for any peer. The next stage of a pipeline keeps pace, and is at most one message per stage behind |
//! | receive, and a peer's broadcast | zeros |
//! | adding to a counter of the store | every rank adds as much |
//!
//! A rank with fake peers runs the real reward code. It prepares a save after every iteration, but does not write it.
//! If the host has too little memory for offloaded state, the rank skips those copies.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tch::{Device, Kind, Tensor};

use crate::alone::{LocalStore, copy};
use crate::{Combine, Control, Group, Result, Sending, World, check, lock};

/// Range of synthetic token ids; no vocabulary is smaller.
const TOKEN_IDS: u64 = 32;

/// A world in which only one rank exists.
#[derive(Debug)]
pub struct Fake {
    rank: usize,
    ranks: usize,
    store: Arc<LocalStore>,
    unreceived: Unreceived,
}

#[derive(Debug)]
struct FakeGroup {
    /// One past the last group rank if this rank is no member.
    group_rank: usize,
    members: Vec<usize>,
    unreceived: Unreceived,
    /// The most recent sends, at most as many as the group has members. An older send counts as received, as in a
    /// pipeline whose next stage keeps pace. `None` in dedicated and checkpoint groups, which have no such limit.
    latest: Option<Mutex<VecDeque<Message>>>,
}

/// A tensor that was sent, until a real peer would have received it.
type Message = Arc<Mutex<Option<Tensor>>>;

/// The messages of all groups since this rank last waited for a peer.
type Unreceived = Arc<Mutex<Vec<Message>>>;

impl Fake {
    /// The world of global rank `rank` of `ranks`. It fails if there is no such rank.
    pub fn new(rank: usize, ranks: usize) -> Result<Fake> {
        check::members(&[rank], ranks)?;
        let store = Arc::new(LocalStore::with_fake_peers(ranks));
        Ok(Fake { rank, ranks, store, unreceived: Unreceived::default() })
    }

    fn connect(&self, members: &[usize]) -> Result<FakeGroup> {
        check::members(members, self.ranks)?;
        Ok(FakeGroup {
            group_rank: members.binary_search(&self.rank).unwrap_or(members.len()),
            members: members.to_vec(),
            unreceived: self.unreceived.clone(),
            latest: None,
        })
    }
}

impl World for Fake {
    fn rank(&self) -> usize {
        self.rank
    }

    fn size(&self) -> usize {
        self.ranks
    }

    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(Arc::new(FakeGroup { latest: Some(Mutex::default()), ..self.connect(members)? }))
    }

    fn dedicated_group(&self, _: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        Ok(Arc::new(self.connect(members)?))
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        Ok(Arc::new(self.connect(&Vec::from_iter(0..self.ranks))?))
    }

    fn control(&self) -> Arc<dyn Control> {
        self.store.clone()
    }
}

impl FakeGroup {
    /// Checks what every operation needs: that this rank is a member, and that the tensor is contiguous.
    fn check(&self, tensor: &Tensor) -> Result<()> {
        check::member(self.group_rank, &self.members)?;
        check::contiguous(tensor)
    }

    /// Begins an operation in which a real rank would wait for others, which meanwhile receive its messages.
    fn wait_for_peers(&self, tensor: &Tensor) -> Result<()> {
        self.check(tensor)?;
        self.synchronize()
    }
}

impl Group for FakeGroup {
    fn group_rank(&self) -> usize {
        self.group_rank
    }

    fn members(&self) -> &[usize] {
        &self.members
    }

    fn is_fake(&self) -> bool {
        self.members.len() > 1
    }

    fn all_reduce(&self, tensor: &Tensor, _: Combine) -> Result<()> {
        self.wait_for_peers(tensor)
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        if from == self.group_rank { self.wait_for_peers(tensor) } else { self.receive(tensor, from) }
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        self.wait_for_peers(part)?;
        check::parts(part, whole, self.members.len())?;

        let varies_by_member = part.device() == Device::Cpu && (part.dim() >= 2 || part.is_floating_point());
        if !varies_by_member {
            repeat(part, whole);
            return Ok(());
        }

        let rows = part.detach().atleast_1d();
        let len = part.numel() as i64;
        for member in 0..self.members.len() as i64 {
            // The ranks of replicas are a power of two apart, so rotating by the distance alone would give many of them
            // the same rows. Adding a third of the distance breaks that pattern.
            let distance = member - self.group_rank as i64;
            let rotated = rows.roll([distance + distance / 3], [0]);
            copy(&rotated, &whole.view(-1).narrow(0, member * len, len));
        }
        Ok(())
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        self.wait_for_peers(whole)?;
        check::parts(part, whole, self.members.len())?;
        let len = part.numel() as i64;
        copy(&whole.view(-1).narrow(0, self.group_rank as i64 * len, len), part);
        Ok(())
    }

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()> {
        self.wait_for_peers(send)?;
        let sides = [(send, send_rows), (receive, receive_rows)];
        let [sent, received] = check::splits(sides, self.group_rank, self.members.len())?;

        match (send.kind(), send.device()) {
            (Kind::Int, Device::Cpu) => copy(&token_ids(receive.numel()), receive),
            _ => repeat(send, receive),
        }
        copy(&sent[self.group_rank], &received[self.group_rank]);
        Ok(())
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        self.check(tensor)?;
        check::peer(to, self.group_rank, &self.members)?;

        let message = Arc::new(Mutex::new(Some(tensor.detach())));
        lock(&self.unreceived).push(message.clone());
        if let Some(mut latest) = self.latest.as_ref().map(lock) {
            latest.push_back(message.clone());
            let overdue = latest.len().saturating_sub(self.members.len());
            latest.drain(..overdue).for_each(deliver);
        }

        Ok(Sending(Box::new(move || {
            deliver(message);
            Ok(())
        })))
    }

    fn synchronize(&self) -> Result<()> {
        if self.is_fake() {
            lock(&self.unreceived).drain(..).for_each(deliver);
        }
        Ok(())
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        self.wait_for_peers(tensor)?;
        check::peer(from, self.group_rank, &self.members)?;
        let _ = tensor.detach().zero_();
        Ok(())
    }
}

/// Releases the tensor of a message.
fn deliver(message: Message) {
    lock(&message).take();
}

/// Fills `to` by repeating the elements of `from`, or with zeros if there are none. It does not allocate.
fn repeat(from: &Tensor, to: &Tensor) {
    let from = from.detach().view(-1);
    let mut to = to.detach().view(-1);
    let len = from.numel() as i64;
    let total = to.numel() as i64;
    if len == 0 {
        let _ = to.zero_();
        return;
    }

    let times = total / len;
    let rest = total % len;
    let mut rows = to.narrow(0, 0, times * len).view([times, len]);
    rows.copy_(&from.expand([times, len], false));
    copy(&from.narrow(0, 0, rest), &to.narrow(0, times * len, rest));
}

/// Pseudo-random token ids, i32. Repeating this rank's ids would understate the work, since packing merges equal sequences.
fn token_ids(count: usize) -> Tensor {
    let mut state = 1u64;
    let next = |_| {
        // Knuth's linear congruential generator; only its high bits are used.
        state = state.wrapping_mul(6364136223846793005).wrapping_add(1442695040888963407);
        ((state >> 48) % TOKEN_IDS) as i32
    };
    Tensor::from_slice(&Vec::from_iter((0..count).map(next)))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::recorded::Recorded;

    fn integers(values: &[i64]) -> Tensor {
        Tensor::from_slice(values)
    }

    #[test]
    fn fake_collectives_derive_results_from_the_local_input() -> Result<()> {
        let world = Fake::new(5, 8)?;
        let group = world.group(&[1, 5, 7])?;
        let part = integers(&[1, 2]);
        let whole = integers(&[9; 6]);

        group.all_gather(&part, &whole)?;
        assert_eq!(whole, integers(&[1, 2, 1, 2, 1, 2]));
        group.all_gather(&part.view([2, 1]), &whole)?;
        assert_eq!(whole, integers(&[2, 1, 1, 2, 2, 1]));

        group.reduce_scatter(&integers(&[1, 2, 3, 4, 5, 6]), &part)?;
        assert_eq!(part, integers(&[3, 4]));

        let received = integers(&[9; 7]);
        group.all_to_all(&integers(&[1, 2, 3]), &[0, 1, 2], &received, &[4, 1, 2])?;
        assert_eq!(received, integers(&[1, 2, 3, 1, 1, 3, 1]));

        group.broadcast(&part, 0)?;
        assert_eq!(part, integers(&[0, 0]));
        assert_eq!(world.control().add("finished", 1)?, 8);
        Ok(())
    }

    #[test]
    fn send_holds_its_tensor_until_the_rank_waits() -> Result<()> {
        let world = Fake::new(0, 2)?;
        let held = || lock(&world.unreceived).iter().filter(|message| lock(message).is_some()).count();
        let messages = world.dedicated_group("messages", &[0, 1])?;
        let stages = world.group(&[0, 1])?;

        for _ in 0..5 {
            messages.send(&integers(&[1]), 1)?;
            stages.send(&integers(&[1]), 1)?;
        }
        assert_eq!(held(), 5 + 2);

        messages.send(&integers(&[1]), 1)?.wait()?;
        world.group(&[0])?.all_reduce(&integers(&[1]), Combine::Sum)?;
        assert_eq!(held(), 5 + 2);

        stages.receive(&integers(&[1]), 1)?;
        assert_eq!(held(), 0);
        Ok(())
    }

    #[test]
    fn fake_refuses_a_rank_outside_the_world_or_group() -> Result<()> {
        assert!(Fake::new(8, 8).is_err());
        let others = Fake::new(5, 8)?.group(&[0, 1])?;
        assert!(others.all_reduce(&integers(&[1]), Combine::Sum).is_err());
        Ok(())
    }

    #[test]
    fn sent_bytes_follow_the_ring_algorithm() -> Result<()> {
        thread_local!(static SENT: Cell<u64> = Cell::default());
        let world = Recorded::counting(Arc::new(Fake::new(1, 4)?), |bytes| SENT.set(bytes));
        let group = world.group(&[0, 1, 2, 3])?;
        let part = integers(&[0]);
        let whole = integers(&[0; 4]);
        let sent = |result: Result<()>| result.map(|()| SENT.get());

        assert_eq!(sent(group.all_gather(&part, &whole))?, 24);
        assert_eq!(sent(group.reduce_scatter(&whole, &part))?, 24);
        assert_eq!(sent(group.all_reduce(&whole, Combine::Sum))?, 48);
        assert_eq!(sent(group.broadcast(&whole, 0))?, 32);
        assert_eq!(sent(group.broadcast(&whole, 2))?, 0);

        let rows = [1, 3, 0, 0];
        let received = integers(&[0; 4]);
        assert_eq!(sent(group.all_to_all(&whole, &rows, &received, &rows))?, 8);
        Ok(())
    }
}
