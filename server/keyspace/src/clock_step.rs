//! What a keyspace does when time goes back, because a wall clock that was ahead is corrected (decision 0068).
//!
//! Deadlines stay as they are, as in Redis. [`step_back`] changes replicated state, so it is part of a log entry.
//! Access times are not replicated exactly, so each replica calls [`rewind_accesses`] by itself.

use crate::{ExpiryOutcome, Keyspace, cache};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};

/// The numbers of expired items, and of expired fields of other items, that were removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Removed {
    pub items: u64,
    pub fields: u64,
}

/// Removes all that has expired at `now` of one key.
pub fn remove_due(keyspace: &mut Keyspace, key: &[u8], now: UnixMs, removed: &mut Removed) {
    loop {
        match keyspace.remove_expired(key, now) {
            ExpiryOutcome::Fields(count @ 1..) => removed.fields += count as u64,
            ExpiryOutcome::Item => return removed.items += 1,
            ExpiryOutcome::Fields(0) | ExpiryOutcome::Nothing => return,
        }
    }
}

/// Prepares for a step of the partition's clock from `now` back to `earlier`, so that nothing returns that has expired.
/// `None`, with no visible change, if a transaction has locked an expired key.
pub fn step_back(keyspace: &mut Keyspace, now: UnixMs, earlier: UnixMs) -> Option<Removed> {
    // Replicas sweep at their own pace, and would otherwise find different keys.
    while keyspace.has_pending_invalidations() {
        keyspace.sweep(usize::MAX);
    }
    let due: Vec<(DatabaseNo, Vec<u8>)> =
        keyspace.all_mut().flat_map(|region| region.expired_keys(now, usize::MAX)).collect();
    if due.iter().any(|(_, key)| keyspace.transactions().is_locked(key, None)) {
        return None;
    }
    let (selected, mut removed) = (keyspace.database(), Removed::default());
    for (database, key) in due.iter().filter(|_| !planted(Bug::StepRevivesKeys)) {
        keyspace.select(*database);
        remove_due(keyspace, key, now, &mut removed);
    }
    cache::step_back(keyspace, now, earlier);
    keyspace.select(selected);
    Some(removed)
}

/// The latest access to any item.
pub fn latest_access(keyspace: &Keyspace) -> Tick {
    let recorded = keyspace.all().flat_map(|region| region.all_items()).map(|(_, items)| items.heap.uses.newest());
    keyspace.all().map(|region| region.tick).chain(recorded).max().unwrap_or(0)
}

