//! Checks of the optimised kernels and the collectives: in full for `rlhf doctor`, and in short before the first run on a card.
//!
//! A check runs an op twice on equal inputs, without its [`FastPath`](rlhf_kernels::FastPath) and with it, and compares the results.
//! An illegal access ends a CUDA context, so checks run in a worker process, which is started again after a check that died.

mod cache;
mod checks;
mod choice;
mod collective_choice;
mod collectives;
mod subject;
mod supervisor;
mod symmetric;
mod system;
mod timing;
mod trial;
mod worker;

use rlhf_formats::doctor::DoctorJob;
use rlhf_plan::job::{DeviceType, Event};

use crate::events::emit;
use crate::fault::Result;
pub use choice::choose_kernels;
pub use collectives::{collectives, try_collectives};
pub use supervisor::WORKER;
pub use system::system;
pub use trial::TRIAL;
pub use worker::work;

/// Runs all checks and reports each finding. Later runs of the same models take these verdicts.
pub fn run(job: &DoctorJob) -> Result<()> {
    let findings = supervisor::examine(job, |finding| emit(Event::Checked(finding.clone())))?;
    if job.device == DeviceType::Cuda {
        cache::VerdictCache::lock(job)?.write(&findings);
    }
    emit(Event::AllChecked);
    Ok(())
}
