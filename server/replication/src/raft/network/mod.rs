//! Sends a group's messages to its other replicas, and receives snapshots. [`GroupRpc`] carries the bytes between
//! nodes.
//!
//! A request is `partition: u16, generation: u32, from: replica, to: replica, kind: u8, payload`; a reply is
//! `status: u8, payload`. A replica refuses requests that are addressed to another generation or incarnation.

mod snapshot_sender;

use super::Group;
use super::append_pipeline::Outgoing;
use super::append_pipeline::{Transport, send_all};
use super::codec::{Malformed, Reader, WriteMessage};
use super::group::{GroupHost, held_acks};
use super::in_flight::InFlightWindow;
use super::log::{MemoryLog, entry_bytes};
use super::machine::{Machine, Snapshot, SnapshotData};
use super::messages::AppendResponse;
use super::types::{GroupTypes, Vote};
use crate::partition::entry::{Entry, Mutations, Payload, SnapshotMeta};
use crate::partition::memory::report::MemoryReport;
use crate::partition::{Partition, SnapshotReader};
use crate::persistence_hooks::durable_quorum::is_unsaved;
use bytes::{BufMut, Bytes, BytesMut};
use futures::future::{BoxFuture, Either, select};
use futures::stream::BoxStream;
use futures::{FutureExt, Stream};
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, VoteRequest, VoteResponse,
};
use openraft::{AsyncRuntime, OptionalSend};
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

/// How long the probe before a snapshot may take. One that a cut has lost must not delay the snapshot for long: until
/// then, the node holds the keys twice that migrate out of its stale replica.
const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long one part may take to be acknowledged.
pub(super) const PART_TIMEOUT: Duration = Duration::from_secs(5);

/// The other node was not reached, or did not answer in time.
#[derive(Debug, thiserror::Error, Clone, PartialEq, Eq)]
#[error("{0}")]
pub struct PeerUnreachable(pub String);

/// The reply to a request.
pub type GroupCall = BoxFuture<'static, Result<Bytes, PeerUnreachable>>;

/// Carries requests of groups to other nodes, and returns the replies.
pub trait GroupRpc: Send + Sync + 'static {
    /// Sends `body` and waits for the answer.
    fn call(&self, to: NodeNo, body: Bytes, timeout: Duration) -> GroupCall;

    /// Like `call`, but the reply may be delayed for a moment, to be sent together with others, such as those to the
    /// heartbeats of other groups. The delay is a small part of the timeout.
    fn call_batched(&self, to: NodeNo, body: Bytes, timeout: Duration) -> GroupCall {
        self.call(to, body, timeout)
    }

    /// Like `call`, for a request that should arrive after those that `lane` got before, however long they are.
    fn call_in_order(&self, to: NodeNo, _lane: Lane, body: Bytes, timeout: Duration) -> GroupCall {
        self.call(to, body, timeout)
    }
}

/// A sequence of requests to one node.
#[derive(Debug, Clone, Copy)]
pub struct Lane {
    pub partition: PartitionId,
    /// Bytes of earlier requests that are still unanswered. They lengthen the timeout.
    pub unanswered_bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Kind {
    Append = 1,
    Vote = 2,
    PreVote = 3,
    Transfer = 4,
    SnapshotBegin = 5,
    SnapshotPart = 6,
    SnapshotEnd = 7,
    Recency = 8,
    /// Requests a resync.
    Items = 9,
    /// Ends the snapshot of a resync.
    ItemsEnd = 10,
    /// Asks whether the disk of the replica lacks its items.
    Unsaved = 11,
    // Number 12 is reserved: released versions have used it.
    /// Asks what the receiver knows of the sender's votes and acknowledgements.
    Witness = 13,
    /// Asks a leader for the read index or a read lease.
    Read = 14,
}

impl Kind {
    pub(super) fn from_wire(byte: u8) -> Result<Self, Malformed> {
        [
            Self::Append,
            Self::Vote,
            Self::PreVote,
            Self::Transfer,
            Self::SnapshotBegin,
            Self::SnapshotPart,
            Self::SnapshotEnd,
            Self::Recency,
            Self::Items,
            Self::ItemsEnd,
            Self::Unsaved,
            Self::Witness,
            Self::Read,
        ]
        .into_iter()
        .find(|kind| *kind as u8 == byte)
        .ok_or(Malformed)
    }
}

/// The lengths of two runs of bytes in a reply to AppendEntries that nobody reads. Version 0.5 expects them.
pub(super) const UNUSED_REPLY_BYTES: [usize; 2] = [16, 10];
/// Status of a reply: the request was executed, a payload follows.
pub(crate) const STATUS_OK: u8 = 0;
/// Status of a reply: this node does not hold the replica that was addressed, or cannot serve now.
pub(super) const STATUS_REFUSED: u8 = 1;

/// Sender and destination of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Address {
    pub partition: PartitionId,
    pub generation: u32,
    pub from: ReplicaId,
    pub to: ReplicaId,
}

