//! Client-side caching (CLIENT TRACKING): records the keys that clients read, and invalidates them when they change.
//!
//! ```text
//! read    --> remember(key, client) on the client's node, before the read is sent to the leader
//! change  --> services::key_events on the leader's node --> changed(key) on every node --> "invalidate" to the readers
//! ```
//! A client must never cache a value for which no invalidation will come. So whenever a node may have missed a change,
//! the invalidation [watchdog](crate::services::watchdog) flushes the caches of its clients. An invalidation is sent
//! after the client's pending replies, so it cannot overtake the value that it invalidates. A client's own writes are
//! invalidated together with the reply (`own`).

mod broadcast;
mod own;
mod readers;
pub mod redirect;

pub use own::OwnChanges;

use crate::bus::message::BusMessage;
use crate::client::Client;
use crate::client::registry::Connections;
use bytes::Bytes;
use larder_base::env::Env;
use larder_keyspace::reclaim;
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use parking_lot::Mutex;
use readers::Readers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use tokio::sync::Notify;

/// Where RESP2 clients get invalidations, if others redirect theirs to them.
pub(crate) const CHANNEL: &[u8] = b"__redis__:invalidate";
/// More keys than this are freed on another thread.
const FREED_AT_ONCE_MAX: usize = 10_000;

/// Which keys a client gets invalidations for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Mode {
    /// Those that it has read.
    Read,
    /// Those that it has read by commands that follow CLIENT CACHING YES.
    OptIn,
    /// Those that it has read, but not by commands that follow CLIENT CACHING NO.
    OptOut,
    /// All that begin with one of these.
    Prefixes(Vec<Vec<u8>>),
}

/// The options of CLIENT TRACKING.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    pub mode: Mode,
    /// The [number](Connections::number_of) of the client that gets the messages in its place.
    pub redirect: Option<u64>,
    /// NOLOOP: the client's own writes send it no invalidations.
    pub no_loop: bool,
}

#[derive(Debug)]
struct TrackingClient {
    client: Arc<Client>,
    options: Options,
    is_broken: bool,
}

/// The tracking clients of a node, and the keys that they have read.
#[derive(Debug, Default)]
pub struct Tracking {
    any: AtomicBool,
    /// The most memory for remembered keys; 0 means no limit.
    pub bytes_max: AtomicUsize,
    table: Mutex<Table>,
    pub(crate) wake: Notify,
}

#[derive(Debug, Default)]
struct Table {
    /// Ordered, so that a simulation flushes their caches in the same order each time.
    clients: BTreeMap<u64, TrackingClient>,
    /// The clients in BCAST mode.
    with_prefixes: Vec<u64>,
    /// Changed keys that are not broadcast yet, by the client that is changing them.
    collected: BTreeMap<u64, Vec<Vec<u8>>>,
    /// Redirect targets of clients on other nodes.
    targets: BTreeMap<u64, redirect::Target>,
    readers: Readers,
    /// Whether no key was read since all caches were last flushed.
    is_clear: bool,
}

/// The subject of an invalidation.
#[derive(Debug, Clone, Copy)]
enum Invalidation<'a> {
    Keys(&'a [&'a [u8]]),
    Everything,
}

impl Tracking {
    /// Whether this node has a tracking client or a redirect target.
    #[inline]
    pub fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Enables tracking for a client, or changes its options. New prefixes are added to the existing ones.
    pub fn set(&self, clients: &Connections, client: &Arc<Client>, mut options: Options) {
        client.open_inbox();
        if let Some(target) = options.redirect.map_or(Some(Arc::clone(client)), |number| clients.numbered(number)) {
            target.open_inbox().note_caching();
            target.open_inbox_and_wake();
        }
        let mut table = self.table.lock();
        if let Mode::Prefixes(prefixes) = &mut options.mode {
            if let Some(Mode::Prefixes(old)) = table.clients.get(&client.id).map(|old| &old.options.mode) {
                prefixes.extend_from_slice(old);
            }
            prefixes.sort_unstable();
            prefixes.dedup();
        }
        if matches!(options.mode, Mode::Prefixes(_)) && !table.with_prefixes.contains(&client.id) {
            table.with_prefixes.push(client.id);
        }
        table.clients.insert(client.id, TrackingClient { client: Arc::clone(client), options, is_broken: false });
        self.any.store(true, Ordering::SeqCst);
        self.wake.notify_one();
    }

