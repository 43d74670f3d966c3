//! Publishes key events to the subscribers of all nodes.
//!
//! ```text
//! __keyspace@0__:KEY   <- the event's name
//! __keyevent@0__:EVENT <- the key
//! ```
//! The copy that carries a command out tells this node's subscribers at once, and the other nodes in batches: while one is on its way,
//! the next one gathers. An event is `database: u16, by: u64, length: u8, name, length: u32, key`, without a name if it is not to be published.
//!
//! The same events tell those who keep values that they are out of date (`commands::tracking`).

use super::exchange;
use super::subscriptions::{Message, Topic};
use crate::commands::events::{CLEARED, KeyEvent};
use crate::commands::port::NodePort;
use crate::config::key_events::Classes;
use crate::config::{SettingName, Settings};
use crate::planted::{Bug, planted};
use crate::setting;
use crate::telemetry::WarningLimiter;
use crate::world::World;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::{BoxFuture, Either, select};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;

/// If more bytes than this wait for the other nodes, their subscribers miss events.
const WAITING_BYTES_MAX: usize = 32 * 1024 * 1024;

/// How long one batch holds up the next one, unless it is longer than this: then the next one would overtake it.
const PATIENCE: Duration = Duration::from_millis(10);
const OVERTAKING_BYTES_MAX: usize = 64 * 1024;

/// Events that were not sent to the other nodes yet.
#[derive(Debug, Default)]
pub struct Unsent {
    waiting: Mutex<BytesMut>,
    wake: Notify,
}

impl Unsent {
    /// Returns false if the event is lost.
    fn push(&self, event: &KeyEvent, name: &str) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.len() > WAITING_BYTES_MAX {
            static LOST: WarningLimiter = WarningLimiter::new();
            if let Some(silent) = LOST.may_repeat() {
                tracing::warn!(
                    silent,
                    "key events are lost for subscribers of other nodes: there are too many of them"
                );
            }
            return false;
        }
        let was_empty = waiting.is_empty();
        waiting.put_u16_le(event.database.0);
        waiting.put_u64_le(event.by);
        waiting.put_u8(name.len() as u8);
        waiting.put_slice(name.as_bytes());
        waiting.put_u32_le(event.key.len() as u32);
        waiting.put_slice(&event.key);
        drop(waiting);
        if was_empty {
            self.wake.notify_one();
        }
        true
    }
}

/// Publishes events of commands that this node has carried out.
pub fn tell(node: &dyn NodePort, events: &mut Vec<KeyEvent>) {
    let (classes, clients) = (node.settings().live().key_events(), node.clients());
    let (others, here) = (clients.other_nodes.want_key_events(), clients.subscriptions.want_key_events());
    let (keep_there, keep_here) = (clients.interest.holds(node.world()), clients.tracking.any());
    let mut last: Option<Vec<u8>> = None;
    for event in events.drain(..) {
        // A key that was not found has not changed, and one message for a command is enough.
        let is_new = event.class != Classes::MISSED
            && last.as_ref() != Some(&event.key)
            && !(planted(Bug::ExpiryInvalidatesNothing) && event.class == Classes::EXPIRED)
            && !(planted(Bug::EvictionInvalidatesNothing) && event.class == Classes::EVICTED);
        let is_published = classes.are_wanted() && classes.has(event.class);
        if is_new && keep_here {
            invalidate(node, event.name.as_bytes(), &event.key, event.by);
        }
        if others && is_published || is_new && keep_there {
            let name = if is_published || event.name == CLEARED { event.name } else { "" };
            if !clients.unsent.push(&event, name) {
                clients.interest.losses.fetch_add(1, Ordering::Relaxed);
            }
        }
        if here && is_published {
            deliver(node, classes, event.database.0, event.name.as_bytes(), &event.key, false);
        }
        last = Some(event.key);
    }
}

/// Tells those who keep a value that it is out of date.
fn invalidate(node: &dyn NodePort, name: &[u8], key: &[u8], by: u64) {
    let clients = node.clients();
    if name == CLEARED.as_bytes() {
        clients.tracking.forget_all(clients);
    } else {
        clients.tracking.changed(clients, key, own(node, by));
    }
}

/// The number of the client if it is one of this node's, else 0.
fn own(node: &dyn NodePort, by: u64) -> u64 {
    if by >> 40 == u64::from(node.topology().me.0) { by & ((1 << 40) - 1) } else { 0 }
}

fn deliver(node: &dyn NodePort, classes: Classes, database: u16, name: &[u8], key: &[u8], skips_cluster_port: bool) {
    let publish = |kind: &[u8], name: &[u8], payload: &[u8]| {
        let mut channel = SmallVec::<[u8; 128]>::from_slice(kind);
        channel.extend_from_slice(itoa::Buffer::new().format(database).as_bytes());
        channel.extend_from_slice(b"__:");
        channel.extend_from_slice(name);
        let (topic, channel) = (Topic::Channel, &channel);
        exchange::deliver(node, Message { topic, channel, payload, skips_cluster_port, buffer: None });
    };
    if classes.has(Classes::BY_KEY) {
        publish(b"__keyspace@", key, name);
    }
    if classes.has(Classes::BY_EVENT) {
        publish(b"__keyevent@", name, key);
    }
}

