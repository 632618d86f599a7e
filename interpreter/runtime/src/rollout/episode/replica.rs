//! The environment of a sharded replica: its first rank runs the episodes, and broadcasts the observations.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::runner::{EpisodeRunner, OpenEpisode};
use crate::fault::{Fault, Result};
use crate::generate::{EngineLoad, Environment, Observation, Turn};
use crate::model::ProcessGroups;
use crate::ranks::broadcast_json;

/// The environment as one rank of a replica sees it.
pub struct ReplicaEnvironment<'a> {
    /// Present on the replica's first rank.
    pub runner: Option<EpisodeRunner<'a>>,
    pub groups: &'a ProcessGroups,
    pub max_episodes: Option<usize>,
}

impl ReplicaEnvironment<'_> {
    /// The episodes, on every rank, and the warnings, on the first.
    pub fn finish(mut self) -> Result<(Vec<OpenEpisode>, Vec<Fault>)> {
        let (episodes, warnings) = self.runner.take().map(EpisodeRunner::finish).transpose()?.unwrap_or_default();
        Ok((self.broadcast(episodes)?, warnings))
    }

    fn broadcast<T: Serialize + DeserializeOwned>(&self, own: Vec<T>) -> Result<Vec<T>> {
        // Along the pipeline first, then across tensor-parallel ranks: only those of the first tensor-parallel shard have anything
        // before that.
        broadcast_json(&*self.groups.tensor, broadcast_json(&*self.groups.stages, own)?)
    }
}

impl Environment for ReplicaEnvironment<'_> {
    fn max_episodes(&self) -> Option<usize> {
        self.max_episodes
    }

    fn reset(&mut self, response: usize) {
        if let Some(runner) = &mut self.runner {
            runner.reset(response);
        }
    }

    fn step(&mut self, response: usize, turn: Turn) {
        if let Some(runner) = &mut self.runner {
            runner.step(response, turn);
        }
    }

    fn pause(&mut self, response: usize) {
        if let Some(runner) = &mut self.runner {
            runner.pause(response);
        }
    }

    fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let own = self.runner.as_mut().map(|runner| runner.observations(load)).transpose()?;
        // A reference takes its image to the other ranks.
        let with_images = |own: (usize, Observation)| {
            (String::from_iter(own.1.images().into_iter().map(rlhf_image::reference::of)), own)
        };
        let all = self.broadcast(own.into_iter().flatten().map(with_images).collect())?;
        Ok(all.into_iter().map(|(_, observation)| observation).collect())
    }
}
