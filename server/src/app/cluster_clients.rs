//! What a node does for cluster clients beside serving them: it advertises its replica port, and lets them leave
//! before it stops.

use super::node::Node;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_config::{parse_host_port, setting};
use larder_engine::node::NodePort;
use larder_metadata::MetadataCommand;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a stopping node waits until it can give back the slots of one that has just returned.
const HANDBACK_TIME: Duration = Duration::from_secs(5);
/// How long it waits for others to take its slots.
const TAKEOVER_TIME: Duration = Duration::from_secs(2);
/// How long it serves after that. Clients that follow MOVED are sent away after two seconds, and those that read the
/// topology every five seconds, as Redisson does, find out by themselves.
const LEAVING_NS: u64 = 7_000_000_000;
const PAUSE: Duration = Duration::from_millis(100);

/// Keeps the address of the replica port in the metadata, for the life of the node. The host of the cluster port may
/// change.
pub(super) async fn advertise_replica_port(node: Arc<Node>) {
    let member = node.cluster.member();
    let port = node.settings.number(setting!("replica-port")) as u16;
    let configured = node.settings.text(setting!("advertise-replica")).and_then(|text| parse_host_port(&text));
    loop {
        let state = member.metadata.state();
        if let Some(record) = state.nodes.get(&member.me.node) {
            let address = configured.clone().or((port != 0).then(|| HostPort { port, ..record.cluster.clone() }));
            let is_outdated = address != record.replica;
            let command = MetadataCommand::SetReplicaAddress { node: member.me, address };
            if is_outdated && member.metadata.propose(command).await.is_err() {
                sleep(Duration::from_secs(1)).await;
                continue;
            }
        }
        member.metadata.changed(&state).await;
    }
}

fn has_cluster_clients(node: &Node) -> bool {
    node.clients.list().iter().any(|client| client.uses_cluster_port())
}

/// Waits while this stopping node stands in for one that is back, but that its clients may not have reconnected to yet.
pub(super) async fn await_handback(node: &Node, deadline: Instant) {
    let deadline = deadline.min(Instant::now() + HANDBACK_TIME);
    while Instant::now() < deadline && has_cluster_clients(node) {
        let topology = node.topology();
        let is_back = |home: NodeNo| home != topology.me && !topology.is_leaving(home);
        let mut partitions = topology.shards.masters.iter().zip(&topology.shards.homes);
        if !partitions.any(|(master, home)| master.node == topology.me && is_back(*home)) {
            return;
        }
        sleep(PAUSE).await;
    }
}

/// Waits until the cluster clients of this stopping node have had time to move to the new masters of its slots, or
/// until `deadline`.
pub(super) async fn hand_off(node: &Node, deadline: Instant) {
    let (taken_by, mut is_logged) = (Instant::now() + TAKEOVER_TIME, false);
    while Instant::now() < deadline && has_cluster_clients(node) {
        let topology = node.topology();
        let is_master = topology.shards.has_master_on(topology.me) && topology.nodes.len() > 1;
        if !(is_master && Instant::now() < taken_by
            || topology.has_just_resigned(topology.me, LEAVING_NS, clock::boot_ns()))
        {
            return;
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::info!("waiting for cluster clients to move to the new masters");
        }
        sleep(PAUSE).await;
    }
}
