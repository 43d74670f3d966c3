//! Publishes keyspace notifications to the subscribers of all nodes.
//!
//! ```text
//! __keyspace@0__:KEY   <- the event's name
//! __keyevent@0__:EVENT <- the key
//! __subkey...          <- the same for the changed fields of a hash
//! ```
//! At the commit, the replica that answers a command notifies this node's subscribers, and the other nodes through
//! their send queues, in order with published messages. An event is encoded as `database: u16, client: u64, length: u8,
//! name, length: u32, key`. The name is empty if the event is not to be published. The changed fields of a hash
//! precede their event, as the key of an event with the name [`FIELDS`].
//!
//! The same events drive the invalidations of client-side caching ([`crate::tracking`]).

use super::{delivery, gaps};
use crate::bus::message::{KeySlot, Message, Topic};
use crate::exec::events::{CLEARED, KeyEvent};
use crate::node::NodePort;
use bytes::{Buf, BufMut};
use larder_base::ids::ClientId;
use larder_base::planted::{Bug, planted};
use larder_base::shards::{AGREEMENT_NS, Endpoint};
use larder_base::topology::Topology;
use larder_config::key_events::Classes;
use larder_keyspace::changes::each_field;
use larder_protocol::slot_of;
use smallvec::SmallVec;

const FIELDS: &str = "fields";

/// Publishes events of commands that this node has answered.
pub fn notify(node: &dyn NodePort, events: &[KeyEvent]) {
    if events.is_empty() {
        return;
    }
    let (classes, clients) = (node.settings().live().key_events(), node.clients());
    let now_ns = if clients.other_nodes.any() { (node.env().boot_ns)() } else { 0 };
    let others = classes.are_wanted() && clients.other_nodes.want_key_events(now_ns);
    let here = clients.subscriptions.want_key_events();
    let (is_tracked_elsewhere, is_tracked_here) = (clients.interest.holds(node.env()), clients.tracking.any());
    let is_published = |event: &KeyEvent| classes.are_wanted() && classes.has(event.class);
    let sends_fields = classes.names_fields();
    let (mut encoded, mut changes) = (Vec::new(), Changes::new());
    let mut last: Option<(&[u8], ClientId)> = None;
    for event in events {
        // NOLOOP does not hide an expiry from the client whose command has found it.
        let client = if event.class == Classes::EXPIRED { ClientId::NONE } else { event.client };
        let is_change = event.class != Classes::MISSED
            && !(planted(Bug::ExpiryInvalidatesNothing) && event.class == Classes::EXPIRED)
            && !(planted(Bug::EvictionInvalidatesNothing) && event.class == Classes::EVICTED);
        // One invalidation is enough for consecutive changes of a key by one client.
        let is_repeated = last
            .is_some_and(|(key, before)| key == event.key && (before == client || planted(Bug::OwnChangeHidesTheNext)));
        let is_new = event.name == CLEARED || is_change && !is_repeated;
        if is_new && is_tracked_here {
            note_change(node, &mut changes, event.name.as_bytes(), &event.key, client);
        }
        if others && is_published(event) || is_new && is_tracked_elsewhere {
            let name = if is_published(event) || event.name == CLEARED { event.name } else { "" };
            if sends_fields && others && is_published(event) && !event.fields.is_empty() {
                encode(&mut encoded, event.database.0, client, FIELDS, &event.fields);
            }
            encode(&mut encoded, event.database.0, client, name, &event.key);
        }
        if is_change || planted(Bug::MissHidesWrite) {
            last = Some((&event.key, client));
        }
    }
    clients.tracking.changed(clients, &changes);
    if !encoded.is_empty() {
        clients.other_nodes.send_key_events(&encoded, is_tracked_elsewhere, now_ns, || gaps::are_reported(node));
    }
    let Some(topology) = here.then(|| node.topology()) else { return };
    for event in events.iter().filter(|event| is_published(event)) {
        let slot = key_slot(node, &topology, &event.key);
        deliver(node, classes, event.database.0, event.name.as_bytes(), &event.key, &event.fields, slot);
    }
}

fn key_slot(node: &dyn NodePort, topology: &Topology, key: &[u8]) -> KeySlot {
    let (slot, ports) = (slot_of(key), [Endpoint::cluster_port(topology.me), Endpoint::replica_port(topology.me)]);
    let now_ns = (node.env().boot_ns)();
    // A new master may learn of the slot later than the former one.
    let has = |here| topology.has_slot(here, slot) || topology.had_slot(here, slot, AGREEMENT_NS, now_ns);
    KeySlot { slot, is_here: ports.map(has) }
}

