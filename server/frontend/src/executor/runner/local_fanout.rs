//! MGET and MSET over several partitions that this node may serve locally.
//!
//! The general path makes a command for each partition and merges their replies; for ten keys that costs more than the
//! lookups. Here all locks are held at once, so that the commands are as atomic as in Redis.

use super::Runner;
use crate::executor::gates::Candidate;
use crate::executor::recorder::{Completion, Took};
use larder_base::ids::{NodeNo, PartitionId};
use larder_dispatch::Dispatcher;
use larder_dispatch::local_check::{WholePartition, check_local};
use larder_engine::error::CommandError;
use larder_engine::exec::context::Context;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_keyspace::transactions::TransactionId;
use larder_keyspace::{PrefetchStep, Scope, key_history};
use larder_protocol::{Args, ReplyBuffer};
use larder_replication::partition::{PartitionGuard, Role};
use smallvec::SmallVec;
use std::sync::atomic::{AtomicU64, Ordering};

/// Maximum keys on this path, so that locks are held for microseconds only.
const KEYS_MAX: usize = 128;

/// Makes a concurrent KEYS or DBSIZE see the next writes to these partitions together, as those of a transaction.
pub(super) fn begin_key_group(guards: &mut [PartitionGuard<'_>]) {
    static GROUPS: AtomicU64 = AtomicU64::new(0);
    if guards.iter().any(|guard| key_history::is_open(&guard.keyspace)) {
        // No coordinator has this incarnation.
        let id = TransactionId { node: NodeNo(0), incarnation: 0, number: GROUPS.fetch_add(1, Ordering::Relaxed) };
        guards.iter_mut().for_each(|guard| key_history::begin_group(&mut guard.keyspace, Some(id)));
    }
}

pub(super) fn end_key_group(guards: &mut [PartitionGuard<'_>]) {
    guards.iter_mut().for_each(|guard| key_history::begin_group(&mut guard.keyspace, None));
}

/// A key of the command.
#[derive(Clone, Copy)]
pub(super) struct Key {
    hash: u64,
    partition: PartitionId,
    /// The position of its partition's guard.
    guard: usize,
}

pub(super) type Keys = SmallVec<Key, 16>;
pub(super) type Guards<'a> = SmallVec<PartitionGuard<'a>, 12>;

/// One element of MGET's reply. A key of another type reads as null.
#[inline(always)]
fn read_element(context: &mut Context<'_>, args: Args<'_>, reply: &mut ReplyBuffer) -> Result<(), CommandError> {
    reply.bulk_or_null(context.read_string(&args[1]).unwrap_or_default());
    Ok(())
}

/// Locks partitions in ascending order, as everywhere, so there is no deadlock. `None` if one is busy.
///
/// Returns the boot time for [`check_local`]: all leases must hold at one instant at which all partitions are locked.
#[inline]
pub(super) fn lock_partitions<'a>(
    dispatcher: &'a Dispatcher,
    ascending: impl Iterator<Item = PartitionId>,
    guards: &mut Guards<'a>,
    arrived_ns: u64,
) -> Option<u64> {
    for id in ascending {
        guards.push(dispatcher.partition(id).enter()?);
    }
    let has_leases = guards.iter().any(|guard| guard.role != Role::Solo);
    Some(if has_leases { (dispatcher.env.boot_ns)() } else { arrived_ns })
}

/// [`lock_partitions`] for those of all keys. It also prefetches their items.
#[inline]
fn lock_keys<'a>(
    dispatcher: &'a Dispatcher,
    keys: &mut [Key],
    guards: &mut Guards<'a>,
    arrived_ns: u64,
) -> Option<u64> {
    let mut order = [0; KEYS_MAX];
    let order = &mut order[..keys.len()];
    for (at, (packed, key)) in order.iter_mut().zip(&*keys).enumerate() {
        *packed = u32::from(key.partition.0) << 16 | at as u32;
    }
    order.sort_unstable();
    let partitions = order.chunk_by(|one, next| one >> 16 == next >> 16).enumerate().map(|(guard, run)| {
        run.iter().for_each(|packed| keys[usize::from(*packed as u16)].guard = guard);
        PartitionId((run[0] >> 16) as u16)
    });
    let now_ns = lock_partitions(dispatcher, partitions, guards, arrived_ns)?;
    let guards = &guards[..];
    PrefetchStep::up_to_items(
        #[inline(always)]
        |step, queue| {
            for key in &*keys {
                guards[key.guard].keyspace.prefetch(step, (0, key.hash), queue);
            }
        },
    );
    Some(now_ns)
}