/// Publishes the events of another node to the subscribers of this one.
pub(super) fn hear(node: &dyn NodePort, mut events: Bytes) {
    let (classes, clients) = (node.settings().live().key_events(), node.clients());
    let mut next = || {
        let (database, by) = (events.try_get_u16_le().ok()?, events.try_get_u64_le().ok()?);
        let length = usize::from(events.try_get_u8().ok()?);
        let name = (length <= events.len()).then(|| events.split_to(length))?;
        let length = events.try_get_u32_le().ok()? as usize;
        Some((database, by, name, (length <= events.len()).then(|| events.split_to(length))?))
    };
    while let Some((database, by, name, key)) = next() {
        if clients.tracking.any() {
            invalidate(node, &name, &key, by);
        }
        if !name.is_empty() && name != CLEARED && clients.subscriptions.want_key_events() {
            deliver(node, classes, database, &name, &key, true);
        }
    }
}

/// Waits for the answers to a batch of so many bytes. A node that hangs must not hold up what the others are told.
async fn wait(world: World, told: BoxFuture<'static, Vec<Bytes>>, bytes: usize) {
    if bytes > OVERTAKING_BYTES_MAX {
        told.await;
    } else if let Either::Right(((), told)) = select(told, (world.sleep)(PATIENCE)).await {
        (world.spawn)(Box::pin(async move { drop(told.await) }));
    }
}

/// Passes events on to the other nodes until the node is gone.
pub async fn relay(node: Weak<dyn NodePort>) {
    loop {
        let Some(here) = node.upgrade() else { return };
        let events = std::mem::take(&mut *here.clients().unsent.waiting.lock());
        if !events.is_empty() {
            let request = [&[exchange::KEY_EVENTS][..], &events].concat();
            if let Some(told) = here.ask_other_nodes(request.into()) {
                wait(here.world(), told, events.len()).await;
            }
            continue;
        }
        let unsent = Arc::clone(&here.clients().unsent);
        // The wait must not keep the node alive.
        drop(here);
        unsent.wake.notified().await;
    }
}

/// The settings that all nodes share, since clients hear of events at any node, whichever carries a command out.
const SHARED: [SettingName; 3] = [
    setting!("notify-keyspace-events"),
    setting!("notify-keyspace-stream"),
    setting!("notify-keyspace-stream-max-len"),
];

/// Whether all nodes share the setting that is called `name`.
pub(crate) fn is_shared(name: &str) -> bool {
    SHARED.iter().any(|setting| setting.to_string().eq_ignore_ascii_case(name))
}

/// Those that were made on this node; empty if none were.
pub(crate) fn shared(settings: &Settings) -> Bytes {
    let given = SHARED.into_iter().filter(|setting| settings.is_given(*setting));
    let pairs: Vec<(String, String)> = given.map(|setting| (setting.to_string(), settings.get(setting))).collect();
    if pairs.is_empty() { Bytes::new() } else { serde_json::to_vec(&pairs).unwrap_or_default().into() }
}

/// Takes over what another node tells of.
pub(crate) fn choose(node: &dyn NodePort, pairs: &[u8]) {
    let pairs: Vec<(String, String)> = serde_json::from_slice(pairs).unwrap_or_default();
    let pairs: Vec<_> = pairs.into_iter().filter(|(name, _)| is_shared(name)).collect();
    if !pairs.is_empty() && node.settings().set(&pairs).is_ok() {
        node.settings_changed();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::port_stub::StubNode;
    use crate::commands::session::PortKind;
    use crate::commands::tracking::vigil;
    use crate::ids::DatabaseNo;
    use larder_protocol::ReplyBuffer;

    fn event(name: &'static str, class: Classes) -> KeyEvent {
        KeyEvent { class, name, database: DatabaseNo(2), key: b"k".to_vec(), by: 0 }
    }

    #[test]
    fn whoever_asks_is_told_of_the_next_change() {
        let node = StubNode::new();
        let told = || !node.clients().unsent.waiting.lock().is_empty();
        tell(&*node, &mut vec![event("set", Classes::STRING)]);
        assert!(!told());
        vigil::answer(&*node);
        tell(&*node, &mut vec![event("set", Classes::STRING)]);
        assert!(told());
    }

    #[test]
    fn events_reach_subscribers_here_and_elsewhere() {
        let (here, there) = (StubNode::new(), StubNode::new());
        for node in [&here, &there] {
            choose(&**node, br#"[["notify-keyspace-events","KE$"],["maxmemory","1"]]"#);
            assert_eq!(node.settings.live().maxmemory(), 0, "only these settings are shared");
        }
        let mut events = vec![event("set", Classes::STRING), event("del", Classes::GENERIC)];
        let messages = |node: &Arc<StubNode>, port| {
            let mut session = node.connect(port);
            node.run(&mut session, "PSUBSCRIBE __key*");
            session
        };
        let subscriber = messages(&here, PortKind::Client);
        let distant = [PortKind::Client, PortKind::Cluster].map(|port| messages(&there, port));
        super::super::hearing::link_made(here.clients(), crate::ids::NodeNo(2));
        tell(&*here, &mut events);
        hear(&*there, here.clients().unsent.waiting.lock().split().freeze());
        let taken = |session: &crate::commands::session::Session| {
            let mut out = ReplyBuffer::default();
            session.client.open_inbox().take(&mut out, usize::MAX);
            String::from_utf8_lossy(out.as_slice()).into_owned()
        };
        let expected = "*4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n$16\r\n__keyspace@2__:k\r\n$3\r\nset\r\n\
                        *4\r\n$8\r\npmessage\r\n$6\r\n__key*\r\n$18\r\n__keyevent@2__:set\r\n$1\r\nk\r\n";
        assert_eq!((taken(&subscriber), taken(&distant[0])), (expected.to_owned(), expected.to_owned()));
        assert_eq!(taken(&distant[1]), "", "clients of Redis Cluster ask every node for its own events");
    }
}
