//! Continuing a run after an upgrade of rlhf.
//!
//! A new version may ship other texts of a program such as `grpo`, or of a module such as `task.sums`. That must not
//! count as an edit by the user, so the run continues with the copies that it has stored.
//!
//! The remaining runs of a continued sweep use the stored copies too. The functions of the standard library are the
//! exception: a resumed run gets their current version, and uses its stored copy only for one that is no longer
//! shipped. In a clone of the repository, an uncommitted edit in `algorithms/` counts as an edit by the user.

use std::path::Path;

use rlhf_lang::fmt::same_code;
use rlhf_lang::graph::{Graph, NodeKind, Op, Reward, Sampling, TextOp};
use rlhf_lang::source::is_shipped_library;

use crate::program::follows_upgrades;
use crate::{Program, RunDir, shipped_data};

/// The program of the current command, with its shipped texts replaced by the run's stored copies.
pub(crate) struct BeforeUpgrade {
    pub program: Program,
    /// Names of the texts that have changed.
    changed: Vec<String>,
}

impl BeforeUpgrade {
    /// Returns `None` if no shipped text has changed. The user's own files and params stay those of `current`.
    pub fn of(current: &Program, run: &RunDir) -> Option<BeforeUpgrade> {
        let stored = run.program().ok().filter(|stored| stored.stem == current.stem)?;
        let mut program = current.clone();
        let mut changed = vec![];

        if is_shipped_program(current, &stored) && !same_code(&stored.text, &current.text) {
            changed.push(format!("`{}`", current.stem));
            program.text = stored.text;
        }

        let compiled = current.compile();
        let sources = &compiled.sources;
        for (name, text) in stored.libraries.into_iter().filter(|(name, _)| is_shipped_library(name)) {
            let has_changed = sources.iter().any(|(_, source)| source.name == name && !same_code(&source.text, &text));
            if has_changed && !follows_upgrades(&name) {
                changed.push(format!("`{name}`"));
            }
            program.libraries.push((name, text));
        }

        // The user's own program, or a task that it names, may need a text that is no longer shipped.
        if changed.is_empty() && compiled.graph.is_none() && program.compile().graph.is_some() {
            changed.push("standard library".into());
        }
        if changed.is_empty() {
            return None;
        }
        shipped_data::restore(&program);
        Some(BeforeUpgrade { program, changed })
    }

    pub fn notice(&self, dir: &Path) -> String {
        format!(
            "this version of rlhf ships another {}; `{}` continues with its stored copy and the defaults in it",
            self.changed.join(", "),
            dir.display()
        )
    }
}

/// Returns a notice for each reward whose result `None` has changed its meaning with the upgrade. In the stored run it
/// stood for the reward's `otherwise` value; now it leaves the response unscored, or stops the run.
pub(super) fn unscored_notices(stored: &Graph, current: &Graph) -> Vec<String> {
    let notice = |reward: &Reward| {
        let earlier = stored.rewards.iter().find(|earlier| earlier.name == reward.name && !earlier.options.is_score)?;
        let name = &earlier.name;
        let value = earlier.otherwise.as_ref()?;
        Some(format!(
            "if `{name}` returns None, this version of rlhf leaves the response unscored or stops; so far in this run it \
             counted as {value}. Return {value} to keep that"
        ))
    };
    current.rewards.iter().filter(|reward| reward.may_leave_unscored()).filter_map(notice).collect()
}

/// Returns a notice for each call that ran without the settings of its prompt so far, and now gets them.
pub(super) fn prompt_notices(stored: &Graph, current: &Graph) -> Vec<String> {
    let earlier = prompt_settings(stored);
    let changed = prompt_settings(current)
        .into_iter()
        .filter(|call| earlier.iter().any(|other| other.name == call.name) && !earlier.contains(call));
    let notice = |call: PromptSettings| {
        format!(
            "this version of rlhf gives `{}` all settings of the task's prompt; so far in this run it lacked some",
            call.name
        )
    };
    changed.map(notice).collect()
}

/// The parts of a `generate` or an `answer` that settings can change.
#[derive(PartialEq)]
struct PromptSettings<'g> {
    name: &'g str,
    /// The number of system messages and template options.
    additions: usize,
    sampling: Option<&'g Sampling>,
}

fn prompt_settings(graph: &Graph) -> Vec<PromptSettings<'_>> {
    let settings = graph.dag.order().map(|id| graph.dag.node(id)).filter_map(|node| {
        let (prompt, sampling) = match &node.kind {
            NodeKind::Generate { prompt, sampling, .. } => (*prompt, Some(sampling)),
            NodeKind::Answer { prompt, .. } => (*prompt, None),
            _ => return None,
        };
        let ops = graph.unfolded(prompt).into_iter().map(|part| &graph.expr(part).op);
        let additions = ops.filter(|op| matches!(op, Op::OnText(TextOp::System | TextOp::Options))).count();
        Some(PromptSettings { name: &node.name, additions, sampling })
    });
    settings.collect()
}

/// Whether both commands have named a shipped program, and the user has not edited it.
fn is_shipped_program(current: &Program, stored: &Program) -> bool {
    let is_in_algorithms = |program: &Program| program.folder.ends_with("algorithms");
    let was_embedded = stored.name == format!("{}.rlhf", stored.stem) && !stored.folder.join(&stored.name).exists();
    (current.file.is_none() || is_in_algorithms(current))
        && (was_embedded || is_in_algorithms(stored))
        && rlhf_shipped::is_unedited(&current.stem, &current.text)
}

#[cfg(test)]
mod tests {
    use rlhf_lang::compile::{Request, compile};

    use super::*;

    fn grpo(setting: &str, value: &str) -> Graph {
        let text = crate::program::shipped("grpo").expect("a shipped program");
        let overrides = [(setting.into(), value.into())];
        compile(&Request { name: "grpo.rlhf", text, overrides: &overrides, load: &|_| None }).graph.expect("no errors")
    }

    #[test]
    fn prompt_notices_name_a_call_whose_settings_have_changed() {
        let stored = grpo("steps", "3");
        assert!(prompt_notices(&stored, &grpo("steps", "4")).is_empty());

        for current in [grpo("thinking", "false"), grpo("top_k", "5")] {
            assert!(prompt_notices(&stored, &current).iter().any(|notice| notice.contains("`roll`")));
        }
    }
}
