//! Fan-out of commands with keys in several partitions: each partition's fragment runs separately, then the replies are
//! merged.

use super::Runner;
use super::all_partitions::port_of;
use super::distributed::Occasion;
use super::local_fanout::{Guards, begin_key_group, end_key_group, lock_partitions};
use crate::executor::gates::Candidate;
use bytes::{Bytes, BytesMut};
use larder_dispatch::batch::{EncodedBatch, RoutedBatch};
use larder_dispatch::fragments::{Fragment, FragmentResult, fragments};
use larder_dispatch::key_positions;
use larder_dispatch::local_check::{ClientCommand, check_local};
use larder_dispatch::rejection::Rejection;
use larder_engine::exec::budget;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::exec::run::RunOutcome;
use larder_engine::spec::DataFn;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{CommandError, Fanout};
use larder_keyspace::Scope;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::PartitionGuard;
use std::sync::Arc;

/// Why a fragment cannot run at once.
enum DeferReason {
    /// It takes long, or has a long reply.
    Expensive,
    /// This node may not answer locally, or the partition is busy.
    NotLocal,
}

/// The results of fragments whose replies together are too long.
fn too_long(fragments: &[Fragment]) -> Vec<FragmentResult> {
    let mut error = ReplyBuffer::default();
    CommandError::ReplyTooLong.write(&mut error);
    vec![Ok(error.take()); fragments.len()]
}

impl Runner {
    /// Runs a command of the client port with keys in several partitions, atomically.
    pub async fn split(
        &mut self,
        candidate: &Candidate<'_>,
        run: DataFn,
        fanout: Fanout,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let (entry, args) = (candidate.entry, candidate.args);
        let is_elsewhere = |at: usize| {
            !self
                .dispatcher
                .partition(self.cached.map.partition_of(&args[at]))
                .may_answer_alone(self.cached.now.boot_ns)
        };
        // The coordinator divides a read itself.
        if !entry.is_write() && key_positions(entry.spec.keys, args).any(is_elsewhere) {
            return self.transact(entry, args, Occasion::Fragments, out).await;
        }
        let mut fragments = fragments(&self.cached.map, entry.spec, args)?;
        if entry.is_write() {
            fragments.iter().for_each(|fragment| self.written.mark(fragment.partition));
        }
        match self.run_together(entry, run, &mut fragments) {
            Ok(results) => self.dispatcher.router.merge(fanout, entry.is_write(), fragments, results, out).await,
            Err(DeferReason::Expensive) => self.transact(entry, args, Occasion::ExpensiveFragments, out).await,
            Err(DeferReason::NotLocal) => self.transact(entry, args, Occasion::Fragments, out).await,
        }
    }

    /// Runs all fragments atomically under the locks of their partitions, if this node may answer locally for all of
    /// them. The write-ahead log has an entry for each partition, so a crash could tear writes.
    fn run_together(
        &mut self,
        entry: &CommandEntry,
        run: DataFn,
        fragments: &mut [Fragment],
    ) -> Result<Vec<FragmentResult>, DeferReason> {
        let (dispatcher, now_ns) = (Arc::clone(&self.dispatcher), self.cached.now.boot_ns);
        if !fragments.iter().all(|fragment| dispatcher.partition(fragment.partition).may_answer_alone(now_ns)) {
            return Err(DeferReason::NotLocal);
        }
        fragments.sort_unstable_by_key(|fragment| fragment.partition);
        let (mut guards, partitions) = (Guards::new(), fragments.iter().map(|fragment| fragment.partition));
        let now_ns = lock_partitions(&dispatcher, partitions, &mut guards, now_ns).ok_or(DeferReason::NotLocal)?;
        for (fragment, guard) in fragments.iter().zip(&mut guards) {
            self.check_fragment(entry, run, guard, fragment, now_ns)?;
            if entry.is_write() && guard.logs_alone() {
                return Err(DeferReason::NotLocal);
            }
        }
        let (mut results, mut all, mut left) =
            (Vec::with_capacity(fragments.len()), RunOutcome::default(), self.cached.read_bytes_max);
        if entry.is_write() {
            begin_key_group(&mut guards);
        }
        for (fragment, guard) in fragments.iter().zip(&mut guards) {
            let (reply, ran) = self.run_fragment(entry, run, guard, fragment.command.get(0))?;
            left = left.checked_sub(reply.len()).ok_or(DeferReason::Expensive)?;
            all += ran;
            results.push(Ok(reply));
        }
        if entry.is_write() {
            end_key_group(&mut guards);
        }
        self.recorder.add(all);
        Ok(results)
    }

