//! Makes room for a replica that moves to this node, before its snapshot is sent.
//!
//! A full node would otherwise hold the snapshot beyond its limit, and all writes would wait for the evictions once it
//! is installed. A reservation lowers the limit as [`Ceiling`](super::ceiling::Ceiling) does, so no write waits. It
//! ends when nothing more can be evicted: it must not cause a refusal.

use super::budget::MemoryBudget;
use super::footprint::Charge;
use crate::partition::Partition;
use std::sync::Arc;

/// A snapshot waits no longer for evictions that make no progress.
const STALL_NS: u64 = 2_000_000_000;

/// Memory that is kept free for a replica until that has items, or this is dropped.
pub(crate) struct Reservation {
    partition: Arc<Partition>,
    /// The least that was left to evict so far, and the boot time at which that was seen.
    surplus: usize,
    progress_ns: u64,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.partition.footprint.set_reservation(None);
    }
}

/// The bytes to reserve for a replica of `arriving` bytes. If it does not fit into `capacity` beside `data`, both
/// shrink in proportion: its partition has as many old keys as the others.
fn share_of(arriving: usize, data: usize, capacity: usize) -> usize {
    let total = (data + arriving).max(capacity).max(1);
    (arriving as u128 * capacity as u128 / total as u128) as usize
}

impl MemoryBudget {
    /// Whether the snapshot of a replica that is new on this node has to wait for room. `reservation` keeps the state
    /// of that wait between calls, and has to live until the snapshot is installed.
    pub(crate) fn awaits_room(
        &self,
        partition: &Arc<Partition>,
        reservation: &mut Option<Reservation>,
        now_ns: u64,
    ) -> bool {
        let reservation = match reservation {
            Some(reservation) => reservation,
            None => {
                let (account, arriving) = (self.account(), self.reported_bytes(partition.id(), now_ns));
                if account.limit == 0 || !account.evicts || arriving <= account.reserve() {
                    return false;
                }
                // One at a time, since each changes what the next one needs.
                if self.reserved_bytes() > 0 {
                    return true;
                }
                let capacity = (account.limit + account.data).saturating_sub(account.charged() + account.reserve());
                self.tolerate_usage();
                let mut charge = Charge::to(&self.reserved);
                charge.set(share_of(arriving, account.data, capacity));
                partition.footprint.set_reservation(Some(charge));
                self.request_eviction();
                reservation.insert(Reservation {
                    partition: Arc::clone(partition),
                    surplus: usize::MAX,
                    progress_ns: now_ns,
                })
            }
        };
        let surplus = self.surplus_bytes();
        if surplus < reservation.surplus {
            reservation.surplus = surplus;
            reservation.progress_ns = now_ns;
        }
        surplus > 0 && now_ns < reservation.progress_ns + STALL_NS
    }

    /// Gives the reserved memory back to the writers. Returns whether there was any.
    pub(in crate::partition) fn cancel_reservation(&self) -> bool {
        self.reserved_bytes() > 0 && self.partitions.iter().any(|it| it.footprint.set_reservation(None).is_some())
    }
}
