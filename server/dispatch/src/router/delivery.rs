//! Routes encoded batches to the replicas that can run them, and retries after leader changes.
//!
//! A refused batch was certainly not appended to a log, so it is routed again, whole and in order, until a deadline. A
//! batch with writes that was or may have been appended is sent again only if outcome recovery shows that it was lost
//! ([`Dispatcher::recover_outcome`]). A read-only batch is always sent again.

use super::local::{EncodedBatch, Submission};
use crate::busy::busy;
use crate::rejection::Rejection;
use crate::{ClockReading, Dispatcher};
use bytes::BytesMut;
use futures::future::join_all;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_base::topology::Owners;
use larder_cluster::routing::routes::{Forward, ForwardKind};
use larder_engine::CommandSpec;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_protocol::{Args, Flags, ReplyBuffer, Slot};
use larder_replication::partition::{
    OutcomeTracker, Partition, RecoveredOutcome, Refusal, Replies, Role, SubBatchOutcome,
};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a command on the client port looks for a leader.
const CLIENT_PORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a command on the cluster port waits until a leader is known.
const CLUSTER_PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a command looks for a leader right after another one failed to find it: an application must not hang while
/// a majority is lost.
const TIMEOUT_AFTER_FAILED_SEARCH: Duration = Duration::from_millis(100);
/// How long a command waits for the locks of distributed transactions.
const LOCK_TIMEOUT_NS: u64 = 5_000_000_000;
/// First pause before a retry; it doubles each time.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
/// Longest pause before a retry.
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// Minimum number of retries, about 100 ms: a node that was itself suspended needs that long to learn of the new
/// leader.
const RETRIES_MIN: u32 = 7;

/// The retry deadline and the backoff of a command that looks for the leader of a partition.
pub struct LeaderSearch {
    partition: Arc<Partition>,
    /// In boot time.
    begun_ns: u64,
    deadline_ns: u64,
    backoff: Duration,
    retries: u32,
    /// Whether it gives up after the fewest retries, which says nothing about the partition.
    is_brief: bool,
}

impl LeaderSearch {
    pub fn new(port: PortKind, dispatcher: &Dispatcher, partition: &Arc<Partition>) -> Self {
        Self::from(dispatcher.now().boot_ns, port, partition)
    }

    /// For a command that came at boot time `now_ns`.
    fn from(now_ns: u64, port: PortKind, partition: &Arc<Partition>) -> Self {
        let timeout = match port {
            _ if partition.leader_search_failed_lately(now_ns) => TIMEOUT_AFTER_FAILED_SEARCH,
            PortKind::Client | PortKind::Sentinel => CLIENT_PORT_TIMEOUT,
            PortKind::Cluster => CLUSTER_PORT_TIMEOUT,
        };
        let deadline_ns = now_ns + timeout.as_nanos() as u64;
        Self {
            partition: Arc::clone(partition),
            begun_ns: now_ns,
            deadline_ns,
            backoff: BACKOFF_MIN,
            retries: 0,
            is_brief: false,
        }
    }

    fn for_batch(now_ns: u64, routed: &RoutedBatch) -> Self {
        Self { is_brief: routed.batch.is_brief, ..Self::from(now_ns, routed.port, &routed.partition) }
    }

    /// The node to try after a refusal, if one is known. The error is the failure if the refusal is final.
    pub fn hint_after(
        &self,
        dispatcher: &Dispatcher,
        refusal: Refusal,
        port: PortKind,
    ) -> Result<Option<NodeNo>, Failure> {
        match (refusal, port) {
            (Refusal::Locked, _) if !self.is_brief && dispatcher.now().boot_ns < self.begun_ns + LOCK_TIMEOUT_NS => {
                Ok(None)
            }
            (Refusal::NotLeader(Some(leader)), PortKind::Cluster) if leader != dispatcher.routes.topology().me => {
                Err(Failure::Elsewhere(leader))
            }
            (Refusal::NotLeader(leader), _) => Ok(leader),
            _ => Failure::of(refusal).map_or(Ok(None), Err),
        }
    }

