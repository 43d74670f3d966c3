//! Clean shutdown: the node acquires the stop permit from the metadata group, then transfers its leaderships.

use super::ClusterNode;
use crate::rpc::control::{ControlReply, ControlRequest};
use futures::future::{BoxFuture, join_all};
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use larder_metadata::{MetadataCommand, NodeRecord};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Minimum time allowed for each step of a shutdown, even past the grace period.
const ASK_MIN: Duration = Duration::from_secs(1);
/// Nodes that are stopped together or in turn wait for each other this long without a warning.
const PERMIT_WAIT_USUAL: Duration = Duration::from_secs(5);

/// How the wait for the stop permit has ended.
enum PermitWait {
    /// This node is the only member, or is no member any more.
    Unneeded,
    /// The permit was granted, or the grace period is over.
    Over,
    /// All other nodes are shutting down, too.
    ClusterStops,
}

impl ClusterNode {
    /// Acquires the stop permit, then transfers leaderships, within `grace` in total. Logs what it waits for.
    /// `checkpoints` is set if this node writes a checkpoint before it exits. Returns whether all other nodes are
    /// shutting down, too.
    pub fn prepare_stop(&self, grace: Duration, checkpoints: bool) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            if self.stopping.swap(true, Ordering::AcqRel) {
                return false;
            }
            // If the caller drops this future while it waits for permission, it may call again later.
            let mut waiting = StoppingGuard(Some(&self.stopping));
            let deadline = Instant::now() + grace;
            match self.await_stop_permit(deadline, checkpoints).await {
                PermitWait::Unneeded => false,
                PermitWait::Over => {
                    waiting.0 = None;
                    self.hand_over_leaderships(deadline, checkpoints).await
                }
                PermitWait::ClusterStops => {
                    waiting.0 = None;
                    true
                }
            }
        })
    }

    async fn await_stop_permit(&self, deadline: Instant, checkpoints: bool) -> PermitWait {
        let (began, mut logged) = (Instant::now(), (String::new(), false));
        loop {
            let state = self.metadata.state();
            let left = state.nodes.get(&self.no()).is_none_or(|node| node.state == NodeState::Left);
            if state.is_alone(self.no()) || left || self.addresses.removal_reason().is_some() {
                return PermitWait::Unneeded;
            }
            // A restarted node may be connected before the metadata group has recorded that its replicas are lost.
            let is_here = |node: &NodeRecord| {
                self.peers.start_of(node.no).is_some_and(|(incarnation, _)| incarnation == node.incarnation)
            };
            let others = state.nodes.values().filter(|node| node.no != self.no());
            let unavailable: BTreeSet<NodeNo> =
                others.filter(|node| !is_here(node) || !state.is_settled(node.no)).map(|node| node.no).collect();
            let asking = async {
                // If this shutdown cost the metadata group its quorum, no node could register again.
                if self.metadata_needs_this_node() {
                    return Err("the metadata group would lose its majority".to_owned());
                }
                let leave = MetadataCommand::AcquireStop { replica: self.member.me, unavailable };
                self.metadata.propose(leave).await.map_err(|error| error.to_string())
            };
            // A metadata group without a quorum is slow to fail, but the grace period must be respected.
            let until = deadline.max(Instant::now() + ASK_MIN);
            let asked = tokio::select! {
                asked = tokio::time::timeout_at(until.into(), asking) => asked.ok(),
                // The nodes that would answer may have stopped meanwhile.
                () = self.until_cluster_stops(checkpoints) => None,
            };
            match asked {
                Some(Ok(_)) => return PermitWait::Over,
                Some(Err(reason)) => {
                    let now = (reason, began.elapsed() >= PERMIT_WAIT_USUAL);
                    match &now {
                        _ if now == logged => {}
                        (reason, true) => tracing::warn!(reason, "still waiting for the stop permit"),
                        (reason, false) => tracing::info!(reason, "waiting for the stop permit"),
                    }
                    logged = now;
                }
                None => {}
            }
            if self.is_cluster_stopping(checkpoints).await {
                tracing::info!("the whole cluster is being stopped: not waiting for the stop permit");
                return PermitWait::ClusterStops;
            }
            if Instant::now() >= deadline {
                tracing::warn!("stopping without permission: the grace period is over");
                return PermitWait::Over;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Transfers the leaderships of partitions, and then that of the metadata group. Returns true, and gives up, if all
    /// other nodes are shutting down, too.
    async fn hand_over_leaderships(&self, deadline: Instant, checkpoints: bool) -> bool {
        tracing::info!("handing leaderships over");
        let handing = async {
            while !self.member.replicas.hand_over().await {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        // An endless script that has written data blocks the transfer indefinitely.
        let until = deadline.max(Instant::now() + ASK_MIN);
        let handed = tokio::select! {
            handed = tokio::time::timeout_at(until.into(), handing) => handed,
            // The other nodes saw this one shutting down, too, and did not wait for it.
            () = self.until_cluster_stops(checkpoints) => {
                tracing::info!("the whole cluster is being stopped: leaderships are not transferred");
                return true;
            }
        };
        if handed.is_err() {
            tracing::warn!("some leaderships were not handed over in time: the other nodes elect new leaders");
        }
        if self.metadata.leads() {
            let heir =
                self.metadata.members().0.into_iter().find(|no| *no != self.no() && self.peers.is_connected(*no));
            if let Some(heir) = heir {
                let _ = self.metadata.transfer_leadership(heir).await;
            }
        }
        false
    }

    /// Cancels the shutdown.
    pub fn cancel_shutdown(&self) {
        self.stopping.store(false, Ordering::Release);
    }

    /// Releases the stop permit after a cancelled shutdown. Until then no other node can get it, and leaderships are
    /// not balanced.
    pub fn release_stop_permit(self: std::sync::Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let release = MetadataCommand::ReleaseStop { no: self.no(), incarnation: Some(self.member.me.incarnation) };
            while self.metadata.propose(release.clone()).await.is_err() {
                tokio::time::sleep(ASK_MIN).await;
            }
        })
    }

    async fn until_cluster_stops(&self, checkpoints: bool) {
        loop {
            tokio::time::sleep(ASK_MIN / 2).await;
            if self.is_cluster_stopping(checkpoints).await {
                return;
            }
        }
    }

    /// Whether all reachable peers are shutting down, too. If none is reachable, this node may hold the last replicas:
    /// it waits for the others unless it writes a checkpoint.
    async fn is_cluster_stopping(&self, checkpoints: bool) -> bool {
        let state = self.metadata.state();
        // A drained node holds no data, and may keep running indefinitely.
        let counts = |no: &NodeNo| state.nodes.get(no).is_some_and(|node| node.state != NodeState::Left);
        let others: Vec<NodeNo> = self.peers.connected().into_iter().filter(counts).collect();
        let asked = others.iter().map(|no| self.ask(*no, &ControlRequest::IsStopping, ASK_MIN));
        let answers = join_all(asked).await;
        if others.is_empty() {
            checkpoints
        } else {
            answers.iter().all(|answer| *answer == Some(ControlReply::Accepted))
        }
    }

    /// Whether the reachable metadata voters would lose their majority without this node.
    fn metadata_needs_this_node(&self) -> bool {
        let (voters, _) = self.metadata.members();
        let others = voters.iter().filter(|no| **no != self.no() && self.is_responsive(**no)).count();
        voters.contains(&self.no()) && 2 * others <= voters.len()
    }
}

/// Clears the flag on drop, unless disarmed.
struct StoppingGuard<'a>(Option<&'a AtomicBool>);

impl Drop for StoppingGuard<'_> {
    fn drop(&mut self) {
        if let Some(flag) = self.0 {
            flag.store(false, Ordering::Release);
        }
    }
}
