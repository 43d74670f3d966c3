//! One replica of a partition as a member of its Raft group.
//!
//! ```text
//! peer link --handle--> Group --> openraft <--> MemoryLog
//! connections --sub-batch--> Inbox --> proposer --> openraft --> Machine --> Partition (keyspace)
//!                                                      |
//!                           observer: role      sampler: lease      housekeeping: log compaction
//! ```

mod compaction;
pub(super) mod discard;
pub(super) mod held_acks;
mod learners;
mod members;
mod quarantine;
mod read_grants;
mod read_requests;
pub(crate) mod recency;
mod resync;
mod start;
mod status;

pub use members::{MembershipError, ReplicaProgress};
pub use read_requests::FollowerReads;
pub use start::Start;
pub use status::ReplicaStatus;

use super::codec::{Malformed, Reader, WriteMessage};
use super::inbox::Inbox;
use super::lease::{LeaseSampler, is_sole_voter};
use super::log::{MemoryLog, entry_bytes};
use super::messages::{AppendRange, AppendResponse, authorize_transfer};
use super::network::{Address, GroupRaft, GroupRpc, Kind, STATUS_OK, STATUS_REFUSED, UNUSED_REPLY_BYTES};
use super::receiver::Receiver;
use super::resync::Resync;
use super::throttle::SnapshotThrottle;
use crate::partition::entry::{LogId, Payload, StoredMembership};
use crate::partition::memory::report::MemoryReport;
use crate::partition::proposals::Followers;
use crate::partition::{MemoryBudget, Partition, PartitionGuard, Role, follower_reads};
use crate::persistence_hooks::raft_state::RaftState;
use crate::persistence_hooks::write_gate::FullDisks;
use crate::persistence_hooks::{durable_quorum, witness};
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::activity;
use larder_base::env::Env;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_persist::wal::Wal;
use larder_telemetry::WarningLimiter;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use openraft::{AsyncRuntime, Instant, ServerState};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SetOnce};

/// After this long without an acknowledgement from a quorum, a leader replies to waiting writes that their outcome is
/// unknown.
const QUORUM_ACK_AGE_MAX: Duration = Duration::from_secs(5);
/// Consecutive checks, about 25 ms apart, that must find the leader cut off before it gives up.
const CUT_OFF_CHECKS: u32 = 20;
/// A leader whose merge or split entry has waited this long for a sibling partition hands over. An ordinary switch of
/// mode takes milliseconds.
const SIBLING_WAIT_MAX: Duration = Duration::from_millis(200);

/// How groups are timed. Failover takes about `election_ms.1` plus a random part of the range.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// Between heartbeats, milliseconds.
    pub heartbeat_ms: u64,
    /// Election timeout, shortest and longest, milliseconds.
    pub election_ms: (u64, u64),
}

impl Default for Timing {
    fn default() -> Self {
        Self { heartbeat_ms: 100, election_ms: (250, 500) }
    }
}

/// The resources common to all groups of a node.
pub struct GroupHost {
    /// Carries requests to other nodes.
    pub rpc: Arc<dyn GroupRpc>,
    pub timing: Timing,
    /// One incoming snapshot a node at a time.
    pub snapshot_permits: Arc<Semaphore>,
    pub env: Env,
    /// The node's memory.
    pub budget: Arc<MemoryBudget>,
    /// The throttle for outgoing snapshots.
    pub throttle: SnapshotThrottle,
    /// Notified when the role or the term of a replica changes, so that other nodes learn of a new leader at once.
    pub roles_changed: Notify,
    /// The WAL, if this node has one.
    pub wal: OnceLock<Arc<Wal>>,
    pub full_disks: FullDisks,
    pub follower_reads: FollowerReads,
    pub avoided: super::AvoidedNodes,
    /// A partition whose group lacks entries that are committed here. The node must stop without touching its files.
    pub diverged: SetOnce<PartitionId>,
}

