//! The lock queue: sub-batches that wait at a leader for the locks of distributed transactions.
//!
//! The queue is not replicated and only provides fairness: whether a sub-batch may run is decided again when it is
//! applied. A sub-batch that takes locks also waits for all earlier ones on the same keys, and these keep their places
//! until they have run, so none starves.

use super::{Partition, PartitionState, Role};
use bytes::Bytes;
use larder_engine::exec::encoded_batch::BatchReader;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::internal::transaction;
use larder_engine::internal::transaction::claims::{self, Access, Claim};
use larder_keyspace::Scope;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::{LockMode, TransactionId};
use larder_keyspace::{HashSeed, Keyspace, WatchToken};
use larder_protocol::{Slot, slot_of};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// A sub-batch gives up if none before it was served for this long. Others that give up are no progress: its
/// transaction would keep its locks elsewhere while a whole queue times out.
const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// It also gives up after this time, before its origin node takes its outcome for unknown.
const WAIT_NS_MAX: u64 = 7_000_000_000;

/// What sub-batches may touch.
#[derive(Default)]
struct Footprint {
    is_all: bool,
    /// The hashes of keys, and their slots.
    keys: BTreeSet<u64>,
    slots_of_keys: BTreeSet<Slot>,
    /// The slots in which any key may be touched.
    slots: BTreeSet<Slot>,
}

impl Footprint {
    fn of(batch: &[u8], seed: HashSeed) -> Self {
        let (mut all, mut reader) = (Self::default(), BatchReader::new(batch));
        while let Ok(Some(command)) = reader.next_command() {
            all.is_all |= claims::any(command.spec, command.args, &mut |claim| all.add(claim, seed));
        }
        all
    }

    /// Returns whether the claim is for all keys.
    fn add(&mut self, claim: Claim<'_>, seed: HashSeed) -> bool {
        match claim {
            Claim::Key(key) => {
                self.keys.insert(seed.hash(key));
                self.slots_of_keys.insert(slot_of(key));
            }
            Claim::Slot(slot) => _ = self.slots.insert(slot),
            Claim::All => return true,
        }
        false
    }

    fn extend(&mut self, other: &Self) {
        self.is_all |= other.is_all;
        self.keys.extend(&other.keys);
        self.slots_of_keys.extend(&other.slots_of_keys);
        self.slots.extend(&other.slots);
    }

    fn is_empty(&self) -> bool {
        !self.is_all && self.keys.is_empty() && self.slots.is_empty()
    }

    fn overlaps(&self, other: &Self) -> bool {
        let reaches = |one: &Self, other: &Self| {
            one.is_all && !other.is_empty()
                || !one.slots.is_disjoint(&other.slots)
                || !one.slots.is_disjoint(&other.slots_of_keys)
        };
        !self.keys.is_disjoint(&other.keys) || reaches(self, other) || reaches(other, self)
    }
}

struct Waiter {
    id: u64,
    batch: Bytes,
    watch: Option<WatchToken>,
    access: Access,
    /// What later sub-batches that take locks must leave to it.
    footprint: Footprint,
    /// The locks that there were when it began to wait, if it waits only for those.
    earlier_locks: Vec<TransactionId>,
    /// Whether a waiter before it has been served since it last checked.
    has_advanced: bool,
    /// `None` while it has its turn.
    wake: Option<oneshot::Sender<()>>,
}

impl Waiter {
    /// Whether the proposer refuses it during a quarantine, as if it had met a lock.
    fn awaits_quarantine(&self) -> bool {
        self.watch.is_some() || super::merge::map_epoch_in(&self.batch).is_some()
    }

    fn takes_first_lock(&self, keyspace: &Keyspace) -> bool {
        matches!(self.access, Access::Acquires(id) if keyspace.transactions().lock_of(id).is_none())
    }

    fn is_free(&self, keyspace: &Keyspace, ahead: &Footprint) -> bool {
        match self.access {
            Access::Lists => self.earlier_locks.iter().all(|id| keyspace.transactions().lock_of(*id).is_none()),
            Access::Acquires(_) if ahead.overlaps(&self.footprint) => false,
            Access::Acquires(_) | Access::Other => !is_locked(keyspace, &self.batch, self.watch.as_ref()),
        }
    }
}

