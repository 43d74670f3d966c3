//! How a recorded change of the users comes into force on all nodes before it is acknowledged.
//!
//! Every node learns of the change from the metadata group's log, but a node that is cut off does not, and keeps
//! serving by the users that it has. It cannot stop doing so, or no operator could log in after the loss of a majority.
//! So the node that made the change sends it to all others and waits for their confirmations.

use futures::future::OptionFuture;
use larder_base::ids::NodeNo;
use larder_base::users::{Users, UsersChange};
use larder_engine::bus::request::{PeerRequest, UsersUpdate};
use larder_engine::node::NodePort;
use larder_engine::services::access;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout for the confirmations.
const LIMIT: Duration = Duration::from_secs(5);
/// The first and the longest pause between two requests.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

/// A node's reply to an update of the users.
#[derive(Serialize, Deserialize)]
pub(crate) struct Confirmation {
    node: NodeNo,
    /// The version of the users that is in force there.
    version: u64,
    is_denying: bool,
}

/// Puts the update that a peer has sent in force.
pub(crate) fn apply_update(node: &dyn NodePort, update: UsersUpdate) -> Confirmation {
    let access = &node.clients().access;
    match update {
        UsersUpdate::All(users) => access::install(node, &users),
        UsersUpdate::Change(change) => {
            let mut users = access.users();
            if users.apply(change) {
                access::install(node, &users);
            }
        }
    }
    Confirmation { node: node.topology().me, version: access.version(), is_denying: is_denying(node) }
}

fn is_denying(node: &dyn NodePort) -> bool {
    node.clients().list().iter().any(|client| client.is_being_denied())
}

/// Sends `change`, which has led to `users`, to the other nodes. With `needs_all`, waits for unreachable nodes, too.
///
/// # Errors
/// With `needs_all`, the names of the nodes that have not confirmed it in time.
pub async fn propagate(node: &dyn NodePort, users: &Users, change: UsersChange, needs_all: bool) -> Result<(), String> {
    let usual = PeerRequest::UpdateUsers(Box::new(UsersUpdate::Change(change)));
    let (deadline, mut pause) = (Instant::now() + LIMIT, PAUSE.0);
    let (mut confirmed, mut is_behind) = (BTreeSet::new(), false);
    loop {
        let replies = match std::mem::take(&mut is_behind) {
            true => node.ask_other_nodes(&PeerRequest::UpdateUsers(Box::new(UsersUpdate::All(users.clone())))),
            false => node.ask_other_nodes(&usual),
        };
        let replies = OptionFuture::from(replies).await.unwrap_or_default();
        let mut is_busy = is_denying(node);
        for reply in replies.iter().filter_map(|reply| serde_json::from_slice::<Confirmation>(reply).ok()) {
            is_busy |= reply.is_denying;
            match reply.version >= users.version {
                true => drop(confirmed.insert(reply.node)),
                false => is_behind = true,
            }
        }
        let mut missing = if needs_all { node.serving_peers() } else { Vec::new() };
        missing.retain(|no| !confirmed.contains(no));
        if missing.is_empty() && !is_busy && !is_behind || Instant::now() >= deadline {
            return if missing.is_empty() { Ok(()) } else { Err(names(node, &missing).join(" and ")) };
        }
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

fn names(node: &dyn NodePort, nodes: &[NodeNo]) -> Vec<String> {
    let topology = node.topology();
    let name = |no: &NodeNo| match topology.node(*no) {
        Some(info) => format!("node {no} ({})", info.client),
        None => format!("node {no}"),
    };
    nodes.iter().map(name).collect()
}