impl Address {
    pub(crate) fn write(&self, out: &mut BytesMut, kind: Kind) {
        out.put_u16_le(self.partition.0);
        out.put_u32_le(self.generation);
        out.put_u64_le(self.from.pack());
        out.put_u64_le(self.to.pack());
        out.put_u8(kind as u8);
    }

    pub(super) fn read(reader: &mut Reader) -> Result<(Self, Kind), Malformed> {
        let partition = PartitionId(reader.u16()?);
        let generation = reader.u32()?;
        let from = ReplicaId::unpack(reader.u64()?);
        let to = ReplicaId::unpack(reader.u64()?);
        Ok((Self { partition, generation, from, to }, Kind::from_wire(reader.u8()?)?))
    }
}

/// Makes the clients through which one replica reaches the others.
pub(super) struct Network<RT: AsyncRuntime> {
    host: Arc<GroupHost>,
    partition: Arc<Partition>,
    log: MemoryLog,
    generation: u32,
    me: ReplicaId,
    /// Set once the group has started.
    pub group: Arc<OnceLock<Weak<Group<RT>>>>,
}

impl<RT: AsyncRuntime> Network<RT> {
    pub(super) fn new(
        host: Arc<GroupHost>,
        partition: Arc<Partition>,
        log: MemoryLog,
        generation: u32,
        me: ReplicaId,
    ) -> Self {
        Self { host, partition, log, generation, me, group: Arc::default() }
    }

    fn client(&self, target: u64, batched: bool) -> ReplicaClient<RT> {
        let to = ReplicaId::unpack(target);
        let address = Address { partition: self.partition.id(), generation: self.generation, from: self.me, to };
        let partition = Arc::clone(&self.partition);
        ReplicaClient {
            host: Arc::clone(&self.host),
            partition,
            address,
            batched,
            transfer: 0,
            has_answered_probe: false,
            window: InFlightWindow::default(),
            is_spare: AtomicBool::new(false),
            is_silent: AtomicBool::new(false),
            log: self.log.clone(),
            group: Arc::clone(&self.group),
        }
    }

    /// Sends a snapshot to a replica that requested a resync.
    pub(super) async fn serve_resync(self, to: ReplicaId, meta: SnapshotMeta, items: SnapshotReader) {
        let client = self.client(to.pack(), false);
        // The highest bit distinguishes this number from those of openraft's snapshots, which count up from 1.
        let transfer = 1 << 63 | (self.host.env.boot_ns)();
        let Some(last) = meta.last_log_id else { return };
        let vote = Vote { leader_id: last.leader_id, committed: true };
        if let Err(error) = client.send_snapshot(transfer, Kind::ItemsEnd, vote, meta, items).await {
            larder_base::debug!(partition = self.partition.id().0, to = %to.node, %error, "the snapshot for a resync was not sent");
        }
    }
}

impl<RT: AsyncRuntime> RaftNetworkFactory<GroupTypes<RT>> for Network<RT> {
    type Network = ReplicaClient<RT>;

