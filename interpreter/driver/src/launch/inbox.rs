//! The queue on which a supervisor receives its ranks' events and requests to stop.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use rlhf_plan::job::Event;

use super::RankExit;

/// An entry of an [`Inbox`].
#[derive(Debug)]
pub enum Message {
    /// An event of the rank with this number.
    Event(usize, Box<Event>),
    /// A rank's exit, which follows all its events.
    Exited(usize, RankExit),
    /// [`StopHandle::stop`] was called.
    Stop,
    /// [`StopHandle::interrupt`] was called.
    Interrupt,
}

/// Messages in the order of their arrival.
#[derive(Debug)]
pub struct Inbox {
    pub(super) send: Sender<Message>,
    receive: Receiver<Message>,
    /// Number of interrupts received so far.
    pub interrupts: usize,
    /// Whether a stop or an interrupt was received.
    pub is_stopping: bool,
}

/// Handle that stops a [`Run`](crate::Run) from any thread. It has no effect once the run has ended.
#[derive(Clone, Debug)]
pub struct StopHandle(Sender<Message>);

impl StopHandle {
    /// Asks the run to save and end, after the current iteration if that has changed a model. Further calls change nothing.
    pub fn stop(&self) {
        let _ = self.0.send(Message::Stop);
    }

    /// Acts as Ctrl-C does: the first call saves and ends the run. A second one, or one before the models are loaded, kills
    /// the ranks without saving.
    pub fn interrupt(&self) {
        let _ = self.0.send(Message::Interrupt);
    }
}

impl Default for Inbox {
    fn default() -> Inbox {
        let (send, receive) = channel();
        Inbox { send, receive, interrupts: 0, is_stopping: false }
    }
}

impl Inbox {
    /// Returns a handle that posts to this inbox.
    pub fn stop_handle(&self) -> StopHandle {
        StopHandle(self.send.clone())
    }

    /// Waits for the next message; `None` after `timeout`.
    pub fn receive(&mut self, timeout: Duration) -> Option<Message> {
        let message = self.receive.recv_timeout(timeout).ok()?;
        if matches!(message, Message::Interrupt) {
            self.interrupts += 1;
        }
        self.is_stopping |= matches!(message, Message::Stop | Message::Interrupt);
        Some(message)
    }
}
