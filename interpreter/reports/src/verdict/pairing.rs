//! The pairing of two variants' runs by seed and by row, or the reason why they cannot be compared.
//!
//! Every array of two holds the baseline at index 0 and the other variant at index 1.

use std::collections::{BTreeSet, HashMap, HashSet};

use rlhf_graph::Direction;
use rlhf_graph::display::number::count;

use super::evaluation::{Measure, MetricRows, ScoredRow};
use super::interval::{Estimate, Replicate};
use super::sentences::Caveat;
use crate::held_out::has_too_few_prompts;

/// Two variants on the same prompts.
pub(super) struct Pairing {
    pub estimate: Estimate,
    /// The estimate in which a row is a tie if its scoring failed in any run; `None` without failures.
    without_failures: Option<Estimate>,
    pub means: [f64; 2],
    /// The number of runs that count.
    pub seeds: [usize; 2],
    pub is_paired_by_seed: bool,
    pub prompts: usize,
    /// Whether any of the runs has trained before its evaluation.
    pub is_trained: bool,
    pub caveats: BTreeSet<Caveat>,
}

/// The identity of a row across runs: a checksum, and whatever else must agree.
type RowKey = (u32, Option<usize>);

/// The checksums by which the rows of some runs are recognized.
#[derive(Clone, Copy)]
enum RowIdentity {
    /// The runs have read the same files, though their rewards may have asked for different columns.
    DeclaredCells,
    AllCells,
    /// An older run has stored no checksum of the cells, or the runs have declared different columns.
    PromptAndPosition,
}

/// The runs that get the worst value of a row on which scoring has failed.
#[derive(Clone, Copy)]
enum Blamed {
    FailedRuns,
    AllRuns,
}

impl Pairing {
    /// Pairs the runs of two variants, each of which has at least one. The error is a clause that says why they do not fit.
    pub fn of(variants: [Vec<&MetricRows>; 2]) -> Result<Pairing, String> {
        let available = variants.each_ref().map(Vec::len);
        let by_seed = with_common_seeds(&variants);
        let is_paired_by_seed = by_seed.is_some();
        let variants = by_seed.unwrap_or(variants);
        let seeds = variants.each_ref().map(Vec::len);

        let runs = variants.concat();
        if runs.iter().any(|run| run.rows.iter().all(|row| row.has_failed)) {
            return Err("scoring failed on every row of a run".into());
        }
        let identity = RowIdentity::of(&runs);
        for run in &runs[1..] {
            check_rows([runs[0], run], identity)?;
            if let (Some(first), Some(other)) = (&runs[0].measure, &run.measure) {
                check_measures([first, other])?;
                check_tokens([runs[0], run], first)?;
            }
        }

        let by_run = prompt_values(&runs, identity, Blamed::FailedRuns);
        let prompts = by_run[0].len();
        if prompts < 2 {
            return Err("fewer than two prompts have a value in all runs".into());
        }

        let estimate_of = |by_run: &[Vec<(f64, f64)>]| {
            let [baseline, variant] = replicates(by_run, seeds[0]);
            if is_paired_by_seed {
                Estimate::paired(&baseline, &variant)
            } else {
                Estimate::independent(&baseline, &variant)
            }
        };
        let estimate = estimate_of(&by_run);
        if !(estimate.difference + estimate.standard_error()).is_finite() {
            return Err("the values are too large for an error to be computed".into());
        }

        let is_trained = |runs: &[&MetricRows]| runs.iter().any(|run| run.iteration > 0);
        let has_one_trained_run = |runs: &Vec<&MetricRows>| runs.len() == 1 && is_trained(runs);
        let coverage = match seeds {
            _ if !is_trained(&runs) => Caveat::Untrained,
            _ if variants.iter().any(has_one_trained_run) => Caveat::OneSeed,
            _ if is_paired_by_seed => Caveat::PairedSeeds,
            _ => Caveat::OtherSeeds,
        };
        let has_few_prompts =
            |prompts: &Vec<(f64, f64)>| has_too_few_prompts(prompts.iter().map(|(_, weight)| *weight));
        let conditions = [
            (coverage, true),
            (Caveat::MissingSeeds, seeds != available),
            (Caveat::FewPrompts, by_run.iter().any(has_few_prompts)),
            (Caveat::UnscoredPrompts, runs[0].rows.iter().any(|row| row.prompt >= prompts)),
        ];
        let caveats = conditions.into_iter().chain(differences(&runs)).filter(|(_, holds)| *holds);
        let caveats = BTreeSet::from_iter(caveats.map(|(caveat, _)| caveat));
        let with_ties = || estimate_of(&prompt_values(&runs, identity, Blamed::AllRuns));

        Ok(Pairing {
            estimate,
            without_failures: caveats.contains(&Caveat::Failures).then(with_ties),
            means: replicates(&by_run, seeds[0]).map(|runs| Replicate::mean_of(&runs).mean),
            seeds,
            is_paired_by_seed,
            prompts,
            is_trained: is_trained(&runs),
            caveats,
        })
    }

