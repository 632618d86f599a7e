//! `rlhf export`: a bf16 copy of a saved model, which appears whole or not at all.

use std::fs;

use rlhf_driver::hardware::machine;
use rlhf_driver::launch::{SingleRank, Target};
use rlhf_driver::run_dir::model_card;
use rlhf_driver::run_dir::prompting::Prompting;
use rlhf_driver::run_dir::saved_model::SavedModel;
use rlhf_driver::{Error, Result};
use rlhf_plan::job::{Event, ExportJob, STAGING};

use crate::args::Export;
use crate::{output, signals};

pub fn export(args: &Export) -> Result<u8> {
    let model = SavedModel::find_merged(&args.model)?;
    let shown = args.out.display();
    if args.out.symlink_metadata().is_ok() {
        return Err(Error::usage(format!("`{shown}` exists already"), "remove it, or name another directory"));
    }

    let unwritable = |e| Error::failed(format!("`{shown}` cannot be written: {e}"), "name another directory");
    let out = std::path::absolute(&args.out).map_err(unwritable)?;
    let parent = out.parent().unwrap_or(&out);
    fs::create_dir_all(parent).map_err(unwritable)?;
    let staging = tempfile::Builder::new().prefix(STAGING).tempdir_in(parent).map_err(unwritable)?;

    let job = ExportJob { checkpoint: model.folder().display().to_string(), out: staging.path().display().to_string() };
    let mut rank = SingleRank::start("export", &job, machine::all_cores(), &Target::Cpu)?;
    let handle = rank.stop_handle();
    signals::on_interrupt(move || handle.interrupt())?;
    loop {
        match rank.next_event()? {
            Some(Event::Saved { .. }) => break,
            Some(Event::Diagnostic(diagnostic)) => return Err(diagnostic.into()),
            Some(_) => {}
            None => return Ok(signals::INTERRUPTED),
        }
    }

    if let Err(error) = model_card::write(&model, staging.path()) {
        output::err(&format!(
            "the model card cannot be written, so nothing records how the run prompted it: {error}\n"
        ));
    }
    fs::rename(staging.path(), &out).map_err(unwritable)?;
    output::out(&format!("{shown} has {} in bf16\n", model.label()));

    if let Some(prompting) = Prompting::of_checkpoint(&out).filter(|prompting| *prompting != Prompting::default()) {
        let summary = prompting.summary();
        output::err(&format!(
            "the run's prompting: {summary}\n{shown}/README.md shows how to prompt it alike in other programs\n"
        ));
    }
    Ok(0)
}
