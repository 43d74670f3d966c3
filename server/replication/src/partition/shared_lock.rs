//! Reads that share a partition's lock, so that several cores serve them at once (decision 0053).
//!
//! Sharing costs a read more, so reads do it only while they often find the lock taken. A reader leaves the effects of
//! its lookups on the LRU order and the statistics as pending reads. The next exclusive hold of the lock applies them
//! first. A command that needs more, such as a compressed value, is abandoned, and its caller runs it under the
//! exclusive lock.

use super::contention::LockUse;
use super::execute::{may_take_long, run_timed};
use super::guarded::Partition;
use super::lock_check::LockRecord;
use super::profile::Profile;
use super::role::Role;
use super::state::PartitionState;
use larder_base::clock::UnixMs;
use larder_base::ids::DatabaseNo;
use larder_engine::Context;
use larder_engine::exec::invocation::{DataCommand, Execution, Invocation, ReplyLimit};
use larder_engine::exec::keyspace_ref::KeyspaceRef;
use larder_engine::exec::run::RunOutcome;
use larder_keyspace::{PendingRead, SharedLookups};
use larder_protocol::ReplyBuffer;
use larder_telemetry::Timing;
use parking_lot::{Mutex, RwLockReadGuard};
use std::ops::{Deref, DerefMut};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Instant;

/// A read that finds the lock taken adds this much to the contention score, and every read subtracts one. So the score
/// grows while more than one in eight do.
const COLLISION_SCORE: u32 = 8;
/// Reads share the lock from this score on.
const SHARING_SCORE: u32 = 32;
const SCORE_MAX: u32 = 128;
/// From this many pending commands on, a reader applies them if it finds the lock free. Their items are still in its
/// CPU cache.
const APPLY_IF_FREE: u32 = 32;
/// At this many, it waits for the exclusive lock.
const PENDING_MAX: u32 = 1024;

fn abandoned() -> Execution {
    Execution { outcome: RunOutcome::default(), is_abandoned: true, slow_us: None }
}

/// A partition's state, under the shared or the exclusive lock.
pub trait LockedState: Deref<Target = PartitionState> {
    /// Selects a database. Returns false if that takes the exclusive lock.
    fn select(&mut self, database: DatabaseNo) -> bool;

    /// Whether an item may have a deadline up to `time`.
    fn may_expire_by(&mut self, time: UnixMs) -> bool;

    /// The state, if the lock is exclusive.
    fn exclusive(&mut self) -> Option<&mut PartitionState>;

    /// See [`PartitionState::execute`].
    fn execute(
        &mut self,
        command: DataCommand<'_>,
        invocation: Invocation<'_>,
        limit: ReplyLimit,
        timing: Option<&Timing>,
        out: &mut ReplyBuffer,
    ) -> Execution;
}

impl<Exclusive: DerefMut<Target = PartitionState>> LockedState for Exclusive {
    #[inline(always)]
    fn select(&mut self, database: DatabaseNo) -> bool {
        self.keyspace.select(database);
        true
    }

    fn may_expire_by(&mut self, time: UnixMs) -> bool {
        self.keyspace.has_deadline_by(time)
    }

    #[inline(always)]
    fn exclusive(&mut self) -> Option<&mut PartitionState> {
        Some(self)
    }

    #[inline(always)]
    fn execute(
        &mut self,
        command: DataCommand<'_>,
        invocation: Invocation<'_>,
        limit: ReplyLimit,
        timing: Option<&Timing>,
        out: &mut ReplyBuffer,
    ) -> Execution {
        PartitionState::execute(self, command, invocation, limit, timing, out)
    }
}

/// The reads since the last exclusive hold. On a cache line of its own, since all readers write it.
#[derive(Default)]
#[repr(align(64))]
pub(super) struct PendingReads {
    reads: Mutex<Vec<PendingRead>>,
    /// The number of their commands. Readers change it only while they hold `reads`.
    commands: AtomicU32,
    /// The number of all earlier commands.
    applied: AtomicU64,
    /// See [`COLLISION_SCORE`].
    pub contention: AtomicU32,
    /// The writers whose wait has timed out once. That lets readers in again, whose long holds could starve them.
    pub overdue_writers: AtomicU32,
    /// Counts the shared holds.
    pub lock_use: LockUse,
}

