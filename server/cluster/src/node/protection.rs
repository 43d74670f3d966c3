//! A change of `maxmemory-protect` holds from its reply on. So each node that may choose victims confirms that it has
//! the new patterns, and that the evictions which it chose before have ended.

use crate::node::ClusterNode;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_config::Values;
use larder_engine::node::UpdateError;
use larder_metadata::MetadataCommand;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// How long one node is waited for, and all of them: long enough for a failover.
const ROUND: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_PERIOD: Duration = Duration::from_millis(5);

/// Changes cluster-wide settings that protect keys: `maxmemory-protect` is not empty, or the policy is `cache-lru`.
pub(super) async fn set(node: &ClusterNode, settings: Values) -> Result<(), UpdateError> {
    let revision = node.propose_revision(MetadataCommand::SetClusterSettings { settings, only_new: false }).await?;
    let (revision, deadline, mut confirmed) = (revision.unwrap_or(0), Instant::now() + PATIENCE, BTreeSet::new());
    let ask = async |no: NodeNo| match no == node.no() {
        true => confirm(node, revision).await,
        false => matches!(
            node.ask(no, &ControlRequest::AwaitProtection(revision), ROUND).await,
            Some(ControlReply::Accepted)
        ),
    };
    loop {
        let leaders = node.routes().partitions().iter().filter_map(|partition| node.routes().leader(partition.id()));
        let responsive = node.peers.connected().into_iter().filter(|no| node.is_responsive(*no));
        let due: BTreeSet<NodeNo> =
            leaders.chain(responsive).chain([node.no()]).filter(|no| !confirmed.contains(no)).collect();
        let Some(first) = due.first() else { return Ok(()) };
        if Instant::now() >= deadline {
            let reason =
                format!("node {first} has not confirmed the change, and may still evict these keys; try again");
            return Err(UpdateError::Undecided(reason));
        }
        let answers = join_all(due.iter().copied().map(&ask)).await;
        if answers.contains(&false) {
            sleep(10 * POLL_PERIOD).await;
        }
        confirmed.extend(due.into_iter().zip(answers).filter_map(|(no, has_confirmed)| has_confirmed.then_some(no)));
    }
}

/// A node that is starting only needs to have `known` the revision: it applies its metadata before it evicts.
pub(super) async fn answer(node: Option<&ClusterNode>, known: u64, revision: u64) -> ControlReply {
    match node {
        Some(node) if confirm(node, revision).await => ControlReply::Accepted,
        None if known >= revision => ControlReply::Accepted,
        _ => ControlReply::Later("not yet".into()),
    }
}

/// Waits until this node evicts nothing that metadata `revision` protects. Returns false if that takes long.
async fn confirm(node: &ClusterNode, revision: u64) -> bool {
    let waiting = async {
        let _ = node.in_force.subscribe().wait_for(|in_force| *in_force >= revision).await;
        let has_passed = node.budget().eviction_fence.raise();
        while !has_passed() {
            sleep(POLL_PERIOD).await;
        }
    };
    timeout(ROUND, waiting).await.is_ok()
}