    /// Notes that a batch was refused, perhaps by a follower in this node's zone. Returns whether it is a read that
    /// goes on to the leader without a pause.
    fn redirects_read(&mut self, dispatcher: &Dispatcher, batch: &EncodedBatch, leader: Option<NodeNo>) -> bool {
        if !batch.writes && leader.is_none() {
            self.partition.read_hints.avoid_followers(dispatcher.now().boot_ns);
        }
        let is_first = !batch.writes && leader.is_some() && self.retries == 0;
        self.retries += u32::from(is_first);
        is_first
    }

    /// Notes that the leader was found, so that other commands look for it with the full timeout again.
    pub fn note_found(&self) {
        self.partition.note_leader_found();
    }

    /// Waits before a retry, longer each time. Returns false if the deadline has passed.
    pub async fn pause(&mut self, dispatcher: &Dispatcher) -> bool {
        let now_ns = dispatcher.now().boot_ns;
        if self.is_brief && self.retries >= RETRIES_MIN {
            return false;
        }
        if now_ns >= self.deadline_ns && self.retries >= RETRIES_MIN {
            self.partition.note_leader_search_failed(now_ns);
            // A client that goes from key to key must not wait again for each partition of the same dead nodes.
            let topology = dispatcher.routes.topology();
            let all = dispatcher.routes.partitions().iter().zip(&topology.owners);
            let is_lost = |owners: &Owners| {
                2 * owners.replicas.iter().filter(|no| topology.node(**no).is_some_and(|node| node.connected)).count()
                    <= owners.replicas.len()
            };
            all.filter(|(partition, owners)| is_lost(owners) || !partition.has_node_lease(now_ns))
                .for_each(|(partition, _)| partition.note_leader_search_failed(now_ns));
            return false;
        }
        (dispatcher.env.sleep)(self.backoff).await;
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.retries += 1;
        true
    }
}

/// An encoded batch, its partition, and the port on which its commands arrived.
pub struct RoutedBatch {
    pub partition: Arc<Partition>,
    pub batch: EncodedBatch,
    pub port: PortKind,
    /// Whether its commands are atomic, so that they must not be divided among partitions.
    pub whole: bool,
}

/// The final result of an encoded batch.
#[derive(Debug)]
pub enum Delivery {
    /// One reply for each command.
    Applied(Replies),
    /// A watched key had changed.
    Dirty,
    /// Not executed, or the outcome is unknown.
    Failed(Failure),
}

/// Why there are no replies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// This other node leads the partition; the client must go there.
    Elsewhere(NodeNo),
    /// No leader was found in time.
    Down,
    /// The command was for a given partition, whose keys have moved meanwhile.
    KeysMoved,
    /// The keys are in several partitions.
    KeysSpread,
    /// The leader has no memory for it.
    OutOfMemory,
    /// The disk is too full for the write-ahead log.
    DiskFull,
    /// Fewer followers answer than `min-replicas-to-write` requires.
    TooFewReplicas,
    /// A distributed transaction has locked its keys.
    Locked,
    /// It is past a limit of distributed transactions.
    TooLarge,
    /// It only reads, and the replies of its partitions together are too long.
    ReplyTooLong,
    /// Appended or sent; the outcome is unknown.
    Uncertain,
}

impl Failure {
    /// The failure for a refusal that another leader would give, too.
    pub fn of(refusal: Refusal) -> Option<Self> {
        match refusal {
            Refusal::OutOfMemory => Some(Self::OutOfMemory),
            Refusal::DiskFull => Some(Self::DiskFull),
            Refusal::TooFewReplicas => Some(Self::TooFewReplicas),
            Refusal::Locked => Some(Self::Locked),
            Refusal::NotLeader(_) | Refusal::NoReplica | Refusal::Unreachable | Refusal::Misrouted => None,
        }
    }

    /// Whether it makes EXEC answer that the transaction was discarded.
    pub fn discards_transaction(self) -> bool {
        matches!(self, Self::OutOfMemory | Self::DiskFull | Self::TooFewReplicas | Self::KeysSpread | Self::TooLarge)
    }
}