impl Runner {
    /// Runs MGET or MSET, or does nothing and returns false.
    #[inline(never)]
    pub fn fan_out_locally(&mut self, candidate: &Candidate<'_>, out: &mut ReplyBuffer) -> bool {
        let (entry, args, mark) = (candidate.entry, candidate.args, out.len());
        let (writes, step) = if entry.is_write() { (true, 2) } else { (false, 1) };
        if !(args.len() - 1).is_multiple_of(step) || args.len() > 1 + KEYS_MAX {
            return false;
        }
        let (begun, seed) = (self.recorder.start_timer(false), self.rng.next_u64());
        let (mut keys, hash_seed) = (Keys::new(), self.dispatcher.partition(PartitionId(0)).seed());
        for key in args.from(1).iter().step_by(step) {
            let partition = self.dispatcher.partition(self.cached.map.partition_of(key));
            if !partition.is_likely_local(writes, self.cached.now.boot_ns) {
                return false;
            }
            keys.push(Key { hash: hash_seed.hash(key), partition: partition.id(), guard: 0 });
        }
        let mut guards = Guards::new();
        let Some(now_ns) = lock_keys(&self.dispatcher, &mut keys, &mut guards, self.cached.now.boot_ns) else {
            return false;
        };
        self.cached.now.boot_ns = now_ns;
        let run = if writes { Self::store_all } else { Self::read_all };
        let outcome = run(self, candidate, &keys, &mut guards, seed, out);
        drop(guards);
        let Some(outcome) = outcome else {
            out.truncate(mark);
            return false;
        };
        keys.iter().filter(|_| writes).for_each(|key| self.written.mark(key.partition));
        self.cached.now.pass(args.len());
        let took = Took::here(self.recorder.elapsed_us(begun, entry));
        self.complete(Completion { outcome, ..Completion::new(entry, args, &out.as_slice()[mark..], took) });
        true
    }

    fn read_all(
        &self,
        Candidate { entry, args, .. }: &Candidate<'_>,
        keys: &[Key],
        guards: &mut [PartitionGuard<'_>],
        seed: u64,
        out: &mut ReplyBuffer,
    ) -> Option<RunOutcome> {
        let (options, start) = (self.options(), out.len());
        // Handlers ignore the name, so the argument before a key can stand in for it.
        let command = |at: usize| DataCommand {
            spec: entry.spec,
            handler: (read_element, false),
            args: args.between(at, at + 2),
            key_hash: Some(keys[at].hash),
        };
        for (at, key) in keys.iter().enumerate() {
            let (guard, partition) = (&mut guards[key.guard], self.dispatcher.partition(key.partition));
            let work = self.local_work(command(at), CommandOptions { scope: Scope::OwnOnly, ..options });
            check_local(guard, partition, &work, self.cached.now.boot_ns).ok()?;
        }
        let mut all = RunOutcome::default();
        out.array_header(keys.len());
        for (at, key) in keys.iter().enumerate() {
            let mut invocation = self.invocation(Caller::Connection, options, seed);
            invocation.tick += at as u64;
            let limit = ReplyLimit::Abandon(self.cached.read_bytes_max.saturating_sub(out.len() - start));
            let execution = guards[key.guard].execute(command(at), invocation, limit, None, out);
            if execution.is_abandoned {
                return None;
            }
            all += execution.outcome;
        }
        Some(all)
    }

    fn store_all(
        &self,
        Candidate { args, .. }: &Candidate<'_>,
        keys: &[Key],
        guards: &mut [PartitionGuard<'_>],
        seed: u64,
        out: &mut ReplyBuffer,
    ) -> Option<RunOutcome> {
        let work = WholePartition { scope: Scope::OwnOnly, writes: true };
        for key in keys {
            let (guard, partition) = (&mut guards[key.guard], self.dispatcher.partition(key.partition));
            check_local(guard, partition, &work, self.cached.now.boot_ns).ok()?;
            if !guard.may_store_directly() || !guard.agrees_with(&self.cached.map) {
                return None;
            }
        }
        let options = self.options();
        begin_key_group(guards);
        for (key, at) in keys.iter().zip((1..).step_by(2)) {
            let invocation = self.invocation(Caller::Connection, options, seed);
            guards[key.guard].store_string(key.hash, &args[at], &args[at + 1], invocation);
        }
        end_key_group(guards);
        out.ok();
        Some(RunOutcome { changes: keys.len() as u64, ..RunOutcome::default() })
    }
}