impl GroupHost {
    /// The empty snapshot of a new partition does not wait for a long transfer.
    fn permits_for(&self, partition: &Partition) -> Arc<Semaphore> {
        match partition.is_new.load(Ordering::Relaxed) {
            true => Arc::new(Semaphore::new(1)),
            false => Arc::clone(&self.snapshot_permits),
        }
    }
}

/// One replica of a partition.
pub struct Group<RT: AsyncRuntime> {
    pub(crate) partition: Arc<Partition>,
    pub(crate) generation: u32,
    pub(crate) me: ReplicaId,
    pub(crate) raft: GroupRaft<RT>,
    pub(crate) log: MemoryLog,
    inbox: Arc<Inbox>,
    pub(crate) host: Arc<GroupHost>,
    receiver: Mutex<Receiver>,
    sampler: LeaseSampler,
    grants: read_grants::Grants,
    requests: read_requests::Requests,
    stopped: AtomicBool,
    /// Whether it was stopped for good, but keeps its data for the next generation.
    sealed: AtomicBool,
    /// Whether an error has stopped it.
    failed: AtomicBool,
    /// Consecutive checks that have found this leader cut off.
    cut_off_checks: AtomicU32,
    /// Number of membership changes that were ordered. A later one replaces one that still waits.
    reshapes: AtomicU64,
    /// The boot time at which this replica last had no silent learner, or worked on a change of its voters.
    learners_kept_ns: AtomicU64,
    /// The followers whose last answer to this replica said that they resync.
    resyncing: Mutex<BTreeSet<ReplicaId>>,
    /// Whether a slice of access times is in flight to the followers.
    is_sending_accesses: AtomicBool,
    machine: Weak<()>,
    pub(crate) resync: Arc<Resync>,
    retention: Mutex<compaction::Retention>,
    /// The last entry that no other replica needs, as the leader has last determined it.
    pub(super) needed_after: AtomicU64,
}

impl<RT: AsyncRuntime> Followers for Group<RT> {
    fn followers(&self) -> Option<(u64, Vec<u64>)> {
        self.want_all_followers();
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.as_ref()?;
        let others = replication.iter().filter(|(id, _)| **id != self.me.pack());
        let matched = others.map(|(_, matched)| matched.map_or(0, |id| id.index));
        Some((metrics.last_log_index.unwrap_or(0), matched.collect()))
    }

    fn sync_with_leader(self: Arc<Self>) -> futures::future::BoxFuture<'static, ()> {
        Box::pin(async move { self.sync().await })
    }
}

impl<RT: AsyncRuntime> Group<RT> {
    pub fn partition(&self) -> &Arc<Partition> {
        &self.partition
    }

    pub fn generation(&self) -> u32 {
        self.generation
    }

    pub fn replica(&self) -> ReplicaId {
        self.me
    }

    pub fn raft(&self) -> &GroupRaft<RT> {
        &self.raft
    }

    /// See [`Receiver::arrivals`].
    pub fn arrivals(&self) -> (Option<u64>, u64) {
        self.receiver.lock().arrivals((self.host.env.boot_ns)())
    }

    pub fn log_bytes(&self) -> usize {
        self.log.bytes()
    }

    /// Stops this replica. Its items stay in the partition until the caller clears them.
    pub async fn stop(&self) {
        self.stopped.store(true, Ordering::SeqCst);
        self.resync.close();
        self.partition.quarantine.changed.notify_waiters();
        self.log.close();
        self.partition.set_lease(0);
        self.partition.set_proposals(None);
        self.receiver.lock().abandon();
        self.host.throttle.limit_for_laggard(self.partition.id(), None);
        let _ = futures::join!(self.release_read_lease(), self.raft.shutdown());
    }

    /// Waits until this stopped replica cannot change the partition any more. Its state machine outlives openraft's
    /// core, and would otherwise apply the entries that it was handed to the items of the next replica.
    pub async fn detach(&self) {
        self.resync.applying.lock().await.is_detached = true;
    }

