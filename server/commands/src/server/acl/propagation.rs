//! How a recorded change of the users comes into force on all nodes before it is acknowledged.
//!
//! Every node learns of the change from the metadata group's log, but a node that is cut off does not, and keeps
//! serving by the users that it has. It cannot stop doing so, or no operator could log in after the loss of a majority.
//! So the node that made the change sends it to all others and waits for their confirmations.

use super::denials;
use bytes::Bytes;
use futures::future::OptionFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::users::{Users, UsersChange};
use larder_engine::acl;
use larder_engine::node::NodePort;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The first byte of a request. JSON follows: an [`Update`], or below [`FeatureLevel::ACCESS_CHANGES`] all users.
const USERS: u8 = 13;
/// The replies below that level: the users are in force, or blocked commands that they forbid are still being ended.
const DONE: &[u8] = &[1];
const DENYING: &[u8] = &[2];

/// Timeout for the confirmations.
const LIMIT: Duration = Duration::from_secs(5);
/// The first and the longest pause between two requests.
const PAUSE: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(250));

#[derive(Serialize, Deserialize)]
enum Update {
    Change(UsersChange),
    /// For a node that has missed earlier changes.
    All(Users),
}

#[derive(Serialize, Deserialize)]
struct Confirmation {
    node: NodeNo,
    /// The version of the users that is in force there.
    version: u64,
    is_denying: bool,
}

/// Handles a peer request about users; `None` if its opcode belongs to another module.
pub fn answer(node: &dyn NodePort, request: &[u8]) -> Option<Bytes> {
    let Some(json) = request.strip_prefix(&[USERS]) else { return denials::answer(node, request) };
    let access = &node.clients().access;
    match serde_json::from_slice(json) {
        Ok(Update::All(users)) => acl::install(node, &users),
        Ok(Update::Change(change)) => {
            let mut users = access.users();
            if users.apply(change) {
                acl::install(node, &users);
            }
        }
        Err(_) => {
            acl::install(node, &serde_json::from_slice(json).ok()?);
            return Some(Bytes::from_static(if is_denying(node) { DENYING } else { DONE }));
        }
    }
    let confirmation =
        Confirmation { node: node.topology().me, version: access.version(), is_denying: is_denying(node) };
    serde_json::to_vec(&confirmation).ok().map(Bytes::from)
}

fn is_denying(node: &dyn NodePort) -> bool {
    node.clients().list().iter().any(|client| client.is_being_denied())
}

fn request(body: &impl Serialize) -> Bytes {
    [vec![USERS], serde_json::to_vec(body).unwrap_or_default()].concat().into()
}

/// Sends `change`, which has led to `users`, to the other nodes. With `needs_all`, waits for unreachable nodes, too.
///
/// # Errors
/// With `needs_all`, the names of the nodes that have not confirmed it in time.
pub(super) async fn propagate(
    node: &dyn NodePort,
    users: &Users,
    change: UsersChange,
    needs_all: bool,
) -> Result<(), String> {
    let takes_changes = node.level() >= FeatureLevel::ACCESS_CHANGES;
    let usual = if takes_changes { request(&Update::Change(change)) } else { request(users) };
    let (deadline, mut pause) = (Instant::now() + LIMIT, PAUSE.0);
    let (mut confirmed, mut is_behind) = (BTreeSet::new(), false);
    loop {
        let next = if std::mem::take(&mut is_behind) { request(&Update::All(users.clone())) } else { usual.clone() };
        let replies = OptionFuture::from(node.ask_other_nodes(next)).await.unwrap_or_default();
        let mut is_busy = is_denying(node) || replies.iter().any(|reply| reply == DENYING);
        for reply in replies.iter().filter_map(|reply| serde_json::from_slice::<Confirmation>(reply).ok()) {
            is_busy |= reply.is_denying;
            match reply.version >= users.version {
                true => drop(confirmed.insert(reply.node)),
                false => is_behind = true,
            }
        }
        let mut missing = if needs_all { node.serving_peers() } else { Vec::new() };
        missing.retain(|no| !confirmed.contains(no));
        // Replies in the earlier format do not identify their sender.
        let unnamed = replies.iter().filter(|reply| *reply == DONE || *reply == DENYING).count();
        let is_confirmed = unnamed >= missing.len();
        if is_confirmed && !is_busy && !is_behind || Instant::now() >= deadline {
            return match (is_confirmed, unnamed) {
                (true, _) => Ok(()),
                (false, 0) => Err(names(node, &missing).join(" and ")),
                (false, _) => Err(names(node, &missing).join(" or ")),
            };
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
