//! Of the ranks that share a model, the first plays with the environment and tells the others what it hears.

use rlhf_comm::Group;
use serde::{Deserialize, Serialize};
use tch::{Device, Kind, Tensor};

use super::{Episode, Play, packed, unpacked};
use crate::fault::Result;
use crate::generate::{EngineLoad, Environment, Observation, Turn};
use crate::model::ProcessGroups;

/// The partner of one replica.
pub(crate) struct Shared<'a> {
    /// On its first rank.
    pub play: Option<Play<'a>>,
    pub groups: &'a ProcessGroups,
    pub seats: Option<usize>,
}

impl Shared<'_> {
    /// The episodes, on every rank, and the warnings of the first.
    pub fn finish(mut self) -> Result<(Vec<Episode>, Vec<crate::fault::Fault>)> {
        let (episodes, warnings) = self
            .play
            .take()
            .map(Play::finish)
            .transpose()?
            .unwrap_or_default();
        Ok((self.of_first(episodes)?, warnings))
    }

    fn of_first<T: Serialize + for<'d> Deserialize<'d>>(&self, own: Vec<T>) -> Result<Vec<T>> {
        // Other parts of a layer pass nothing on among their stages, and then get it from the first part.
        broadcast(&*self.groups.tensor, broadcast(&*self.groups.stages, own)?)
    }
}

/// What the first member of a group has, on all of them.
pub(crate) fn broadcast<T: Serialize + for<'d> Deserialize<'d>>(
    group: &dyn Group,
    own: Vec<T>,
) -> Result<Vec<T>> {
    if group.members().len() == 1 {
        return Ok(own);
    }
    let mut numbers = packed(&own)?;
    let length = Tensor::from_slice(&[numbers.numel() as i64]);
    group.broadcast(&length, 0)?;
    if group.place() > 0 {
        numbers = Tensor::empty([length.int64_value(&[0])], (Kind::Int64, Device::Cpu));
    }
    if numbers.numel() > 0 {
        group.broadcast(&numbers, 0)?;
    }
    unpacked(&numbers)
}

impl Environment for Shared<'_> {
    fn max_episodes(&self) -> Option<usize> {
        self.seats
    }

    fn reset(&mut self, response: usize) {
        if let Some(play) = &mut self.play {
            play.reset(response);
        }
    }

    fn step(&mut self, response: usize, turn: Turn) {
        if let Some(play) = &mut self.play {
            play.step(response, turn);
        }
    }

    fn observations(&mut self, pace: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let own = self
            .play
            .as_mut()
            .map(|play| play.observations(pace))
            .transpose()?;
        self.of_first(own.unwrap_or_default())
    }
}
