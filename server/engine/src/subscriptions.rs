//! The pub/sub subscriptions of this node's clients, and local delivery.

use crate::bus::message::{BusMessage, KeySlot, Message, Topic};
use crate::bus::peers::{BusPeers, PendingAcks};
use crate::client::Client;
use crate::client::inbox::{Frame, SharedMessage, is_short};
use crate::client::registrations::{Registrations, bytes_of};
use crate::glob;
use crate::held_messages::{HeldMessage, HeldMessages};
use bytes::Bytes;
use parking_lot::RwLock;
use smallvec::SmallVec;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Fan-out from which the system calls for sending dominate the cost of a message.
const LARGE_FANOUT: usize = 16;

/// Subscribers of one name, by the number of their connection.
type Subscribers = BTreeMap<u64, Arc<Client>>;

/// All subscriptions of a node's clients.
#[derive(Debug, Default)]
pub struct Subscriptions {
    /// By [`Topic`].
    names: RwLock<[HashMap<Bytes, Subscribers>; 3]>,
    bytes: Arc<AtomicUsize>,
    /// The memory of the subscriptions themselves, and of watched keys.
    pub registrations: Registrations,
    pub(crate) held: HeldMessages,
    /// Number of subscriptions that can match keyspace notifications.
    for_key_events: AtomicUsize,
}

/// The result of a local delivery.
#[derive(Debug, Default)]
pub struct DeliveryResult {
    /// Number of receivers. A client counts once for each of its subscriptions that matches.
    pub receivers: u64,
    /// Clients that exceeded their output buffer limit and are being closed.
    pub too_slow: Vec<Arc<Client>>,
    /// Whether the message was held for some client.
    pub is_held: bool,
}

impl Subscriptions {
    /// Subscribes a client, and notifies the other nodes. `None` if it had subscribed before.
    pub fn add(&self, topic: Topic, name: &[u8], client: &Arc<Client>, others: &BusPeers) -> Option<PendingAcks> {
        let own = Bytes::copy_from_slice(name);
        client.open_inbox().add(topic, &own).then(|| self.attach(topic, own, client, others))
    }

    /// Ends a subscription, and notifies the other nodes. `None` if there was none.
    pub fn remove(&self, topic: Topic, name: &[u8], client: &Client, others: &BusPeers) -> Option<PendingAcks> {
        client.inbox().filter(|inbox| inbox.remove(topic, name))?;
        self.detach(topic, name, client, others)
    }

    /// Starts delivering a name's messages to a client, and notifies the other nodes.
    pub(super) fn attach(&self, topic: Topic, name: Bytes, client: &Arc<Client>, others: &BusPeers) -> PendingAcks {
        let inbox = client.open_inbox();
        inbox.charge_copies_to(&self.bytes);
        // Another client may have opened the inbox just when this one changed its protocol.
        inbox.set_version(client.version());
        let mut names = self.names.write();
        let subscribers = names[topic as usize].entry(name.clone()).or_default();
        if subscribers.insert(client.id, Arc::clone(client)).is_none() {
            self.registrations.subscription_bytes.fetch_add(bytes_of(&name), Ordering::Relaxed);
            self.for_key_events.fetch_add(usize::from(topic.may_get_key_events(&name)), Ordering::Release);
        }
        // Enqueued under the lock, so that the latest count arrives last.
        others.notify_all(BusMessage::Subscribers { topic, name: &name, number: subscribers.len() as u32 })
    }

    /// Undoes [`Subscriptions::attach`]. `None` if the client was not attached.
    pub(super) fn detach(&self, topic: Topic, name: &[u8], client: &Client, others: &BusPeers) -> Option<PendingAcks> {
        let names = &mut self.names.write()[topic as usize];
        let subscribers = names.get_mut(name)?;
        subscribers.remove(&client.id)?;
        if client.open_inbox().is_caching() {
            self.held.release_for(client);
        }
        self.registrations.subscription_bytes.fetch_sub(bytes_of(name), Ordering::Relaxed);
        self.for_key_events.fetch_sub(usize::from(topic.may_get_key_events(name)), Ordering::Release);
        let number = subscribers.len() as u32;
        if number == 0 {
            names.remove(name);
        }
        Some(others.notify_all(BusMessage::Subscribers { topic, name, number }))
    }

    /// Ends all subscriptions of a client.
    pub fn remove_all(&self, client: &Client, others: &BusPeers) {
        let Some(inbox) = client.inbox().filter(|inbox| inbox.is_subscribed()) else { return };
        for topic in Topic::ALL {
            inbox.names(topic).iter().for_each(|name| drop(self.remove(topic, name, client, others)));
        }
    }

