//! SUBSCRIBE in a transaction.
//!
//! The data commands of a transaction run at a partition's leader, and SUBSCRIBE at the client's node. So that no
//! message is missed between the two, the client is attached to the channels before the data commands are sent.
//! SUBSCRIBE itself runs in its place and makes the subscription permanent. The messages wait in the inbox until EXEC
//! is answered.

use crate::bus::message::Topic;
use crate::bus::peers::PendingAcks;
use crate::client::Client;
use crate::node::NodePort;
use crate::spec::InScripts;
use crate::{CommandSpec, glob};
use bytes::Bytes;
use larder_protocol::Args;
use std::collections::BTreeSet;
use std::sync::Arc;

/// Provisional subscriptions of a transaction. Dropping this ends those that SUBSCRIBE has not made permanent.
pub struct Reservation {
    node: Arc<dyn NodePort>,
    client: Arc<Client>,
    names: Vec<(Topic, Bytes)>,
}

impl Reservation {
    /// Collects the names that the commands subscribe to. `None` if there are none.
    pub fn new<'a>(
        node: &Arc<dyn NodePort>,
        client: &Arc<Client>,
        commands: impl Iterator<Item = (&'static CommandSpec, Args<'a>)>,
    ) -> Option<Self> {
        Some(Self { names: names(commands)?, node: Arc::clone(node), client: Arc::clone(client) })
    }

    /// Attaches the client to the names, and notifies the other nodes.
    pub fn attach(&self) -> PendingAcks {
        let (clients, mut pending) = (self.node.clients(), PendingAcks::default());
        for (topic, name) in &self.names {
            pending = clients.subscriptions.attach(*topic, name.clone(), &self.client, &clients.other_nodes);
        }
        pending
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let (clients, inbox) = (self.node.clients(), self.client.open_inbox());
        for (topic, name) in self.names.iter().filter(|(topic, name)| !inbox.has(*topic, name)) {
            drop(clients.subscriptions.detach(*topic, name, &self.client, &clients.other_nodes));
        }
        // A RESP2 client without subscriptions would take a message for the reply to its next command.
        if !inbox.is_subscribed() {
            inbox.discard_messages();
        }
    }
}

/// The names to attach early. A client must not get what it has published before subscribing, so such names are left
/// out.
fn names<'a>(commands: impl Iterator<Item = (&'static CommandSpec, Args<'a>)>) -> Option<Vec<(Topic, Bytes)>> {
    let (mut names, mut published) = (Vec::new(), BTreeSet::<&[u8]>::new());
    for (spec, args) in commands {
        if let InScripts::Publish(_) = spec.in_scripts {
            published.extend(args.get(1));
        } else if let Some(topic) = topic_of(spec) {
            let is_own = |name: &[u8]| match topic {
                Topic::Pattern => published.iter().any(|channel| glob::matches(name, channel)),
                Topic::Channel | Topic::ShardChannel => published.contains(name),
            };
            let wanted = args.from(1).iter().filter(|name| !is_own(name));
            names.extend(wanted.map(|name| (topic, Bytes::copy_from_slice(name))));
        }
    }
    (!names.is_empty()).then_some(names)
}

/// The topic that a command subscribes to, if it subscribes.
fn topic_of(spec: &CommandSpec) -> Option<Topic> {
    match spec.name {
        "subscribe" => Some(Topic::Channel),
        "psubscribe" => Some(Topic::Pattern),
        "ssubscribe" => Some(Topic::ShardChannel),
        _ => None,
    }
}