impl Dispatcher {
    /// Runs an encoded batch here, or sends it to the leader. `hint` overrides this node's knowledge of the leader.
    pub fn send(&self, routed: &RoutedBatch, hint: Option<NodeNo>, now: ClockReading) -> Submission {
        match self.run_or_find(routed, hint, now) {
            Ok(sent) => sent,
            Err(leader) => self.forward_batch(routed, leader),
        }
    }

    /// Forwards an encoded batch to another node.
    fn forward_batch(&self, routed: &RoutedBatch, leader: NodeNo) -> Submission {
        let (request, trace) = self.request(routed);
        Submission::forwarded(self.routes.forward(leader, request), trace)
    }

    /// Runs an encoded batch here. The error is the node to forward it to.
    fn run_or_find(&self, routed: &RoutedBatch, hint: Option<NodeNo>, now: ClockReading) -> Result<Submission, NodeNo> {
        let partition = &routed.partition;
        let sent = self.run_here(partition, &routed.batch, None, now);
        let role = match sent {
            Submission::Now(SubBatchOutcome::Refused(Refusal::NotLeader(leader))) => Role::Follower(leader),
            Submission::Now(SubBatchOutcome::Refused(Refusal::NoReplica)) => Role::Absent,
            sent => return Ok(sent),
        };
        let me = self.routes.topology().me;
        let leader = hint.filter(|hint| *hint != me).or_else(|| self.leader_elsewhere(partition, role));
        match (leader, routed.port) {
            (Some(leader), PortKind::Client) if role == Role::Absent && hint.is_none() => {
                Err(self.follower_in_zone(routed, leader, now).unwrap_or(leader))
            }
            (Some(leader), PortKind::Client) => Err(leader),
            (leader, _) => Ok(Submission::refused(Refusal::NotLeader(leader))),
        }
    }

    /// The request for the leader's node. Counts the forwarded commands.
    fn request(&self, routed: &RoutedBatch) -> (Forward, Option<OutcomeTracker>) {
        self.node.stats().forwarded_commands.fetch_add(u64::from(routed.batch.count), Ordering::Relaxed);
        let EncodedBatch { bytes, count, client, .. } = &routed.batch;
        let client = client.without_node();
        let request =
            Forward { client, ..Forward::new(routed.partition.id(), ForwardKind::Run, bytes.clone(), *count) };
        match self.trace(routed) {
            Some(trace) => {
                (Forward { request_id: Some(trace.request_id), term_max: trace.term, ..request }, Some(trace))
            }
            None => (request, None),
        }
    }

    /// [`Dispatcher::send`] for several batches. Short batches for the same node travel in one message; with writes
    /// only if `combines_writes`.
    fn send_all(&self, routed_batches: &[RoutedBatch], combines_writes: bool, now: ClockReading) -> Vec<Submission> {
        /// Maximum bytes of commands in one message.
        const COMBINED_BYTES_MAX: usize = 256 * 1024;
        let mut sent: Vec<Option<Submission>> = Vec::with_capacity(routed_batches.len());
        let mut by_leader: SmallVec<[(NodeNo, Vec<usize>, usize); 4]> = SmallVec::new();
        for (number, routed) in routed_batches.iter().enumerate() {
            let leader = match self.run_or_find(routed, None, now) {
                Ok(here) => {
                    sent.push(Some(here));
                    continue;
                }
                Err(leader) => leader,
            };
            let bytes = routed.batch.bytes.len();
            // Batches that may be expensive are sent alone too, since their replies may be long.
            if routed.batch.writes && !combines_writes || routed.batch.needs_estimate || bytes > COMBINED_BYTES_MAX {
                sent.push(Some(self.forward_batch(routed, leader)));
                continue;
            }
            sent.push(None);
            let open = by_leader.iter_mut().find(|(to, numbers, held)| {
                *to == leader
                    && routed_batches[numbers[0]].batch.writes == routed.batch.writes
                    && *held + bytes <= COMBINED_BYTES_MAX
            });
            match open {
                Some((_, numbers, held)) => {
                    numbers.push(number);
                    *held += bytes;
                }
                None => by_leader.push((leader, vec![number], bytes)),
            }
        }
        for (leader, numbers, _) in by_leader {
            if let [number] = numbers[..] {
                sent[number] = Some(self.forward_batch(&routed_batches[number], leader));
                continue;
            }
            let (requests, traces): (_, SmallVec<[_; 4]>) =
                numbers.iter().map(|number| self.request(&routed_batches[*number])).unzip();
            for ((number, trace), outcome) in
                numbers.into_iter().zip(traces).zip(self.routes.forward_combined(leader, requests))
            {
                sent[number] = Some(Submission::forwarded(outcome, trace));
            }
        }
        sent.into_iter().flatten().collect()
    }

