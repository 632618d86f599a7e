//! The page and the image of a sweep. Neither shows a time, so the same runs always give the same bytes.

use rlhf_graph::display::number::count;

use crate::comparison::{self, Metrics};
use crate::variant::{Variant, all_runs};
use crate::{diagnostics, document, inputs, metrics, panels, results};

/// The complete runs of a sweep, by variant.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    /// The program's name.
    pub program: String,
    /// The variants in the order of the grid.
    pub variants: Vec<Variant>,
    /// Number of seeds that each variant is to have.
    pub seeds: usize,
    /// Sentences on the runs that are left out, since they failed or have not finished.
    pub omissions: Vec<String>,
}

impl Sweep {
    /// Renders the table of results, and every metric with a line and a band per variant.
    pub fn page(&self) -> String {
        let (variants, title) = (&self.variants, self.title());
        let runs = all_runs(variants);
        let (metrics, shown) = (Metrics::of(variants, metrics::untimed), metrics::results(&runs));
        let size = [count(variants.len(), "variant"), count(self.seeds, "seed")];
        let notes = Vec::from_iter(self.mixed_inputs().into_iter().chain(self.omissions.clone()));
        let body = [
            document::titled(&format!("Sweep of {}", size.join(" × ")), &title, &notes.join(" ")),
            results::setup(&runs),
            diagnostics::of_variants(variants),
            comparison::results_over_seeds(variants, &shown),
            comparison::curves(variants, &metrics, &shown),
            comparison::summaries(variants, &metrics, vec![]),
        ];
        document::document(&title, &body.concat())
    }

    /// A sentence that names the inputs which differ between the runs, if any do.
    pub fn mixed_inputs(&self) -> Option<String> {
        inputs::warning(&all_runs(&self.variants))
    }

    /// Draws the headline metrics as one image; none if nothing was logged.
    pub fn svg(&self) -> Option<String> {
        panels::bands_svg(&self.title(), &self.variants)
    }

    /// `grpo on SmolLM2-135M-Instruct`, or the program alone if the models differ.
    fn title(&self) -> String {
        let runs = all_runs(&self.variants);
        let first = runs.first().filter(|first| runs.iter().all(|run| run.base == first.base));
        first.map_or_else(|| self.program.clone(), |run| run.title())
    }
}