impl PendingReads {
    /// How many commands have run under the shared lock, except pending ones.
    pub fn total(&self) -> u64 {
        self.applied.load(Relaxed)
    }

    /// Counts a read in the contention score, and returns whether it should share the lock.
    #[inline(always)]
    pub fn is_contended(&self, is_taken: bool) -> bool {
        let contention = &self.contention;
        let mut score = contention.load(Relaxed);
        if is_taken && score < SCORE_MAX {
            score += COLLISION_SCORE;
        }
        if score > 0 {
            contention.store(score - 1, Relaxed);
        }
        score >= SHARING_SCORE
    }

    /// Must be called first in each exclusive hold.
    #[inline]
    pub fn apply(&self, state: &mut PartitionState) {
        if self.commands.load(Relaxed) > 0 {
            self.apply_some(state);
        }
    }

    #[inline(never)]
    fn apply_some(&self, state: &mut PartitionState) {
        let (mut reads, commands) = (self.reads.lock(), self.commands.load(Relaxed));
        self.commands.store(0, Relaxed);
        state.keyspace.apply_reads(&reads, matches!(state.role, Role::Follower(_)));
        state.sampling.skip(commands);
        self.applied.store(self.applied.load(Relaxed) + u64::from(commands), Relaxed);
        reads.clear();
        reads.shrink_to(2 * PENDING_MAX as usize);
    }
}

/// The state under the shared lock. Hold it for microseconds, never across an await.
pub struct SharedGuard<'a> {
    partition: &'a Partition,
    state: RwLockReadGuard<'a, PartitionState>,
    lookups: SharedLookups,
    /// The commands that were pending when this hold began, and those that have run in it.
    earlier: u32,
    commands: u32,
    /// When it was locked, if this hold is timed.
    since: Option<Instant>,
    _held: LockRecord,
}

impl<'a> SharedGuard<'a> {
    /// See [`Partition::share`].
    #[inline(always)]
    pub(super) fn new(partition: &'a Partition, database: DatabaseNo) -> Option<Self> {
        let pending = &*partition.pending_reads;
        if pending.overdue_writers.load(Relaxed) > 0 {
            return None;
        }
        if pending.commands.load(Relaxed) >= APPLY_IF_FREE
            && let Some(mut state) = partition.state.try_write()
        {
            pending.apply(&mut state);
        }
        let (state, held) = partition.read()?;
        let earlier = pending.commands.load(Relaxed);
        let may_share = earlier < PENDING_MAX.min(state.sampling.unsampled(0))
            && state.keyspace.database() == database
            && !state.observers.events
            && state.observers.hot_keys.is_none();
        if !may_share {
            return None;
        }
        let (lookups, since) = (SharedLookups::default(), pending.lock_use.taken());
        Some(Self { partition, state, lookups, earlier, commands: 0, since, _held: held })
    }

    /// Forgets the commands of this hold, which will run again.
    pub fn discard(mut self) {
        self.commands = 0;
    }
}

impl Deref for SharedGuard<'_> {
    type Target = PartitionState;

    #[inline(always)]
    fn deref(&self) -> &PartitionState {
        &self.state
    }
}

