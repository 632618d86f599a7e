//! `rlhf push`

use rlhf_driver::push::{Repository, Selection};
use rlhf_driver::run_dir::saved_model::SavedModel;
use rlhf_driver::{Error, Result};

use crate::args::Push;
use crate::output;

/// Uploads a model that a run has saved.
pub fn push(args: &Push) -> Result<u8> {
    let model = SavedModel::find(&args.model)?;
    let repository = Repository::open(&args.to)?;
    output::err(&format!("pushing {} to {}\n", model.label(), args.to));
    let line = repository
        .push(&model, Selection::All)
        .map_err(|why| Error::failed(why, "rerun the command; it uploads only what the hub still lacks"))?;
    output::out(&format!("{line}\n"));
    Ok(0)
}
