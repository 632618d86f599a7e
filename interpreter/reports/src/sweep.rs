//! The page and the image of a sweep.
//!
//! Only a sweep of several programs shows wall times. Repeating any other sweep therefore gives identical files.
//! So does stopping and continuing it, if its runs resume bit for bit, and have the same thread counts, warnings and
//! micro-batch sizes as they would have had without the interruption.

use rlhf_graph::display::number::count;
use rlhf_plan::job::failing_reward;

use crate::comparison::{self, Metrics};
use crate::costs::{self, CostTable};
use crate::run::short_name;
use crate::variant::{Variant, all_runs};
use crate::verdict::{self, Verdict};
use crate::{diagnostics, document, inputs, metrics, panels, results};

/// The complete runs of a sweep, by variant.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    /// The program's name, or those of several, separated by commas.
    pub program: String,
    /// The name of each program. Several are compared by their costs.
    pub programs: Vec<String>,
    /// The variants in the order of the grid.
    pub variants: Vec<Variant>,
    /// Number of seeds that each variant is to have.
    pub seeds: usize,
    /// Sentences on what is left out: params that a program lacks, and runs that failed or have not finished.
    pub omissions: Vec<String>,
    /// The comparison of the variants with the first.
    pub verdict: Verdict,
}

impl Sweep {
    /// Renders the verdict, the table of results, and every metric with a line and a band per variant.
    pub fn page(&self) -> String {
        let variants = &self.variants;
        let title = self.title();
        let runs = all_runs(variants);
        let metrics = Metrics::of(variants, metrics::series_without_time);
        let shown = metrics::first_screen(&runs);
        let size = [count(variants.len(), "variant"), count(self.seeds, "seed")];
        let notes = self.notes();

        let body = [
            document::titled(&format!("Sweep of {}", size.join(" × ")), &title, &notes.join(" ")),
            verdict::section(&self.verdict, Verdict::more_seeds),
            results::setup(&runs),
            diagnostics::of_variants(variants),
            comparison::results_over_seeds(variants, &shown),
            if self.compares_programs() { costs::section(variants) } else { String::new() },
            comparison::curves(variants, &metrics, &shown),
            comparison::summaries(variants, &metrics, vec![]),
        ];
        document::document(&title, &body.concat())
    }

    /// The sentences that qualify the table of results.
    pub fn notes(&self) -> Vec<String> {
        let failures = self.variants.iter().flat_map(|variant| &variant.runs).filter_map(|run| {
            let shares = run.evals.last()?.metrics.iter().filter_map(|(name, share)| failing_reward(name).zip(*share));
            let (reward, share) = shares.filter(|(_, share)| *share > 0.0).max_by(|a, b| a.1.total_cmp(&b.1))?;
            let percent = (100.0 * share).round().max(1.0);
            Some(format!(
                "{}: `{reward}` failed on {percent} % of the last evaluation, and a failure is no gain.",
                run.name
            ))
        });
        self.mixed_inputs().into_iter().chain(failures).chain(self.omissions.clone()).collect()
    }

    /// A sentence that names the inputs which differ between the runs, if any do.
    pub fn mixed_inputs(&self) -> Option<String> {
        inputs::warning(&all_runs(&self.variants))
    }

    /// The costs of the variants, if the sweep has several programs.
    pub fn cost_table(&self) -> Option<CostTable> {
        self.compares_programs().then(|| costs::table(&self.variants))
    }

    /// Draws the headline metrics as one image, or the evaluations of several programs against their costs; none if nothing was
    /// logged.
    pub fn svg(&self) -> Option<String> {
        let title = self.title();
        let costs = self.compares_programs().then(|| panels::costs_svg(&title, &self.variants));
        costs.flatten().or_else(|| panels::bands_svg(&title, &self.variants))
    }

    fn compares_programs(&self) -> bool {
        self.programs.len() > 1
    }

    /// `grpo on SmolLM2-135M-Instruct`, or the program alone if the models differ.
    fn title(&self) -> String {
        let runs = all_runs(&self.variants);
        let first = runs.first().filter(|first| runs.iter().all(|run| run.base == first.base));
        if self.compares_programs() {
            let base = first.and_then(|run| run.base.as_deref()).map(|base| format!(" on {}", short_name(base)));
            return self.programs.join(", ") + &base.unwrap_or_default();
        }
        first.map_or_else(|| self.program.clone(), |run| run.title())
    }
}
