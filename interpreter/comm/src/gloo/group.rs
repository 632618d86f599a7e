//! A gloo group behind the trait, and what a rank gets that is not in it.
//!
//! gloo's own collectives take several rounds, or copy, or send more than they need. All but the broadcast are made
//! here of messages: every member sends each other one what that one needs. Numbers are then combined in the order of
//! the members, so all of them compute the same bits, wherever an element lies.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tch::{Kind, Tensor};

use super::LONGEST;
use super::native::{Connected, Message};
use super::sequence::Sequence;
use super::underway::Underway;
use crate::alone::copy;
use crate::recorded::Collective;
use crate::{Broken, Combine, Group, Pending, Result, Sending, check};

/// Tags keep the messages of callers apart from those of collectives.
const MESSAGE: i32 = 0;
const INVITATION: i32 = 1;
const FIRST_PART: i32 = 2;
/// No message has this tag or a larger one.
pub(super) const UNUSED_TAGS: i32 = FIRST_PART + (1 << 30);

/// The tag of a part of a collective. It follows from the size, so that parts of different sizes never meet: gloo would abort.
fn part_tag(part: &Tensor) -> i32 {
    FIRST_PART + (part.numel() * part.kind().elt_size_in_bytes() % (1 << 30)) as i32
}

/// Elements up to which an [`Group::all_reduce`] sends all to all: more than is needed among three and more members,
/// but one round is faster than two.
const SMALL: usize = 1 << 15;

/// Elements of a part that are exchanged at once: what bounds the memory for the others' parts.
const PIECE: usize = 1 << 20;

/// Elements that are combined at once: what is between the tensors and their sum stays in the cache, and libtorch
/// wakes no other threads for so few.
const CACHED: usize = 1 << 15;

/// A group that this rank is in.
#[derive(Debug)]
pub(crate) struct Joined {
    pub(super) place: usize,
    pub(super) members: Vec<usize>,
    pub(super) waits: Waits,
    pub(super) connected: Arc<Mutex<Connected>>,
    pub(super) underway: Arc<Underway>,
    pub(crate) sequence: Arc<Sequence>,
}

/// The time limit of a group's waits, and a count of those under way.
#[derive(Clone, Debug)]
pub(super) struct Waits {
    pub(super) limit: Duration,
    pub(super) underway: Arc<AtomicUsize>,
}

impl Waits {
    fn wait(&self, message: &Message) -> Result<()> {
        self.underway.fetch_add(1, Ordering::Relaxed);
        let waited = message.wait(self.limit);
        self.underway.fetch_sub(1, Ordering::Relaxed);
        waited
    }
}

/// A message that goes on when it is dropped.
struct Letter {
    message: Option<Message>,
    underway: Arc<Underway>,
}

impl Letter {
    fn wait(mut self, waits: &Waits) -> Result<()> {
        match self.message.take() {
            Some(message) => waits.wait(&message),
            None => Ok(()),
        }
    }
}

impl Drop for Letter {
    fn drop(&mut self) {
        if let Some(message) = self.message.take() {
            self.underway.keep(message);
        }
    }
}

impl Joined {
    /// Never held during a wait: the member that is waited for may need what another thread sends.
    fn connected(&self) -> MutexGuard<'_, Connected> {
        self.connected
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Sends a few numbers that only [`Joined::invited`] takes.
    pub(crate) fn invite(&self, numbers: &Tensor, to: usize) -> Result<()> {
        let message = self.connected().send(numbers, to, INVITATION)?;
        self.underway.keep(message);
        Ok(())
    }

    /// Waits for the next such numbers, however long they take.
    pub(crate) fn invited(&self, numbers: &Tensor, from: usize) -> Result<()> {
        let message = self.connected().receive(numbers, from, INVITATION)?;
        message
            .wait(LONGEST)
            .map_err(|error| error.about(self.members[from]))
    }

    /// Begins to send each other member what `give` has for it, and to write what that one sends into what `take` has
    /// for it.
    ///
    /// In step `s` every rank sends to the one `s` places on, so that no link has more to do than another.
    fn exchange(
        &self,
        give: impl Fn(usize) -> Tensor,
        take: impl Fn(usize) -> Tensor,
    ) -> Result<Exchange> {
        let (group, size) = (self.connected(), self.members.len());
        let mut messages = vec![];
        for step in 1..size {
            let from = (self.place + size - step) % size;
            let tensor = take(from);
            if tensor.numel() > 0 {
                messages.push((
                    self.members[from],
                    group.receive(&tensor, from, part_tag(&tensor))?,
                ));
            }
        }
        for step in 1..size {
            let to = (self.place + step) % size;
            let tensor = give(to);
            if tensor.numel() > 0 {
                messages.push((
                    self.members[to],
                    group.send(&tensor, to, part_tag(&tensor))?,
                ));
            }
        }
        Ok(Exchange {
            messages,
            waits: self.waits.clone(),
        })
    }

