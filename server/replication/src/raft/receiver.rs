//! Receives snapshots from other replicas, part by part.

use super::codec::{Malformed, Reader};
use super::machine::{Snapshot, SnapshotData};
use super::network::PART_TIMEOUT;
use super::types::Vote;
use crate::partition::entry::{LeaderId, SnapshotMeta};
use crate::partition::memory::footprint::Charge;
use crate::partition::memory::reservation::Reservation;
use crate::partition::{MemoryBudget, Partition, SpeculativeEntry};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::{NodeNo, ReplicaId};
use larder_keyspace::{Keyspace, KeyspaceShape, SnapshotLoader, reclaim};
use std::sync::Arc;

/// A snapshot that has arrived completely, and the vote of its sender.
type Arrived = (Vote, Snapshot);

/// Receives snapshots for one replica, one transfer at a time.
pub(super) struct Receiver {
    me: NodeNo,
    incoming: Option<Incoming>,
    /// The room for a replica that is new on this node, and the boot time at which its snapshot was last offered.
    reservation: Option<Reservation>,
    offered_ns: u64,
    /// Bytes a second at which the last large snapshot came, and the boot time of its end.
    last: Option<(u64, u64)>,
    /// The boot time since which snapshots are refused until other replicas have shrunk.
    deferred_ns: Option<u64>,
}

/// How long that may last while no other snapshot arrives. A sender notices a lost request in this time.
const DEFERRAL_NS_MAX: u64 = PART_TIMEOUT.as_nanos() as u64;

/// Smaller snapshots say nothing about the speed of the network.
const SPEED_BYTES_MIN: u64 = 4 * 1024 * 1024;
/// Nor do older ones: the load may have changed.
const SPEED_AGE_MAX_NS: u64 = 10_000_000_000;

/// A transfer is dropped after this long without a part. By then its sender has given up, however long the part is.
const INCOMING_IDLE_MAX_NS: u64 = 6 * PART_TIMEOUT.as_nanos() as u64;

/// A part is sent after the reply to the one before. So its permission to discard items counts from that reply, for
/// this long: one that has waited in a buffer may be of a leader that is gone.
const PERMISSION_NS: u64 = 500_000_000;

/// A snapshot for which the receiver may discard its items.
pub(super) struct Replacement {
    pub from: ReplicaId,
    /// Its last entry.
    pub index: u64,
    /// Its memory so far.
    pub bytes: usize,
    pub shape: KeyspaceShape,
}

/// A snapshot that is arriving.
struct Incoming {
    transfer: u64,
    from: ReplicaId,
    vote: Vote,
    meta: SnapshotMeta,
    shape: KeyspaceShape,
    /// The partition's clock when the snapshot was taken.
    clock: UnixMs,
    speculative: Option<SpeculativeEntry>,
    next: u32,
    compresses: bool,
    /// Boot time at which the last part of it came.
    last_part_ns: u64,
    begun_ns: u64,
    keyspace: Box<SnapshotLoader>,
    charge: Charge,
    /// The boot time until which the present items may be discarded. `None` if they must stay for this transfer.
    permission_ns: Option<u64>,
    /// Held while it arrives: one incoming snapshot a node at a time.
    _permit: tokio::sync::OwnedSemaphorePermit,
}

impl Incoming {
    fn bytes(&self) -> u64 {
        self.keyspace.memory_bytes() as u64
    }

    /// Bytes a second so far, once enough has arrived to measure it.
    fn speed(&self) -> Option<u64> {
        let (bytes, took_ns) = (self.bytes(), self.last_part_ns.saturating_sub(self.begun_ns));
        (bytes >= SPEED_BYTES_MIN).then(|| (u128::from(bytes) * 1_000_000_000 / u128::from(took_ns.max(1))) as u64)
    }
}

impl Receiver {
    pub(super) fn new(me: NodeNo) -> Self {
        Self { me, incoming: None, reservation: None, offered_ns: 0, last: None, deferred_ns: None }
    }

    /// Begins a transfer; one that was going on is dropped. Returns false if this node is already receiving another
    /// snapshot, should first, or has yet to make room.
    pub(super) fn begin(
        &mut self,
        from: ReplicaId,
        reader: &mut Reader,
        partition: &Arc<Partition>,
        permits: &Arc<tokio::sync::Semaphore>,
        budget: &MemoryBudget,
        now_ns: u64,
    ) -> Result<bool, Malformed> {
        let transfer = reader.u64()?;
        let vote = reader.vote()?;
        let meta = reader.snapshot_meta()?;
        let clock = reader.u64()?;
        let shape = if reader.0.is_empty() { KeyspaceShape::FIRST } else { reader.shape()? };
        self.drop_incoming();
        let deferred_ns = self.deferred_ns.take().filter(|since_ns| now_ns < since_ns + 2 * DEFERRAL_NS_MAX);
        let Ok(permit) = Arc::clone(permits).try_acquire_owned() else { return Ok(false) };
        let deferred_ns = deferred_ns.unwrap_or(now_ns);
        let awaits_room = || budget.awaits_shrinking(partition, now_ns) || budget.awaits_closing(shape);
        if now_ns < deferred_ns + DEFERRAL_NS_MAX && awaits_room() {
            self.deferred_ns = Some(deferred_ns);
            return Ok(false);
        }
        // Leaders keep the room of a node's earlier replica free, even after a crash.
        let is_new = meta.last_membership.membership().voter_ids().all(|id| ReplicaId::unpack(id).node != self.me);
        self.offered_ns = now_ns;
        if is_new && !partition.footprint.has_items() && budget.awaits_room(partition, &mut self.reservation, now_ns) {
            return Ok(false);
        }
        let speculative = match reader.u64() {
            Ok(term) => {
                let leader_id = LeaderId { term, node_id: reader.u64()? };
                Some(SpeculativeEntry { leader_id, seed: reader.u64()? })
            }
            Err(_) => None,
        };
        let keyspace = Box::new(SnapshotLoader::into(Keyspace::of_shape(partition.seed(), shape)));
        self.incoming = Some(Incoming {
            transfer,
            from,
            vote,
            meta,
            shape,
            clock,
            speculative,
            next: 0,
            compresses: false,
            last_part_ns: now_ns,
            begun_ns: now_ns,
            keyspace,
            charge: Charge::to(&partition.footprint.incoming_bytes),
            permission_ns: Some(0),
            _permit: permit,
        });
        Ok(true)
    }

