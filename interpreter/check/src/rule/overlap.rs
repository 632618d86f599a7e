//! M118: one pass over the held-out rows and the training rows of all tasks.

use std::ops::ControlFlow;

use rayon::prelude::*;
use rlhf_data::{Overlaps, SeenRows};
use rlhf_lang::diag::Diagnostic;

use crate::data_cache::RowLoader;
use crate::view::View;

/// `views` has one view for each task, and the run has `datasets` in all. Other rules report a file that cannot be read.
pub fn check(mut overlaps: Overlaps, views: &[View], datasets: usize, loader: &mut RowLoader) -> Vec<Diagnostic> {
    let mut is_kept = vec![vec![]; datasets];
    let mut is_complete = vec![false; datasets];
    for index in overlaps.datasets() {
        let filter = views.iter().find_map(|view| view.filters[index].as_ref());
        let read = loader.for_each_batch(index, "comparing", &mut |rows| {
            if let Some(filter) = filter {
                is_kept[index].par_extend(rows.par_iter().map(|row| !filter.eval(row).is_filtered_out));
            }
            rows.iter().for_each(|row| overlaps.observe(index, row));
            ControlFlow::Continue(())
        });
        is_complete[index] = matches!(read, Some(Ok(true)));
    }

    let seen = is_kept.iter().zip(is_complete).map(|(kept, is_complete)| SeenRows { is_complete, kept });
    overlaps.findings(&Vec::from_iter(seen))
}
