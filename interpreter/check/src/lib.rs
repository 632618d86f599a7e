//! The data, the tokenizers and the rewards that a program names, held against what it does with them.
//!
//! What needs a tokenizer, runs a reward or finds rows sound takes time and is remembered between
//! commands; a session keeps rows and tokenizers too.

mod allow;
mod answer_tokenizer;
mod case;
mod data_cache;
mod finding;
mod prompts;
mod result_cache;
mod reward_timing;
mod rule;
#[cfg(test)]
mod tests;
mod view;
mod with_tokens;
mod without_tokens;

use std::borrow::Cow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rlhf_base::files;
use rlhf_hub::progress::Observer;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::{Graph, NodeKind, Reward, RewardSource};
use rlhf_lang::source::Sources;
use rlhf_text::Tokens;
use rlhf_workers::process::Code;
use rlhf_workers::python;
use serde::Serialize;

use data_cache::{Content, DataCache, Stamp};
use finding::Finding;
pub use prompts::prompt_tokens;
use result_cache::{Memory, stamp};
pub use reward_timing::reward_seconds;
use rule::reward_trial::{Reach, Trial};
use view::{Scoring, View};
use with_tokens::Effort;

pub use allow::silence;
pub use rlhf_data::Extent;
pub use rule::checkpoint::CODE as CHECKPOINT;

type Loaded = Result<Arc<Tokens>, Box<Diagnostic>>;

/// Whether rewards written in Python are called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scripts {
    /// They are called on the answers of the data.
    Run,
    /// They are looked at without running them, as an editor must.
    LeaveOut,
}

/// What is known from one check to the next: the rows and the tokenizers that the last one used, and
/// findings that took time.
#[derive(Debug)]
pub struct Session {
    memory: Memory<Vec<Finding>>,
    data_cache: DataCache,
    tokenizers: HashMap<(PathBuf, Vec<Stamp>), Loaded>,
    scripts: Scripts,
}

/// Gives each `answer` the tokenizer that a check assumes for it.
pub fn settle_tokenizers(graph: &mut Graph, folder: &Path) {
    let mut load = |folder: &PathBuf| case::tokenizer(folder).map(Arc::new);
    if let Cow::Owned(settled) = answer_tokenizer::settled(graph, folder, &mut load) {
        *graph = settled;
    }
}

/// Says that a check runs the reward code of a program, the first time that it has this code.
pub fn announce_scripts(graph: &Graph, folder: &Path, observer: &dyn Observer) {
    let scripts = graph
        .rewards
        .iter()
        .filter(|reward| reward.turns.is_none())
        .filter_map(|reward| match &reward.source {
            RewardSource::Python { file: script, .. }
            | RewardSource::Command {
                command: script, ..
            } => Some(format!("`{script}`")),
            RewardSource::Http { .. } => None,
        });
    let scripts = Vec::from_iter(scripts.collect::<BTreeSet<_>>()).join(", ");
    if !scripts.is_empty()
        && let Some(key) = result_cache::key(&("announced", folder.canonicalize().ok(), &scripts))
    {
        Memory::<()>::of_user().recall(&key, || {
            observer.message(&format!("trying reward code on the data, with your rights: {scripts}; `--no-scripts` runs none"));
            Some(())
        });
    }
}

impl Session {
    /// Knows what the cache directory holds.
    pub fn new(scripts: Scripts) -> Session {
        Session::with(Memory::of_user(), scripts)
    }

    fn with(memory: Memory<Vec<Finding>>, scripts: Scripts) -> Session {
        Session {
            memory,
            data_cache: DataCache::default(),
            tokenizers: HashMap::new(),
            scripts,
        }
    }

