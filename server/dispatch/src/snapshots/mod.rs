//! LARDER SNAPSHOT: a point-in-time snapshot of the whole cluster, for backups.
//!
//! ```text
//! OPEN              ask each leader whether it is ready, lock all partitions, open their backup readers, unlock
//!                   --> the time, and a handle for each partition; null while a snapshot reader is busy
//! READ handle part  --> that snapshot part, and whether more follow
//! CLOSE handle
//! ```
//! While one transaction has locked all partitions, no other has a lock, so each has been applied everywhere or
//! nowhere. Single-partition mode needs no lock. A handle names its node, so any node can serve it.

pub(crate) mod barrier;

use crate::commit::attempt::Attempt;
use crate::commit::{AbortReason, Resolver};
use crate::local_check::{WholePartition, check_local};
use crate::replies::replies_of;
use crate::router::Router;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_cluster::routing::routes::{Forward, ForwardKind, SnapshotStep};
use larder_engine::client::PortKind;
use larder_engine::internal::transaction::Intent;
use larder_engine::node::session::Session;
use larder_keyspace::Scope;
use larder_keyspace::transactions::{LockMode, TransactionId};
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::{Refusal, Replies, Role, SubBatchOutcome, export};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often, and at which interval, a leader checks whether its speculative effects are committed.
const POLLS_MAX: u32 = 200;
const POLL_PAUSE: Duration = Duration::from_millis(1);
/// A request for this snapshot part closes the backup reader.
const NO_PART: u64 = u64::MAX;
const UNAVAILABLE: SubBatchOutcome = SubBatchOutcome::Refused(Refusal::NoReplica);

/// Identifies the backup reader of one partition.
#[derive(Clone, Copy)]
struct Handle {
    partition: PartitionId,
    node: NodeNo,
    id: TransactionId,
}

impl Handle {
    fn to_bytes(self) -> Vec<u8> {
        [&self.partition.0.to_le_bytes()[..], &self.node.0.to_le_bytes(), &self.id.to_bytes()].concat()
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut reader = ByteReader::new(bytes);
        let partition = PartitionId(u16::from_le_bytes(reader.take(2)?.try_into().ok()?));
        let node = NodeNo(u32::from_le_bytes(reader.take(4)?.try_into().ok()?));
        Some(Self { partition, node, id: TransactionId::from_bytes(reader.rest())? })
    }
}

/// Opens all partitions at one instant, for a backup or a checkpoint.
#[derive(Clone)]
pub struct Snapshots {
    pub(crate) router: Arc<Router>,
    pub(crate) resolver: Arc<Resolver>,
}

impl Snapshots {
    /// Executes LARDER SNAPSHOT.
    pub async fn snapshot(&self, session: &Session, args: Args<'_>, out: &mut ReplyBuffer) {
        if session.user().is_some_and(|user| !user.reads_prefix(b"") || user.is_bound_to_databases()) {
            return out.error("NOPERM a snapshot needs the permission to read all keys");
        }
        if session.port != PortKind::Client {
            return out.error("ERR a snapshot needs the client port");
        }
        let is = |name: &str, count: usize| args[2].eq_ignore_ascii_case(name.as_bytes()) && args.len() == count;
        let part = args.get(4).and_then(|part| std::str::from_utf8(part).ok()?.parse().ok());
        match (args.get(3).and_then(Handle::from_bytes), part) {
            _ if is("open", 3) => self.reply_to_open(out).await,
            (Some(handle), Some(part)) if is("read", 5) => {
                match self.ask_export(handle, SnapshotStep::Read(part)).await {
                    SubBatchOutcome::Applied(replies) => out.raw_owned(replies.bytes),
                    _ => out.error("ERR the snapshot is closed"),
                }
            }
            (Some(handle), _) if is("close", 4) => {
                self.close_exports([handle]);
                out.ok();
            }
            _ => out.error("ERR syntax error"),
        }
    }

    async fn reply_to_open(&self, out: &mut ReplyBuffer) {
        let opened = match self.open_exports(false).await {
            Err(AbortReason::Conflict(_)) => self.open_exports(true).await,
            opened => opened,
        };
        match opened {
            Ok(handles) => {
                out.array_header(1 + handles.len());
                out.integer(self.router.now().wall() as i64);
                handles.into_iter().for_each(|handle| out.bulk(&handle.to_bytes()));
            }
            Err(AbortReason::Busy) => out.null_array(),
            Err(_) => out.error("TRYAGAIN not all partitions can be locked"),
        }
    }