    /// Waits for a message to or from the member at `with`, and names it where it fails.
    fn wait(&self, message: &Message, with: usize) -> Result<()> {
        self.waits
            .wait(message)
            .map_err(|error| error.about(self.members[with]))
    }

    /// Combines what the members `give` each other, and writes into `result` what they give this one. None is given
    /// more than the first.
    ///
    /// It goes piece by piece: while one is combined, the next is on its way.
    fn reduce(&self, give: impl Fn(usize) -> Tensor, result: &Tensor, how: Combine) -> Result<()> {
        let mut ahead = None;
        let pieces = give(0).numel().div_ceil(PIECE);
        let room = || cut(result, 0, PIECE).empty_like();
        let rooms: Vec<Vec<Tensor>> = (0..pieces.min(2))
            .map(|_| self.members.iter().map(|_| room()).collect())
            .collect();
        for piece in 0..=pieces {
            let mut next = None;
            if piece < pieces {
                let own = cut(&give(self.place), piece, PIECE);
                let rooms = rooms[piece % 2].iter();
                let mut all: Vec<Tensor> = rooms.map(|room| cut(room, 0, own.numel())).collect();
                all[self.place] = own;
                let give = |to| cut(&give(to), piece, PIECE);
                let exchange = self.exchange(give, |from| all[from].shallow_clone())?;
                next = Some((cut(result, piece, PIECE), all, exchange));
            }
            if let Some((result, all, exchange)) = std::mem::replace(&mut ahead, next) {
                exchange.finish()?;
                combine_into(&result, &all, how);
            }
        }
        Ok(())
    }
}

/// Messages with the ranks that they go to or come from.
struct Exchange {
    messages: Vec<(usize, Message)>,
    waits: Waits,
}

impl Exchange {
    fn finish(self) -> Result<()> {
        let mut messages = self.messages.iter();
        messages.try_for_each(|(rank, message)| {
            self.waits.wait(message).map_err(|error| error.about(*rank))
        })
    }
}

fn combine_into(result: &Tensor, all: &[Tensor], how: Combine) {
    for block in 0..result.numel().div_ceil(CACHED) {
        let parts = all.iter().map(|tensor| cut(tensor, block, CACHED));
        copy(&combine(parts, how), &cut(result, block, CACHED));
    }
}

/// Block `number` of a flat tensor in blocks of `len`; the last may be shorter, and those after it are empty.
fn cut(flat: &Tensor, number: usize, len: usize) -> Tensor {
    let (start, end) = (number * len, (number + 1) * len);
    let (start, end) = (start.min(flat.numel()), end.min(flat.numel()));
    flat.narrow(0, start as i64, (end - start) as i64)
}

/// Combines tensors in their order. Halves are rounded once, at the end.
fn combine(mut tensors: impl Iterator<Item = Tensor>, how: Combine) -> Tensor {
    let first = tensors.next().expect("a group has members");
    let exact = match first.kind() {
        Kind::Half | Kind::BFloat16 => Kind::Float,
        kind => kind,
    };
    tensors.fold(first.to_kind(exact), |sum, next| match how {
        Combine::Sum => sum + next,
        Combine::Max => sum.maximum(&next.to_kind(exact)),
    })
}

impl Group for Joined {
    fn place(&self) -> usize {
        self.place
    }

    fn members(&self) -> &[usize] {
        &self.members
    }

    fn all_reduce(&self, tensor: &Tensor, how: Combine) -> Result<()> {
        check::contiguous(tensor)?;
        self.sequence.issue(Collective::AllReduce, tensor);
        let flat = tensor.detach().view(-1);
        let size = self.members.len();
        if flat.numel() <= SMALL {
            return self.reduce(|_| flat.shallow_clone(), &flat, how);
        }
        // Each member combines one share and gives it to the others.
        let share = |place: usize| cut(&flat, place, flat.numel().div_ceil(size));
        self.reduce(share, &share(self.place), how)?;
        self.exchange(|_| share(self.place), share)?.finish()
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        check::contiguous(tensor)?;
        check::member(from, &self.members)?;
        self.sequence.issue(Collective::Broadcast, tensor);
        if tensor.numel() == 0 {
            return Ok(());
        }
        let message = self.connected().broadcast(tensor, from)?;
        // A broadcast has the group's limit by itself.
        let waits = Waits {
            limit: LONGEST,
            ..self.waits.clone()
        };
        waits.wait(&message)
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        self.begin_all_gather(part, whole)?.wait()
    }

