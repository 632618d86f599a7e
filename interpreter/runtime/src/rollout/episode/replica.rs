//! The environment of a sharded replica: its first rank runs the episodes, and broadcasts the observations.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::players::Players;
use super::runner::OpenEpisode;
use crate::fault::{Fault, Result};
use crate::generate::{EngineLoad, Environment, Observation, Turn};
use crate::model::ProcessGroups;
use crate::ranks::{broadcast_json, post_json};

/// The environment as one rank of a replica sees it.
pub struct ReplicaEnvironment<'a> {
    /// Present on the replica's first rank.
    pub players: Option<Players<'a>>,
    pub groups: &'a ProcessGroups,
    pub max_episodes: Option<usize>,
}

impl ReplicaEnvironment<'_> {
    /// The episodes, on every rank, and the warnings, on the first.
    pub fn finish(mut self) -> Result<(Vec<Option<OpenEpisode>>, Vec<Fault>)> {
        let (episodes, warnings) = self.players.take().map(Players::finish).transpose()?.unwrap_or_default();
        Ok((self.broadcast(episodes)?, warnings))
    }

    fn broadcast<T: Serialize + DeserializeOwned>(&self, local: Vec<T>) -> Result<Vec<T>> {
        // The first stage is some batches ahead of the last. If it waited for that one, only one stage would work at a time.
        let ProcessGroups { tensor, stages, .. } = self.groups;
        let values = if tensor.group_rank() == 0 { post_json(&**stages, local)? } else { local };
        broadcast_json(&**tensor, values)
    }
}

impl Environment for ReplicaEnvironment<'_> {
    fn max_episodes(&self) -> Option<usize> {
        self.max_episodes
    }

    fn reset(&mut self, response: usize) {
        if let Some(players) = &mut self.players {
            players.reset(response);
        }
    }

    fn step(&mut self, response: usize, turn: Turn) {
        if let Some(players) = &mut self.players {
            players.step(response, turn);
        }
    }

    fn pause(&mut self, response: usize) {
        if let Some(players) = &mut self.players {
            players.pause(response);
        }
    }

    fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let local = self.players.as_mut().map(|players| players.observations(load)).transpose()?;

        // Serializing an image's reference attaches its bytes, so the other ranks receive the images too.
        let with_images = |(response, observation): (usize, Observation)| {
            let references = String::from_iter(observation.images().into_iter().map(rlhf_image::reference::of));
            (references, (response, observation))
        };
        let received = self.broadcast(local.into_iter().flatten().map(with_images).collect())?;
        Ok(received.into_iter().map(|(_, observation)| observation).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use rlhf_comm::gloo::{Gloo, Rendezvous, meeting_point};
    use rlhf_plan::layout::{Layout, Mesh};

    use super::*;

    #[test]
    fn broadcast_lets_the_first_stage_run_ahead() {
        let meet = &meeting_point();
        let connect = |rank| {
            let world = Gloo::rendezvous(&Rendezvous { rank, ranks: 2, meet, timeout: Duration::from_secs(60) })
                .expect("a world");
            let groups = ProcessGroups::new(&world, &Mesh { first: 0, layout: Layout::of(1, 1, 2) });
            (world, groups.expect("groups").expect("a member"))
        };
        let broadcast = |groups: &ProcessGroups, polls: [Vec<u32>; 3]| {
            let environment = ReplicaEnvironment { players: None, groups, max_episodes: None };
            polls.map(|values| {
                environment.broadcast(values.into_iter().map(|n| [n]).collect()).expect("values").concat()
            })
        };
        let polls = [vec![1, 2], vec![], vec![3]];

        std::thread::scope(|scope| {
            let (finish, finished) = channel();
            let last_stage = scope.spawn(move || {
                let (_world, groups) = connect(1);
                finished.recv().expect("the first stage finishes alone");
                broadcast(&groups, Default::default())
            });

            let (_world, groups) = connect(0);
            broadcast(&groups, polls.clone());
            finish.send(()).expect("the last stage waits");
            assert_eq!(last_stage.join().expect("no panic"), polls);
        });
    }
}
