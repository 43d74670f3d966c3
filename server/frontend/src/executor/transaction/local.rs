//! Transactions that need no round trip of their own: they run under one lock hold, or join the sub-batch of the
//! commands around them.
//!
//! ```text
//! GET a, MULTI, INCR b, INCR c, EXEC, GET b --> one sub-batch: GET | INCR INCR | GET --> one entry of the log
//! ```
//! In a pipeline, each EXEC would otherwise wait for its own replication round. The sub-batch is applied atomically, so
//! no transaction in it is torn apart. If it is refused as a whole, its segments are delivered one after the other.

use super::queue::{QueuedWork, Transaction};
use crate::executor::ClientExecutor;
use crate::executor::pending::ReplyPart;
use crate::executor::recorder::{Completion, Took};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::PartitionId;
use larder_dispatch::local_check::check_local;
use larder_dispatch::watched_keys::{Watch, WatchLocation};
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::OFFLOAD_COST;
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::long_replies::Forecast;
use larder_protocol::ReplyBuffer;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Longer transactions are sent by themselves.
const COMMANDS_MAX: usize = 64;
const BYTES_MAX: usize = 16 * 1024;

impl ClientExecutor {
    /// Runs the whole transaction under one lock hold and writes its reply to the output. Returns false, with nothing
    /// done, if this node may not answer locally or it would take long.
    pub(super) fn exec_now(&mut self, transaction: &Transaction, watch: &[Watch], out: &mut ReplyBuffer) -> bool {
        let Some(place) = transaction.place.filter(|_| !transaction.spans && watch.len() <= 1) else { return false };
        // Only a sub-batch can go on on another thread if a script turns out to be slow.
        if transaction.commands().any(|(entry, _)| entry.spec.runs_scripts) {
            return false;
        }
        let partition = Arc::clone(self.runner.dispatcher.partition(place.partition));
        let Some(mut guard) = partition.enter() else { return false };
        let work = QueuedWork { transaction, options: self.runner.options(), map: &self.runner.cached.map };
        let Ok(cost @ ..=OFFLOAD_COST) = check_local(&mut guard, &partition, &work, self.runner.cached.now.boot_ns)
        else {
            return false;
        };
        let mut budget = ReplyBudget::new(guard.reply_bytes_max());
        if transaction.writes && guard.level >= FeatureLevel::UNDONE_REQUESTS {
            // Only a sub-batch can be undone.
            let mut forecast = Forecast::default();
            guard.keyspace.select(work.options.database);
            transaction.commands().for_each(|(entry, args)| forecast.add(entry.spec, args, &guard.keyspace));
            if forecast.end_request(guard.reply_bytes_max()) {
                return false;
            }
            budget.lift();
        }
        self.spent += cost;
        match watch.first().map(|watch| &watch.location) {
            None => {}
            Some(WatchLocation::Local(watched))
                if !watched.is_dirty(&guard, work.options.scope, self.runner.cached.now.wall()) => {}
            Some(WatchLocation::Remote(..)) => return false,
            Some(WatchLocation::Local(_) | WatchLocation::Lost) => {
                out.null_array();
                return true;
            }
        }
        let start = out.len();
        out.array_header(transaction.entries.len());
        for (queued, args) in transaction.iter() {
            let (entry, spec, seed) = (queued.entry, queued.spec(self.runner.session.port), self.runner.rng.next_u64());
            self.runner.recorder.begin(entry);
            let Some(handler) = spec.handler.data() else { continue };
            let mark = out.len();
            let limit = match transaction.writes {
                true => ReplyLimit::Fail(budget.bytes_for(spec, handler.1, false)),
                false => ReplyLimit::Abandon(self.runner.cached.read_bytes_max.saturating_sub(mark - start)),
            };
            let command = DataCommand { spec, handler, args, key_hash: None };
            let invocation = self.runner.invocation(Caller::Connection, self.runner.options(), seed);
            let execution = guard.execute(command, invocation, limit, Some(&self.runner.dispatcher.stats.timing), out);
            budget.spend(out.len() - mark);
            if execution.is_abandoned {
                out.truncate(start);
                return false;
            }
            let done = Completion::new(entry, args, &out.as_slice()[mark..], Took::here(execution.slow_us));
            self.runner.recorder.complete(&self.runner.session, Completion { outcome: execution.outcome, ..done });
        }
        true
    }

    /// Whether the queued transaction can join a sub-batch with other commands.
    pub(in crate::executor) fn may_pipeline(&self, transaction: &Transaction) -> bool {
        transaction.is_plain()
            && transaction.len() <= COMMANDS_MAX
            && transaction.bytes() <= BYTES_MAX
            && self.watches.all.is_empty()
            && self.runner.session.tracked.is_none()
            && self.runner.session.reply_mode.is_on()
            && !self.runner.recorder.inspects_each()
            && self.first_denied(transaction).is_none()
    }

    /// EXEC: runs the transaction at once if this node may answer locally, or else adds it to the sub-batch. Returns
    /// false, with nothing done, if it must be sent on its own.
    pub(crate) fn exec_pipelined(&mut self, out: &mut ReplyBuffer) -> bool {
        let Some(transaction) = self.transaction.take() else { return false };
        let place = transaction.place.filter(|_| !transaction.spans && self.may_pipeline(&transaction));
        let Some(place) = place else {
            self.transaction = Some(transaction);
            return false;
        };
        if let (true, Some(exec)) = (transaction.needs_several, self.last) {
            self.runner.note_several_slots(exec, transaction.commands());
        }
        if transaction.writes {
            self.runner.written.mark(place.partition);
        }
        if self.outstanding.pending.has(place.partition) || !self.exec_now(&transaction, &[], out) {
            self.push_transaction(&transaction, Some(place.partition), out);
        }
        self.runner.session.client.memory.set(ClientMemoryKind::Queued, 0);
        self.runner.session.client.multi.store(0, Ordering::Relaxed);
        self.runner.session.caching = None;
        true
    }

    /// Adds the commands of a transaction to the pending ones.
    pub(in crate::executor) fn push_transaction(
        &mut self,
        transaction: &Transaction,
        id: Option<PartitionId>,
        out: &ReplyBuffer,
    ) {
        let (options, slot) = (self.runner.options(), transaction.place.map_or(0, |place| place.slot));
        let mut part = ReplyPart::First(transaction.len());
        for (entry, args) in transaction.commands() {
            self.runner.recorder.begin(entry);
            self.outstanding.pending.push(id, (slot, entry, args), options, out, part);
            part = ReplyPart::Next;
        }
    }
}