    /// Sends an encoded batch, and retries until there is a final result.
    pub async fn deliver(&self, routed: &RoutedBatch, now: ClockReading) -> Delivery {
        let sent = self.send(routed, None, now);
        self.await_delivery(routed, sent, now).await
    }

    /// [`Dispatcher::deliver`] for several batches concurrently.
    pub async fn deliver_all(&self, routed_batches: &[RoutedBatch], now: ClockReading) -> Vec<Delivery> {
        if let [routed] = routed_batches {
            return vec![self.deliver(routed, now).await];
        }
        let sent = self.send_all(routed_batches, false, now);
        join_all(routed_batches.iter().zip(sent).map(|(routed, sent)| self.await_delivery(routed, sent, now))).await
    }

    /// [`Dispatcher::deliver_all`] for batches of independent commands: if a leader has no memory, the commands that
    /// need none are run all the same.
    pub async fn deliver_independent(&self, routed_batches: &[RoutedBatch], now: ClockReading) -> Vec<Delivery> {
        if let [routed] = routed_batches {
            let sent = self.send(routed, None, now);
            return vec![self.await_independent(routed, sent, now).await];
        }
        let sent = self.send_all(routed_batches, true, now);
        join_all(routed_batches.iter().zip(sent).map(|(routed, sent)| self.await_independent(routed, sent, now))).await
    }

    async fn await_independent(&self, routed: &RoutedBatch, sent: Submission, now: ClockReading) -> Delivery {
        let settled = match self.await_delivery(routed, sent, now).await {
            Delivery::Applied(replies) if !routed.batch.scripts => return Delivery::Applied(replies),
            settled @ Delivery::Applied(_) => settled,
            failed => Box::pin(self.deliver_unrefused(routed, failed)).await,
        };
        match settled {
            Delivery::Applied(replies) if routed.batch.scripts && replies.first_skipped().is_some() => {
                Delivery::Applied(self.deliver_skipped(routed, replies).await)
            }
            settled => settled,
        }
    }

    /// If a batch of independent commands was refused for some of them, delivers the others.
    async fn deliver_unrefused(&self, routed: &RoutedBatch, settled: Delivery) -> Delivery {
        let grows: fn(&CommandSpec) -> bool = |spec| spec.flags.contains(Flags::DENYOOM);
        let writes: fn(&CommandSpec) -> bool = CommandSpec::needs_durability;
        let (is_refused, rejection) = match settled {
            Delivery::Failed(Failure::OutOfMemory) if !routed.whole => (grows, Rejection::OutOfMemory),
            Delivery::Failed(Failure::DiskFull) if !routed.whole => (writes, Rejection::DiskFull),
            Delivery::Failed(Failure::TooFewReplicas) if !routed.whole => (writes, Rejection::TooFewReplicas),
            settled => return settled,
        };
        let Ok((rest, refused)) = routed.batch.without(is_refused) else { return settled };
        if rest.count == 0 {
            return settled;
        }
        let partition = Arc::clone(&routed.partition);
        match self
            .deliver(&RoutedBatch { partition, batch: rest, port: routed.port, whole: routed.whole }, self.now())
            .await
        {
            Delivery::Applied(replies) => Delivery::Applied(fill_in(&replies, &refused, &rejection)),
            settled => settled,
        }
    }