    /// Whether enough seeds and prompts could name a winner.
    pub fn can_be_decided(&self) -> bool {
        !self.caveats.contains(&Caveat::Leak)
    }

    /// Whether an interval that excludes 0, as one of `intervals`, shows a difference between the models.
    pub fn is_conclusive(&self, intervals: usize) -> bool {
        let agrees = |other: &Estimate| other.difference * self.estimate.difference.signum() > other.margin(intervals);
        self.can_be_decided()
            && !self.caveats.contains(&Caveat::FewPrompts)
            && self.without_failures.as_ref().is_none_or(agrees)
    }
}

impl RowIdentity {
    fn of(runs: &[&MetricRows]) -> RowIdentity {
        let mut rows = runs.iter().flat_map(|run| &run.rows);
        let files = Vec::from_iter(runs.iter().map(|run| run.measure.as_ref().map(|measure| &measure.data)));
        let has_same_files = files.iter().all(|data| *data == files[0] && data.is_some_and(|data| !data.is_empty()));

        let fits = |identity| runs.iter().all(|run| check_rows([runs[0], run], identity).is_ok());
        // Two programs may declare different columns of one file.
        let has_other_columns =
            || has_same_files && !fits(RowIdentity::DeclaredCells) && fits(RowIdentity::PromptAndPosition);

        if rows.clone().any(|row| row.row_id.is_none()) || has_other_columns() {
            RowIdentity::PromptAndPosition
        } else if has_same_files || rows.any(|row| row.cells_id.is_none()) {
            RowIdentity::DeclaredCells
        } else {
            RowIdentity::AllCells
        }
    }

    fn key(self, row: &ScoredRow) -> RowKey {
        let row_id = row.row_id.unwrap_or_default();
        match self {
            RowIdentity::DeclaredCells => (row_id, None),
            RowIdentity::AllCells => (row_id, row.cells_id.map(|id| id as usize)),
            RowIdentity::PromptAndPosition => (row.prompt_id, Some(row.row)),
        }
    }
}

/// The runs of the seeds that both variants have, in the same order. It is none if a single pair would replace several runs.
fn with_common_seeds<'r>([baseline, variant]: &[Vec<&'r MetricRows>; 2]) -> Option<[Vec<&'r MetricRows>; 2]> {
    let partner = |run: &&'r MetricRows| {
        let other = variant.iter().find(|other| other.seed.is_some() && other.seed == run.seed)?;
        Some((*run, *other))
    };
    let (first, second): (Vec<_>, Vec<_>) = baseline.iter().filter_map(partner).unzip();
    (first.len() >= baseline.len().max(variant.len()).min(2)).then_some([first, second])
}

fn check_rows(runs: [&MetricRows; 2], identity: RowIdentity) -> Result<(), String> {
    let [first, other] = runs.map(|run| HashSet::<RowKey>::from_iter(run.rows.iter().map(|row| identity.key(row))));
    if first == other {
        return Ok(());
    }
    Err(format!(
        "the runs were evaluated on different rows ({} and {}, with {} in common). Evaluate both models with the same `held=` and \
         `--iterations 0`",
        count(first.len(), "row"),
        count(other.len(), "row"),
        first.intersection(&other).count()
    ))
}

fn check_measures([first, other]: [&Measure; 2]) -> Result<(), String> {
    let scorers = first.scorers.iter().zip(&other.scorers).find(|(first, other)| first.digest != other.digest);
    let difference = match scorers {
        Some((first, other)) if first.name == other.name => {
            format!("different versions or options of `{}`", first.name)
        }
        Some((first, other)) => format!("different scorers, `{}` and `{}`", first.name, other.name),
        None if first.formula != other.formula => "different formulas".into(),
        None => return Ok(()),
    };
    Err(format!("the runs measure it with {difference}. Give both the same `measure=`"))
}