    /// Everything that is wrong with the data, the tokenizers and the rewards of a graph. Texts of data
    /// files that diagnostics point into are added to `sources`.
    pub fn check(
        &mut self,
        graph: &Graph,
        folder: &Path,
        extent: Extent,
        sources: &mut Sources,
        observer: &dyn Observer,
    ) -> Vec<Diagnostic> {
        let graph = &*answer_tokenizer::settled(graph, folder, &mut |folder| {
            cached(&mut self.tokenizers, folder)
        });
        let view = View::of(graph, folder);
        let mut found = vec![];
        let mut files = vec![];
        for (index, data) in graph.data.iter().enumerate() {
            let extent = rule::row_count::extent(graph, index, extent);
            files.push(
                data_cache::locate(data, folder, extent).unwrap_or_else(|d| {
                    found.push(*d);
                    None
                }),
            );
        }
        let mut data_cache = std::mem::take(&mut self.data_cache);
        let mut content = Content::new(&mut data_cache, &files);
        content.observer = observer;
        let stamps = data_cache::stamps(&files);
        found.extend(self.rows(graph, &view, &mut content, &stamps, extent, sources));
        found.extend(rule::unchecked::check(graph, &view));
        found.extend(rule::checkpoint::check(graph, folder));
        let rewards = graph.rewards.iter();
        let unresolved: Vec<Option<Diagnostic>> =
            rewards.map(|r| rule::reward::check(r, folder)).collect();
        let resolved: Vec<bool> = unresolved.iter().map(Option::is_none).collect();
        found.extend(unresolved.into_iter().flatten());

        found.extend(rule::environment::check(graph, folder));

        let mut findings = self.tokens(graph, &view, &mut content, &stamps, extent);
        if self.scripts == Scripts::Run {
            findings.extend(self.gold(
                graph,
                &view,
                &mut content,
                &stamps,
                (&resolved, folder, extent),
            ));
        }
        self.data_cache = data_cache;
        let mut said = HashSet::new();
        findings.retain(|f| said.insert((f.code.clone(), f.message.clone())));
        found.extend(findings.iter().map(|f| f.diagnostic(&view)));
        allow::silence(found, sources)
    }

    /// The rules that need rows alone. That they found nothing is remembered, and then no row is read.
    fn rows(
        &mut self,
        graph: &Graph,
        view: &View,
        content: &mut Content,
        stamps: &[Vec<Stamp>],
        extent: Extent,
        sources: &mut Sources,
    ) -> Vec<Diagnostic> {
        let Some(key) = result_cache::key(&looked_at_in_rows(graph, view, stamps, extent)) else {
            return without_tokens::check(graph, view, content, sources);
        };
        let mut found = vec![];
        self.memory.recall(&key, || {
            found = without_tokens::check(graph, view, content, sources);
            found.is_empty().then(Vec::new)
        });
        found
    }

    /// The rules that need a tokenizer, remembered under everything they look at.
    fn tokens(
        &mut self,
        graph: &Graph,
        view: &View,
        content: &mut Content,
        data: &[Vec<Stamp>],
        extent: Extent,
    ) -> Vec<Finding> {
        let folders: BTreeSet<&PathBuf> = view
            .calls
            .iter()
            .filter_map(|c| c.folder.as_ref())
            .chain(view.readers.iter().map(|r| &r.folder))
            .collect();
        let parts: Vec<(PathBuf, Vec<Stamp>)> = folders
            .into_iter()
            .map(|f| (f.clone(), tokenizer(f)))
            .collect();
        self.tokenizers.retain(|of, _| parts.contains(of));
        if parts.is_empty() {
            return vec![];
        }
        let paths: Vec<&str> = graph.data.iter().map(|d| d.path.as_str()).collect();
        let formats: Vec<&str> = graph.data.iter().map(|d| d.format.name()).collect();
        // How many rows are looked at follows from the batches, too.
        let extents =
            (0..graph.data.len()).map(|index| rule::row_count::extent(graph, index, extent));
        let extents: Vec<String> = extents.map(|extent| format!("{extent:?}")).collect();
        let looked_at = (
            "tokens",
            (&view.calls, &view.readers),
            (&parts, &paths, &formats, data),
            extents,
        );
        let Some(key) = result_cache::key(&looked_at) else {
            return vec![];
        };
        let tokenizers = &mut self.tokenizers;
        self.memory.recall(&key, || {
            let mut load = |folder: &PathBuf| cached(tokenizers, folder);
            let effort = match extent {
                Extent::All => Effort::Whole,
                _ => Effort::Quick,
            };
            Some(with_tokens::check(view, content, &paths, effort, &mut load))
        })
    }

