//! Writes to a group whose replicas have WAL gaps.

use super::tests::{TokioGroup, Wire, host, propose, replica, until};
use super::{Group, Start};
use crate::partition::entry::Membership;
use crate::partition::testing::partition;
use crate::partition::{Role, SubBatchOutcome};
use futures::FutureExt;
use futures::future::join_all;
use larder_base::ids::PartitionId;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_persist::wal::{SyncMode, Wal};
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use tempfile::TempDir;

const PARTITION: PartitionId = PartitionId(0);

/// Three replicas with WALs, the leader first.
struct Replicas {
    wire: Arc<Wire>,
    groups: Vec<Arc<TokioGroup>>,
    _directories: Vec<TempDir>,
}

impl Replicas {
    async fn start() -> Self {
        let (wire, mut groups) = (Arc::new(Wire::default()), Vec::new());
        let directories = Vec::from_iter((0..3).map(|_| tempfile::tempdir().unwrap()));
        for (node, directory) in (1..).zip(&directories) {
            let (me, partition) = (replica(node, 1), partition(Role::Absent));
            let host = host(&wire, &partition);
            _ = host.wal.set(Wal::open(directory.path(), SyncMode::Never).unwrap());
            let group = Group::start(host, partition, 1, me, Start::Empty).await.unwrap();
            wire.groups.lock().insert(me.node, Arc::clone(&group));
            groups.push(group);
        }
        let voters = BTreeSet::from([1, 2, 3].map(|node| replica(node, 1).pack()));
        // On a busy machine, the leadership would change.
        groups[1..].iter().for_each(|group| group.raft().runtime_config().elect(false));
        groups[0].raft().initialize(Membership::new(vec![voters], [])).await.unwrap();
        until(|| groups[0].settled()).await;
        Self { wire, groups, _directories: directories }
    }

    fn wal(&self, at: usize) -> &Wal {
        self.groups[at].host.wal.get().unwrap()
    }

    fn cut_off(&self, at: usize) {
        self.wire.groups.lock().remove(&self.groups[at].replica().node);
    }

    /// Repeats a write that is refused, as a client's node does.
    async fn write(&self) {
        while !matches!(propose(self.groups[0].partition(), &["set", "k", "v"]).await, SubBatchOutcome::Applied(_)) {
            tokio::task::yield_now().await;
        }
    }

    async fn stop(self) {
        join_all(self.groups.iter().map(|group| group.stop())).await;
    }
}

#[tokio::test]
async fn a_write_that_only_replicas_with_gaps_have_waits_for_either_checkpoint() {
    for saved in [0, 1] {
        let replicas = Replicas::start().await;
        replicas.cut_off(2);
        [0, 1].into_iter().for_each(|at| replicas.wal(at).note_gap(PARTITION));
        {
            let mut write = pin!(replicas.write());
            let requested = join_all([0, 1].map(|at| replicas.wal(at).until_checkpoint_requested()));
            tokio::select! {
                () = &mut write => panic!("no disk has the acknowledged write"),
                _ = requested => {}
            }
            assert!((&mut write).now_or_never().is_none());
            replicas.wal(saved).close_gaps(PARTITION, 1);
            write.await;
        }
        replicas.stop().await;
    }
}

#[tokio::test]
async fn one_replica_without_a_gap_is_enough() {
    for gaps in [[1, 2], [0, 1]] {
        let replicas = Replicas::start().await;
        gaps.into_iter().for_each(|at| replicas.wal(at).note_gap(PARTITION));
        replicas.write().await;
        replicas.stop().await;
    }
}

/// A checkpoint waits for the end of a split, and that for this commit.
#[tokio::test]
async fn a_replica_that_cannot_be_checkpointed_commits_after_a_timeout() {
    let replicas = Replicas::start().await;
    replicas.cut_off(2);
    [0, 1].into_iter().for_each(|at| replicas.wal(at).note_gap(PARTITION));
    let leader = replicas.groups[0].partition();
    leader.lock().keyspace.close(PartitionMapEpoch(1));
    let before = leader.last_applied();
    while leader.last_applied() == before {
        propose(leader, &["set", "k", "v"]).await;
    }
    assert!(replicas.wal(0).until_checkpoint_requested().now_or_never().is_some(), "it was held at first");
    replicas.stop().await;
}