impl LockedState for SharedGuard<'_> {
    #[inline(always)]
    fn select(&mut self, database: DatabaseNo) -> bool {
        self.keyspace.database() == database
    }

    fn may_expire_by(&mut self, _: UnixMs) -> bool {
        true
    }

    #[inline(always)]
    fn exclusive(&mut self) -> Option<&mut PartitionState> {
        None
    }

    #[inline(always)]
    fn execute(
        &mut self,
        command: DataCommand<'_>,
        Invocation { caller, client, options, now, tick, seed, .. }: Invocation<'_>,
        limit: ReplyLimit,
        timing: Option<&Timing>,
        out: &mut ReplyBuffer,
    ) -> Execution {
        let state = &*self.state;
        let (now, tick) = state.leader_time(now, tick);
        // Key statistics sample a command under the exclusive lock, and a solo partition's clock advances there.
        if self.earlier + self.commands >= state.sampling.unsampled(tick)
            || now < state.clock && state.role == Role::Solo
            || options.database != state.keyspace.database()
        {
            return abandoned();
        }
        let (mark, reads_before, may_take_long) =
            (out.len(), self.lookups.reads.len(), may_take_long(command, &caller));
        let profiled = state.profile.as_ref().and_then(|_| Profile::begin_by(seed, may_take_long));
        let context = Context {
            touch: (!options.no_touch).then_some(tick),
            databases: options.databases,
            level: state.level,
            held_ttls: state.observers.held_ttls,
            seed,
            client,
            ..Context::on(KeyspaceRef::Shared(&state.keyspace, &mut self.lookups), now.max(state.clock))
        };
        let execution = run_timed(command, context, true, may_take_long, limit, timing, out);
        if std::mem::take(&mut self.lookups.needs_exclusive) || execution.is_abandoned {
            self.lookups.reads.truncate(reads_before);
            out.truncate(mark);
            return abandoned();
        }
        if let (Some(begun), Some(profile)) = (profiled, &state.profile) {
            profile.lock().end(begun, may_take_long, command.spec, options.database.0, command.args);
        }
        self.commands += 1;
        execution
    }
}

