//! One pass over the rows of every data set, for the rules that need no tokenizer.

use std::ops::ControlFlow;

use rayon::prelude::*;
use rlhf_lang::diag::Diagnostic;
use rlhf_lang::graph::Graph;
use rlhf_lang::source::Sources;

use super::data_cache::RowLoader;
use super::rule::columns::{ColumnErrors, NullPrompts};
use super::rule::nones::NoneCounts;
use super::rule::overlap::Overlap;
use super::rule::row_count;
use super::view::View;

/// Checks the rows. Texts of data files that diagnostics point into are added to `sources`.
pub fn check(
    graph: &Graph,
    view: &View,
    loader: &mut RowLoader,
    sources: &mut Sources,
) -> Vec<Diagnostic> {
    let mut found = vec![];
    let mut overlap = Overlap::new(graph, view);
    let mut lacking = vec![];
    for (index, data) in graph.data.iter().enumerate() {
        let mut problems = ColumnErrors::new(data);
        let mut nulls = NullPrompts::new(graph, view, index);
        let mut nones = NoneCounts::new(graph, index);
        let (mut count, mut kept_count) = (0, 0);
        let read = loader.for_each_batch(index, "reading", &mut |rows| {
            let kept: Vec<_> = match &view.filters[index] {
                Some(filter) => rows
                    .par_iter()
                    .filter(|row| !filter.eval(*row).is_filtered_out)
                    .collect(),
                None => rows.iter().collect(),
            };
            count += rows.len();
            kept_count += kept.len();
            problems.observe(rows);
            nulls.observe(rows);
            nones.observe(rows);
            overlap.observe(index, rows, &kept);
            ControlFlow::Continue(())
        });
        match read {
            None => {}
            Some(Err(wrong)) => {
                let (part, unreadable) = *wrong;
                found.push(*unreadable.with_excerpt(&part, sources));
            }
            Some(Ok(complete)) => {
                found.extend(problems.findings());
                found.extend(row_count::check(
                    graph,
                    index,
                    data,
                    (count, kept_count, complete),
                ));
                found.extend(nones.findings(graph, &data.path));
                lacking.extend(nulls.findings());
                overlap.read(index, complete);
            }
        }
    }
    lacking.sort_by_key(|(call, _)| *call);
    let mut spans = vec![];
    for (_, d) in lacking {
        // Two calls may lack one column.
        if !spans.contains(&d.span()) {
            spans.push(d.span());
            found.push(d);
        }
    }
    found.extend(overlap.findings());
    found
}