    async fn new_client(&mut self, target: u64, _: &()) -> ReplicaClient<RT> {
        self.client(target, false)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _: &()) -> ReplicaClient<RT> {
        self.client(target, true)
    }
}

/// Sends messages to one other replica.
pub(super) struct ReplicaClient<RT: AsyncRuntime> {
    host: Arc<GroupHost>,
    partition: Arc<Partition>,
    address: Address,
    /// Whether it sends heartbeats, whose replies may wait for each other.
    batched: bool,
    /// Number of the last snapshot transfer.
    transfer: u64,
    /// Whether the next snapshot transfer may begin although the replica acknowledges no heartbeats.
    has_answered_probe: bool,
    /// The requests with entries that are in flight.
    window: InFlightWindow,
    is_spare: AtomicBool,
    /// Whether a request got no answer, and no probe has got one since.
    is_silent: AtomicBool,
    log: MemoryLog,
    group: Arc<OnceLock<Weak<Group<RT>>>>,
}

/// The replies to a stream of AppendEntries requests.
type StreamAppend<'s, RT> = BoxFuture<
    's,
    Result<BoxStream<'s, Result<AppendResult<GroupTypes<RT>>, RPCError<GroupTypes<RT>>>>, RPCError<GroupTypes<RT>>>,
>;

type Rpc<RT, T> = Result<T, RPCError<GroupTypes<RT>>>;

fn unreachable<RT: AsyncRuntime>(error: impl ToString) -> Unreachable<GroupTypes<RT>> {
    Unreachable::from_string(error)
}

/// The payload of a reply.
fn read_status<RT: AsyncRuntime>(reply: Result<Bytes, PeerUnreachable>) -> Result<Reader, Unreachable<GroupTypes<RT>>> {
    let mut reply = Reader(reply.map_err(unreachable)?);
    match reply.u8() {
        Ok(STATUS_OK) => Ok(reply),
        _ => Err(unreachable("the other node refuses: it does not hold this replica now")),
    }
}

impl<RT: AsyncRuntime> ReplicaClient<RT> {
    fn group(&self) -> Result<Arc<Group<RT>>, Unreachable<GroupTypes<RT>>> {
        self.group.get().and_then(Weak::upgrade).ok_or_else(|| unreachable("this replica is not running"))
    }

    async fn call(
        &self,
        kind: Kind,
        timeout: Duration,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<Reader, Unreachable<GroupTypes<RT>>> {
        self.call_long(kind, timeout, 256, write).await
    }

    /// Finds out whether the replica answers. An empty report of reads has no effect, in any version.
    async fn probe(&self, timeout: Duration) -> Result<(), Unreachable<GroupTypes<RT>>> {
        self.call(Kind::Recency, timeout, |_| {}).await.map(drop)
    }

    /// `call` for a message of about `bytes` bytes.
    async fn call_long(
        &self,
        kind: Kind,
        timeout: Duration,
        bytes: usize,
        write: impl FnOnce(&mut BytesMut),
    ) -> Result<Reader, Unreachable<GroupTypes<RT>>> {
        let body = self.message(kind, bytes, write);
        read_status(self.host.rpc.call(self.address.to.node, body, timeout).await)
    }

    /// A message of about `bytes` bytes.
    fn message(&self, kind: Kind, bytes: usize, write: impl FnOnce(&mut BytesMut)) -> Bytes {
        let mut body = BytesMut::with_capacity(bytes);
        self.address.write(&mut body, kind);
        write(&mut body);
        body.freeze()
    }

    /// Reads what a reply to AppendEntries says of the memory and the disk of its node.
    fn note_resources(&self, answer: &mut Reader) -> Result<(), Malformed> {
        let (budget, node, now_ns) = (&self.host.budget, self.address.to.node, (self.host.env.boot_ns)());
        answer.skip(UNUSED_REPLY_BYTES[0])?;
        self.host.full_disks.note(node, answer.u8()? != 0);
        self.partition.replica_headroom.note(node, answer.u32()?, now_ns);
        answer.skip(UNUSED_REPLY_BYTES[1])?;
        MemoryReport::read(answer)?.into_iter().for_each(|report| budget.note_report(node, report, now_ns));
        Ok(())
    }
}

impl<RT: AsyncRuntime> Transport<RT> for ReplicaClient<RT> {
    fn encode(&self, mut request: AppendEntriesRequest<GroupTypes<RT>>) -> Bytes {
        if planted(Bug::EntryDiffersByReplica) && self.address.to.node.0.is_multiple_of(2) {
            request.entries.iter_mut().for_each(turn_round);
        }
        self.partition.announced_index.fetch_max(request.leader_commit.map_or(0, |id| id.index), Ordering::AcqRel);
        let needed_after = self.group().map_or(u64::MAX, |group| group.needed_after.load(Ordering::Relaxed));
        let report = self.host.budget.report_to(self.address.to.node, (self.host.env.boot_ns)());
        let bytes = 256 + request.entries.iter().map(entry_bytes).sum::<usize>();
        self.message(Kind::Append, bytes + report.as_ref().map_or(0, MemoryReport::bytes), |out| {
            out.put_append_request(&request);
            out.put_u64_le(needed_after);
            MemoryReport::write(report.as_ref(), out);
        })
    }