    /// Takes a part. Returns false if it does not continue the current transfer.
    pub(super) fn receive_part(
        &mut self,
        from: ReplicaId,
        reader: &mut Reader,
        budget: &MemoryBudget,
        tick: Tick,
        now_ns: u64,
    ) -> Result<bool, Malformed> {
        let transfer = reader.u64()?;
        let number = reader.u32()?;
        let part = reader.bytes()?;
        let may_discard = reader.u8()? != 0;
        let Some(incoming) = &mut self.incoming else { return Ok(false) };
        if (incoming.transfer, incoming.from) != (transfer, from) {
            return Ok(false);
        }
        if number != incoming.next {
            self.abandon();
            return Ok(false);
        }
        incoming.next += 1;
        let until_ns = if may_discard { incoming.last_part_ns + PERMISSION_NS } else { 0 };
        (incoming.permission_ns, incoming.last_part_ns) = (incoming.permission_ns.and(Some(until_ns)), now_ns);
        let loaded = incoming.keyspace.load(&part, tick);
        if loaded.is_err() {
            self.abandon();
        } else {
            incoming.compresses |= budget.must_compress_load(incoming.bytes());
            if incoming.compresses {
                incoming.keyspace.compress(&budget.compressor, part.len(), tick);
            }
            incoming.charge.set(incoming.keyspace.memory_bytes());
        }
        loaded.map(|()| true).map_err(|_| Malformed)
    }

    /// The arriving snapshot, if the present items may be discarded for it.
    pub(super) fn replacement(&self, now_ns: u64) -> Option<Replacement> {
        let incoming = self.incoming.as_ref().filter(|incoming| Some(now_ns) < incoming.permission_ns)?;
        Some(Replacement {
            from: incoming.from,
            index: incoming.meta.last_log_id?.index,
            bytes: incoming.bytes() as usize,
            shape: incoming.shape,
        })
    }

    /// Keeps the present items until the current transfer ends.
    pub(super) fn forbid_discarding(&mut self) {
        self.incoming.iter_mut().for_each(|incoming| incoming.permission_ns = None);
    }

    /// Ends a transfer and returns the snapshot if it is complete.
    pub(super) fn end(&mut self, from: ReplicaId, reader: &mut Reader) -> Result<Option<Arrived>, Malformed> {
        let transfer = reader.u64()?;
        let parts = reader.u32()?;
        let whole = self
            .incoming
            .take_if(|incoming| (incoming.transfer, incoming.from, incoming.next) == (transfer, from, parts));
        let Some(incoming) = whole else { return Ok(None) };
        self.last = incoming.speed().map(|speed| (speed, incoming.last_part_ns)).or(self.last);
        let keyspace = Box::new(incoming.keyspace.finish().map_err(|_| Malformed)?);
        let snapshot = SnapshotData::Staged(keyspace, incoming.clock, incoming.speculative);
        Ok(Some((incoming.vote, Snapshot { meta: incoming.meta, snapshot })))
    }

    /// The reservation of the snapshot that has just [arrived](Self::end).
    pub(super) fn take_reservation(&mut self) -> Option<Reservation> {
        self.reservation.take()
    }

    /// Drops a transfer whose sender has given up or is gone. Otherwise this node could receive no other snapshot.
    pub(super) fn expire(&mut self, now_ns: u64) {
        let (since_ns, idle_max_ns) = match self.last_part_ns() {
            Some(at_ns) => (at_ns, INCOMING_IDLE_MAX_NS),
            None => (self.offered_ns, DEFERRAL_NS_MAX),
        };
        if now_ns.saturating_sub(since_ns) > idle_max_ns {
            self.abandon();
        }
    }

    /// The memory used by the incoming snapshot, if any, and its speed or that of a recent one (0 if unknown).
    pub(super) fn arrivals(&self, now_ns: u64) -> (Option<u64>, u64) {
        let last = self.last.filter(|(_, ended_ns)| now_ns.saturating_sub(*ended_ns) < SPEED_AGE_MAX_NS);
        let speed = self.incoming.as_ref().and_then(Incoming::speed).or(last.map(|(speed, _)| speed));
        (self.incoming.as_ref().map(Incoming::bytes), speed.unwrap_or(0))
    }

    /// Boot time at which the last part of the current transfer came.
    pub(super) fn last_part_ns(&self) -> Option<u64> {
        self.incoming.as_ref().map(|incoming| incoming.last_part_ns)
    }

    /// Drops the current transfer, and its reservation.
    pub(super) fn abandon(&mut self) {
        self.drop_incoming();
        self.reservation = None;
    }

    fn drop_incoming(&mut self) {
        // Dropping a large keyspace takes long.
        self.incoming.take().into_iter().for_each(|incoming| reclaim::later(incoming.keyspace));
    }
}
