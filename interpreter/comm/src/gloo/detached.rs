//! Detached sends: messages whose senders do not wait for them.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use super::MAX_TIMEOUT;
use super::native::Message;

/// Time for which a closing group waits for messages that nobody has received.
const LINGER: Duration = Duration::from_secs(2);

/// Keeps messages alive until they are received: gloo transmits only once the peer posts its receive.
#[derive(Debug, Default)]
pub(super) struct DetachedSends(Mutex<Option<Queue>>);

#[derive(Debug)]
struct Queue {
    sender: Sender<Message>,
    /// Closed when all messages were received.
    drained: Receiver<()>,
}

impl DetachedSends {
    /// Takes over a message. A failure to deliver it shows in later calls on its group.
    pub(super) fn keep(&self, message: Message) {
        let mut queue = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        // The channel stays open: its receiving thread ends only after the sender is dropped.
        let _ = queue.get_or_insert_with(Queue::open).sender.send(message);
    }
}

impl Queue {
    fn open() -> Self {
        let (sender, messages) = channel::<Message>();
        let (done, drained) = channel();
        thread::spawn(move || {
            for message in messages {
                let _ = message.wait(MAX_TIMEOUT);
            }
            drop(done);
        });
        Queue { sender, drained }
    }
}

impl Drop for DetachedSends {
    fn drop(&mut self) {
        let queue = self.0.get_mut().unwrap_or_else(PoisonError::into_inner);
        if let Some(Queue { sender, drained }) = queue.take() {
            drop(sender);
            let _ = drained.recv_timeout(LINGER);
        }
    }
}
