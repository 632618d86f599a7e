//! The latency of external rewards, for the planner.

use std::path::Path;

use rlhf_data::Extent;
use rlhf_lang::graph::Graph;
use rlhf_plan::estimate::work::RewardTime;

use super::data_cache::{self, DataCache, RowLoader};
use super::prompts::task_shares;
use super::result_cache::ResultCache;
use super::rule::reward_trial::seconds_per_call;
use super::view::View;
use super::{Scripts, trial_key};
use rlhf_workers::python;

/// The time of each reward, measured on the first rows on this machine; 0 if
/// unknown. Cached on disk, and measured only if scripts may run. In a mixture, it is the mean over the responses of all tasks.
pub fn reward_seconds(graph: &Graph, folder: &Path, scripts: &Scripts) -> Vec<RewardTime> {
    let mut times = vec![RewardTime::default(); graph.rewards.len()];
    for (task, share) in graph.by_task().iter().zip(task_shares(graph)) {
        for (total, time) in times.iter_mut().zip(seconds_in_task(task, folder, scripts)) {
            total.seconds += share * time.seconds;
            total.is_per_rank |= time.is_per_rank;
        }
    }
    times
}

fn seconds_in_task(graph: &Graph, folder: &Path, scripts: &Scripts) -> Vec<RewardTime> {
    let mut seconds = vec![RewardTime::default(); graph.rewards.len()];
    if seconds.is_empty() {
        return seconds;
    }

    let mut cache: ResultCache<Option<RewardTime>> = ResultCache::user();
    let view = View::of(graph, folder);
    let data = graph.data.iter();
    let files: Vec<_> = data.map(|data| data_cache::locate(data, folder, Extent::Head).ok().flatten()).collect();
    let mut data_cache = DataCache::default();
    let mut loader = RowLoader::new(&mut data_cache, &files);
    let stamps = loader.stamps();

    // The cache key has the user's Python, because finding the one that really runs the rewards starts a process.
    let user_python = python::of_user();
    for scoring in &view.scorings {
        let index = scoring.reward.0 as usize;
        let reward = &graph.rewards[index];

        let Some(key) = trial_key("time", reward, (&view, scoring), &stamps, (folder, &user_python)) else {
            continue;
        };

        let measured = cache.get_or_compute(&key, || {
            if !scripts.allow(reward) {
                return None;
            }
            let python = python::for_rewards(graph, folder);
            Some(seconds_per_call(&view, scoring, reward, &mut loader, (folder, python.as_str())))
        });
        // A reward that is called in several places gets its slowest time.
        if let Some(slower) = measured.filter(|time| time.seconds > seconds[index].seconds) {
            seconds[index] = slower;
        }
    }
    seconds
}
