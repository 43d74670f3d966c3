//! What a partition records about the commands that it executes: keyspace notifications and per-key costs.

use crate::exec::event_stream::EventStream;
use crate::exec::key_costs::HotKeys;
use crate::node::NodePort;
use std::sync::Arc;

/// The observers that are enabled on a partition.
#[derive(Debug, Clone, Default)]
pub struct Observers {
    /// Whether keyspace notifications are recorded.
    pub events: bool,
    /// The stream that stores them.
    pub stream: Option<Arc<EventStream>>,
    /// The HOTKEYS collector, while it is active.
    pub hot_keys: Option<Arc<HotKeys>>,
    /// Whether reads look for [held](larder_keyspace::held) TTLs.
    pub held_ttls: bool,
}

impl Observers {
    /// The observers that the node's settings, its clients and its peers require.
    pub fn wanted(node: &dyn NodePort) -> Self {
        let (clients, live) = (node.clients(), node.settings().live());
        let stream = EventStream::of(node.settings()).map(Arc::new);
        let keeps = clients.tracking.any() || clients.interest.holds(node.env());
        Self {
            events: keeps || stream.is_some() || live.key_events().are_wanted(),
            stream,
            hot_keys: clients.hot_keys.is_counting().then(|| Arc::clone(&clients.hot_keys)),
            held_ttls: clients.following.may_hold_ttls(),
        }
    }
}
