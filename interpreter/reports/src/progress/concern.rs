//! The reasons for which a run is going nowhere, each with the sentence that states its evidence.

use rlhf_formats::reward_spread::RewardSpread;
use rlhf_graph::diag::{Code, Level};
use rlhf_graph::display::number::{count, metric};

use crate::held_out::on_one_line;

/// The share of truncated responses above which the limit may be too short.
pub(super) const MOSTLY_TRUNCATED: f64 = 0.5;

/// A finding of the guard. The driver adds the advice, which depends on the user's command.
#[derive(Clone, Debug, PartialEq)]
pub enum Concern {
    /// The rewards no longer tell the responses to a prompt apart.
    Stalled(Stall),
    /// No model had a gradient, although the rewards are not to blame.
    NoGradient { iterations: usize },
    /// One external reward or environment has never told the responses to a prompt apart.
    ConstantScorer { name: String, spread: RewardSpread },
    /// Nearly all held-out prompts get one response, although the reward treats their rows differently.
    ConstantAnswer { response: String, prompts: usize, all_prompts: usize },
    /// The metric `reward` has risen, and the measure has not. Each has its first and its latest value.
    Exploited { reward: String, rewards: [f64; 2], measure: String, measures: [f64; 2], response: Option<String> },
    /// The mean log-probability of the chosen responses has fallen far.
    ChosenLessLikely { metric: String, values: [f64; 2] },
}

/// A concern, and the task of a mixture that it is about.
#[derive(Clone, Debug, PartialEq)]
pub struct TaskConcern {
    pub task: Option<String>,
    pub concern: Concern,
}

/// A stretch of iterations in which nearly all groups were tied.
#[derive(Clone, Debug, PartialEq)]
pub struct Stall {
    pub level: TieLevel,
    pub iterations: usize,
    pub spread: RewardSpread,
    /// The share of its responses that were truncated.
    pub truncated: f64,
}

/// The reward at which groups are tied, among those that the run has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TieLevel {
    /// The only reward or the highest so far, which may still be that of a failure, such as a reward for the format.
    Undecided,
    /// The lowest reward, above which the model has never risen far.
    Lowest,
    /// The lowest reward, after the model has done much better.
    Collapsed,
    /// The reward differs between prompts, but has never differed between the responses to one.
    SetByPrompt,
    /// Some prompts always succeed, and the others always fail.
    Mixed,
    /// The reward of a success, from the start.
    Highest,
    /// The reward of a success, which the model has reached by training.
    Mastered,
}

impl Concern {
    pub fn code(&self) -> Code {
        match self {
            Concern::Stalled(_) | Concern::NoGradient { .. } => Code::NothingLearnt,
            Concern::ConstantScorer { .. } => Code::ConstantReward,
            Concern::ConstantAnswer { .. } => Code::ConstantAnswer,
            Concern::Exploited { .. } => Code::RewardExploited,
            Concern::ChosenLessLikely { .. } => Code::ChosenLessLikely,
        }
    }

    /// A run that has mastered its rows has gone well, and only wastes time from here on.
    pub fn level(&self) -> Level {
        match self {
            Concern::Stalled(Stall { level: TieLevel::Mastered, .. }) => Level::Hint,
            _ => Level::Warning,
        }
    }

    pub fn message(&self) -> String {
        let change = |[first, last]: [f64; 2]| format!("from {} to {}", metric(first), metric(last));
        match self {
            Concern::Stalled(stall) => stall.message(),
            Concern::NoGradient { iterations } => {
                format!("{iterations} iterations had no gradient: the model is not learning")
            }
            Concern::ConstantScorer { name, spread } if spread.lowest == spread.highest => {
                format!(
                    "`{name}` never varies: it has given {} to all {} responses so far",
                    spread.lowest, spread.responses
                )
            }
            Concern::ConstantScorer { name, spread } => {
                format!(
                    "`{name}` has been constant within every group of responses to a prompt ({} responses so far)",
                    spread.responses
                )
            }
            Concern::ConstantAnswer { response, prompts, all_prompts } => format!(
                "{prompts} of {all_prompts} held-out prompts get the same response, \"{}\", although they need different answers",
                on_one_line(response)
            ),
            Concern::Exploited { reward, rewards, measure, measures, response } => {
                let example = response.as_deref().map(|text| format!(", for example by \"{}\"", on_one_line(text)));
                format!(
                    "`{reward}` has risen {}, but `{measure}` went {}: the reward is probably being exploited{}",
                    change(*rewards),
                    change(*measures),
                    example.unwrap_or_default()
                )
            }
            Concern::ChosenLessLikely { metric, values } => {
                format!("the chosen responses have become much less likely: `{metric}` fell {}", change(*values))
            }
        }
    }
}

impl Stall {
    pub fn is_mostly_truncated(&self) -> bool {
        self.truncated > MOSTLY_TRUNCATED
    }

    fn message(&self) -> String {
        let RewardSpread { responses, groups, tied_groups, lowest, highest, .. } = self.spread;
        let period = format!("in the last {}", count(self.iterations, "iteration"));
        let evidence = if lowest == highest {
            format!("{period}, all {responses} responses got the same reward, {}", metric(lowest))
        } else if groups == 0 {
            format!("{period}, nearly all of the {responses} responses got the same reward")
        } else {
            format!("{period}, {tied_groups} of {groups} prompts had the same reward for all of their responses")
        };

        match self.level {
            TieLevel::Undecided | TieLevel::SetByPrompt | TieLevel::Mixed => {
                format!("the model is not learning from its reward: {evidence}")
            }
            TieLevel::Collapsed => format!("the model has collapsed, and is not learning any more: {evidence}"),
            TieLevel::Lowest => format!("the model is not learning, because it almost never succeeds: {evidence}"),
            TieLevel::Highest => format!("the model is not learning, because it already succeeds: {evidence}"),
            TieLevel::Mastered => format!("the model has little left to learn from these rows: {evidence}"),
        }
    }
}