    /// Waits for the outcome of an encoded batch that was sent, and routes it again while it is refused and time is
    /// left. The rare paths are boxed, since every forwarded batch copies this future.
    pub async fn await_delivery(&self, routed: &RoutedBatch, mut sent: Submission, now: ClockReading) -> Delivery {
        let mut search = LeaderSearch::for_batch(now.boot_ns, routed);
        loop {
            if let Submission::Busy = sent {
                let Ok(_turn) = Box::pin(self.turn(&routed.partition)).await else {
                    return Delivery::Applied(busy(routed.batch.count));
                };
                let now = self.now();
                // The search for a leader begins only now, so it has its full time.
                search = LeaderSearch::for_batch(now.boot_ns, routed);
                sent = self.send(routed, None, now);
                continue;
            }
            let (mut outcome, trace) = sent.traced_outcome().await;
            if matches!(outcome, SubBatchOutcome::Refused(Refusal::Locked)) && routed.partition.leads() {
                outcome = self.run_behind_locks(&routed.partition, &routed.batch, None).await;
            }
            let refusal = match outcome {
                SubBatchOutcome::Applied(replies) if replies.len() == routed.batch.count as usize => {
                    search.note_found();
                    replies.lookups.count_into(&self.stats);
                    return Delivery::Applied(replies);
                }
                // With fewer replies than commands, the batch was executed but its results are lost.
                SubBatchOutcome::Applied(_) => return Delivery::Failed(Failure::Uncertain),
                SubBatchOutcome::Uncertain if routed.batch.writes && !planted(Bug::UncertainIsSentAgain) => {
                    match Box::pin(self.recover_outcome(trace, |_| true)).await {
                        RecoveredOutcome::Applied(replies) if replies.len() == routed.batch.count as usize => {
                            return Delivery::Applied(replies);
                        }
                        RecoveredOutcome::Lost => Refusal::Unreachable,
                        _ => return Delivery::Failed(Failure::Uncertain),
                    }
                }
                // Reads have no effect, so they are repeated if the link or the leader was lost.
                SubBatchOutcome::Uncertain => Refusal::Unreachable,
                SubBatchOutcome::Dirty => return Delivery::Dirty,
                SubBatchOutcome::Refused(refusal) => refusal,
            };
            let hint = match search.hint_after(self, refusal, routed.port) {
                Ok(hint) => hint,
                Err(failure) => return Delivery::Failed(failure),
            };
            if let Some(delivery) = Box::pin(self.follow_keys(routed, refusal)).await {
                return delivery;
            }
            if routed.batch.keyed && routed.partition.extent().is_in_transit() {
                Box::pin(self.complete_merge_or_split()).await;
            }
            if refusal != Refusal::Locked
                && !search.redirects_read(self, &routed.batch, hint)
                && !search.pause(self).await
            {
                return Delivery::Failed(Failure::Down);
            }
            if planted(Bug::ReroutedOvertakes) && routed.batch.count > 1 {
                return Box::pin(self.deliver_one_by_one(routed, true)).await;
            }
            // The lease is checked against the clock as read here: the reading from before the wait is too old.
            sent = self.send(routed, hint, self.now());
        }
    }

    /// Sends the commands of an encoded batch one by one, as planted bugs do: [`Bug::ExecInParts`], and from last to
    /// first [`Bug::ReroutedOvertakes`].
    pub async fn deliver_one_by_one(&self, routed: &RoutedBatch, backwards: bool) -> Delivery {
        let (mut batches, mut replies) = (Vec::new(), Vec::new());
        let mut reader = BatchReader::new(&routed.batch.bytes);
        while let Ok(Some(command)) = reader.next_command() {
            let mut bytes = BytesMut::new();
            encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
            batches.extend(EncodedBatch::inspect(bytes.freeze(), routed.partition.seed()));
        }
        if backwards {
            batches.reverse();
        }
        for batch in batches {
            let routed =
                RoutedBatch { partition: Arc::clone(&routed.partition), batch, port: routed.port, whole: true };
            match Box::pin(self.deliver(&routed, self.now())).await {
                Delivery::Applied(one) => replies.push(one),
                _ => return Delivery::Failed(Failure::Uncertain),
            }
        }
        if backwards {
            replies.reverse();
        }
        let mut all = Replies::default();
        let mut out = ReplyBuffer::default();
        for one in replies {
            out.raw(one.get(0));
            all.ends.push(out.len() as u32);
        }
        all.bytes = out.take();
        Delivery::Applied(all)
    }

