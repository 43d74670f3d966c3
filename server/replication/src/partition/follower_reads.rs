//! Decides whether a follower may serve a read from its own replica (decision 0042). If not, the leader serves it.
//!
//! While a follower holds a read lease, no entry is committed that it has not received. So its replica is current,
//! except for the keys of entries that it has not applied yet. Without a lease, the leader's read index can confirm
//! that the replica was current when a read arrived.

use super::entry::{Entry, LeaderId, Payload};
use super::{LockedState, Partition, PartitionState, Role};
use larder_base::clock::{Tick, UnixMs, ms_of};
use larder_base::planted::{Bug, planted};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{BatchReader, CommandOptions};
use larder_engine::internal::PROBE_ID;
use larder_engine::internal::transaction::claims::{self, Claim};
use larder_engine::internal::transaction::reads::AGE;
use larder_engine::spec::table::FIRST_INTERNAL_ID;
use larder_keyspace::{HashSeed, Horizon};
use larder_protocol::Args;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

/// Keys that share a bucket with an unapplied write are read at the leader, too.
const BUCKETS: usize = 8192;
/// A follower renews its lease for this long after a read. Without reads, it costs no messages and delays no writes.
const DEMAND_NS: u64 = 3_000_000_000;
/// For this long after a follower in this node's zone has failed to answer, reads go to the leader.
const AVOIDANCE_NS: u64 = 10_000_000_000;

/// A leader's answer to a follower, in the follower's clocks.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Grant {
    /// The end of the read lease in boot time; 0 if there is none.
    pub until_ns: u64,
    /// The entry that has to be applied before the lease is usable.
    pub since_index: u64,
    pub horizon: Horizon,
    /// The leader's time when it answered, and how far that is ahead of this node's.
    pub leader_tick: Tick,
    pub offset: i64,
}

/// What a follower knows about the freshness of its replica.
#[derive(Default)]
pub struct ReadLease {
    /// The latest leader that this replica has heard from. All other fields refer to it.
    leader: Option<LeaderId>,
    grant: Grant,
    /// The replica has every write that was visible anywhere before this boot time.
    confirmed_ns: u64,
    /// The index of the last entry received, and of the last one that may change any key.
    received: u64,
    all_changed: u64,
    /// By the hash of a key, the index of the last entry that may change it. Empty while there are no reads.
    changed: Vec<u64>,
}

impl ReadLease {
    /// Gives up the lease of an earlier leader. Returns whether `leader` is the latest.
    pub(crate) fn observe_leader(&mut self, leader: LeaderId) -> bool {
        if self.leader < Some(leader) {
            *self = Self { leader: Some(leader), ..Self::default() };
        }
        self.leader == Some(leader)
    }

    /// Notes the keys that entries change. It must be called before they are acknowledged.
    pub(crate) fn receive(&mut self, leader: LeaderId, entries: &[Entry], seed: HashSeed) {
        if !self.observe_leader(leader) {
            return;
        }
        for entry in entries {
            let index = entry.log_id.index;
            self.received = self.received.max(index);
            let (Payload::Normal(mutations), false) = (&entry.payload, self.changed.is_empty()) else { continue };
            self.grant.horizon.expiry = self.grant.horizon.expiry.max(mutations.clock());
            if mutations.is_verdict() {
                self.all_changed = self.all_changed.max(index);
            }
            for batch in &mutations.batches {
                let mut reader = BatchReader::new(batch);
                while let Ok(Some(command)) = reader.next_command() {
                    claims::each_changed(command.spec, command.args, |claim| {
                        let last = match claim {
                            Claim::Key(key) => &mut self.changed[seed.hash(key) as usize % BUCKETS],
                            Claim::Slot(_) | Claim::All => &mut self.all_changed,
                        };
                        *last = index.max(*last);
                    });
                }
            }
        }
    }

    /// Takes a leader's answer, unless a later leader is known. An answer without a lease leaves the present one.
    pub(crate) fn accept(&mut self, leader: LeaderId, mut grant: Grant) -> bool {
        if !self.observe_leader(leader) {
            return false;
        }
        if grant.until_ns == 0 {
            (grant.until_ns, grant.since_index) = (self.grant.until_ns, self.grant.since_index);
        } else if self.changed.is_empty() {
            (self.changed, self.all_changed) = (vec![0; BUCKETS], self.received);
        }
        grant.horizon.expiry = grant.horizon.expiry.max(self.grant.horizon.expiry);
        self.grant = grant;
        true
    }

