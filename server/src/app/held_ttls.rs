//! Remembers across restarts that a follower may have left held TTLs, so that the leaders release them.

use super::node::Node;
use larder_base::feature_level::FeatureLevel;
use larder_config::setting;
use larder_engine::bus::request::FollowerStep;
use larder_engine::node::{Metadata, NodePort, NodeStats};
use larder_engine::services::follower;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

/// The file that exists from the start of a follower's lease until this node has no held TTL.
const MARKER: &str = "ttls-held";

#[derive(Default)]
pub(super) struct HeldTtls {
    has_marker: AtomicBool,
    /// Whether the other nodes have yet to hear of a marker that was found at the start. Releases before 0.6 wrote it
    /// only at the node of a REPLICAOF.
    is_unannounced: AtomicBool,
}

impl HeldTtls {
    /// Looks for the marker of an earlier process.
    pub fn resume(&self, node: &Node) {
        if marker(node).is_some_and(|path| path.exists()) {
            self.has_marker.store(true, Ordering::Relaxed);
            self.is_unannounced.store(true, Ordering::Relaxed);
            node.clients.following.resume((node.env().boot_ns)());
            node.apply_observers();
        }
    }

    /// Writes or removes the marker. To be called periodically.
    pub fn update(&self, node: &Node) {
        let (following, now_ns) = (&node.clients.following, (node.env().boot_ns)());
        let is_abandoned = following.may_hold_ttls() && !following.is_active(now_ns);
        if is_abandoned && node.cluster.serves().is_ok() && node.level() >= FeatureLevel::FOLLOWER_LEASE {
            if self.is_unannounced.swap(false, Ordering::Relaxed) {
                tracing::warn!(
                    "REPLICAOF or an import ran before this node's start, and has ended: repeat it to go on"
                );
                let announcing = follower::take(node, FollowerStep::End, MARKER);
                (node.env().spawn)(Box::pin(async move { drop(announcing.await) }));
            } else if node.held_ttls(false) == 0 && following.settle(now_ns) {
                node.apply_observers();
            }
        }
        let is_wanted = following.may_hold_ttls();
        if self.has_marker.swap(is_wanted, Ordering::Relaxed) != is_wanted
            && let Some(path) = marker(node)
            && let Err(error) =
                if is_wanted { larder_base::disk::replace_file(&path, b"") } else { fs::remove_file(&path) }
        {
            tracing::warn!(%error, path = %path.display(), "cannot record whether TTLs are on hold");
        }
    }
}

fn marker(node: &Node) -> Option<PathBuf> {
    node.settings.text(setting!("data-dir")).map(|directory| PathBuf::from(directory).join(MARKER))
}

/// A warning if this node has held TTLs that nothing will release.
pub(super) fn warning(node: &Node) -> Option<String> {
    let can_release = node.level() >= FeatureLevel::FOLLOWER_LEASE;
    if can_release && node.clients.following.may_hold_ttls() {
        return None;
    }
    let partitions = node.partitions().iter();
    let held: usize = partitions.map(|it| it.read_or_summary(|state| state.keyspace.held_expiries(), |_| 0)).sum();
    let first = if can_release { "" } else { "After the upgrade, " };
    (held > 0).then(|| {
        format!(
            "an interrupted import has left the TTLs of {held} keys on hold, so they do not expire. \
             {first}`larder import --finish` restores them"
        )
    })
}