    /// The rule that runs rewards.
    fn gold(
        &mut self,
        graph: &Graph,
        view: &View,
        content: &mut Content,
        data: &[Vec<Stamp>],
        (resolved, folder, extent): (&[bool], &Path, Extent),
    ) -> Vec<Finding> {
        let users = python::of_user();
        let (what, reach) = match extent {
            Extent::All => ("gold of all", Reach::All),
            _ => ("gold", Reach::First),
        };
        let mut found = vec![];
        for scoring in &view.scorings {
            let index = scoring.reward.0 as usize;
            if resolved.get(index) != Some(&true) {
                continue;
            }
            let reward = &graph.rewards[index];
            let Some(key) = trial(what, reward, (view, scoring), data, (folder, &users)) else {
                continue;
            };
            let mut unremembered = None;
            found.extend(self.memory.recall(&key, || {
                // Choosing starts a Python, which a remembered result does not need.
                let python = python::for_rewards(graph, folder);
                match rule::reward_trial::check(
                    view,
                    scoring,
                    reward,
                    content,
                    (folder, &python),
                    reach,
                ) {
                    Trial::Sound => Some(vec![]),
                    Trial::Wrong(finding) => Some(vec![finding]),
                    Trial::NotLoaded(finding) => {
                        unremembered = Some(finding);
                        None
                    }
                    Trial::Unknown => None,
                }
            }));
            found.extend(unremembered);
        }
        found
    }
}

/// A digest of all that calling a reward on the data depends on; none for one that is not tried.
fn trial(
    what: &str,
    reward: &Reward,
    (view, scoring): (&View, &Scoring),
    data: &[Vec<Stamp>],
    (folder, python): (&Path, &str),
) -> Option<String> {
    let (code, scripts) = match &reward.source {
        RewardSource::Python { file, function, .. } => {
            // An edited module is another reward, though the script is the same.
            let scripts = Code::local_file(folder, file).map(|p| rule::reward_trial::scripts(&p));
            (
                (file.as_str(), function.as_str()),
                scripts.unwrap_or_default(),
            )
        }
        RewardSource::Command { command, .. } => {
            let words = command.split_whitespace();
            let scripts = words.filter_map(|word| files::find(folder, word));
            ((command.as_str(), ""), scripts.collect())
        }
        // A service may be far away or count its calls.
        RewardSource::Http { .. } => return None,
    };
    let scripts: Vec<Stamp> = scripts.iter().map(|p| stamp(p)).collect();
    result_cache::key(&(
        (what, &reward.name, &reward.params, reward.result),
        (
            code,
            scripts,
            reward.timeout,
            reward.workers,
            python,
            &reward.secrets,
            &reward.options,
        ),
        (&view.calls, scoring, scoring.reward.0, data),
    ))
}

/// All that the rules of rows alone look at, without the places in the program, which move with it.
fn looked_at_in_rows<'a>(
    graph: &'a Graph,
    view: &'a View,
    stamps: &'a [Vec<Stamp>],
    extent: Extent,
) -> impl Serialize + 'a {
    let data = graph.data.iter().map(|d| {
        let columns = d.columns.iter().map(|c| (&c.name, &c.source, c.elem));
        let columns: Vec<_> = columns.collect();
        (&d.format, &d.path, &d.split, &d.config, columns)
    });
    let nodes = graph.dag.order().map(|id| graph.dag.node(id));
    let loads = nodes.filter_map(|node| match &node.kind {
        NodeKind::Load {
            data,
            axis,
            columns,
            ..
        } => {
            let columns: Vec<usize> = columns.iter().map(|(column, _)| *column).collect();
            Some((node.scope, data, graph.axis(*axis).size, columns))
        }
        _ => None,
    });
    let calls = view.calls.iter();
    let calls = calls.map(|call| (call.scope, &call.prompt, &call.response));
    (
        ("rows", extent == Extent::All),
        stamps,
        data.collect::<Vec<_>>(),
        loads.collect::<Vec<_>>(),
        (calls.collect::<Vec<_>>(), &view.filters),
        rule::nones::parses(graph),
    )
}

fn cached(tokenizers: &mut HashMap<(PathBuf, Vec<Stamp>), Loaded>, folder: &Path) -> Loaded {
    let entry = tokenizers.entry((folder.into(), tokenizer(folder)));
    entry
        .or_insert_with(|| case::tokenizer(folder).map(Arc::new))
        .clone()
}

fn tokenizer(folder: &Path) -> Vec<Stamp> {
    let files = rlhf_checkpoint::files::without_weights();
    files.map(|f| stamp(&folder.join(f))).collect()
}