    /// Notes that the read index is applied which was requested at boot time `asked_ns`.
    pub(crate) fn confirm(&mut self, asked_ns: u64) {
        self.confirmed_ns = self.confirmed_ns.max(asked_ns);
    }

    /// Stops serving reads, and tracking keys.
    pub(crate) fn give_up(&mut self) {
        *self = Self { leader: self.leader, received: self.received, ..Self::default() };
    }

    /// Converts this node's time to the leader's, so that TTLs and access times agree on all nodes.
    #[inline]
    pub(super) fn leader_time(&self, own: Tick) -> (UnixMs, Tick) {
        let tick = own.saturating_add_signed(self.grant.offset).max(self.grant.leader_tick);
        (ms_of(tick).min(self.grant.horizon.expiry), tick)
    }

    #[inline]
    fn holds(&self, applied: u64, now_ns: u64) -> bool {
        now_ns < self.grant.until_ns && (applied >= self.grant.since_index || planted(Bug::ReadLeaseBeforeCatchUp))
    }
}

/// The part of a partition's follower reads that is used without its lock.
#[derive(Default)]
pub struct ReadHints {
    /// Boot time until which a lease is wanted.
    wanted_until_ns: AtomicU64,
    /// Whether the link to the leader is too slow for a lease, but works.
    pub(crate) uses_read_index: AtomicBool,
    avoids_followers_until_ns: AtomicU64,
}

impl ReadHints {
    /// Whether this follower was asked for a read lately.
    #[inline]
    pub fn is_wanted(&self, now_ns: u64) -> bool {
        now_ns < self.wanted_until_ns.load(Relaxed)
    }

    #[inline]
    fn want(&self, now_ns: u64) {
        // Most reads only load the shared cache line.
        if !self.is_wanted(now_ns + DEMAND_NS / 8 * 7) {
            self.wanted_until_ns.store(now_ns + DEMAND_NS, Relaxed);
        }
    }

    pub fn uses_read_index(&self) -> bool {
        self.uses_read_index.load(Relaxed)
    }

    /// Makes a node without a replica send its reads to the leader for a while.
    pub fn avoid_followers(&self, now_ns: u64) {
        self.avoids_followers_until_ns.store(now_ns + AVOIDANCE_NS, Relaxed);
    }

    pub fn avoids_followers(&self, now_ns: u64) -> bool {
        now_ns < self.avoids_followers_until_ns.load(Relaxed)
    }
}

/// Whether followers serve a command at all: it reads keys that it names.
#[inline]
pub fn is_follower_read(spec: &CommandSpec) -> bool {
    matches!(spec.handler.data(), Some((_, false)))
        && (spec.id < FIRST_INTERNAL_ID || spec.id == AGE.id || spec.id == PROBE_ID)
        && !claims::is_everywhere(spec)
        && !spec.reports_accesses
}

/// Whether a replica is a follower that may serve a command which has arrived by boot time `now_ns`. `key_hash`
/// is that of its only key, if known. As at a leader, the caller checks locks and migrations.
pub fn serves_as_follower(
    state: &mut impl LockedState,
    partition: &Partition,
    spec: &CommandSpec,
    args: Args<'_>,
    key_hash: Option<u64>,
    options: CommandOptions,
    now_ns: u64,
) -> bool {
    if !matches!(state.role, Role::Follower(_)) || !is_follower_read(spec) || !state.keyspace.serves(options.scope) {
        return false;
    }
    partition.read_hints.want(now_ns);
    let (lease, applied) = (&state.read_lease, state.applied.map_or(0, |id| id.index));
    let is_confirmed = now_ns < lease.confirmed_ns;
    if !(is_confirmed || lease.holds(applied, now_ns)) || state.has_uncommitted() || !partition.has_node_lease(now_ns) {
        return false;
    }
    let is_current = is_confirmed || lease.received <= applied || planted(Bug::UnappliedWritesAreIgnored);
    let horizon = Horizon { expiry: lease.grant.horizon.expiry.max(state.clock), ..lease.grant.horizon };
    if claims::is_open(spec, args) {
        return is_current && !state.may_expire_by(horizon.expiry);
    }
    if !state.select(options.database) {
        return false;
    }
    let lease = &state.read_lease;
    let is_settled = |hash: u64, key: &[u8]| {
        (is_current || lease.changed[hash as usize % BUCKETS].max(lease.all_changed) <= applied)
            && !state.keyspace.is_within(horizon, hash, key)
    };
    match key_hash {
        Some(hash) => is_settled(hash, &args[spec.keys.single().max(1)]),
        None => !claims::any(
            spec,
            args,
            &mut |claim| !matches!(claim, Claim::Key(key) if is_settled(state.keyspace.hash(key), key)),
        ),
    }
}

