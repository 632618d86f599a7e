//! `rlhf push`

use crate::args::Push;
use crate::outcome::{Outcome, Stop};
use crate::output;
use crate::push::Repository;
use crate::trained::Trained;

/// Uploads a model that a run has saved.
pub fn push(args: &Push) -> Outcome<u8> {
    let model = Trained::find(&args.model)?;
    let repository = Repository::open(&args.to)?;
    output::err(&format!("pushing {} to {}\n", model.label(), args.to));
    let line = repository
        .push(&model)
        .map_err(|why| Stop::failed(why, "the same command sends only what the hub still lacks"))?;
    output::out(&format!("{line}\n"));
    Ok(0)
}