    /// Disables tracking for a client. Its entries in the key table are removed lazily.
    pub fn unset(&self, client: &Client) {
        if self.any() {
            let mut table = self.table.lock();
            table.clients.remove(&client.id);
            table.with_prefixes.retain(|id| *id != client.id);
            if table.clients.is_empty() {
                table.forget_readers();
                self.any.store(!table.targets.is_empty(), Ordering::SeqCst);
            }
        }
    }

    /// Forgets a client that has disconnected. If it has redirected its invalidations, their target flushes its cache:
    /// none follow for what this client has read.
    pub fn forget_client(&self, clients: &Connections, client: &Client) {
        if self.any() {
            self.table.lock().targets.remove(&client.id);
            if let Some((Options { redirect: Some(target), .. }, _)) = self.options(client) {
                redirect_to(clients, target, Invalidation::Everything);
            }
            self.unset(client);
        }
    }

    /// A client's tracking options, and whether its redirect target has disconnected.
    pub fn options(&self, client: &Client) -> Option<(Options, bool)> {
        if !self.any() {
            return None;
        }
        let table = self.table.lock();
        table.clients.get(&client.id).map(|tracked| (tracked.options.clone(), tracked.is_broken))
    }

    /// Which of a client's reads are remembered, if any.
    pub fn reads_of(&self, client: &Client) -> Option<Mode> {
        self.options(client).map(|(options, _)| options.mode).filter(|mode| !matches!(mode, Mode::Prefixes(_)))
    }

    /// Number of clients, of keys that they have read, of readers of keys, and of different prefixes.
    pub fn stats(&self) -> [usize; 4] {
        let table = self.table.lock();
        let prefixes = table.clients.values().flat_map(|tracked| match &tracked.options.mode {
            Mode::Prefixes(prefixes) => &prefixes[..],
            _ => &[],
        });
        let [keys, readers] = table.readers.counts();
        [table.clients.len(), keys, readers, prefixes.collect::<BTreeSet<_>>().len()]
    }

    /// Memory that the remembered keys take.
    pub fn bytes(&self) -> usize {
        if self.any() { self.table.lock().readers.bytes() } else { 0 }
    }

    /// Records that a client is about to read keys. Beyond `keys_max` (0: no limit), the oldest keys are invalidated.
    pub fn remember<'a>(
        &self,
        clients: &Connections,
        client: u64,
        keys: impl Iterator<Item = &'a [u8]>,
        keys_max: usize,
    ) {
        let table = &mut *self.table.lock();
        table.is_clear = false;
        for key in keys {
            table.readers.add(key, client, |id| table.clients.contains_key(&id));
        }
        table.trim(clients, self.limits(keys_max));
    }

    fn limits(&self, keys: usize) -> readers::Limits {
        readers::Limits { keys, bytes: self.bytes_max.load(Ordering::Relaxed) }
    }

    /// Invalidates the oldest keys beyond `keys_max`, which may have been lowered since the last read.
    pub fn trim(&self, clients: &Connections, keys_max: usize) {
        self.table.lock().trim(clients, self.limits(keys_max));
    }

    /// Sends the invalidations for keys that were committed together. Each comes with the client that changed it, if
    /// that is one of this node's; else with 0.
    pub fn changed(&self, clients: &Connections, changes: &[(&[u8], u64)]) {
        if !changes.is_empty() {
            let mut table = self.table.lock();
            changes.iter().for_each(|(key, by)| table.invalidate_readers(clients, key, *by));
            table.broadcast(clients, changes);
        }
    }

    /// Flushes the caches of all tracking clients.
    pub fn forget_all(&self, clients: &Connections) {
        if self.any() {
            let mut table = self.table.lock();
            table.forget_readers();
            let was_clear = std::mem::replace(&mut table.is_clear, true);
            // The node cannot know what BCAST clients have cached.
            let concerned =
                |tracked: &&mut TrackingClient| !was_clear || matches!(tracked.options.mode, Mode::Prefixes(_));
            table
                .clients
                .values_mut()
                .filter(concerned)
                .for_each(|tracked| tracked.notify(clients, Invalidation::Everything));
        }
    }
}

impl Table {
    fn forget_readers(&mut self) {
        let readers = std::mem::take(&mut self.readers);
        if readers.counts()[0] > FREED_AT_ONCE_MAX {
            reclaim::later(readers);
        }
    }

    fn trim(&mut self, clients: &Connections, limits: readers::Limits) {
        while let Some(oldest) = self.readers.surplus(limits) {
            self.invalidate_readers(clients, &oldest, 0);
        }
    }