    fn begin_all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<Pending> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::AllGather, whole);
        let (part, whole) = (part.detach().view(-1), whole.detach().view(-1));
        let of = |place: usize| cut(&whole, place, part.numel());
        copy(&part, &of(self.place));
        let exchange = self.exchange(|_| part.shallow_clone(), of)?;
        Ok(Pending(Box::new(|| exchange.finish())))
    }

    fn begin_reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<Pending> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::ReduceScatter, whole);
        let (whole, part) = (whole.detach().view(-1), part.detach().view(-1));
        let of = |place: usize| cut(&whole, place, part.numel());
        let mut all: Vec<Tensor> = self.members.iter().map(|_| part.empty_like()).collect();
        all[self.place] = of(self.place);
        let exchange = self.exchange(of, |from| all[from].shallow_clone())?;
        Ok(Pending(Box::new(move || {
            exchange
                .finish()
                .map(|()| combine_into(&part, &all, Combine::Sum))
        })))
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        check::parts(part, whole, self.members.len())?;
        self.sequence.issue(Collective::ReduceScatter, whole);
        let (whole, part) = (whole.detach().view(-1), part.detach().view(-1));
        let of = |place: usize| cut(&whole, place, part.numel());
        self.reduce(of, &part, Combine::Sum)
    }

    fn agrees_on_collectives(&self) -> Result<bool> {
        let own = (self.sequence.end_call() >> 1) as i64;
        // The largest hash, and the opposite of the smallest.
        let both = Tensor::from_slice(&[own, -own]);
        self.reduce(|_| both.shallow_clone(), &both, Combine::Max)?;
        Ok(both.int64_value(&[0]) == own && both.int64_value(&[1]) == -own)
    }

    fn send(&self, tensor: &Tensor, to: usize) -> Result<Sending> {
        check::contiguous(tensor)?;
        check::peer(to, self.place, &self.members)?;
        if tensor.numel() == 0 {
            return Ok(Sending(Box::new(|| Ok(()))));
        }
        let letter = Letter {
            message: Some(self.connected().send(tensor, to, MESSAGE)?),
            underway: self.underway.clone(),
        };
        let (waits, rank) = (self.waits.clone(), self.members[to]);
        Ok(Sending(Box::new(move || {
            letter.wait(&waits).map_err(|error| error.about(rank))
        })))
    }

    fn receive(&self, tensor: &Tensor, from: usize) -> Result<()> {
        check::contiguous(tensor)?;
        check::peer(from, self.place, &self.members)?;
        if tensor.numel() == 0 {
            return Ok(());
        }
        let message = self.connected().receive(tensor, from, MESSAGE)?;
        self.wait(&message, from)
    }
}

/// A group that this rank is not in: every use is an error.
#[derive(Debug)]
pub(super) struct Outside {
    pub(super) rank: usize,
    pub(super) members: Vec<usize>,
}

impl Outside {
    fn refuse<T>(&self) -> Result<T> {
        let (rank, members) = (self.rank, &self.members);
        Err(Broken::because(format!(
            "rank {rank} is not in the group of ranks {members:?}"
        )))
    }
}

impl Group for Outside {
    /// One past the last place: this rank has none.
    fn place(&self) -> usize {
        self.members.len()
    }

    fn members(&self) -> &[usize] {
        &self.members
    }

    fn all_reduce(&self, _: &Tensor, _: Combine) -> Result<()> {
        self.refuse()
    }

    fn broadcast(&self, _: &Tensor, _: usize) -> Result<()> {
        self.refuse()
    }

    fn all_gather(&self, _: &Tensor, _: &Tensor) -> Result<()> {
        self.refuse()
    }

    fn reduce_scatter(&self, _: &Tensor, _: &Tensor) -> Result<()> {
        self.refuse()
    }

    fn send(&self, _: &Tensor, _: usize) -> Result<Sending> {
        self.refuse()
    }

    fn receive(&self, _: &Tensor, _: usize) -> Result<()> {
        self.refuse()
    }
}
