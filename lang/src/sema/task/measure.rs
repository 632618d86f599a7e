//! `measure=`: a reward that scores held-out responses, and that no loss can read.
//!
//! It joins the first evaluation that samples the policy on the held-out rows, so that nothing is sampled twice. If
//! there is none, as in `sft`, or it only compares the policy with a teacher, `std.task` has one for it.

use crate::ast::{self, Name};
use crate::diag::{Code, Diagnostic};
use crate::graph::{HELD_MEASURE, NodeKind, RewardId, RolloutId};
use crate::sema::{Def, PROGRAM, Sema};

use super::HELD;
use super::score::Scorer;
use super::score_list::ScoreEntry;

pub(crate) const MEASURE: &str = "measure";

impl Sema<'_> {
    /// Logs the measure in the evaluation that is being lowered, if it belongs there.
    pub(crate) fn log_measure(&mut self, eval: &ast::Eval) -> Option<()> {
        if eval.over.text != HELD {
            return None;
        }
        let source = self.pending_measure()?;
        let rollout = self.last_rollout_of_policy()?;
        self.task.as_mut()?.is_measured = true;

        let name = Name { text: MEASURE.into(), span: self.override_of(MEASURE)?.span };
        let reward = self.declare_measure(source, &name)?;
        let value = self.term_value(Scorer::Reward(reward), rollout, &name, &name)?;
        self.log_mean(HELD_MEASURE.into(), value, name.span)
    }

    /// Adds an evaluation for a measure that no other has taken, or refuses the measure.
    pub(crate) fn evaluate_measure(&mut self) -> Option<()> {
        if self.pending_measure().is_none() || self.failed() {
            return None;
        }
        let super::Task { module, defaults, .. } = *self.task.as_ref()?;
        let mut held = [module, PROGRAM].into_iter().filter_map(|module| self.modules.item_at(HELD, module));

        let (problem, help) = match held.find(|(def, _)| matches!(def, Def::Data(_))) {
            _ if self.modules.item("policy", defaults).is_none() => {
                ("a trained language model", "it scores sampled responses; leave it out")
            }
            None => ("held-out rows", "add `held=0.1`, or `held=FILE`"),
            Some(rows) => {
                self.modules[defaults].names.insert(HELD.into(), rows);
                return self.default_evaluation(super::DefaultEvaluation::ForMeasure);
            }
        };
        self.refuse_override(
            MEASURE,
            Diagnostic::bare(Code::BadValue, format!("`measure=` needs {problem}")).help(help),
        )
    }

    /// The value of `measure=` until it is logged. An item of that name takes the value for itself.
    fn pending_measure(&self) -> Option<String> {
        let is_own_item = self.graph.rewards.iter().any(|reward| reward.name == MEASURE && !reward.options.is_score)
            || self.graph.data.iter().any(|data| data.name == MEASURE);
        if self.task.as_ref()?.is_measured || is_own_item {
            return None;
        }
        self.replacement(MEASURE).map(String::from)
    }

    pub(super) fn last_rollout_of_policy(&self) -> Option<RolloutId> {
        let scope = self.body.as_ref()?.scope;
        let policy = self.trained_policy()?;
        self.draft.nodes.iter().rev().find_map(|node| match node.kind {
            NodeKind::Generate { model, rollout, .. } if node.scope == scope && model == policy => Some(rollout),
            _ => None,
        })
    }

    fn declare_measure(&mut self, source: String, name: &Name) -> Option<RewardId> {
        let defaults = self.task.as_ref()?.defaults;
        let (declaration, source) = match &ScoreEntry::list(&source)[..] {
            [ScoreEntry::LlmJudge] => ("llm_judge", None),
            [ScoreEntry::Python(source) | ScoreEntry::Service(source)] => ("score", Some(source.clone())),
            _ => {
                let error = Diagnostic::bare(Code::BadValue, "`measure=` takes one function, a URL or `llm_judge`");
                let help = "as in `measure=reward.py:exact`; the further keys of a returned dict become metrics";
                return self.refuse_override(MEASURE, error.help(help));
            }
        };
        self.declare_reward(self.reward_item(defaults, declaration)?, source, name, MEASURE)
    }
}
