//! Fast path for MSET over several partitions that this node may write locally: stores all pairs directly.
//!
//! The general path makes a command for each partition and merges their replies; for ten keys that costs more than
//! storing them. Here all locks are held at once, so that MSET on a single node is as atomic as in Redis. The locks are
//! taken in the order of their partitions, and no other task waits for one of them while holding another, so there is
//! no deadlock.

use super::ClientExecutor;
use super::gates::Candidate;
use crate::dispatch::run::answers_locally;
use larder_base::ids::PartitionId;
use larder_engine::exec::invocation::Caller;
use larder_engine::exec::run::RunOutcome;
use larder_keyspace::Scope;
use larder_protocol::ReplyBuffer;
use larder_replication::partition::{Partition, PartitionGuard};
use smallvec::SmallVec;
use std::sync::Arc;

/// Maximum pairs on this path, so that locks are held for microseconds only.
const PAIRS_MAX: usize = 64;

/// The partition of a pair, the hash of its key, and the key's position among the arguments.
type Pair = (PartitionId, u64, usize);

impl ClientExecutor {
    /// Runs MSET, or does nothing and returns false.
    pub(super) fn mset_locally(&mut self, candidate: &Candidate<'_>, out: &mut ReplyBuffer) -> bool {
        let args = candidate.args;
        if args.len().is_multiple_of(2) || args.len() > 1 + 2 * PAIRS_MAX {
            return false;
        }
        let begun = self.dispatcher.stats.timing.begin(false);
        let (seed, options) = (self.rng.next_u64(), self.options());
        let dispatcher = Arc::clone(&self.dispatcher);
        let partitions = dispatcher.routes.partitions();
        let Some(hash_seed) = partitions.first().map(|partition| partition.seed()) else { return false };
        let mut pairs: SmallVec<[Pair; 16]> = (1..args.len())
            .step_by(2)
            .map(|at| {
                let id = self.cached.map.partition_of(&args[at]);
                (id, hash_seed.hash(&args[at]), at)
            })
            .collect();
        // By partition, then by position: if a key is given twice, its last value wins.
        pairs.sort_unstable_by_key(|(id, _, at)| (*id, *at));
        let mut guards: SmallVec<[PartitionGuard<'_>; 16]> = SmallVec::new();
        for run in pairs.chunk_by(|one, other| one.0 == other.0) {
            let partition: &Partition = &partitions[run[0].0.index()];
            let Some(guard) = partition.enter() else { return false };
            let is_local = answers_locally(&guard, partition, (Scope::OwnOnly, true), self.cached.now);
            if !is_local || !guard.may_store_directly() || !guard.agrees_with(&self.cached.map) {
                return false;
            }
            run.iter().for_each(|(_, hash, _)| guard.keyspace.prefetch_bucket(0, *hash));
            guards.push(guard);
        }
        let runs = || pairs.chunk_by(|one, other| one.0 == other.0);
        for (run, guard) in runs().zip(&guards) {
            run.iter().for_each(|(_, hash, _)| guard.keyspace.prefetch_item(0, *hash));
        }
        for (run, guard) in runs().zip(&mut guards) {
            self.written.mark(run[0].0);
            let invocation = self.invocation(Caller::Connection { may_restart_offloaded: false }, options, seed);
            guard.store_strings(run.iter().map(|(_, hash, at)| (*hash, &args[*at], &args[at + 1])), invocation);
        }
        drop(guards);
        self.cached.now.pass(args.len());
        self.meter.add(RunOutcome { changes: pairs.len() as u64, ..RunOutcome::default() });
        out.ok();
        self.log_command(begun, candidate.entry, args, 0);
        true
    }
}