/// Refuses a mean over the tokens of given responses, such as a likelihood, if the runs have counted other tokens.
fn check_tokens(runs: [&MetricRows; 2], measure: &Measure) -> Result<(), String> {
    let [first, other] = runs.map(|run| run.rows.iter().map(|row| row.weight).sum::<f64>() / run.rows.len() as f64);
    if measure.sampling.is_empty() && (first - other).abs() > 1e-6 * first {
        return Err("it is a mean over tokens, and the runs have divided the same texts into different tokens".into());
    }
    Ok(())
}

/// The differences between the runs that do not prevent a comparison, each with whether it is present.
fn differences(runs: &[&MetricRows]) -> [(Caveat, bool); 10] {
    let trained_for = BTreeSet::from_iter(runs.iter().map(|run| run.iteration).filter(|iteration| *iteration > 0));
    let sampling = BTreeSet::from_iter(runs.iter().filter_map(|run| Some(&run.measure.as_ref()?.sampling)));
    let prompts = |run: &MetricRows| HashSet::<u32>::from_iter(run.rows.iter().map(|row| row.prompt_id));
    let first_prompts = prompts(runs[0]);
    [
        (Caveat::Incomplete, runs.iter().any(|run| !run.is_complete)),
        (Caveat::OtherLength, trained_for.len() > 1),
        (Caveat::OtherSampling, sampling.len() > 1),
        (Caveat::OtherDtype, runs.iter().any(|run| run.dtype != runs[0].dtype)),
        (Caveat::OtherPrompts, runs.iter().any(|run| prompts(run) != first_prompts)),
        (Caveat::Leak, runs.iter().any(|run| run.may_have_leaked)),
        (Caveat::UnknownTrainingRows, runs.iter().any(|run| run.has_changed_training_file)),
        (Caveat::FirstRows, runs.iter().any(|run| run.has_omitted_rows)),
        (Caveat::Failures, runs.iter().flat_map(|run| &run.rows).any(|row| row.has_failed)),
        (Caveat::UnknownMeasure, runs.iter().any(|run| run.measure.is_none())),
    ]
}

/// The runs of the baseline, which are the first `baseline_seeds`, and those of the variant.
fn replicates(by_run: &[Vec<(f64, f64)>], baseline_seeds: usize) -> [Vec<Replicate>; 2] {
    let (baseline, variant) = by_run.split_at(baseline_seeds);
    [baseline, variant].map(|runs| runs.iter().map(|prompts| Replicate::of(prompts)).collect())
}

/// For each run, the value and the weight of each prompt that has a value in all runs. The runs have the same rows.
///
/// A substitute for a failed reward measures nothing, so such a row counts with the worst value that it has in any run.
fn prompt_values(runs: &[&MetricRows], identity: RowIdentity, blamed: Blamed) -> Vec<Vec<(f64, f64)>> {
    let worse = if runs[0].direction == Some(Direction::LowerIsBetter) { f64::max } else { f64::min };
    let mut worst = HashMap::<RowKey, f64>::new();
    for row in runs.iter().flat_map(|run| &run.rows) {
        let Some(value) = row.value else { continue };
        worst.entry(identity.key(row)).and_modify(|known| *known = worse(*known, value)).or_insert(value);
    }

    let failed_rows = runs.iter().flat_map(|run| &run.rows).filter(|row| row.has_failed);
    let failed = HashSet::<RowKey>::from_iter(failed_rows.map(|row| identity.key(row)));
    let is_blamed = |row: &ScoredRow| match blamed {
        Blamed::FailedRuns => row.has_failed,
        Blamed::AllRuns => failed.contains(&identity.key(row)),
    };

    let prompt_of = HashMap::<RowKey, usize>::from_iter(runs[0].rows.iter().map(|row| (identity.key(row), row.prompt)));
    let prompts = prompt_of.values().max().map_or(0, |last| last + 1);
    let of_run = |run: &&MetricRows| {
        let mut sums = vec![(0.0, 0.0); prompts];
        for row in &run.rows {
            let Some(value) = row.value else { continue };
            let key = identity.key(row);
            let (sum, weight) = &mut sums[prompt_of[&key]];
            *sum += row.weight * if is_blamed(row) { worst[&key] } else { value };
            *weight += row.weight;
        }
        Vec::from_iter(sums.into_iter().map(|(sum, weight)| (sum / weight, weight)))
    };
    let by_run = Vec::from_iter(runs.iter().map(of_run));

    let scored = Vec::from_iter((0..prompts).filter(|prompt| by_run.iter().all(|run| run[*prompt].1 > 0.0)));
    by_run.iter().map(|run| scored.iter().map(|prompt| run[*prompt]).collect()).collect()
}
