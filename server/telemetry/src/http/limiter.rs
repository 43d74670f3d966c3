//! Limits the connections of the HTTP port.
//!
//! While a request of the REST API is logged in, its connection is one of the node's clients. All other connections
//! are *anonymous*: new, idle, or asking for one of the port's pages. Any new one may be a health check, so none is
//! refused. Instead, the oldest anonymous connection of the address that has the most is closed.

use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::sync::Notify;

/// The anonymous connections that the port may always have. File descriptors are reserved for them.
pub(super) const RESERVED: usize = 256;
/// The memory that is assumed for a connection from its first byte on: the buffers of HTTP and TLS.
const BUFFER_BYTES: usize = 32 * 1024;

/// What the node can spare for anonymous connections beyond the reserved ones.
#[derive(Debug, Clone, Copy, Default)]
pub struct SpareCapacity {
    pub connections: usize,
    pub bytes: usize,
}

impl SpareCapacity {
    fn open_max(self) -> usize {
        RESERVED + self.connections
    }

    fn buffered_max(self) -> usize {
        RESERVED + self.connections.min(self.bytes / BUFFER_BYTES)
    }
}

/// A connection's address, and the sequence number at which it became anonymous.
type Key = (IpAddr, u64);

/// Connections, each with the signal that closes it.
#[derive(Default)]
struct Pool {
    by_address: HashMap<IpAddr, BTreeMap<u64, Arc<Notify>>>,
    len: usize,
}

impl Pool {
    fn insert(&mut self, key: Key, closing: &Arc<Notify>) {
        self.by_address.entry(key.0).or_default().insert(key.1, Arc::clone(closing));
        self.len += 1;
    }

    fn remove(&mut self, key: Key) -> Option<Arc<Notify>> {
        let of_address = self.by_address.get_mut(&key.0)?;
        let closing = of_address.remove(&key.1)?;
        if of_address.is_empty() {
            self.by_address.remove(&key.0);
        }
        self.len -= 1;
        Some(closing)
    }

    /// The connection to close, if there are too many.
    fn victim(&self, len_max: usize) -> Option<Key> {
        if self.len <= len_max {
            return None;
        }
        let (address, own) = self.by_address.iter().max_by_key(|(_, own)| (own.len(), Reverse(own.keys().next())))?;
        Some((*address, *own.keys().next()?))
    }
}

#[derive(Default)]
struct Anonymous {
    open: Pool,
    /// Those that have sent something.
    buffered: Pool,
    sequence: u64,
}

impl Anonymous {
    fn remove(&mut self, key: Key) -> Option<Arc<Notify>> {
        self.buffered.remove(key);
        self.open.remove(key)
    }
}

/// The anonymous connections of a node.
#[derive(Default, Clone)]
pub(super) struct Limiter(Arc<Mutex<Anonymous>>);

impl Limiter {
    pub fn add(&self, address: IpAddr) -> Arc<ConnectionHandle> {
        let state = Mutex::new(State { key: (address, 0), claims: 0 });
        let handle = ConnectionHandle { limiter: self.clone(), closing: Arc::default(), state };
        handle.update(0, false);
        Arc::new(handle)
    }

