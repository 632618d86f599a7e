//! Which stored values are still valid after a change of settings or files.
//!
//! Resuming and branching ask the same question of each pool, state, response in flight and evaluation: whether the digest of
//! everything upstream of it is the same on both sides.
//!
//! Upstream are formulas, sampling options, limits, prompts, the declarations of models and rewards, and the files that
//! those read. The learning rate, the batch size, the plan, and a reward's `timeout:` and `workers:` are not. An
//! outdated pool starts empty, and an outdated per-row state is reset. A scalar state is reset only if its type or its
//! initial value has changed. Responses in flight are sampled again if they are outdated, or if a pool, a state or the
//! position in the data is reset. After an outdated evaluation, the next one is the baseline of the gain.
//!
//! A reward depends on the files that its declaration names, and on those that they import. One that uses `importlib`
//! or `sys.path` depends on every local file. A local file that no reward names or imports counts for every `python`
//! and `command` reward.

mod digest;
mod measure;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::path::Path;

use rlhf_lang::graph::{DataId, Graph, RewardSource, Scope, StateId};
use rlhf_plan::inheritance::Inheritance;
use rlhf_reports::{Input, InputKind};

use crate::run_dir::inputs;
use digest::Upstream;
pub use measure::Measures;

/// The program that has made a state, and the program that continues from it.
pub struct Dependencies<'a> {
    graphs: [&'a Graph; 2],
    upstream: [Upstream<'a>; 2],
}

/// The outcome for the stored values, as phrases for the user.
#[derive(Default)]
pub struct StoredValues {
    pub inherited: Vec<String>,
    pub anew: Vec<String>,
}

impl<'a> Dependencies<'a> {
    /// `changed` has the names of the models, rewards and datasets that are no longer what `before` has used.
    pub fn between(before: &'a Graph, after: &'a Graph, changed: BTreeSet<String>) -> Dependencies<'a> {
        Dependencies {
            graphs: [before, after],
            upstream: [Upstream::new(before, BTreeSet::new()), Upstream::new(after, changed)],
        }
    }

    /// The dependencies of one program whose files were `edited`. `folder` is the program's.
    pub fn after_edits(graph: &'a Graph, folder: &Path, edited: &[&Input]) -> Dependencies<'a> {
        Dependencies::between(graph, graph, readers(graph, folder, edited))
    }

    /// Whether the metrics of an evaluation may differ for the same weights and rows.
    pub fn changes_evaluations(&self) -> bool {
        self.differ(|graph| Vec::from_iter(graph.evals.iter().flat_map(|eval| eval.metrics.clone())))
    }

    /// Whether the step's `where` on a dataset may keep other rows. The ids are those of the two graphs.
    pub fn changes_filter(&self, ids: [DataId; 2]) -> bool {
        let [before, after] = [0, 1].map(|side| {
            let filter =
                self.graphs[side].loads(Scope::Step).find(|(data, ..)| *data == ids[side]).map(|(.., filter)| filter);
            self.upstream[side].digest(&filter)
        });
        before != after
    }

    /// Adds the outdated states, pools, responses in flight and worst scores to an `inheritance`.
    pub fn compare_stored_values(&self, inheritance: &mut Inheritance) -> StoredValues {
        let [before, after] = self.graphs;
        let mut values = StoredValues::default();
        let mut note = |name: &String, phrase: String, is_outdated: bool| {
            inheritance.anew.extend(is_outdated.then(|| name.clone()));
            values.add(phrase, is_outdated);
        };

        for name in after.states.iter().map(|state| &state.name) {
            let find =
                |graph: &Graph| graph.states.iter().position(|state| state.name == *name).map(|at| StateId(at as u32));
            note(name, format!("`{name}`"), self.differ(find));
        }
        for name in after.data.iter().filter(|data| data.pool.is_some()).map(|data| &data.name) {
            let find =
                |graph: &Graph| graph.data.iter().position(|data| data.name == *name).map(|at| DataId(at as u32));
            note(name, format!("the pool `{name}`"), self.differ(find));
        }
        inheritance.has_other_rewards = self.differ(called_rewards);

        // The batches that were read ahead refer to rows, states and entries of pools by their positions.
        let state_names = |graph: &Graph| Vec::from_iter(graph.states.iter().map(|state| state.name.clone()));
        let is_model = |name: &String| after.models.iter().any(|model| model.name == *name);
        inheritance.resamples = self.differ(stale_calls)
            || !inheritance.former_readings.is_empty()
            || !inheritance.anew.iter().all(is_model)
            || state_names(before) != state_names(after);
        if before.dag.order().any(|id| before.staleness(before.dag.node(id)).oldest > 0) {
            values.add("the responses in flight".into(), inheritance.resamples);
        }
        values
    }

    /// Whether the parts that `select` takes from the two graphs have different digests.
    fn differ<T: Debug>(&self, select: impl Fn(&Graph) -> T) -> bool {
        let [before, after] = [0, 1].map(|side| self.upstream[side].digest(&select(self.graphs[side])));
        before != after
    }
}

impl StoredValues {
    fn add(&mut self, phrase: String, is_outdated: bool) {
        if is_outdated { self.anew.push(phrase) } else { self.inherited.push(phrase) }
    }
}

/// The names of the models, rewards and environments that read any of the `edited` files. `folder` is the program's.
pub fn readers(graph: &Graph, folder: &Path, edited: &[&Input]) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for input in edited {
        if input.kind == InputKind::Code {
            // A file that no source imports by name was loaded in another way, by any reward that has local code.
            let is_attributed = inputs::code_paths(&graph.rewards, folder).contains(&input.path);
            let readers = graph.rewards.iter().filter(|reward| match reward.source {
                RewardSource::Http { .. } => false,
                _ => {
                    !is_attributed
                        || inputs::code_paths(std::slice::from_ref(reward), folder).contains(&input.path)
                        || rlhf_check::loads_unnamed_code(reward, folder)
                }
            });
            names.extend(readers.map(|reward| reward.name.clone()));
        }

        let readers = graph.models.iter().filter(|model| match input.kind {
            InputKind::Weights | InputKind::Config => model.kind.checkpoint() == Some(&input.path),
            InputKind::Template => model.template.as_ref() == Some(&input.path),
            InputKind::Code | InputKind::Data => false,
        });
        names.extend(readers.map(|model| model.name.clone()));
    }
    names
}

/// The step's rewards and environments.
fn called_rewards(graph: &Graph) -> impl Debug + use<> {
    let called = graph.order(Scope::Step).into_iter().flat_map(|id| graph.dag.node(id).kind.externals());
    Vec::from_iter(called)
}

/// The calls with `stale`. Their responses are stored by the name of the call and by their round.
fn stale_calls(graph: &Graph) -> impl Debug + use<> {
    let nodes = graph.dag.order().map(|id| graph.dag.node(id)).filter(|node| graph.staleness(node).oldest > 0);
    let rounds = graph.refill.map(|refill| refill.rounds);
    Vec::from_iter(nodes.map(|node| (node.name.clone(), node.kind.rollout(), rounds)))
}