    /// Runs every fragment: inline if this node may answer locally, the others concurrently. Expensive reads run one
    /// after the other, so that they can stop once their combined replies are too long.
    pub async fn run_fragments(
        &mut self,
        entry: &CommandEntry,
        run: DataFn,
        fragments: &[Fragment],
    ) -> Vec<FragmentResult> {
        let mut results: Vec<Option<FragmentResult>> = Vec::with_capacity(fragments.len());
        let bytes_max = budget::request_bytes_max(self.dispatcher.node.settings().live());
        let bytes_of = |result: &Option<FragmentResult>| result.iter().flatten().map(Bytes::len).sum::<usize>();
        let mut bytes = 0;
        for fragment in fragments {
            let result = match self.run_now(entry, run, fragment) {
                Ok(reply) => Some(Ok(reply)),
                Err(DeferReason::Expensive) if !entry.is_write() => {
                    self.recorder.stop();
                    let delivered =
                        self.dispatcher.coordinator.deliver(&self.routed(entry, fragment), self.cached.now).await;
                    self.read_clocks();
                    Some(delivered.into())
                }
                Err(DeferReason::Expensive | DeferReason::NotLocal) => None,
            };
            // An error is the reply to the whole read. A too-long error still holds the memory of the reply that it
            // replaced.
            if let Some(Ok(error)) = &result
                && error.starts_with(b"-")
                && !entry.is_write()
            {
                return vec![Ok(error.clone()); fragments.len()];
            }
            bytes += bytes_of(&result);
            if bytes > bytes_max {
                return too_long(fragments);
            }
            results.push(result);
        }
        if results.iter().any(Option::is_none) {
            self.recorder.stop();
            let waiting: Vec<usize> = (0..fragments.len()).filter(|at| results[*at].is_none()).collect();
            let routed_batches: Vec<RoutedBatch> =
                waiting.iter().map(|at| self.routed(entry, &fragments[*at])).collect();
            let delivered = self.dispatcher.coordinator.deliver_all(&routed_batches, self.cached.now).await;
            for (at, delivered) in waiting.into_iter().zip(delivered) {
                results[at] = Some(delivered.into());
            }
            if results.iter().map(bytes_of).sum::<usize>() > bytes_max {
                return too_long(fragments);
            }
        }
        results.into_iter().flatten().collect()
    }

    /// Runs a command on one partition if this node may answer locally and the command is cheap.
    fn run_now(&mut self, entry: &CommandEntry, run: DataFn, fragment: &Fragment) -> Result<Bytes, DeferReason> {
        let partition = Arc::clone(self.dispatcher.partition(fragment.partition));
        let mut guard = partition.enter().ok_or(DeferReason::NotLocal)?;
        self.check_fragment(entry, run, &mut guard, fragment, self.cached.now.boot_ns)?;
        let (reply, ran) = self.run_fragment(entry, run, &mut guard, fragment.command.get(0))?;
        drop(guard);
        self.recorder.add(ran);
        Ok(reply)
    }

    /// Checks that a fragment can run at once in its locked partition.
    fn check_fragment(
        &self,
        entry: &CommandEntry,
        run: DataFn,
        guard: &mut PartitionGuard<'_>,
        fragment: &Fragment,
        now_ns: u64,
    ) -> Result<(), DeferReason> {
        let (args, options) = (fragment.command.get(0), self.options_for(entry));
        let command = DataCommand { spec: entry.spec, handler: (run, entry.is_write()), args, key_hash: None };
        let (map, needs_estimate) = (&self.cached.map, entry.needs_estimate(args));
        let work = ClientCommand { command, options, map, reads_at_followers: false, needs_estimate };
        match check_local(guard, self.dispatcher.partition(fragment.partition), &work, now_ns) {
            Ok(..=OFFLOAD_COST) => Ok(()),
            Ok(_) => Err(DeferReason::Expensive),
            Err(_) => Err(DeferReason::NotLocal),
        }
    }

    fn run_fragment(
        &mut self,
        entry: &CommandEntry,
        run: DataFn,
        guard: &mut PartitionGuard<'_>,
        args: Args<'_>,
    ) -> Result<(Bytes, RunOutcome), DeferReason> {
        let (seed, mut out) = (self.rng.next_u64(), ReplyBuffer::new(self.session.version));
        let command = DataCommand { spec: entry.spec, handler: (run, entry.is_write()), args, key_hash: None };
        let invocation = self.invocation(Caller::Connection, self.options_for(entry), seed);
        // The command is timed as a whole, not fragment by fragment.
        let execution = guard.execute(command, invocation, ReplyLimit::on_core(entry.is_write()), None, &mut out);
        if execution.is_abandoned { Err(DeferReason::Expensive) } else { Ok((out.take(), execution.outcome)) }
    }

    /// The options of a fragment. A command for all partitions must see only each partition's own keys.
    pub(super) fn options_for(&self, entry: &CommandEntry) -> CommandOptions {
        let options = self.options();
        let each = entry.is_everywhere() && !self.cached.map.is_single;
        CommandOptions { scope: if each { Scope::OwnOnly } else { options.scope }, ..options }
    }

    fn routed(&self, entry: &CommandEntry, fragment: &Fragment) -> RoutedBatch {
        let mut bytes = BytesMut::new();
        encoded_batch::encode(&mut bytes, entry.spec, self.options_for(entry), fragment.command.get(0));
        let writes = entry.is_write();
        let batch = EncodedBatch {
            bytes: bytes.freeze(),
            count: 1,
            writes,
            denyoom: entry.has(Flags::DENYOOM),
            needs_estimate: entry.needs_estimate(fragment.command.get(0)),
            keyed: !entry.is_everywhere(),
            ..EncodedBatch::empty(self.client_id)
        };
        RoutedBatch {
            partition: Arc::clone(self.dispatcher.partition(fragment.partition)),
            batch,
            port: port_of(entry, self.session.port),
            whole: true,
        }
    }
}