    /// The number of connections, claimed or not. Each has a clone of the limiter.
    pub fn all(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    /// The number of anonymous connections.
    pub fn open(&self) -> usize {
        self.0.lock().open.len
    }

    /// Closes connections until the rest is within the limits.
    pub fn enforce(&self, spare: SpareCapacity) {
        let mut all = self.0.lock();
        while let Some(key) = all.open.victim(spare.open_max()).or_else(|| all.buffered.victim(spare.buffered_max())) {
            all.remove(key).into_iter().for_each(|closing| closing.notify_one());
        }
    }

    /// Whether the memory for buffers is nearly used up, while more connections may be open.
    pub fn lacks_buffers(&self, spare: SpareCapacity) -> bool {
        spare.buffered_max() < spare.open_max() && self.0.lock().buffered.len + RESERVED / 2 > spare.buffered_max()
    }

    /// Whether half of a limit is used. No connection is kept alive then, since it might be closed just when its client
    /// sends the next request.
    pub fn is_crowded(&self, spare: SpareCapacity) -> bool {
        let all = self.0.lock();
        all.open.len > spare.open_max() / 2 || all.buffered.len > spare.buffered_max() / 2
    }
}

/// One connection, as the limiter and the REST API see it.
pub struct ConnectionHandle {
    pub(super) limiter: Limiter,
    closing: Arc<Notify>,
    state: Mutex<State>,
}

struct State {
    key: Key,
    /// More than one if a request has timed out, and still runs.
    claims: isize,
}

impl ConnectionHandle {
    fn update(&self, more_claims: isize, is_buffered: bool) {
        let (mut state, mut all) = (self.state.lock(), self.limiter.0.lock());
        all.remove(state.key);
        state.claims += more_claims;
        if state.claims == 0 {
            all.sequence += 1;
            state.key.1 = all.sequence;
            all.open.insert(state.key, &self.closing);
            if is_buffered {
                all.buffered.insert(state.key, &self.closing);
            }
        }
    }

    /// Notes that the first byte has arrived.
    pub(super) fn set_buffered(&self) {
        self.update(0, true);
    }

    /// Exempts the connection from the limiter, for as long as the node counts it as a client.
    pub fn claim(self: Arc<Self>) -> ClaimedConnection {
        self.update(1, true);
        ClaimedConnection(self)
    }

    pub(super) fn is_claimed(&self) -> bool {
        self.state.lock().claims > 0
    }

    /// Waits until the connection is to be closed.
    pub(super) async fn until_closed(&self) {
        self.closing.notified().await;
    }
}

impl Drop for ConnectionHandle {
    fn drop(&mut self) {
        self.limiter.0.lock().remove(self.state.get_mut().key);
    }
}

/// A connection that is not anonymous until this is dropped.
pub struct ClaimedConnection(Arc<ConnectionHandle>);

impl ClaimedConnection {
    /// Closes it at once, also if its client reads nothing.
    pub fn close(&self) {
        self.0.closing.notify_one();
    }
}

impl Drop for ClaimedConnection {
    fn drop(&mut self) {
        self.0.update(-1, true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn newly_closed(handles: &[Arc<ConnectionHandle>]) -> Vec<usize> {
        (0..handles.len()).filter(|at| handles[*at].until_closed().now_or_never().is_some()).collect()
    }

    #[test]
    fn the_oldest_anonymous_connection_of_the_busiest_address_is_closed() {
        let limiter = Limiter::default();
        let handles: Vec<_> = (0..RESERVED + 3).map(|at| limiter.add([10, 0, 0, u8::from(at > 0)].into())).collect();
        let claimed = Arc::clone(&handles[1]).claim();
        limiter.enforce(SpareCapacity::default());
        assert_eq!(newly_closed(&handles), [2, 3]);
        drop(claimed);
        limiter.enforce(SpareCapacity::default());
        assert_eq!(newly_closed(&handles), [4], "a connection is young again after a request");
        drop(handles);
        let all = limiter.0.lock();
        assert!(all.open.by_address.is_empty() && all.buffered.by_address.is_empty());
    }

    #[test]
    fn only_connections_that_have_sent_something_need_memory() {
        let (limiter, spare) = (Limiter::default(), SpareCapacity { connections: 5000, bytes: BUFFER_BYTES });
        let handles: Vec<_> = (0..1000).map(|_| limiter.add([10, 0, 0, 1].into())).collect();
        assert!(!limiter.is_crowded(spare));
        handles[500..][..RESERVED + 2].iter().for_each(|handle| handle.set_buffered());
        limiter.enforce(spare);
        assert_eq!((newly_closed(&handles), limiter.is_crowded(spare)), (vec![500], true));
    }
}
