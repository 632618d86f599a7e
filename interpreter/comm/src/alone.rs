//! The single-rank backend: its collectives copy or do nothing.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use tch::Tensor;

use crate::{Combine, Control, Group, Result, Sending, Traffic, World, check, lock};

/// A run of one rank.
#[derive(Debug, Default)]
pub struct Alone(Arc<LocalStore>);

/// The in-process key-value store of a single rank.
#[derive(Debug, Default)]
pub(crate) struct LocalStore {
    values: Mutex<HashMap<String, String>>,
    /// Number of fake peers. Each adds to a counter whenever this rank does.
    fake_peers: usize,
}

/// A group whose only member is this rank.
#[derive(Debug)]
pub(crate) struct SingleGroup {
    member: [usize; 1],
}

impl SingleGroup {
    pub(crate) fn new(rank: usize) -> Self {
        SingleGroup { member: [rank] }
    }
}

impl World for Alone {
    fn rank(&self) -> usize {
        0
    }

    fn size(&self) -> usize {
        1
    }

    fn group(&self, members: &[usize]) -> Result<Arc<dyn Group>> {
        check::members(members, 1)?;
        Ok(Arc::new(SingleGroup::new(0)))
    }

    fn dedicated_group(&self, _: &str, members: &[usize]) -> Result<Arc<dyn Group>> {
        self.group(members)
    }

    fn for_checkpoints(&self) -> Result<Arc<dyn Group + Send + Sync>> {
        Ok(Arc::new(SingleGroup::new(0)))
    }

    fn control(&self) -> Arc<dyn Control> {
        self.0.clone()
    }
}

impl LocalStore {
    /// The store of a rank that stands in for all `ranks`.
    pub(crate) fn with_fake_peers(ranks: usize) -> LocalStore {
        LocalStore { values: Mutex::default(), fake_peers: ranks - 1 }
    }

    /// Replaces a key's value if `change` returns a new one, and returns the resulting value.
    fn update(&self, key: &str, change: impl FnOnce(&str) -> Option<String>) -> String {
        let mut values = lock(&self.values);
        let value = values.entry(key.into()).or_default();
        if let Some(new) = change(value) {
            *value = new;
        }
        value.clone()
    }
}

impl Control for LocalStore {
    fn get(&self, key: &str) -> Result<String> {
        Ok(self.update(key, |_| None))
    }

    fn set(&self, key: &str, value: &str) -> Result<()> {
        self.update(key, |_| Some(value.into()));
        Ok(())
    }

    fn exchange(&self, key: &str, expected: &str, desired: &str) -> Result<String> {
        Ok(self.update(key, |text| (text == expected).then(|| desired.into())))
    }

    fn add(&self, key: &str, amount: i64) -> Result<i64> {
        let amount = amount * (1 + self.fake_peers as i64);
        let parse = |text: &str| text.parse().unwrap_or(0);
        let sum = self.update(key, |text| Some((parse(text) + amount).to_string()));
        Ok(parse(&sum))
    }

    fn is_waiting(&self) -> bool {
        false
    }

    fn has_lost_a_rank(&self) -> bool {
        false
    }

    fn abort(&self, _: Traffic) {}
}

impl Group for SingleGroup {
    fn group_rank(&self) -> usize {
        0
    }

    fn members(&self) -> &[usize] {
        &self.member
    }

    fn all_reduce(&self, tensor: &Tensor, _: Combine) -> Result<()> {
        check::contiguous(tensor)
    }

    fn broadcast(&self, tensor: &Tensor, from: usize) -> Result<()> {
        check::member(from, &self.member)?;
        check::contiguous(tensor)
    }

    fn all_gather(&self, part: &Tensor, whole: &Tensor) -> Result<()> {
        check::parts(part, whole, 1)?;
        copy(part, whole);
        Ok(())
    }

    fn reduce_scatter(&self, whole: &Tensor, part: &Tensor) -> Result<()> {
        check::parts(part, whole, 1)?;
        copy(whole, part);
        Ok(())
    }

    fn all_to_all(&self, send: &Tensor, send_rows: &[i64], receive: &Tensor, receive_rows: &[i64]) -> Result<()> {
        check::splits([(send, send_rows), (receive, receive_rows)], 0, 1)?;
        copy(send, receive);
        Ok(())
    }

    fn send(&self, _: &Tensor, to: usize) -> Result<Sending> {
        check::peer(to, 0, &self.member)?;
        unreachable!("a peer was accepted in a group of one")
    }

    fn receive(&self, _: &Tensor, from: usize) -> Result<()> {
        check::peer(from, 0, &self.member)
    }
}

/// Writes the elements of one contiguous tensor into another of the same size, whatever their shapes.
pub(crate) fn copy(from: &Tensor, to: &Tensor) {
    tch::no_grad(|| to.view(-1).copy_(&from.view(-1)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use tch::Kind;

    #[test]
    fn single_rank_collectives_return_their_input() -> Result<()> {
        let group = Alone::default().group(&[0])?;
        let tensor = Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0]);
        group.all_reduce(&tensor, Combine::Sum)?;
        group.broadcast(&tensor, 0)?;
        assert_eq!(tensor, Tensor::from_slice(&[1f32, 2.0, 3.0, 4.0]));

        let whole = Tensor::zeros([2, 2], (Kind::Float, tensor.device()));
        group.all_gather(&tensor, &whole)?;
        assert_eq!(whole, tensor.view([2, 2]));

        let part = tensor.zeros_like();
        group.reduce_scatter(&whole, &part)?;
        assert_eq!(part, tensor);

        let received = whole.zeros_like();
        group.all_to_all(&whole, &[2], &received, &[2])?;
        assert_eq!(received, whole);
        Ok(())
    }

    #[test]
    fn single_rank_refuses_messages_and_larger_groups() -> Result<()> {
        let world = Alone::default();
        let group = world.group(&[0])?;
        let tensor = Tensor::from_slice(&[1f32]);

        let error = group.receive(&tensor, 0).expect_err("nobody is there");
        assert_eq!(error.message, "rank 0 cannot send to or receive from itself");
        assert_eq!(group.send(&tensor, 0).err(), Some(error));

        assert!(world.group(&[0, 1]).is_err());
        assert!(world.group(&[]).is_err());
        Ok(())
    }

    #[test]
    fn local_store_supports_compare_and_set_and_counters() -> Result<()> {
        let control = Alone::default().control();
        assert_eq!(control.exchange("text", "", "first")?, "first");
        assert_eq!(control.exchange("text", "", "second")?, "first");
        assert_eq!([control.add("count", 2)?, control.add("count", 3)?], [2, 5]);
        Ok(())
    }
}
