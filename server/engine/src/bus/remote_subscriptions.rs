//! The subscriptions that another node has reported.

use super::message::Topic;
use crate::glob;
use larder_base::planted::{Bug, planted};
use std::collections::HashMap;

/// Memory overhead per name.
const NAME_BYTES: usize = 48;

/// A peer's subscriber count for each name, and its number of clients in MONITOR.
#[derive(Debug, Default)]
pub struct RemoteSubscriptions {
    /// By [`Topic`].
    names: [HashMap<Box<[u8]>, u32>; 3],
    /// Number of names that can match keyspace notifications.
    for_key_events: usize,
    pub monitors: u32,
    /// Whether the full table has arrived.
    pub is_complete: bool,
    /// Boot time until which the peer confirms no subscription that is missing here: its *table lease*.
    pub lease_until_ns: u64,
    pub bytes: usize,
}

impl RemoteSubscriptions {
    /// Sets the subscriber count of a name.
    pub fn set(&mut self, topic: Topic, name: &[u8], number: u32) {
        let names = &mut self.names[topic as usize];
        let (bytes, events) = (name.len() + NAME_BYTES, usize::from(topic.may_get_key_events(name)));
        match (names.get_mut(name), number) {
            (None, 0) => {}
            (None, _) => {
                names.insert(name.into(), number);
                (self.bytes, self.for_key_events) = (self.bytes + bytes, self.for_key_events + events);
            }
            (Some(_), 0) => {
                names.remove(name);
                (self.bytes, self.for_key_events) = (self.bytes - bytes, self.for_key_events - events);
            }
            (Some(known), _) => *known = number,
        }
    }

    /// Number of subscribers of a name.
    pub fn subscribers(&self, topic: Topic, name: &[u8]) -> u64 {
        self.names[topic as usize].get(name).map_or(0, |number| u64::from(*number))
    }

    /// Number of receivers of a message. A client counts once for each of its subscriptions that matches.
    pub fn receivers(&self, topic: Topic, channel: &[u8]) -> u64 {
        let patterns = self.names[Topic::Pattern as usize].iter();
        let matching = patterns.filter(|(pattern, _)| topic == Topic::Channel && glob::matches(pattern, channel));
        self.subscribers(topic, channel) + matching.map(|(_, number)| u64::from(*number)).sum::<u64>()
    }

    /// The names of a topic that have subscribers.
    pub fn names(&self, topic: Topic) -> impl Iterator<Item = &[u8]> {
        self.names[topic as usize].keys().map(|name| &**name)
    }

    /// Whether the table has every confirmed subscription. Otherwise, any name may have subscribers.
    pub fn is_current(&self, now_ns: u64) -> bool {
        self.is_complete && (now_ns < self.lease_until_ns || planted(Bug::StaleSubscriptionsAreTrusted))
    }

    /// Whether the peer may have subscribers for keyspace notifications.
    pub fn wants_key_events(&self, now_ns: u64) -> bool {
        self.for_key_events > 0 || !self.is_current(now_ns)
    }
}
