//! Messages that wait for invalidations.
//!
//! A client that caches values may read one when it gets a message, so the invalidations of earlier writes must come
//! first. They may still be on their way from another node. So in a cluster, the messages for such a client wait for
//! one round of the [watchdog](crate::services::watchdog).

use crate::client::Client;
use crate::client::inbox::SharedMessage;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// A message for one subscription.
#[derive(Debug)]
pub(crate) struct HeldMessage {
    pub client: Arc<Client>,
    pub message: Arc<SharedMessage>,
    pub pattern: Option<Bytes>,
}

impl HeldMessage {
    /// Moves it to the client's inbox, and returns the size of that.
    fn deliver(&self) -> u64 {
        self.client.open_inbox().share(&self.message, self.pattern.as_ref())
    }
}

#[derive(Debug, Default)]
struct Queue {
    /// Each with the number of messages that were held before it.
    messages: VecDeque<(u64, HeldMessage)>,
    count: u64,
}

/// The held messages of all clients of a node, in the order of their arrival.
#[derive(Debug, Default)]
pub struct HeldMessages(Mutex<Queue>);

impl HeldMessages {
    pub(crate) fn add(&self, message: HeldMessage) {
        let queue = &mut *self.0.lock();
        queue.messages.push_back((queue.count, message));
        queue.count += 1;
    }

    pub(crate) fn any(&self) -> bool {
        !self.0.lock().messages.is_empty()
    }

    /// Number of messages that were ever held.
    pub(crate) fn count(&self) -> u64 {
        self.0.lock().count
    }

    /// Delivers the first `count` messages that were ever held. Closes and returns the clients whose inboxes then
    /// exceed `bytes_max` (0: no limit).
    pub(crate) fn release(&self, count: u64, bytes_max: u64) -> Vec<Arc<Client>> {
        let (mut queue, mut too_slow) = (self.0.lock(), Vec::new());
        while let Some((_, held)) = queue.messages.pop_front_if(|(number, _)| *number < count) {
            if !held.client.is_killed() && held.deliver() > bytes_max && bytes_max > 0 {
                held.client.kill();
                too_slow.push(held.client);
            }
        }
        too_slow
    }

    /// Delivers the messages of a client that unsubscribes: they must precede the confirmation.
    pub(crate) fn release_for(&self, client: &Client) {
        self.0.lock().messages.retain(|(_, held)| {
            let is_own = held.client.id == client.id;
            if is_own {
                held.deliver();
            }
            !is_own
        });
    }
}