impl Drop for SharedGuard<'_> {
    #[inline]
    fn drop(&mut self) {
        if self.commands > 0 {
            let pending = &*self.partition.pending_reads;
            let mut reads = pending.reads.lock();
            self.lookups.reads.iter().for_each(|read| reads.push(*read));
            pending.commands.store(pending.commands.load(Relaxed) + self.commands, Relaxed);
        }
        if let Some(since) = self.since {
            self.partition.pending_reads.lock_use.timed(since);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::{encode, partition};
    use larder_base::clock::ms_of;
    use larder_base::ids::ClientId;
    use larder_base::random::mix;
    use larder_engine::exec::encoded_batch::BatchReader;
    use larder_engine::exec::invocation::Caller;
    use larder_keyspace::EvictionPolicy;
    use std::sync::Barrier;

    /// Returns the reply, unless the command was abandoned.
    fn run(state: &mut impl LockedState, line: &str, step: u64) -> Option<Vec<u8>> {
        let encoded = encode(&line.split(' ').collect::<Vec<_>>());
        let mut reader = BatchReader::new(&encoded);
        let read = reader.next_command().unwrap().unwrap();
        let command =
            DataCommand { spec: read.spec, handler: read.spec.handler.data()?, args: read.args, key_hash: None };
        let (caller, tick) = (Caller::Batch { is_full: false }, 1_000_000 + step * 500);
        let invocation = Invocation {
            caller,
            client: ClientId::NONE,
            options: read.options,
            now: ms_of(tick),
            tick,
            seed: mix(step),
            may_restart_offloaded: false,
        };
        let mut out = ReplyBuffer::default();
        let execution = state.execute(command, invocation, ReplyLimit::on_core(false), None, &mut out);
        (!execution.is_abandoned).then(|| out.as_slice().to_vec())
    }

    fn victims(partition: &Partition) -> Vec<(Vec<u8>, u64)> {
        let mut victims = Vec::new();
        partition.lock().keyspace.victims(&mut |victim| {
            victims.push((victim.key.to_vec(), victim.last_access));
            true
        });
        victims
    }

    #[test]
    fn shared_reads_leave_the_same_order_and_access_log_as_exclusive_ones() {
        for role in [Role::Solo, Role::Follower(None)] {
            let [sharing, plain] = [partition(role), partition(role)];
            [&sharing, &plain].iter().for_each(|it| it.lock().keyspace.set_policy(EvictionPolicy::AllKeysLru));
            for step in 0..20_000 {
                let [key, other] = [mix(step) % 200, mix(!step) % 200];
                let (line, is_read) = match mix(step << 20) % 60 {
                    0 => (format!("set {key} {step} px 300"), false),
                    1 => (format!("set {key} {step}"), false),
                    2 => (format!("hset {key} field {step}"), false),
                    3 => (format!("del {key}"), false),
                    4..20 => (format!("mget {key} {other}"), true),
                    20..30 => (format!("hget {key} field"), true),
                    30..35 => (format!("pttl {key}"), true),
                    _ => (format!("get {key}"), true),
                };
                let shared = is_read.then(|| run(&mut sharing.share(DatabaseNo::FIRST)?, &line, step)).flatten();
                let reply = shared.or_else(|| run(&mut sharing.lock(), &line, step));
                assert_eq!(reply, run(&mut plain.lock(), &line, step), "{line}");
                if step % 997 == 0 {
                    assert_eq!(victims(&sharing), victims(&plain));
                    assert_eq!(sharing.lock().keyspace.take_accesses(), plain.lock().keyspace.take_accesses());
                }
            }
            assert!(sharing.contention().shared_reads > 15_000);
        }
    }

    /// A partition with the key `k`, whose next thousands of commands are not sampled.
    fn busy_partition() -> std::sync::Arc<Partition> {
        let partition = partition(Role::Solo);
        while partition.lock().sampling.unsampled(0) < 2 * PENDING_MAX {
            let seed = partition.contention().locks;
            partition.lock().context(0, 1_000_000, Default::default(), mix(seed));
        }
        run(&mut partition.lock(), "set k v", 0);
        partition
    }

    #[test]
    fn two_threads_read_at_once() {
        let (partition, both_inside) = (busy_partition(), Barrier::new(2));
        let read = || {
            let mut guard = partition.share(DatabaseNo::FIRST).unwrap();
            both_inside.wait();
            assert_eq!(run(&mut guard, "get k", 1).unwrap(), b"$1\r\nv\r\n");
            both_inside.wait();
        };
        std::thread::scope(|scope| drop([scope.spawn(read), scope.spawn(read)]));
        drop(partition.lock());
        assert_eq!((partition.contention().shared_reads, partition.contention().waits), (2, 0));
    }

    #[test]
    fn reads_share_the_lock_only_while_many_find_it_taken() {
        let partition = partition(Role::Solo);
        let shared_of_1000 = |taken_every: u32| {
            let shares = |read: &u32| {
                let _held = read.is_multiple_of(taken_every).then(|| partition.lock());
                partition.is_worth_sharing()
            };
            (0..1000).filter(shares).count()
        };
        assert_eq!(shared_of_1000(10), 0);
        assert!(shared_of_1000(4) > 950);
        assert!(shared_of_1000(100) < 150);
    }

    #[test]
    fn no_read_shares_the_lock_while_a_writer_is_overdue() {
        let partition = busy_partition();
        let long_read = partition.state.read();
        std::thread::scope(|scope| {
            scope.spawn(|| drop(partition.enter().unwrap()));
            while partition.pending_reads.overdue_writers.load(Relaxed) == 0 {
                std::thread::yield_now();
            }
            assert!(partition.share(DatabaseNo::FIRST).is_none());
            drop(long_read);
        });
        assert!(partition.share(DatabaseNo::FIRST).is_some());
    }

    #[test]
    fn pending_reads_are_bounded_while_the_lock_is_never_free() {
        let partition = busy_partition();
        let other_reader = partition.state.read();
        let reads = std::iter::from_fn(|| run(&mut partition.share(DatabaseNo::FIRST)?, "get k", 1)).count();
        assert_eq!(reads, PENDING_MAX as usize);
        drop(other_reader);
        assert!(partition.share(DatabaseNo::FIRST).is_some() && partition.share(DatabaseNo(1)).is_none());
    }
}
