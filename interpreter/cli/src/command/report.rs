//! `rlhf report`

use std::path::{Path, PathBuf};

use rlhf_driver::{Error, Result, RunDir, sweep};
use rlhf_reports::{Run, Variant, bands_svg, comparison_page, curves_svg, report_page};

use crate::args::Report;
use crate::{outfile, output};

/// What a report is about.
enum Subject {
    Run(Box<Run>),
    Sweep(rlhf_reports::Sweep),
    Comparison(Vec<Run>),
}

/// Writes the page of a run or a sweep, or one that compares several; or their curves as an image.
pub fn report(args: &Report) -> Result<u8> {
    let subject = Subject::read(&args.runs)?;
    let usual = match subject {
        Subject::Comparison(_) => "comparison.html".into(),
        _ => args.runs[0].join("report.html"),
    };
    if args.output.is_none() && usual.symlink_metadata().is_ok_and(|facts| !facts.is_file()) {
        // An untrusted run may have a symlink or a pipe at the default path. If removing it fails, writing reports the error.
        let _ = std::fs::remove_file(&usual);
    }
    let path = args.output.clone().unwrap_or(usual);
    let (what, text) = if path.extension() == Some("svg".as_ref()) {
        let nothing =
            || Error::failed("no metric has been logged, so there is nothing to draw", "wait for a run to complete");
        ("an image", subject.image().ok_or_else(nothing)?)
    } else {
        ("a page", subject.page())
    };
    outfile::check_writable(Some(&path), what, outfile::is_markup)?;
    outfile::write(&path, &text)?;
    output::out(&format!("{}\n", path.display()));
    Ok(0)
}

impl Subject {
    fn read(dirs: &[PathBuf]) -> Result<Subject> {
        Ok(match dirs {
            [dir] if sweep::is_sweep(dir) => Subject::Sweep(sweep::report(dir)?.results),
            [dir] => Subject::Run(Box::new(RunDir::new(dir).report()?)),
            dirs => {
                let runs = dirs.iter().map(|dir| runs(dir));
                Subject::Comparison(runs.collect::<Result<Vec<_>>>()?.concat())
            }
        })
    }

    fn page(&self) -> String {
        match self {
            Subject::Run(run) => report_page(run),
            Subject::Sweep(sweep) => sweep.page(),
            Subject::Comparison(runs) => comparison_page(runs),
        }
    }

    fn image(&self) -> Option<String> {
        match self {
            Subject::Run(run) => curves_svg(run),
            Subject::Sweep(sweep) => sweep.svg(),
            Subject::Comparison(runs) => bands_svg(&format!("{} runs compared", runs.len()), &Variant::group(runs)),
        }
    }
}

/// Reads a run, or the complete runs of a sweep.
fn runs(dir: &Path) -> Result<Vec<Run>> {
    if !sweep::is_sweep(dir) {
        return Ok(vec![RunDir::new(dir).report()?]);
    }
    let variants = sweep::report(dir)?.results.variants;
    Ok(variants.into_iter().flat_map(|variant| variant.runs).collect())
}