    fn send(
        &self,
        Outgoing { body, leader, range }: Outgoing,
        unanswered_bytes: usize,
        timeout: Duration,
    ) -> BoxFuture<'_, Rpc<RT, AppendResponse>> {
        let answer = async move {
            let group = self.group()?;
            group.lead_as(leader);
            let (rpc, to) = (&self.host.rpc, self.address.to.node);
            let lane = Lane { partition: self.address.partition, unanswered_bytes };
            let answer = if self.batched {
                rpc.call_batched(to, body, timeout)
            } else {
                rpc.call_in_order(to, lane, body, timeout)
            };
            let answer = read_status::<RT>(answer.await.inspect_err(|_| self.is_silent.store(true, Ordering::Relaxed)));
            if planted(Bug::ApplyBeforeCommit) && answer.is_err() {
                return Ok(AppendResponse::Success);
            }
            let mut answer = answer?;
            let response = answer.append_response().map_err(unreachable)?;
            self.note_resources(&mut answer).map_err(unreachable)?;
            let has_gap = answer.u8().map_err(unreachable)? != 0;
            // Version 0.6 ends its answer before this byte.
            group.note_resyncing(self.address.to, answer.u8().is_ok_and(|byte| byte != 0));
            let acked = range.last.filter(|_| response == AppendResponse::Success).map_or(0, |id| id.index);
            let is_spare = group.record_answer(leader, self.address.to, acked);
            if range.prev != range.last {
                // The acknowledgement of the other follower may be held.
                self.is_spare.store(is_spare && !is_unsaved(&group, false), Ordering::Relaxed);
                if acked > 0 && group.holds_up_purge(acked) {
                    return Err(unreachable("the replica has fallen too far behind, and gets a snapshot").into());
                }
            }
            // The answer to a heartbeat commits nothing.
            if acked > 0 && !self.batched {
                // Boxed, since the future of every request is allocated.
                let leads = !has_gap || Box::pin(held_acks::until_recoverable(&group, self.address.to, acked)).await;
                if !leads || !group.until_holders_have(leader, acked).await {
                    return Err(unreachable("the leadership has ended").into());
                }
            }
            Ok(response)
        };
        answer.boxed()
    }

    fn has_entries_after(&self, index: u64, waker: &Waker) -> bool {
        self.log.has_entries_after(index, waker)
    }

    fn is_spare(&self) -> bool {
        self.is_spare.load(Ordering::Relaxed)
    }

    fn boot_ns(&self) -> u64 {
        (self.host.env.boot_ns)()
    }
}