/// Moves the accesses after `now` back, all by the same time, so that the latest is at `now`. Visits every item.
pub fn rewind_accesses(keyspace: &mut Keyspace, now: Tick) {
    let shift = latest_access(keyspace).saturating_sub(now);
    for region in keyspace.all_mut() {
        region.tick = region.tick.min(now);
        region.each_database(|region| region.items.recency.rewind(&mut region.items.heap, now, shift));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::{Freshness, Heartbeat, Invalidation, Lineage, Progress, Target};
    use crate::transactions::{Conditions, TransactionId};
    use crate::{Deadline, EvictionGroup, EvictionPolicy, HashSeed};
    use larder_base::clock::tick_of;
    use larder_base::ids::PartitionId;

    const NOON: UnixMs = 1_800_000_000_000;
    const AHEAD: UnixMs = NOON + 3_600_000;

    fn keyspace() -> Keyspace {
        Keyspace::new(HashSeed::default())
    }

    #[test]
    fn expired_keys_of_all_databases_stay_gone_and_the_others_keep_their_deadlines() {
        let mut keyspace = keyspace();
        for database in [3, 0].map(DatabaseNo) {
            keyspace.select(database);
            keyspace.set_string(b"due", b"v", Deadline::At(AHEAD), None);
            keyspace.set_string(b"later", b"v", Deadline::At(AHEAD + 1), None);
        }
        assert_eq!(step_back(&mut keyspace, AHEAD, NOON), Some(Removed { items: 2, fields: 0 }));
        assert_eq!((keyspace.database(), keyspace.total_len()), (DatabaseNo::FIRST, 2));
        assert_eq!(keyspace.peek(b"later", NOON).unwrap().deadline, Some(AHEAD + 1));
    }

    #[test]
    fn a_lock_on_an_expired_key_prevents_the_step() {
        let mut keyspace = keyspace();
        keyspace.set_string(b"due", b"v", Deadline::At(AHEAD), None);
        let id = TransactionId::from_bytes(&[1; 20]).unwrap();
        let conditions = Conditions { now: AHEAD - 1, limits: *keyspace.limits() };
        keyspace.transactions_mut().begin(id, PartitionId(0), conditions);
        keyspace.transactions_mut().lock_key(id, b"due");
        assert_eq!((step_back(&mut keyspace, AHEAD, NOON), keyspace.len()), (None, 1));
        keyspace.transactions_mut().unlock(id);
        assert_eq!(step_back(&mut keyspace, AHEAD, NOON), Some(Removed { items: 1, fields: 0 }));
    }

    #[test]
    fn the_result_does_not_depend_on_how_far_a_replica_has_swept() {
        let digests = [0, usize::MAX].map(|swept| {
            let mut keyspace = keyspace();
            keyspace.set_string(b"a:1", b"v", Deadline::Clear, None);
            keyspace.set_string(b"b:1", b"v", Deadline::Clear, None);
            keyspace.invalidate(&Invalidation::new(Target::Prefix(b"a:"[..].into()), true), None, AHEAD);
            keyspace.sweep(swept);
            (step_back(&mut keyspace, AHEAD, NOON), keyspace.freshness(b"a:1", NOON), keyspace.digest())
        });
        assert_eq!((digests[0], digests[0].1), (digests[1], Freshness::Stale));
    }

    #[test]
    fn leases_end_and_a_feed_confirms_nothing_beyond_the_new_time() {
        let mut keyspace = keyspace();
        let progress = Some(Progress { position: AHEAD - 70, lag_max_ms: 100 });
        assert!(keyspace.set_feed(&Heartbeat { name: b"feed", progress, ..Heartbeat::default() }));
        let mut lineage = Lineage::default();
        lineage.add_tags(keyspace.seed(), [&b"users:1"[..]].into_iter(), true);
        let annotation = keyspace.annotate(b"tagged", lineage, Some(AHEAD), 0);
        keyspace.set_annotated(b"tagged", b"v", &annotation, Deadline::Clear, None);
        let token = keyspace.grant_lease(b"leased", AHEAD, 1000, 7).unwrap();
        step_back(&mut keyspace, AHEAD, NOON).unwrap();
        assert_eq!(keyspace.leased_until(b"leased", NOON), None);
        assert!(!keyspace.redeem(b"leased", token, &[], NOON));
        assert_eq!(keyspace.feeds().map(|(_, feed)| feed.progress.position).collect::<Vec<_>>(), [NOON - 70]);
        assert!(keyspace.peek(b"tagged", NOON).is_none());
    }

    #[test]
    fn accesses_keep_their_order_and_new_ones_come_after_them() {
        let mut keyspace = keyspace();
        keyspace.set_policy(EvictionPolicy::AllKeysLru);
        for (key, at) in [("before", NOON - 9_000), ("first", AHEAD - 2_000), ("second", AHEAD)] {
            keyspace.set_string(key.as_bytes(), b"v", Deadline::Clear, Some(tick_of(at)));
        }
        rewind_accesses(&mut keyspace, tick_of(NOON));
        keyspace.set_string(b"after", b"v", Deadline::Clear, Some(tick_of(NOON + 5)));
        keyspace.check_invariants();
        let mut order = Vec::new();
        keyspace.victims_of(EvictionGroup::Under(EvictionPolicy::AllKeysLru), &mut |victim| {
            order.push(victim.last_access);
            true
        });
        assert_eq!(order, [NOON - 9_000, NOON - 2_000, NOON, NOON + 5].map(tick_of));
    }
}