    /// Applies the log tail of this stopped replica, from which a new generation starts. No other replica knows which
    /// of these entries were committed, and some may have been acknowledged to clients.
    pub async fn apply_rest(&self) {
        self.until_machine_ends().await;
        let applied = self.partition.last_applied().map(|id| id.index);
        let rest = self.log.after(applied);
        match self.partition.apply_rest(&rest) {
            Ok(true) => {}
            Ok(false) => {
                tracing::error!(partition = self.partition.id().0, "the log has a gap: its tail is not applied")
            }
            Err(error) => {
                tracing::warn!(partition = self.partition.id().0, %error, "the log tail cannot be applied")
            }
        }
    }

    /// The Raft state to checkpoint with items that end at this entry and membership. See [`MemoryLog::capture`].
    pub fn capture(&self, applied: LogId, membership: StoredMembership, has_applied: bool) -> Option<RaftState> {
        self.log.capture(self.me, applied, membership, has_applied)
    }

    /// Waits until the state machine of a stopped replica has finished its last entries. Returns false if that takes
    /// longer than about a second.
    pub async fn until_machine_ends(&self) -> bool {
        for _ in 0..1000 {
            if self.machine.strong_count() == 0 {
                return true;
            }
            RT::sleep(Duration::from_millis(1)).await;
        }
        false
    }

    /// Whether an error has stopped this replica for good.
    pub fn has_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    /// Whether openraft's core is still running.
    pub fn is_running(&self) -> bool {
        self.raft.metrics().borrow_watched().running_state.is_ok()
    }

    /// Follows openraft's metrics and keeps the partition's role up to date.
    async fn observe(self: Arc<Self>) {
        let (mut metrics, mut known) = (self.raft.server_metrics(), None);
        loop {
            let (state, leader, term) = {
                let now = metrics.borrow_and_update();
                (now.state, now.current_leader, now.vote.leader_id.term)
            };
            if self.stopped.load(Ordering::Acquire) {
                return;
            }
            let role = match state {
                ServerState::Leader => Role::Leader,
                _ => Role::Follower(leader.map(|id| ReplicaId::unpack(id).node).filter(|node| *node != self.me.node)),
            };
            // The metrics also change with every message from the leader.
            if known.replace((role, term)) != Some((role, term)) {
                if role != Role::Leader {
                    // First of all, since taking the partition's lock may take a while.
                    self.partition.set_lease(0);
                }
                let state = self.partition.locked().await;
                // The partition may have been handed to the next replica meanwhile.
                if self.stopped.load(Ordering::Acquire) {
                    return;
                }
                self.set_role(state, role, term);
            }
            if metrics.changed().await.is_err() {
                break;
            }
        }
        if self.stopped.load(Ordering::Acquire) {
            return;
        }
        // openraft stops if it finds one of Raft's guarantees broken; a panic ends it, too.
        tracing::error!(
            partition = self.partition.id().0,
            generation = self.generation,
            "replica stopped after a fault: the others go on without it until it is replaced"
        );
        self.stop().await;
        let state = self.partition.locked().await;
        if state.role != Role::Absent {
            let term = state.term;
            self.set_role(state, Role::Follower(None), term);
        }
        self.failed.store(true, Ordering::Release);
    }

    fn set_role(&self, mut state: PartitionGuard<'_>, role: Role, term: u64) {
        activity::note_now();
        if state.term != term || state.role != role {
            self.host.roles_changed.notify_one();
        }
        state.term = term;
        if state.role == role {
            return;
        }
        state.role = role;
        if role == Role::Leader {
            state.keyspace.assume_followers_current();
        } else {
            state.keyspace.forget_unreported_reads();
        }
        drop(state);
        tracing::info!(partition = self.partition.id().0, generation = self.generation, term, %role, "role changed");
    }