impl<RT: AsyncRuntime> RaftNetworkV2<GroupTypes<RT>> for ReplicaClient<RT> {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<GroupTypes<RT>>,
        option: RPCOption,
    ) -> Rpc<RT, AppendResult<GroupTypes<RT>>> {
        let request = Outgoing::of(request, self);
        let range = request.range;
        self.send(request, 0, option.hard_ttl()).await?.into_result(range)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, option: RPCOption) -> StreamAppend<'s, RT>
    where
        S: Stream<Item = AppendEntriesRequest<GroupTypes<RT>>> + OptionalSend + Unpin + 'static,
    {
        if self.batched {
            return stream_append_sequential(self, input, option);
        }
        let (this, input, timeout) = (&*self, Box::pin(input), option.hard_ttl());
        Box::pin(async move {
            // Entries for a node that hangs would pile up in the send buffer, and keep the log from being compacted.
            if this.is_silent.load(Ordering::Relaxed) {
                this.probe(2 * timeout).await?;
                this.is_silent.store(false, Ordering::Relaxed);
            }
            Ok(send_all(input, this, timeout, &this.window))
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<GroupTypes<RT>>,
        option: RPCOption,
    ) -> Rpc<RT, VoteResponse<GroupTypes<RT>>> {
        let mut answer = self.call(Kind::Vote, option.hard_ttl(), |out| out.put_vote_request(&request)).await?;
        let mut response = answer.vote_response().map_err(unreachable)?;
        if planted(Bug::RefusedVoteCounts) {
            (response.vote, response.vote_granted) = (request.vote, true);
        }
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<GroupTypes<RT>>,
        option: RPCOption,
    ) -> Rpc<RT, VoteResponse<GroupTypes<RT>>> {
        let mut answer = self.call(Kind::PreVote, option.hard_ttl(), |out| out.put_vote_request(&request)).await?;
        let mut response = answer.vote_response().map_err(unreachable)?;
        response.vote_granted |= planted(Bug::RefusedVoteCounts);
        Ok(response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<GroupTypes<RT>>, StreamingError<GroupTypes<RT>>> {
        let SnapshotData::SnapshotReader(items) = snapshot.snapshot else {
            return Err(unreachable("another snapshot of this partition is being sent").into());
        };
        // The log is retained while the reader is open, so it must not stay open for a node that hangs.
        if !std::mem::take(&mut self.has_answered_probe) && !self.group()?.acknowledged(self.address.to) {
            drop(items);
            match select(pin!(cancel), pin!(self.probe(PROBE_TIMEOUT))).await {
                Either::Left((closed, _)) => return Err(closed.into()),
                Either::Right((answer, _)) => answer?,
            }
            self.has_answered_probe = true;
            return Err(unreachable("the replica answers again, and gets the next snapshot").into());
        }
        self.transfer += 1;
        let transfer = pin!(self.send_snapshot(self.transfer, Kind::SnapshotEnd, vote, snapshot.meta, items));
        match select(pin!(cancel), transfer).await {
            Either::Left((closed, _)) => Err(closed.into()),
            Either::Right((answer, _)) => Ok(SnapshotResponse::new(answer?.vote().map_err(unreachable)?)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<GroupTypes<RT>>,
        option: RPCOption,
    ) -> Rpc<RT, Result<(), openraft::raft::TransferLeaderError<GroupTypes<RT>>>> {
        let group = self.group()?;
        self.call(Kind::Transfer, option.hard_ttl(), |out| {
            out.put_vote(request.from_leader());
            out.put_u64_le(*request.to_node_id());
            out.put_optional_log_id(request.last_log_id());
            group.write_holders(request.from_leader().leader_id, out);
        })
        .await?;
        Ok(Ok(()))
    }
}

/// For [`Bug::EntryDiffersByReplica`]: reverses the order of the sub-batches.
fn turn_round(entry: &mut Entry) {
    let Payload::Normal(mutations) = &mut entry.payload else { return };
    let Mutations { tick, seed, expects, ref limits, level, ref batches } = **mutations;
    let (limits, batches) = (limits.clone(), batches.iter().rev().cloned().collect());
    *mutations = Arc::new(Mutations { tick, seed, expects, limits, level, batches });
}

/// openraft's handle of a group.
pub type GroupRaft<RT> = openraft::Raft<GroupTypes<RT>, Machine>;