fn is_locked(keyspace: &Keyspace, batch: &[u8], watch: Option<&WatchToken>) -> bool {
    claims::conflicts(keyspace.transactions(), batch)
        || watch.is_some_and(|token| keyspace.is_watched_key_locked(token))
}

#[derive(Default)]
pub(crate) struct LockQueue {
    /// In order of arrival.
    waiters: Vec<Waiter>,
    next_id: u64,
    /// [`Transactions::releases`](larder_keyspace::transactions::Transactions::releases) when turns were last given;
    /// `None` if the queue has changed since.
    checked_at: Option<u64>,
    /// See [`PartitionState::refuse_new_locks`].
    is_closed: bool,
}

/// When a sub-batch is checked against locks.
#[derive(Debug, Clone, Copy)]
pub struct LockCheck {
    /// Whether it runs at once, without a log entry.
    pub is_local: bool,
    /// Whether it may wait. If not, it is proposed in spite of a lock, whose release may be ahead of it in the log.
    pub waits: bool,
    /// Whether the queue has given it its turn.
    pub has_turn: bool,
}

impl PartitionState {
    /// Whether a command, which was routed by `map`, may touch what is locked or has migrated.
    #[inline]
    pub fn is_unavailable_for(
        &self,
        map: &KeyMap,
        spec: &larder_engine::CommandSpec,
        args: larder_protocol::Args<'_>,
    ) -> bool {
        let locks = self.keyspace.transactions();
        let is_locked = || {
            claims::command_conflicts(locks, spec, args, None)
                || map.is_single && claims::may_reach_locks(locks, spec, args)
        };
        locks.has_locks() && is_locked()
            || self.keyspace.ownership().is_some_and(|own| {
                !self.agrees_with(map) && claims::command_is_misrouted(own, spec, args, Confinement::Final)
            })
    }

    /// Whether the partition has the keys in `scope`, as a replay at its present level would judge it.
    #[inline]
    pub fn serves(&self, scope: Scope) -> bool {
        if scope == Scope::All { self.keyspace.holds_all_at(self.level) } else { self.keyspace.serves(scope) }
    }

    /// Whether the partition certainly has all keys and hash tags that `map` puts here.
    #[inline]
    pub fn agrees_with(&self, map: &KeyMap) -> bool {
        self.keyspace.ownership().is_none_or(|own| own.map.version == map.version && map.is_settled())
    }

    /// Whether a sub-batch must not run or be proposed now, because of locks or of those who wait for them.
    #[inline]
    pub fn is_blocked_by_locks(&self, batch: &[u8], watch: Option<&WatchToken>, check: LockCheck) -> bool {
        (self.keyspace.transactions().has_locks() || !self.lock_queue.waiters.is_empty() || self.lock_queue.is_closed)
            && self.check_locks(batch, watch, check)
    }

    /// Lets the locks drain before a shutdown. From now on, a transaction that has no lock here meets a conflict, and
    /// waits for the next leader.
    pub fn refuse_new_locks(&mut self) {
        self.lock_queue.is_closed = true;
    }

    #[inline(never)]
    fn check_locks(&self, batch: &[u8], watch: Option<&WatchToken>, check: LockCheck) -> bool {
        let (locks, waiters) = (self.keyspace.transactions(), &self.lock_queue.waiters);
        match Access::of(batch) {
            Access::Lists => return locks.has_locks() && locks.holder(LockMode::Barrier).is_none() && !check.has_turn,
            Access::Acquires(id) if !check.has_turn && self.lock_queue.is_closed && locks.lock_of(id).is_none() => {
                return true;
            }
            // The waiters may be waiting for the lock that a transaction extends.
            Access::Acquires(id) if !check.has_turn && !waiters.is_empty() && locks.lock_of(id).is_none() => {
                let footprint = Footprint::of(batch, self.keyspace.seed());
                if waiters.iter().any(|waiter| waiter.footprint.overlaps(&footprint)) {
                    return true;
                }
            }
            Access::Acquires(_) | Access::Other => {}
        }
        (check.is_local || check.waits) && is_locked(&self.keyspace, batch, watch)
    }