impl PartitionState {
    /// If this replica has a usable read lease: the index of the last entry that it knows of.
    pub fn leased_index(&self, now_ns: u64) -> Option<u64> {
        let applied = self.applied?.index;
        self.read_lease.holds(applied, now_ns).then_some(applied.max(self.read_lease.received))
    }
}

/// Notes a leader's entries before any further read runs, without waiting for offloaded work.
pub(crate) fn note_received(partition: &Partition, leader: LeaderId, entries: &[Entry]) {
    let seed = partition.seed();
    if let Some(mut state) = partition.enter() {
        return state.read_lease.receive(leader, entries, seed);
    }
    let entries = entries.to_vec();
    partition.run_or_defer(move |state| state.read_lease.receive(leader, &entries, seed));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{LogId, Mutations};
    use crate::partition::testing::{encode, partition};
    use larder_base::clock::tick_of;
    use larder_keyspace::Deadline;
    use std::sync::Arc;

    const LEADER: LeaderId = LeaderId { term: 1, node_id: 1 };

    /// A follower at entry 5 with a lease until boot time 100. Its own wall clock is an hour behind the leader's.
    fn holder() -> Arc<Partition> {
        let follower = partition(Role::Follower(None));
        let mut state = follower.lock();
        state.applied = Some(LogId { leader_id: LEADER, index: 5 });
        let (horizon, leader_tick) = (Horizon { expiry: 3_600_500, eviction: 10 }, tick_of(3_600_000));
        state
            .read_lease
            .accept(LEADER, Grant { until_ns: 100, since_index: 5, horizon, leader_tick, offset: leader_tick as i64 });
        drop(state);
        follower
    }

    fn serves(follower: &Partition, line: &str, now_ns: u64) -> bool {
        let batch = encode(&line.split(' ').collect::<Vec<_>>());
        let mut reader = BatchReader::new(&batch);
        let command = reader.next_command().unwrap().unwrap();
        serves_as_follower(&mut follower.lock(), follower, command.spec, command.args, None, command.options, now_ns)
    }

    fn receive(follower: &Partition, index: u64, words: &[&str]) {
        let mutations = Mutations {
            tick: 0,
            seed: 0,
            expects: None,
            limits: None,
            level: Default::default(),
            batches: vec![encode(words)],
        };
        note_received(
            follower,
            LEADER,
            &[Entry { log_id: LogId { leader_id: LEADER, index }, payload: Payload::Normal(Arc::new(mutations)) }],
        );
    }

    #[test]
    fn only_keys_with_unapplied_writes_go_to_the_leader() {
        let follower = holder();
        let served = || ["get a", "get b", "get c", "mget c a", "eval_ro x 1 c"].map(|line| serves(&follower, line, 1));
        receive(&follower, 6, &["rename", "a", "b"]);
        assert_eq!(served(), [false, false, true, false, false]);
        receive(&follower, 7, &["flushall"]);
        assert_eq!(served(), [false; 5]);
        follower.lock().applied = Some(LogId { leader_id: LEADER, index: 7 });
        assert_eq!(served(), [true; 5]);
    }

    #[test]
    fn a_lease_ends_with_its_time_and_with_its_leader() {
        let follower = holder();
        assert_eq!([99, 100].map(|now_ns| serves(&follower, "get a", now_ns)), [true, false]);
        note_received(&follower, LeaderId { term: 2, node_id: 3 }, &[]);
        assert!(!follower.lock().read_lease.accept(LEADER, Grant { until_ns: 200, ..Grant::default() }));
        assert!(!serves(&follower, "get a", 1));
    }

    #[test]
    fn keys_that_the_leader_may_soon_remove_are_read_there() {
        let follower = holder();
        for (key, deadline, tick) in [("cold", 9_000_000, 1), ("soon", 3_600_500, 20), ("later", 3_600_501, 20)] {
            follower.lock().keyspace.set_string(key.as_bytes(), b"v", Deadline::At(deadline), Some(tick));
        }
        assert_eq!(
            ["get cold", "get soon", "eval_ro x 0", "get later"].map(|line| serves(&follower, line, 1)),
            [false, false, false, true]
        );
        let time = |own: UnixMs| follower.lock().context(own, tick_of(own), CommandOptions::default(), 0).now;
        assert_eq!([time(7), time(99_000)], [3_600_007, 3_600_500]);
    }
}
