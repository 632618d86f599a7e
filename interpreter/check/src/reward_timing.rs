//! How long external rewards take.

use std::path::Path;

use rlhf_data::Extent;
use rlhf_lang::graph::Graph;

use super::data_cache::{self, Content, DataCache};
use super::result_cache::Memory;
use super::view::View;
use super::{Scripts, rule, trial};
use rlhf_workers::python;

/// Seconds that each reward takes for one response while all its workers are busy, as the first rows of the data show it
/// on this machine; 0 where nobody knows. Remembered between commands; what is not remembered is measured where scripts
/// may run.
pub fn reward_seconds(graph: &Graph, folder: &Path, scripts: Scripts) -> Vec<f64> {
    let mut seconds = vec![0.0; graph.rewards.len()];
    if seconds.is_empty() {
        return seconds;
    }
    let mut memory: Memory<Option<f64>> = Memory::of_user();
    let view = View::of(graph, folder);
    let data = graph.data.iter();
    let files: Vec<_> = data
        .map(|data| {
            data_cache::locate(data, folder, Extent::Head)
                .ok()
                .flatten()
        })
        .collect();
    let stamps = data_cache::stamps(&files);
    // Another Python is tried only where a reward runs, so what is remembered goes by the user's.
    let user = python::of_user();
    for scoring in &view.scorings {
        let index = scoring.reward.0 as usize;
        let reward = &graph.rewards[index];
        let of = (&view, scoring);
        let Some(key) = trial("pace", reward, of, &stamps, (folder, &user)) else {
            continue;
        };
        let pace = memory.recall(&key, || {
            if scripts == Scripts::LeaveOut {
                return None;
            }
            let mut data_cache = DataCache::default();
            let mut content = Content::new(&mut data_cache, &files);
            let python = python::for_rewards(graph, folder);
            let own = (folder, python.as_str());
            Some(rule::reward_trial::pace(
                &view,
                scoring,
                reward,
                &mut content,
                own,
            ))
        });
        seconds[index] = seconds[index].max(pace.unwrap_or(0.0));
    }
    seconds
}