    /// Renews the lease if this replica leads. Called about every 25 ms. `jumped` says that the machine was suspended
    /// since the last call, as its clocks show.
    pub fn sample_lease(&self, boot_ns: u64, jumped: bool) {
        let until = self.sampler.sample::<RT>(&self.raft, &self.partition, self.host.timing, boot_ns, jumped);
        self.partition.set_lease(until);
        // A membership change, a transfer or a stop may have set the lease to zero meanwhile. This second check keeps
        // it there.
        if self.sampler.is_barred(self.term()) || self.stopped.load(Ordering::SeqCst) {
            self.partition.set_lease(0);
        }
        // One check is not enough: a process that was suspended learns of the next leader in a moment.
        if !self.is_cut_off() {
            self.cut_off_checks.store(0, Ordering::Relaxed);
        } else if self.cut_off_checks.fetch_add(1, Ordering::Relaxed) >= CUT_OFF_CHECKS {
            self.inbox.give_up();
        }
    }

    /// Whether this replica leads, and a majority has acknowledged that within an election timeout.
    pub fn has_majority(&self) -> bool {
        let Ok(leader) = self.raft.as_leader() else { return false };
        leader
            .last_quorum_acked()
            .is_some_and(|at| at.elapsed() < Duration::from_millis(self.host.timing.election_ms.1))
            || is_sole_voter::<RT>(&self.raft, *leader.leader_id())
    }

    /// Whether this replica leads, but has had no quorum acknowledgement for long, or has entries that full disks keep
    /// from being committed.
    fn is_cut_off(&self) -> bool {
        let Ok(leader) = self.raft.as_leader() else { return false };
        leader.last_quorum_acked().is_some_and(|at| at.elapsed() > QUORUM_ACK_AGE_MAX)
            && !is_sole_voter::<RT>(&self.raft, *leader.leader_id())
            || self.host.lacks_disks::<RT>(&self.raft, self.host.lacks_disk_space(0))
                && self.log.ends().1 > self.partition.last_applied()
    }

    /// Periodic housekeeping: compacts the log if it has outgrown its budget, drops a stalled incoming snapshot, and
    /// requests a resync if one is needed.
    pub async fn run_housekeeping(self: &Arc<Self>) {
        self.receiver.lock().expire((self.host.env.boot_ns)());
        discard::resync_if_overtaken(self);
        self.request_resync();
        // No entry in flight is applied until the resync ends, and the inbox would wait behind them.
        if self.resync.is_waiting() {
            self.inbox.give_up();
        }
        if self.host.budget.knows_bounds() {
            let followers = if self.leads() { self.others() } else { Vec::new() };
            *self.partition.footprint.followers.lock() = followers.iter().map(|replica| replica.node).collect();
        }
        self.log.record_commit();
        learners::remove_abandoned(self);
        if self.host.lacks_disk_space(0) && self.leads() && !self.host.lacks_disks::<RT>(&self.raft, true) {
            self.hand_over_avoiding(&self.host.full_disks.nodes()).await;
        }
        if self.leads() && self.partition.footprint.sibling_wait() >= SIBLING_WAIT_MAX {
            let group = Arc::clone(self);
            drop(RT::spawn(async move { group.give_way(&BTreeSet::new()).await }));
        }
        self.compact_log().await;
    }

    /// Answers a request of another replica.
    pub async fn handle(self: Arc<Self>, kind: u8, from: ReplicaId, mut body: Reader) -> Bytes {
        // That includes snapshots: a replica that waits for the next generation must keep what it has.
        if self.stopped.load(Ordering::SeqCst) {
            return Bytes::from_static(&[STATUS_REFUSED]);
        }
        let mut answer = BytesMut::with_capacity(64);
        answer.put_u8(STATUS_OK);
        let done = match Kind::from_wire(kind) {
            Ok(Kind::Append) => self.receive_entries(from, &mut body, &mut answer).await,
            Ok(kind) => {
                activity::note_now();
                // Boxed, since the future of every request is copied.
                Box::pin(self.execute_request(kind, from, &mut body, &mut answer)).await
            }
            Err(error) => Err(Some(error)),
        };
        match done {
            Ok(()) => answer.freeze(),
            Err(malformed) => {
                if malformed.is_some() {
                    static MALFORMED: WarningLimiter = WarningLimiter::new();
                    if let Some(silent) = MALFORMED.may_repeat() {
                        tracing::warn!(partition = self.partition.id().0, ?from, silent, "malformed message of a peer");
                    }
                }
                Bytes::from_static(&[STATUS_REFUSED])
            }
        }
    }