    /// Passes the full subscription table to `notify`, as bus messages.
    pub(crate) fn notify_all(&self, notify: impl Fn(BusMessage<'_>)) {
        let all = self.names.read();
        notify(BusMessage::TableBegins);
        for (topic, names) in Topic::ALL.into_iter().zip(&*all) {
            names
                .iter()
                .for_each(|(name, all)| notify(BusMessage::Subscribers { topic, name, number: all.len() as u32 }));
        }
        notify(BusMessage::TableEnds);
    }

    /// Whether any subscription can match keyspace notifications.
    #[inline]
    pub fn want_key_events(&self) -> bool {
        self.for_key_events.load(Ordering::Acquire) > 0
    }

    /// Number of channels, patterns and shard channels that have subscribers.
    pub fn counts(&self) -> [usize; 3] {
        self.names.read().each_ref().map(HashMap::len)
    }

    pub fn is_empty(&self) -> bool {
        self.counts() == [0; 3]
    }

    /// Memory that waiting messages take.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Visits the names of a topic that have subscribers.
    pub fn each_name(&self, topic: Topic, mut visit: impl FnMut(&[u8])) {
        self.names.read()[topic as usize].keys().for_each(|name| visit(name));
    }

    /// The clients that have a subscription for which `is_wanted` holds, by id.
    pub(crate) fn clients_of(&self, is_wanted: impl Fn(Topic, &[u8]) -> bool) -> Subscribers {
        let (all, mut found) = (self.names.read(), Subscribers::new());
        for (topic, names) in Topic::ALL.into_iter().zip(&*all) {
            let wanted = names.iter().filter(|(name, _)| is_wanted(topic, name));
            wanted.for_each(|(_, subscribers)| found.extend(subscribers.clone()));
        }
        found
    }

    /// Number of subscribers of a name.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> u64 {
        self.names.read()[topic as usize].get(name).map_or(0, |subscribers| subscribers.len() as u64)
    }

    /// Number of receivers of a message. A client counts once for each of its subscriptions that matches.
    pub(super) fn receivers(&self, topic: Topic, channel: &[u8]) -> u64 {
        let names = self.names.read();
        let patterns = names[Topic::Pattern as usize].iter();
        let matching = patterns.filter(|(pattern, _)| topic == Topic::Channel && glob::matches(pattern, channel));
        let all = names[topic as usize].get(channel).into_iter().chain(matching.map(|(_, subscribers)| subscribers));
        all.map(|subscribers| subscribers.len() as u64).sum()
    }

    /// Puts a message into each subscriber's inbox. Closes subscribers whose queue exceeds `bytes_max` (0: no limit).
    /// If the node `awaits_invalidations`, the message is [held](crate::held_messages) for clients that cache.
    pub(crate) fn deliver(&self, message: Message<'_>, bytes_max: u64, awaits_invalidations: bool) -> DeliveryResult {
        let names = self.names.read();
        let mut delivered = DeliveryResult::default();
        let direct = names[message.topic as usize].get(message.channel);
        let patterns = &names[Topic::Pattern as usize];
        if direct.is_none() && (patterns.is_empty() || message.topic == Topic::ShardChannel) {
            return delivered;
        }
        let matching = patterns
            .iter()
            .filter(|(pattern, _)| message.topic == Topic::Channel && glob::matches(pattern, message.channel));
        let matching: SmallVec<_, 4> = matching.map(|(pattern, subscribers)| (Some(pattern), subscribers)).collect();
        let gets = |client: &&Arc<Client>| {
            let follows = |key: KeySlot| {
                key.is_here[usize::from(client.uses_replica_port())] || client.open_inbox().follows(key.slot)
            };
            !client.is_killed() && message.key_slot.filter(|_| client.uses_cluster_port()).is_none_or(follows)
        };
        let shared = (!is_short(message)).then(|| SharedMessage::new(message, &self.bytes));
        let mut held = shared.clone();
        for (pattern, subscribers) in direct.map(|subscribers| (None, subscribers)).into_iter().chain(matching) {
            delivered.receivers += subscribers.len() as u64;
            let frame = match shared {
                None => Frame::new(message, pattern.map(|pattern| &pattern[..])),
                Some(_) => Frame::default(),
            };
            // Charged before any subscriber can dequeue it.
            self.bytes.fetch_add(subscribers.len() * frame.len(), Ordering::Relaxed);
            let mut copies = 0;
            for client in subscribers.values().filter(gets) {
                let Some(inbox) = client.inbox() else { continue };
                if inbox.is_caching() && (awaits_invalidations || self.held.any()) {
                    let message = Arc::clone(held.get_or_insert_with(|| SharedMessage::new(message, &self.bytes)));
                    self.held.add(HeldMessage { client: Arc::clone(client), message, pattern: pattern.cloned() });
                    delivered.is_held = true;
                    continue;
                }
                if subscribers.len() >= LARGE_FANOUT {
                    inbox.note_large_fanout();
                }
                let queued_bytes = match &shared {
                    None => inbox.copy(&frame),
                    Some(waiting) => inbox.share(waiting, pattern),
                };
                copies += 1;
                if queued_bytes > bytes_max && bytes_max > 0 {
                    client.kill();
                    delivered.too_slow.push(Arc::clone(client));
                }
            }
            self.bytes.fetch_sub((subscribers.len() - copies) * frame.len(), Ordering::Relaxed);
        }
        delivered
    }
}
