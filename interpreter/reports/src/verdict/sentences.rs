//! The sentences of a verdict. The terminal, the page and the JSON have the same ones.

use rlhf_graph::display::number::{count, number};

use super::interval::MAX_SEEDS;
use super::{Difference, Figures, Outcome};
use crate::iteration::distinct;
use crate::variant::Variant;

pub(super) const ONE_VARIANT: &str =
    "There is no verdict, because these runs differ only in their seed. Add the runs of another variant.";

/// A fact about a comparison that its reader needs. Each comparison has exactly one of the first four.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Caveat {
    PairedSeeds,
    OtherSeeds,
    OneSeed,
    Untrained,
    Leak,
    UnknownTrainingRows,
    MissingSeeds,
    FewPrompts,
    FirstRows,
    UnscoredPrompts,
    Failures,
    Incomplete,
    OtherLength,
    OtherSampling,
    OtherDtype,
    OtherPrompts,
    BestCheckpoint,
    UnknownMeasure,
}

impl Caveat {
    /// `variants` has a name for each comparison that is concerned. They are listed unless that is all of the `intervals`.
    pub fn sentence(self, variants: &[&str], intervals: usize) -> String {
        let text = self.text();
        if variants.len() == intervals {
            return text.into();
        }
        let names = distinct(variants.iter().copied()).join("`, `");
        format!("For `{names}`: {}{}", text[..1].to_lowercase(), &text[1..])
    }

    fn text(self) -> &'static str {
        match self {
            Caveat::PairedSeeds => {
                "The last evaluations are paired by seed and by prompt. An interval covers the luck of training and the choice \
                 of prompts."
            }
            Caveat::OtherSeeds => {
                "The last evaluations are paired by prompt only, since the seeds differ. An interval covers the luck of training \
                 and the choice of prompts."
            }
            Caveat::OneSeed => {
                "The last evaluations are paired by prompt. With one seed, an interval covers the choice of prompts, and not \
                 the luck of training."
            }
            Caveat::Untrained => {
                "The evaluations are paired by prompt. These runs trained nothing, so an interval covers the choice of prompts, \
                 and not the luck of training."
            }

            Caveat::Leak => {
                "A run has warned that its model may have been trained on the held-out rows (M118). If so, its score shows \
                 what it has memorised, so no winner is named."
            }
            Caveat::UnknownTrainingRows => {
                "A file that one of the models was trained on has changed or is gone (R437). If held-out rows were moved out of \
                 it, that model's score shows what it has memorised."
            }
            Caveat::MissingSeeds => "The seeds that only one of two variants has completed are left out.",
            Caveat::FewPrompts => {
                "There are too few prompts for a reliable interval. Evaluate on at least 20, and on more if their numbers of \
                 copies or of tokens are uneven."
            }
            Caveat::FirstRows => {
                "Only the first rows of so large an evaluation are stored, and the later ones are not compared. `held_rows=` \
                 draws fewer rows from every source."
            }
            Caveat::UnscoredPrompts => "The prompts that got no score in one of the runs are left out.",
            Caveat::Failures => {
                "Scoring failed on some rows. Each failure counts as the worst score of its row in any run. No winner is named \
                 if these rows decide it."
            }

            Caveat::Incomplete => "A run is not complete, and counts with its latest evaluation.",
            Caveat::OtherLength => "The runs had trained for different numbers of iterations.",
            Caveat::OtherSampling => {
                "The evaluations have different token limits or sampling options, which may explain a difference."
            }
            Caveat::OtherDtype => {
                "The runs computed in different dtypes, which may explain a small difference. `--dtype` gives both the same."
            }
            Caveat::OtherPrompts => {
                "The runs make different prompts from the same rows, which may explain a difference."
            }
            Caveat::BestCheckpoint => {
                "A run starts from a checkpoint that was chosen for its best evaluation. If that was on these rows, its score \
                 is biased upwards."
            }
            Caveat::UnknownMeasure => {
                "The stored program of a run cannot be read, so make sure yourself that the runs measure the same thing."
            }
        }
    }
}

/// The conclusion about one variant on one task. `refusal` says why it has no figures.
pub(super) fn difference(difference: &Difference, baseline: &str, refusal: Option<&String>) -> String {
    let Difference { variant, metric, outcome, figures, .. } = difference;
    let relation = match outcome {
        Outcome::Better => "is better than",
        Outcome::Worse => "is worse than",
        Outcome::Higher => "is higher than",
        Outcome::Lower => "is lower than",
        Outcome::Same => "scores the same as",
        Outcome::Undecided if figures.as_ref().is_some_and(|figures| !figures.includes_zero()) => "may differ from",
        Outcome::Undecided => "is not clearly different from",
        Outcome::Incomparable => "cannot be compared with",
    };
    let reason = match figures {
        Some(figures) if *outcome == Outcome::Same => {
            format!("the difference is 0 on every prompt ({})", basis(figures))
        }
        Some(figures) => format!(
            "the difference is {} (95 % interval {} to {}; {})",
            signed(figures.difference),
            signed(figures.low),
            signed(figures.high),
            basis(figures)
        ),
        None => refusal.cloned().unwrap_or_default(),
    };
    format!("`{variant}` {relation} `{baseline}` in {metric}: {reason}.")
}

/// The tasks of a variant that have no counterpart in the baseline, if there are any.
pub(super) fn other_tasks(variant: &str, baseline: &str, tasks: &[&str]) -> Option<String> {
    (!tasks.is_empty()).then(|| {
        format!("`{variant}` is not compared on `{}`, for which `{baseline}` has no results.", tasks.join("`, `"))
    })
}

pub(super) fn joint_confidence(intervals: usize) -> Option<String> {
    (intervals > 1).then(|| {
        format!("The {intervals} intervals are widened so that all of them hold together with 95 % confidence.")
    })
}

/// The number of seeds or prompts that would decide a difference.
pub(super) fn needed(difference: &Difference, amount: usize, unit: &str) -> String {
    let Difference { variant, metric, .. } = difference;
    format!("About {} would decide `{variant}` in {metric}, if its difference keeps its size.", count(amount, unit))
}

pub(super) fn first_seeds(seeds: usize) -> String {
    format!("One seed cannot show how many are needed. Begin with {seeds} for each variant.")
}

pub(super) fn too_small() -> String {
    format!(
        "Even {MAX_SEEDS} seeds would probably not decide so small a difference on these prompts. More seeds and more held-out \
         prompts would narrow the interval."
    )
}

/// The reason why a baseline allows no comparison at all.
pub(super) fn without_rows(baseline: &Variant) -> String {
    let name = &baseline.name;
    if baseline.runs[0].evals.is_empty() {
        format!(
            "There is no verdict, because `{name}` was not evaluated. Give the runs held-out rows, as with `held=0.1`."
        )
    } else {
        format!(
            "There is no verdict, because `{name}` has stored no score for each held-out row. Log a mean over the rows."
        )
    }
}

/// `5 seeds, 64 prompts`
fn basis(figures: &Figures) -> String {
    let seeds = match figures.baseline_seeds {
        seeds if seeds == figures.seeds => count(seeds, "seed"),
        seeds => format!("{} against {seeds}", count(figures.seeds, "seed")),
    };
    format!("{seeds}, {}", count(figures.prompts, "prompt"))
}

fn signed(x: f64) -> String {
    format!("{}{}", if x > 0.0 { "+" } else { "" }, number(x))
}