    /// Sends an encoded batch, but answers its leading reads from the state before it, as [`Bug::ReadsGoAhead`] does.
    pub async fn deliver_reads_first(&self, routed: &RoutedBatch) -> Delivery {
        let (mut bytes, mut reader) = (BytesMut::new(), BatchReader::new(&routed.batch.bytes));
        while let Ok(Some(command)) = reader.next_command()
            && command.spec.handler.data().is_some_and(|(_, writes)| !writes)
        {
            encoded_batch::encode(&mut bytes, command.spec, command.options, command.args);
        }
        let Ok(batch) = EncodedBatch::inspect(bytes.freeze(), routed.partition.seed()) else {
            return Delivery::Failed(Failure::Uncertain);
        };
        if batch.count == 0 || batch.count == routed.batch.count {
            return self.deliver(routed, self.now()).await;
        }
        let reads = RoutedBatch { partition: Arc::clone(&routed.partition), batch, port: routed.port, whole: true };
        let reads = match self.deliver(&reads, self.now()).await {
            Delivery::Applied(reads) => reads,
            settled => return settled,
        };
        let settled = self.deliver(routed, self.now()).await;
        let Delivery::Applied(replies) = &settled else { return settled };
        let (mut all, mut out) = (Replies::default(), ReplyBuffer::default());
        for at in 0..replies.len() {
            out.raw(if at < reads.len() { reads.get(at) } else { replies.get(at) });
            all.ends.push(out.len() as u32);
        }
        all.bytes = out.take();
        Delivery::Applied(all)
    }

    /// The error reply for a command on `slot`.
    pub fn rejection(&self, failure: Failure, slot: Slot) -> Rejection {
        match failure {
            Failure::Elsewhere(node) => match self.routes.topology().node(node) {
                Some(node) => Rejection::Moved(slot, node.cluster.unbracketed()),
                None => Rejection::Down,
            },
            Failure::Down if self.routes.partition_of_slot(slot).is_loading() => Rejection::Loading,
            Failure::Down => Rejection::Down,
            Failure::KeysMoved => Rejection::KeysMoved,
            Failure::KeysSpread => Rejection::CrossSlot,
            Failure::OutOfMemory => Rejection::OutOfMemory,
            Failure::DiskFull => Rejection::DiskFull,
            Failure::TooFewReplicas => Rejection::TooFewReplicas,
            Failure::Locked => Rejection::Locked,
            Failure::TooLarge => Rejection::TooLarge,
            Failure::ReplyTooLong => Rejection::ReplyTooLong,
            Failure::Uncertain => Rejection::Uncertain,
        }
    }

    /// The partition that holds the keys of `partition` now.
    pub fn home<'a>(&'a self, partition: &'a Arc<Partition>) -> &'a Arc<Partition> {
        if self.routes.is_merged() { &self.routes.partitions()[0] } else { partition }
    }

    pub fn partition(&self, id: PartitionId) -> &Arc<Partition> {
        self.routes.partitions().by_id(id)
    }
}

/// Merges the replies of a batch from which some commands were left out: those that were `refused` get `rejection`.
fn fill_in(replies: &Replies, refused: &[bool], rejection: &Rejection) -> Replies {
    let mut all = Replies::default();
    let mut out = ReplyBuffer::default();
    let mut next = 0;
    for refused in refused {
        // A refused command behind a skipped one is skipped, too, so that both are sent again.
        if *refused && (next == 0 || !replies.get(next - 1).is_empty()) {
            rejection.write(Args::new(&[], &[]), &mut out);
        } else if !*refused {
            out.raw(replies.get(next));
            next += 1;
        }
        all.ends.push(out.len() as u32);
    }
    all.bytes = out.take();
    all
}