    /// Invalidates a key for all its readers, and stops tracking it.
    fn invalidate_readers(&mut self, clients: &Connections, key: &[u8], by: u64) {
        for id in self.readers.remove(key) {
            match self.clients.get_mut(&id) {
                // It stays a reader: it may have read the key again before its own change is reported here.
                Some(tracked) if tracked.options.no_loop && id == by => self.readers.add(key, id, |_| true),
                Some(tracked) => tracked.notify(clients, Invalidation::Keys(&[key])),
                None => {}
            }
        }
    }

    /// Invalidates a key for one client, if that client has read it.
    fn invalidate_reader(&mut self, clients: &Connections, key: &[u8], client: u64) {
        let Some(tracked) = self.clients.get_mut(&client).filter(|tracked| !tracked.options.no_loop) else { return };
        if self.readers.remove_one(key, client) {
            tracked.notify(clients, Invalidation::Keys(&[key]));
        }
    }
}

impl TrackingClient {
    fn notify(&mut self, clients: &Connections, what: Invalidation<'_>) {
        let Some(number) = self.options.redirect else { return push(&self.client, what, false) };
        if !redirect_to(clients, number, what) {
            self.break_redirect(number);
        }
    }

    /// Notifies the client that its redirect target `number` is gone.
    fn break_redirect(&mut self, number: u64) {
        self.is_broken = true;
        if is_resp3(&self.client) {
            let mut out = ReplyBuffer::new(ProtocolVersion::Resp3);
            out.push_header(2);
            out.bulk(b"tracking-redir-broken");
            out.integer(number as i64);
            self.client.open_inbox().push_line(&out.take());
        }
    }
}

/// Sends an invalidation to the target of a redirection, at any node. False if it is known to have gone.
fn redirect_to(clients: &Connections, number: u64, what: Invalidation<'_>) -> bool {
    let Some(node) = clients.node_of(number) else { return push_redirected(clients, number, what) };
    let notify = |key| clients.other_nodes.notify(node, BusMessage::Invalidate { client: number, key });
    match what {
        Invalidation::Keys(keys) => keys.iter().all(|key| notify(Some(*key))),
        Invalidation::Everything => notify(None),
    }
}

/// Sends an invalidation to the client of this node that others redirect to. False if it has gone.
fn push_redirected(clients: &Connections, number: u64, what: Invalidation<'_>) -> bool {
    let target = clients.numbered(number).filter(|target| !target.is_killed() && !target.open_inbox().has_quit());
    target.map(|target| push(&target, what, true)).is_some()
}

/// Sends a client an invalidation, if its protocol has a way for that.
fn push(to: &Client, what: Invalidation<'_>, is_redirected: bool) {
    if is_resp3(to) {
        to.open_inbox().push_line(&message(ProtocolVersion::Resp3, what));
    } else if is_redirected && to.is_subscribed() {
        to.open_inbox().push_line(&message(ProtocolVersion::Resp2, what));
    }
}

/// The flush for a client whose invalidations wait behind a slow command, if any do. They stay queued, since the
/// replies before them may still carry the values that they invalidate.
pub fn flush_ahead(client: &Client) -> Option<ReplyBuffer> {
    let flush = message(ProtocolVersion::Resp3, Invalidation::Everything);
    let header = &flush[..flush.len() - b"_\r\n".len()];
    (is_resp3(client) && client.inbox()?.has_line(header)).then(|| {
        let mut out = ReplyBuffer::new(ProtocolVersion::Resp3);
        out.raw(&flush);
        out
    })
}

fn is_resp3(client: &Client) -> bool {
    client.version() == ProtocolVersion::Resp3
}

fn message(version: ProtocolVersion, what: Invalidation<'_>) -> Bytes {
    let mut out = ReplyBuffer::new(version);
    if version == ProtocolVersion::Resp3 {
        out.push_header(2);
        out.bulk(b"invalidate");
    } else {
        out.array_header(3);
        out.bulk(b"message");
        out.bulk(CHANNEL);
    }
    match what {
        Invalidation::Keys(keys) => {
            out.array_header(keys.len());
            keys.iter().for_each(|key| out.bulk(key));
        }
        Invalidation::Everything => out.null(),
    }
    out.take()
}

/// Whether other nodes have tracking clients.
#[derive(Debug, Default)]
pub struct RemoteTracking {
    /// Boot time in milliseconds until which changes are reported.
    pub(crate) until_ms: AtomicU64,
}

impl RemoteTracking {
    /// Whether every changed key must be reported to the other nodes.
    pub fn holds(&self, env: Env) -> bool {
        let until_ms = self.until_ms.load(Ordering::Relaxed);
        until_ms > 0 && until_ms > boot_ms(env)
    }
}

pub(crate) fn boot_ms(env: Env) -> u64 {
    (env.boot_ns)() / 1_000_000
}
