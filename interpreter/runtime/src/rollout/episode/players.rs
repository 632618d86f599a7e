//! The parties that answer the responses of one pass: a runner for each environment, and nobody for a response of a single turn.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::runner::{EpisodeRunner, IDLE, OpenEpisode};
use crate::fault::{Fault, Result};
use crate::generate::{EngineLoad, GenerationRequest, Observation, Turn};

/// The pause between two polls of several environments, none of which may block the others.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The index of the limit for the responses without an environment, and for the environments without `workers:`.
const COMMON_LIMIT: usize = 0;

/// The runner of one environment, with its part of the pass.
pub struct Player<'a> {
    pub runner: EpisodeRunner<'a>,
    /// The index in the pass of each of its episodes.
    pub responses: Vec<usize>,
    /// The environment's `workers:` limit.
    pub max_episodes: Option<usize>,
}

/// Passes the sampler's requests to the player of each response, within that player's limit.
pub struct Players<'a> {
    request: &'a GenerationRequest<'a>,
    players: Vec<Player<'a>>,
    /// For each response, its player and its index there; `None` for a single turn.
    places: Vec<Option<(usize, usize)>>,
    /// The common limit, and then one for each player.
    limits: Vec<Limit>,
    /// The observations of single turns that the sampler has not taken yet.
    single_turns: Vec<(usize, Observation)>,
}

/// A limit on open episodes.
struct Limit {
    free: usize,
    waiting: VecDeque<usize>,
}

impl<'a> Players<'a> {
    /// At most `max_others` responses without a `workers:` limit are open at a time.
    pub fn new(request: &'a GenerationRequest<'a>, players: Vec<Player<'a>>, max_others: usize) -> Self {
        let mut places = vec![None; request.slices.len()];
        for (player, Player { responses, .. }) in players.iter().enumerate() {
            for (index, response) in responses.iter().enumerate() {
                places[*response] = Some((player, index));
            }
        }

        let sizes = [max_others].into_iter().chain(players.iter().map(|player| player.max_episodes.unwrap_or(0)));
        let limits = sizes.map(|free| Limit { free, waiting: VecDeque::new() }).collect();
        Players { request, players, places, limits, single_turns: vec![] }
    }

    /// Starts or resumes a response as soon as its limit allows.
    pub fn reset(&mut self, response: usize) {
        let limit = self.limit_of(response);
        self.limits[limit].waiting.push_back(response);
        self.admit(limit);
    }

    pub fn step(&mut self, response: usize, turn: Turn) {
        match self.places[response] {
            Some((player, index)) => self.players[player].runner.step(index, turn),
            None => self.single_turns.push((response, Observation::Over)),
        }
    }

    pub fn pause(&mut self, response: usize) {
        match self.places[response] {
            Some((player, index)) => self.players[player].runner.pause(index),
            None => self.single_turns.push((response, Observation::Over)),
        }
    }

    /// The observations of all players, by response.
    pub fn observations(&mut self, load: EngineLoad) -> Result<Vec<(usize, Observation)>> {
        let start = Instant::now();
        let mut observations = std::mem::take(&mut self.single_turns);
        let may_block = self.players.len() == 1 && observations.is_empty();
        loop {
            for Player { runner, responses, .. } in &mut self.players {
                let own = runner.observations(if may_block { load } else { EngineLoad::Busy })?;
                observations.extend(own.into_iter().map(|(index, observation)| (responses[index], observation)));
            }
            if may_block || load == EngineLoad::Busy || !observations.is_empty() || start.elapsed() >= IDLE {
                break;
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        for (response, _) in observations.iter().filter(|(_, observation)| *observation == Observation::Over) {
            let limit = self.limit_of(*response);
            self.limits[limit].free += 1;
            self.admit(limit);
        }
        Ok(observations)
    }

    /// The episode of each response that has one, and the warnings of all players.
    pub fn finish(self) -> Result<(Vec<Option<OpenEpisode>>, Vec<Fault>)> {
        let mut episodes = vec![None; self.places.len()];
        let mut warnings = vec![];
        for Player { runner, responses, .. } in self.players {
            let (own, own_warnings) = runner.finish()?;
            responses.into_iter().zip(own).for_each(|(response, episode)| episodes[response] = Some(episode));
            warnings.extend(own_warnings);
        }
        Ok((episodes, warnings))
    }

    fn limit_of(&self, response: usize) -> usize {
        match self.places[response] {
            Some((player, _)) if self.players[player].max_episodes.is_some() => 1 + player,
            _ => COMMON_LIMIT,
        }
    }

    fn admit(&mut self, limit: usize) {
        while self.limits[limit].free > 0
            && let Some(response) = self.limits[limit].waiting.pop_front()
        {
            self.limits[limit].free -= 1;
            match self.places[response] {
                Some((player, index)) => self.players[player].runner.reset(index),
                None => self.single_turns.push((response, self.request.beginning(response))),
            }
        }
    }
}
