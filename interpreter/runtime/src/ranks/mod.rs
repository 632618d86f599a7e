//! Ranks and what they share: the rendezvous, messages, the copies of each model's weights, and resharding between them.

pub mod agreement;
mod copies;
mod loading;
mod logits;
mod messages;
pub mod rendezvous;
mod reshard;
pub mod same_inputs;
pub mod sizing;

use std::collections::HashMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use rlhf_comm::{Group, Traffic, World};
use rlhf_plan::program::RankProgram;
use tch::Device;

use crate::device;
use crate::fault::Result;
pub use crate::value::{pack_json, unpack_json};
pub use copies::{LocalCopy, WeightCopies};
pub use loading::{Restore, read_model};
pub use messages::{Messages, Parcel, Topic, broadcast_json, broadcast_json_from, post_json};

/// This rank's connections to all others, outside the process groups of models and of saves.
pub struct Communicator {
    world: Rc<dyn World>,
    all: Arc<dyn Group>,
    /// The groups of this rank's section, and of the sections that call a reward with it.
    spans: HashMap<Range<usize>, Arc<dyn Group>>,
    messages: Messages,
    device: Device,
}

impl Communicator {
    /// Creates the groups. All ranks take part.
    pub fn connect(world: Rc<dyn World>, program: &RankProgram, device: Device) -> Result<Communicator> {
        let ranks: Vec<usize> = (0..world.size()).collect();
        let mut spans = HashMap::new();
        for span in program.sections.iter().chain(program.callers.values()) {
            spans.insert(span.clone(), world.group(&ranks[span.clone()])?);
        }
        Ok(Communicator {
            spans,
            messages: Messages::new(world.dedicated_group("messages", &ranks)?, device),
            all: world.group(&ranks)?,
            world,
            device,
        })
    }

    /// The process group of all ranks.
    pub fn all(&self) -> &dyn Group {
        &*self.all
    }

    /// The process group of a section, or of the sections that call a reward, if this rank is among them.
    pub fn group(&self, ranks: &Range<usize>) -> &Arc<dyn Group> {
        &self.spans[ranks]
    }

    pub fn messages(&mut self) -> &mut Messages {
        &mut self.messages
    }

    /// Waits for the device and for asynchronous communication, so that a call's time is its own, and nothing is kept of a
    /// call that failed.
    pub fn synchronize(&self) -> Result<()> {
        device::settle(self.device)?;
        Ok(self.all.synchronize()?)
    }

    /// Aborts one kind of traffic, so that nothing waits for it any more.
    pub fn abort(&self, traffic: Traffic) {
        self.world.control().abort(traffic);
    }
}
