//! Turns an unwinding into the failure of a call, and notes where a rank is in case it is lost.

use std::any::Any;

use rlhf_lang::display::number;
use rlhf_plan::job::Event;
use tch::Device;

use crate::device;
use crate::fault::{Fault, Result};
use crate::model::ConnectionLost;

use super::context::Context;

/// Runs a call so that an unwinding is its failure: of the connection to other ranks, or a panic inside
/// libtorch's bindings, as when memory runs out. What was trained before can still be saved.
pub fn guarded<T>(call: impl FnOnce() -> Result<T>) -> Result<T> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(call))
        .unwrap_or_else(|payload| Err(failure(payload)))
}

fn failure(payload: Box<dyn Any + Send>) -> Fault {
    if let Some(ConnectionLost(broken)) = payload.downcast_ref::<ConnectionLost>() {
        return Fault::from(broken.clone());
    }
    let text = payload.downcast_ref::<String>().map(String::as_str);
    let text = text
        .or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("no words");
    // tch says `called … on an Err value: Torch("first line\n C++ stack")`.
    let text = text.split_once("Torch(\"").map_or(text, |(_, inner)| inner);
    let text = text.split("\\n").next().unwrap_or(text);
    Fault::full(text).unwrap_or_else(|| {
        Fault::new(format!("libtorch: {text}"))
            .help("`rank.log` in the run directory has the whole report")
    })
}

impl Context<'_> {
    /// Adds to a call's failure for want of memory what the plan had counted on.
    pub fn weighed(&self, call: &str, fault: Fault) -> Fault {
        if !fault.diagnostic.message.starts_with("out of memory") {
            return fault;
        }
        let rank = self.world.rank();
        let counted = self.job.counted.get(rank).copied().unwrap_or(0);
        let all = match self.device {
            Device::Cuda(ordinal) => device::memory(ordinal).map(|(_, all)| all),
            _ => None,
        };
        let of = all.map_or(String::new(), |all| format!(" of {}", number::bytes(all)));
        let mut told = fault;
        let said = told.diagnostic.message.replacen("out of memory: ", "", 1);
        told.diagnostic.message = format!(
            "`{call}` on rank {rank} ran out of memory; the plan counts on {}{of}: {said}",
            number::bytes(counted)
        );
        told.help(
            "`{ recompute: true }` or `offload: optimizer` in `place`, a smaller `minibatch`, shorter prompts or responses, or more ranks \
             need less; `rlhf plan` says how much",
        )
    }

    /// Says where this rank is, so that it can be named if it stalls or dies.
    pub fn begin_instruction(&mut self, call: &str, iteration: usize) {
        self.watchdog
            .note(format!("`{call}` of iteration {iteration}"));
        (self.emit)(Event::Progress {
            iteration,
            call: call.to_string(),
            done: 0,
            total: 1,
        });
    }
}
