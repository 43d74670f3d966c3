//! Invalidations for a client's own writes.
//!
//! A client must not find the old value in its cache once its write is acknowledged. If another node executes the
//! write, that node's notification arrives slightly later, so the client's own node sends the invalidation with the
//! reply. The later duplicate costs at most a value that the client has read again.

use super::{Invalidation, Tracking};
use crate::client::registry::Connections;

/// Keys that a client has written since its last invalidation.
#[derive(Debug, Default)]
pub struct OwnChanges {
    keys: Vec<Vec<u8>>,
    everything: bool,
}

impl OwnChanges {
    /// Notes a command that changes these keys.
    pub fn add<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        self.keys.extend(keys.map(<[u8]>::to_vec));
    }

    /// Notes a command that removes all keys.
    pub fn add_all(&mut self) {
        self.everything = true;
    }

    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && !self.everything
    }
}

impl Tracking {
    /// Sends a client the outstanding invalidations for its own writes.
    pub fn changed_itself(&self, clients: &Connections, client: u64, changes: &OwnChanges) {
        let mut table = self.table.lock();
        if changes.everything
            && let Some(tracked) = table.clients.get_mut(&client).filter(|tracked| !tracked.options.no_loop)
        {
            return tracked.notify(clients, Invalidation::Everything);
        }
        for key in &changes.keys {
            table.invalidate_reader(clients, key, client);
        }
    }
}