    /// Whether a sub-batch only applies transactions for which no client waits, so that it needs no entry of its own.
    #[inline]
    pub fn may_apply_lazily(&self, batch: &[u8]) -> bool {
        let locks = self.keyspace.transactions();
        locks.has_locks()
            && !locks.is_exclusive()
            && locks.range_holder().is_none()
            && !self.emits_events()
            && self.lock_queue.waiters.is_empty()
            && self.waiters.is_empty()
            && transaction::only_applies(batch)
    }

    /// Wakes the sub-batches that may run. Called before the partition's lock is released.
    #[inline]
    pub(super) fn give_turns(&mut self) {
        if !self.lock_queue.waiters.is_empty() {
            self.wake_lock_waiters();
        }
    }

    #[inline(never)]
    fn wake_lock_waiters(&mut self) {
        let is_quarantined = self.panic_mark().is_some();
        // The end of a quarantine releases no lock, so the waiters are checked every time until then.
        let releases = (!is_quarantined).then(|| self.keyspace.transactions().releases());
        let queue = &mut self.lock_queue;
        let leads = matches!(self.role, Role::Solo | Role::Leader);
        if std::mem::replace(&mut queue.checked_at, releases) == releases && leads && !is_quarantined {
            return;
        }
        let mut ahead = Footprint::default();
        for waiter in &mut queue.waiters {
            let is_held = is_quarantined && waiter.awaits_quarantine()
                || queue.is_closed && waiter.takes_first_lock(&self.keyspace);
            if waiter.wake.is_some() && (!leads || !is_held && waiter.is_free(&self.keyspace, &ahead)) {
                waiter.wake.take().into_iter().for_each(|wake| _ = wake.send(()));
            }
            ahead.extend(&waiter.footprint);
        }
    }
}

/// A sub-batch's place in the lock queue, until it is dropped.
pub struct LockTicket {
    partition: Arc<Partition>,
    id: u64,
    until_ns: u64,
}

pub async fn join(partition: &Arc<Partition>, batch: &Bytes, watch: Option<&WatchToken>) -> LockTicket {
    let access = Access::of(batch);
    let footprint = if access == Access::Lists { Footprint::default() } else { Footprint::of(batch, partition.seed()) };
    let (batch, watch, mut state) = (batch.clone(), watch.cloned(), partition.locked().await);
    let (until_ns, queue) = ((state.waiters.env.boot_ns)() + WAIT_NS_MAX, &mut state.lock_queue);
    queue.next_id += 1;
    let id = queue.next_id;
    queue.waiters.push(Waiter {
        id,
        batch,
        watch,
        access,
        footprint,
        earlier_locks: Vec::new(),
        has_advanced: false,
        wake: None,
    });
    drop(state);
    partition.hurry();
    LockTicket { partition: Arc::clone(partition), id, until_ns }
}

impl LockTicket {
    /// Waits until the sub-batch may be tried again. Returns false if it has waited too long.
    pub async fn turn(&self) -> bool {
        let (wake, mut woken) = oneshot::channel();
        let env = {
            let mut guard = self.partition.locked().await;
            let state = &mut *guard;
            let Some(place) = self.place(state) else { return false };
            let waiter = &mut state.lock_queue.waiters[place];
            if waiter.access == Access::Lists {
                waiter.earlier_locks = state.keyspace.transactions().lock_ids().collect();
            }
            (waiter.wake, state.lock_queue.checked_at) = (Some(wake), None);
            *state.waiters.env
        };
        while (env.boot_ns)() < self.until_ns {
            if env.timeout(STALL_TIMEOUT, &mut woken).await.is_some() {
                return true;
            }
            let mut state = self.partition.locked().await;
            if !self.place(&state).is_some_and(|at| std::mem::take(&mut state.lock_queue.waiters[at].has_advanced)) {
                break;
            }
        }
        false
    }

    fn place(&self, state: &PartitionState) -> Option<usize> {
        state.lock_queue.waiters.binary_search_by_key(&self.id, |waiter| waiter.id).ok()
    }
}

impl Drop for LockTicket {
    fn drop(&mut self) {
        let id = self.id;
        self.partition.run_or_defer(move |state| {
            let waiters = &mut state.lock_queue.waiters;
            if let Ok(at) = waiters.binary_search_by_key(&id, |waiter| waiter.id)
                && waiters.remove(at).wake.is_none()
            {
                waiters[at..].iter_mut().for_each(|waiter| waiter.has_advanced = true);
            }
            state.lock_queue.checked_at = None;
        });
    }
}