    /// `Err(None)` is a refusal, `Err(Some)` a message that does not decode.
    async fn execute_request(
        self: &Arc<Self>,
        kind: Kind,
        from: ReplicaId,
        body: &mut Reader,
        answer: &mut BytesMut,
    ) -> Result<(), Option<Malformed>> {
        match kind {
            Kind::Append => self.receive_entries(from, body, answer).await?,
            Kind::Vote => {
                let own = self.raft.server_metrics().borrow_watched().vote;
                let request = authorize_transfer(body.vote_request::<RT>()?, own);
                answer.put_vote_response(&self.raft.vote(request).await.map_err(|_| None)?);
            }
            Kind::PreVote => {
                let request = body.vote_request::<RT>()?;
                answer.put_vote_response(&self.raft.pre_vote(request).await.map_err(|_| None)?);
            }
            Kind::Transfer => {
                let vote = body.vote()?;
                let to = body.u64()?;
                let request = TransferLeaderRequest::new(vote, to, body.optional_log_id()?);
                self.read_holders(vote.leader_id, body);
                self.raft.handle_transfer_leader(request).await.map_err(|_| None)?.map_err(|_| None)?;
            }
            Kind::SnapshotBegin => {
                let (permits, now_ns) = (&self.host.permits_for(&self.partition), (self.host.env.boot_ns)());
                let begun =
                    self.receiver.lock().begin(from, body, &self.partition, permits, &self.host.budget, now_ns)?;
                return if begun { Ok(()) } else { Err(None) };
            }
            Kind::SnapshotPart => {
                let tick = (self.host.env.tick)();
                let taken = self.receiver.lock().receive_part(
                    from,
                    body,
                    &self.host.budget,
                    tick,
                    (self.host.env.boot_ns)(),
                )?;
                discard::make_room(self).await;
                return if taken { Ok(()) } else { Err(None) };
            }
            Kind::SnapshotEnd => self.install_snapshot(from, body, answer).await?,
            Kind::Read => self.serve_read_request(from, body).await?.write(answer),
            Kind::Recency => recency::receive_accesses(self, body)?,
            Kind::Unsaved => answer.put_u8(durable_quorum::is_unsaved(self, body.u8()? != 0).into()),
            Kind::Witness => witness::testify(self, from, answer),
            Kind::Items => self.serve_resync(from, body, answer).await?,
            Kind::ItemsEnd => {
                let (_, given) = self.receiver.lock().end(from, body)?.ok_or(None)?;
                self.log.skip_to(given.meta.last_log_id);
                self.resync.take(given);
            }
        }
        Ok(())
    }

