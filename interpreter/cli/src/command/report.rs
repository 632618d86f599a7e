//! `rlhf report`

use rlhf_driver::{Result, RunDir};
use rlhf_reports::{Run, comparison_page, report_page};

use crate::args::Report;
use crate::{outfile, output};

/// Writes the page of a run, or one that compares several.
pub fn report(args: &Report) -> Result<u8> {
    let runs: Vec<Run> = args
        .runs
        .iter()
        .map(|run| RunDir::new(run).report())
        .collect::<Result<_>>()?;
    let (page, usual) = match &runs[..] {
        [run] => (report_page(run), args.runs[0].join("report.html")),
        runs => (comparison_page(runs), "comparison.html".into()),
    };
    if args.output.is_none() && usual.symlink_metadata().is_ok_and(|facts| !facts.is_file()) {
        // An untrusted run may have a symlink or a pipe at the default path. If removing it fails, writing reports the error.
        let _ = std::fs::remove_file(&usual);
    }
    let path = args.output.clone().unwrap_or(usual);
    outfile::check_writable(Some(&path), "a page", outfile::is_markup)?;
    outfile::write(&path, &page)?;
    output::out(&format!("{}\n", path.display()));
    Ok(0)
}