/// Changed keys, each with the client of this node that has changed it, or 0.
type Changes<'a> = SmallVec<(&'a [u8], u64), 4>;

/// Adds an event to the changes that invalidate client-side caches.
fn note_change<'a>(node: &dyn NodePort, changes: &mut Changes<'a>, name: &[u8], key: &'a [u8], client: ClientId) {
    if name == CLEARED.as_bytes() {
        node.clients().tracking.forget_all(node.clients());
    } else {
        changes.push((key, client.local_on(node.topology().me).unwrap_or(0)));
    }
}

fn encode(out: &mut Vec<u8>, database: u16, client: ClientId, name: &str, key: &[u8]) {
    out.reserve(15 + name.len() + key.len());
    out.put_u16_le(database);
    out.put_u64_le(client.0);
    out.put_u8(name.len() as u8);
    out.put_slice(name.as_bytes());
    out.put_u32_le(key.len() as u32);
    out.put_slice(key);
}

/// The database, client, name and key of each encoded event.
pub fn decode(mut events: &[u8]) -> impl Iterator<Item = (u16, ClientId, &[u8], &[u8])> {
    std::iter::from_fn(move || {
        let (database, client) = (events.try_get_u16_le().ok()?, ClientId(events.try_get_u64_le().ok()?));
        let length = usize::from(events.try_get_u8().ok()?);
        let name = events.split_off(..length)?;
        let length = events.try_get_u32_le().ok()? as usize;
        Some((database, client, name, events.split_off(..length)?))
    })
}

fn deliver(
    node: &dyn NodePort,
    classes: Classes,
    database: u16,
    name: &[u8],
    key: &[u8],
    fields: &[u8],
    key_slot: KeySlot,
) {
    let publish = |kind: &[u8], name: &[u8], payload: &[u8]| {
        let mut channel = SmallVec::<u8, 128>::from(kind);
        channel.extend_from_slice_copy(itoa::Buffer::new().format(database).as_bytes());
        channel.extend_from_slice_copy(b"__:");
        channel.extend_from_slice_copy(name);
        let (topic, channel) = (Topic::Channel, &channel);
        delivery::deliver(node, Message { topic, channel, payload, key_slot: Some(key_slot), buffer: None });
    };
    if classes.has(Classes::BY_KEY) {
        publish(b"__keyspace@", key, name);
    }
    if classes.has(Classes::BY_EVENT) {
        publish(b"__keyevent@", name, key);
    }
    if fields.is_empty() {
        return;
    }
    if classes.has(Classes::FIELDS_BY_KEY) {
        publish(b"__subkeyspace@", key, &[name, b"|", fields].concat());
    }
    if classes.has(Classes::FIELDS_BY_EVENT) {
        let mut digits = itoa::Buffer::new();
        publish(b"__subkeyevent@", name, &[digits.format(key.len()).as_bytes(), b":", key, b"|", fields].concat());
    }
    // A newline in the key would make the channel ambiguous.
    let is_affordable = || key.len().saturating_mul(each_field(fields).count()) <= FIELD_CHANNEL_BYTES_MAX;
    if classes.has(Classes::BY_FIELD) && !key.contains(&b'\n') && is_affordable() {
        each_field(fields).for_each(|field| publish(b"__subkeyspaceitem@", &[key, b"\n", field].concat(), name));
    }
    if classes.has(Classes::FIELDS_BY_EVENT_AND_KEY) {
        publish(b"__subkeyspaceevent@", &[name, b"|", key].concat(), fields);
    }
}

/// Publishes the events of another node to the subscribers of this one.
pub fn receive(node: &dyn NodePort, events: &[u8]) {
    let (classes, clients) = (node.settings().live().key_events(), node.clients());
    if clients.tracking.any() {
        let mut changes = Changes::new();
        for (_, client, name, key) in
            decode(events).filter(|(_, _, name, _)| *name != b"keymiss" && *name != FIELDS.as_bytes())
        {
            note_change(node, &mut changes, name, key, client);
        }
        clients.tracking.changed(clients, &changes);
    }
    if clients.subscriptions.want_key_events() {
        let (mut next_fields, topology): (&[u8], _) = (&[], node.topology());
        for (database, _, name, key) in decode(events) {
            if name == FIELDS.as_bytes() {
                next_fields = key;
                continue;
            }
            let fields = std::mem::take(&mut next_fields);
            if !name.is_empty() && name != CLEARED.as_bytes() {
                deliver(node, classes, database, name, key, fields, key_slot(node, &topology, key));
            }
        }
    }
}

/// The limit for the copies of a key in the channels of one event's fields.
const FIELD_CHANNEL_BYTES_MAX: usize = 64 << 20;