    /// Appends a leader's entries. The acknowledgement reports this node's memory, disk and WAL gap, and a resync.
    async fn receive_entries(
        &self,
        from: ReplicaId,
        body: &mut Reader,
        answer: &mut BytesMut,
    ) -> Result<(), Option<Malformed>> {
        let request = body.append_request::<RT>()?;
        self.needed_after.store(body.u64()?, Ordering::Relaxed);
        if let Some(report) = MemoryReport::read(body)? {
            self.host.budget.note_report(from.node, report, (self.host.env.boot_ns)());
        }
        if self.log.is_contradicted_by(&request) {
            let _ = self.host.diverged.set(self.partition.id());
            Box::pin(self.stop()).await;
            return Err(None);
        }
        let writes = || request.entries.iter().filter(|entry| matches!(entry.payload, Payload::Normal(_)));
        if self.is_log_full() && writes().next().is_some() {
            return Err(None);
        }
        if let Some(wal) = self.host.wal.get() {
            let bytes = writes().map(entry_bytes).sum();
            if bytes > 0 && !wal.has_space_for(bytes) {
                wal.note_refusal(bytes);
                return Err(None);
            }
        }
        follower_reads::note_received(&self.partition, request.vote.leader_id, &request.entries);
        let range = AppendRange::of(&request);
        // Its future has kilobytes, which each enclosing one would copy.
        let result = Box::pin(self.raft.append_entries(request)).await.map_err(|_| None)?;
        answer.put_append_response(&AppendResponse::of(result, range));
        answer.put_bytes(0, UNUSED_REPLY_BYTES[0]);
        answer.put_u8(self.host.lacks_disk_space(0).into());
        answer.put_u32_le(self.host.budget.headroom.get());
        answer.put_bytes(0, UNUSED_REPLY_BYTES[1]);
        MemoryReport::write(self.host.budget.report_to(from.node, (self.host.env.boot_ns)()).as_ref(), answer);
        answer.put_u8(durable_quorum::is_unsaved(self, false).into());
        answer.put_u8(self.is_resyncing().into());
        Ok(())
    }

    /// Installs a leader's snapshot whose last part has arrived.
    async fn install_snapshot(
        &self,
        from: ReplicaId,
        body: &mut Reader,
        answer: &mut BytesMut,
    ) -> Result<(), Option<Malformed>> {
        let (vote, snapshot) = self.receiver.lock().end(from, body)?.ok_or(None)?;
        let (last, reservation) = (snapshot.meta.last_log_id, self.receiver.lock().take_reservation());
        self.resync.set_replaced(true);
        let response = self.raft.install_full_snapshot(vote, snapshot).await;
        if reservation.is_some() {
            // The replica may be larger than its share, since it has not lost its oldest keys yet.
            self.host.budget.tolerate_usage();
        }
        // Record the gap only now, so that any later checkpoint has the new items.
        self.log.skip_to(last);
        self.resync.set_replaced(false);
        // The answer acknowledges the snapshot, so the replica must not resume from a disk that knows nothing
        // of it.
        self.log.until_written::<RT>().await.map_err(|_| None)?;
        answer.put_vote(&response.map_err(|_| None)?.vote);
        Ok(())
    }

    /// Whether this replica leads now.
    pub fn leads(&self) -> bool {
        !self.is_sealed() && self.raft.is_leader()
    }

    /// Whether this replica votes, knows a leader and has applied what it knows to be committed.
    pub fn is_caught_up_voter(&self) -> bool {
        if self.has_discarded_items() {
            return false;
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        !self.is_sealed()
            && metrics.current_leader.is_some()
            && metrics.membership_config.membership().voter_ids().any(|id| id == self.me.pack())
            && metrics.cluster_committed.is_some()
            && metrics.last_applied >= metrics.cluster_committed
    }

    /// The leader's node as this replica knows it.
    pub fn leader(&self) -> Option<NodeNo> {
        self.raft.server_metrics().borrow_watched().current_leader.map(|id| ReplicaId::unpack(id).node)
    }

    /// The term of this replica's vote.
    pub fn term(&self) -> u64 {
        self.raft.server_metrics().borrow_watched().vote.leader_id.term
    }
}

/// Reads the address of a request: partition, generation, sender, receiver, kind. The rest is for the group to read.
///
/// # Errors
/// If the bytes are no such request.
pub fn read_address(reader: &mut Reader) -> Result<(PartitionId, u32, ReplicaId, ReplicaId, u8), Malformed> {
    let (address, kind) = Address::read(reader)?;
    Ok((address.partition, address.generation, address.from, address.to, kind as u8))
}

/// The answer to a request for a replica that is not here.
pub fn refusal() -> Bytes {
    Bytes::from_static(&[STATUS_REFUSED])
}