    /// Makes one attempt. If it `waits` for other transactions, it locks one partition after the other.
    async fn open_exports(&self, waits: bool) -> Result<Vec<Handle>, AbortReason> {
        let intent = Intent { commit_partition: PartitionId(0), waits, mode: LockMode::Exclusive, writes: false };
        let (mut attempt, is_merged) = (Attempt::begin(&self.resolver, intent), self.router.routes.is_switched());
        let (partitions, me, id) = (self.router.routes.partitions(), self.router.routes.me(), attempt.id);
        let handles: Vec<Handle> = (partitions.iter().take(if is_merged {
            1
        } else {
            self.router.routes.sharded_map().partition_count().into()
        }))
        .map(|partition| {
            let role = partition.role();
            let elsewhere = self.router.routes.leader_elsewhere(partition, role).filter(|_| !partition.leads());
            Handle { partition: partition.id(), node: elsewhere.unwrap_or(me), id }
        })
        .collect();
        let opened = async {
            if is_merged {
                return self.ask_exports(&handles, SnapshotStep::OpenMerged).await;
            }
            // Probe before locking, so that no client is blocked by an attempt that is bound to fail.
            let all: Vec<_> = handles.iter().map(|handle| handle.partition).collect();
            self.router.until_free(&all, None).await.map_err(AbortReason::Failed)?;
            self.ask_exports(&handles, SnapshotStep::Probe).await?;
            attempt.lock_partitions(&all, None).await?;
            if usize::from(self.router.current_key_map().await.map_err(AbortReason::Failed)?.partition_count())
                > all.len()
            {
                return Err(AbortReason::Conflict(PartitionId(0)));
            }
            self.ask_exports(&handles, SnapshotStep::OpenLocked).await?;
            // The commit proves that no lock was released in between.
            attempt.commit(BTreeMap::new(), &[], ClientId::NONE).await.map(drop)
        };
        match opened.await {
            Ok(()) => Ok(handles),
            Err(reason) => {
                self.close_exports(handles);
                Err(reason)
            }
        }
    }

    async fn ask_exports(&self, handles: &[Handle], step: SnapshotStep) -> Result<(), AbortReason> {
        let outcomes = join_all(handles.iter().map(|handle| self.ask_export(*handle, step))).await;
        handles.iter().zip(outcomes).try_for_each(|(handle, outcome)| match outcome {
            SubBatchOutcome::Applied(_) => Ok(()),
            SubBatchOutcome::Refused(Refusal::Locked) => Err(AbortReason::Busy),
            _ => Err(AbortReason::HeldUp(handle.partition)),
        })
    }

    async fn ask_export(&self, Handle { partition, node, id }: Handle, step: SnapshotStep) -> SubBatchOutcome {
        if node == self.router.routes.me() {
            return self.serve_snapshot(partition, id, step).await;
        }
        // The handle may come from a client.
        if partition.index() >= self.router.routes.partitions().len()
            || self.router.routes.topology().nodes.iter().all(|it| it.no != node)
        {
            return UNAVAILABLE;
        }
        let request = Forward::new(partition, ForwardKind::Snapshot { id, step }, Bytes::new(), 0);
        self.router.routes.forward(node, request).await
    }

    fn close_exports(&self, handles: impl IntoIterator<Item = Handle>) {
        for handle in handles {
            let this = self.clone();
            self.router.detach(async move { drop(this.ask_export(handle, SnapshotStep::Read(NO_PART)).await) }.boxed());
        }
    }

    /// Runs a step on the local replica. It is refused as locked while the snapshot reader is busy.
    pub(crate) async fn serve_snapshot(
        &self,
        partition: PartitionId,
        id: TransactionId,
        step: SnapshotStep,
    ) -> SubBatchOutcome {
        let Some(partition) = self.router.routes.partitions().get(partition.index()) else { return UNAVAILABLE };
        if let SnapshotStep::Read(part) = step {
            let Some((bytes, more)) = export::read(&mut *partition.locked().await, id, part) else {
                return UNAVAILABLE;
            };
            let mut reply = ReplyBuffer::default();
            reply.array_header(2);
            reply.bulk(&bytes);
            reply.integer(more.into());
            return SubBatchOutcome::Applied(replies_of([reply.as_slice()]));
        }
        for _ in 0..POLLS_MAX {
            {
                let mut state = partition.locked().await;
                if !matches!(state.role, Role::Solo | Role::Leader) {
                    break;
                }
                if !export::request(partition, &state) {
                    return SubBatchOutcome::Refused(Refusal::Locked);
                }
                let is_ready = match step {
                    SnapshotStep::OpenMerged => {
                        let work = WholePartition { scope: Scope::All, writes: false };
                        check_local(&mut state, partition, &work, self.router.now().boot_ns).is_ok()
                    }
                    SnapshotStep::OpenLocked if state.keyspace.transactions().lock_of(id).is_none() => break,
                    SnapshotStep::OpenLocked => !state.has_uncommitted(),
                    SnapshotStep::Probe | SnapshotStep::Read(_) => return SubBatchOutcome::Applied(Replies::default()),
                };
                if is_ready {
                    export::open(partition, &mut state, id);
                    return SubBatchOutcome::Applied(Replies::default());
                }
            }
            (self.router.env.sleep)(POLL_PAUSE).await;
        }
        UNAVAILABLE
    }
}
