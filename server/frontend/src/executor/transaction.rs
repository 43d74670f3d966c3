//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.
//!
//! All data commands of a transaction work on one slot, or on one partition if that holds all keys. They are applied
//! together: under one lock hold if this node may answer locally, else as one sub-batch. Commands on the connection
//! (PING and the like) run here, each in its place. Commands on the whole database are part of the sub-batch where one
//! partition holds all keys; otherwise they run before or after it, never in the middle. PUBLISH and SPUBLISH are part
//! of it, too (`pubsub::transactional`). SUBSCRIBE (`pubsub::reservation`) and the commands that load what the
//! sub-batch calls ([`loading`]) take effect before it.

mod loading;
mod pubsub;
mod queue;

pub(super) use queue::Transaction;

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use super::replica_reads::redirection;
use bytes::BytesMut;
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_dispatch::batch::{Delivery, EncodedBatch, RoutedBatch};
use larder_dispatch::coordinator::Request;
use larder_dispatch::local_check::check_local;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::is_busy;
use larder_dispatch::watched_keys::{Watch, WatchLocation};
use larder_engine::client::client_memory::{ClientMemoryKind, LONG_BYTES};
use larder_engine::client::monitors;
use larder_engine::client::session::PortKind;
use larder_engine::exec::budget::ReplyBudget;
use larder_engine::exec::cost::{self, OFFLOAD_COST};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::invocation::{Caller, DataCommand, ReplyLimit};
use larder_engine::exec::number;
use larder_engine::spec::Prepares;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{Control, Handler};
use larder_keyspace::reclaim;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::Replies;
use queue::{Queued, QueuedWork};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl ClientExecutor {
    /// Queues a command after MULTI, or refuses it.
    pub(super) fn queue(&mut self, candidate: &Candidate<'_>, out: &mut ReplyBuffer) {
        let refusal = self.admit_to_queue(candidate).err();
        let Some(transaction) = &mut self.transaction else { return };
        match refusal {
            Some(rejection) => {
                self.meter.reject(candidate.entry);
                self.refuse(&rejection, candidate.args, out);
            }
            None => {
                let spans_all = candidate.spans || self.cached.map.is_single && self.session.port == PortKind::Client;
                if spans_all && candidate.keys != Keys::None && transaction.has_left_out() {
                    transaction.add_left_out_to_sub_batch();
                }
                transaction.push(candidate);
                self.session.client.memory.set(ClientMemoryKind::Queued, transaction.commands.memory_bytes() as u64);
                self.session.client.multi.store(transaction.entries.len() as u64 + 1, Ordering::Relaxed);
                out.simple("QUEUED");
            }
        }
    }

    /// Drops the transaction and the watches.
    pub(super) fn end_transaction(&mut self) {
        if self.transaction.take().is_some() {
            self.session.client.memory.set(ClientMemoryKind::Queued, 0);
            self.session.client.multi.store(0, Ordering::Relaxed);
        }
        drop(self.take_watch());
    }

    pub(super) fn begin_transaction(&mut self) {
        let users_version = self.session.users_version;
        self.transaction = Some(Box::new(Transaction { users_version, ..Transaction::default() }));
        self.session.client.multi.store(1, Ordering::Relaxed);
    }

    /// Runs the commands of [`Handler::Control`].
    pub(super) async fn control(
        &mut self,
        control: Control,
        candidate: &Candidate<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        match control {
            Control::Multi if self.transaction.is_some() => return Err(Rejection::NestedMulti),
            Control::Multi => self.begin_transaction(),
            Control::Discard if self.transaction.is_none() => return Err(Rejection::DiscardWithoutMulti),
            Control::Discard => self.end_transaction(),
            Control::Unwatch => drop(self.take_watch()),
            Control::Watch if self.transaction.is_some() => return Err(Rejection::WatchInMulti),
            Control::Watch => self.watch_keys(candidate).await?,
            Control::Exec => return self.exec(out).await,
            Control::Wait | Control::WaitAof => {
                return match self.count_replicas(control, candidate.args, true) {
                    Ok(wait) => self.park(wait, 0, out),
                    Err(error) => {
                        error.write(out);
                        Ok(())
                    }
                };
            }
            Control::Migrate => return self.migrate(candidate, out).await,
            Control::Cache => return self.run_in_steps(candidate, out).await,
            Control::Snapshot => {
                self.dispatcher.snapshots.snapshot(&self.session, candidate.args, out).await;
                return Ok(());
            }
            Control::Affinity => {
                self.dispatcher.placement.affinity(&self.session, candidate.args, out).await;
                return Ok(());
            }
            Control::Keys => {
                self.dispatcher.placement.place_keys(&candidate.args[2], out).await;
                return Ok(());
            }
        }
        out.ok();
        Ok(())
    }

    /// Marks a transaction as distributed for the reasons that its single commands do not show.
    fn decide_on_distribution(&mut self, transaction: &mut Transaction) {
        let may_span = transaction.has_left_out() || self.watches.len() > 1;
        if may_span && self.gate_state().may_distribute() {
            transaction.add_left_out_to_sub_batch();
            transaction.spans = true;
        }
        if transaction.spans {
            transaction.commands().for_each(|(entry, args)| self.mark_written(entry, args));
        }
    }

    async fn exec(&mut self, out: &mut ReplyBuffer) -> Result<(), Rejection> {
        let Some(mut transaction) = self.transaction.take() else { return Err(Rejection::ExecWithoutMulti) };
        self.decide_on_distribution(&mut transaction);
        // After READONLY a transaction without writes runs at a replica, which cannot append to the log.
        if transaction.uses_pubsub && (transaction.writes || !self.session.readonly) {
            transaction.add_messages_to_sub_batch(self.session.port);
        }
        // From now on the values that the commands store are counted, not the queue.
        let queued = transaction.commands.memory_bytes();
        let passing = (queued >= LONG_BYTES).then(|| self.dispatcher.node.clients().account_running_command(queued));
        self.session.client.memory.set(ClientMemoryKind::Queued, 0);
        self.session.client.multi.store(0, Ordering::Relaxed);
        if self.session.tracked.is_some() {
            for (queued, args) in transaction.iter() {
                if queued.entry.spec.prepares == Prepares::Caching {
                    self.session.caching = args.get(2).map(|choice| choice.eq_ignore_ascii_case(b"yes"));
                }
                self.remember(queued.entry, args);
            }
        }
        if let (true, Some(exec)) = (transaction.needs_several, self.last) {
            self.note_several_slots(exec, transaction.commands());
        }
        let watched = self.take_watch();
        let watch = &watched.watches[..];
        if let (true, Some(place)) = (transaction.writes, transaction.place) {
            self.written.mark(place.partition);
        }
        let result = if transaction.aborted {
            Err(Rejection::ExecAbort)
        } else if let Err(denied) = self.check_queued(&transaction) {
            Err(Rejection::ExecRefused(Box::new(denied)))
        } else if transaction.uses_pubsub && transaction.place.is_some() {
            Box::pin(self.exec_with_pubsub(&transaction, watch, out)).await
        } else {
            self.exec_queued(&transaction, watch, out).await
        };
        drop(watched);
        if transaction.flushes && result.is_ok() {
            self.persist_flush().await;
        }
        self.session.caching = None;
        if passing.is_some() {
            reclaim::later_with_guard(transaction, passing);
        }
        result
    }

    async fn exec_queued(
        &mut self,
        transaction: &Transaction,
        watch: &[Watch],
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let mark = out.len();
        // MONITOR is shown the commands one by one, as their replies are written below.
        let is_plain = transaction.is_all_data() && !self.logging.monitored;
        if is_plain && self.exec_now(transaction, watch, out) {
            self.drop_silenced_reply(mark, out);
            return Ok(());
        }
        let mut replies = None;
        if !watch.is_empty() || !transaction.entries.iter().any(Queued::comes_first) {
            if !is_plain {
                self.load_scripts_ahead(transaction, 0).await;
            }
            match self.exec_sub_batch(transaction, watch).await? {
                Some(done) => replies = Some(done),
                None => {
                    out.null_array();
                    self.drop_silenced_reply(mark, out);
                    return Ok(());
                }
            }
        }
        if is_plain
            && let Some(replies) =
                replies.take_if(|all| all.len() == transaction.entries.len() && all.bytes.len() > cost::REPLY_BYTES_MAX)
        {
            for (at, (Queued { entry, .. }, _)) in transaction.iter().enumerate() {
                self.meter.begin(entry);
                self.meter.answered(entry.index, replies.get(at));
            }
            out.array_header(transaction.entries.len());
            let bytes = replies.bytes;
            self.dispatcher.router.write_off_core(bytes.len(), out, move |out| out.raw_owned(bytes)).await;
            self.drop_silenced_reply(mark, out);
            return Ok(());
        }
        self.answer_in_order(transaction, replies, out).await
    }

    /// Writes the reply to EXEC command by command, running those that are not in the sub-batch in their places. Unless
    /// its `replies` are given, the sub-batch runs in the place of its first command.
    async fn answer_in_order(
        &mut self,
        transaction: &Transaction,
        mut replies: Option<Replies>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let mark = out.len();
        // As in Redis, a CLIENT REPLY in the transaction affects the replies behind it.
        out.array_header(transaction.entries.len());
        self.drop_silenced_reply(mark, out);
        let mut next = 0;
        let mut wrote_everywhere = false;
        let mut ran_ahead = VecDeque::new();
        for (at, (Queued { entry, shared }, args)) in transaction.iter().enumerate() {
            let mark = out.len();
            if !shared {
                wrote_everywhere |= entry.is_everywhere() && entry.is_write();
                match ran_ahead.pop_front_if(|(position, _)| *position == at) {
                    Some((_, reply)) => out.raw_owned(reply),
                    None => self.exec_other(entry, args, out).await,
                }
                self.show(entry, args);
                self.drop_silenced_reply(mark, out);
                continue;
            }
            if replies.is_none() {
                self.load_scripts_ahead(transaction, at).await;
                ran_ahead = self.run_function_commands_ahead(transaction, at).await;
                // Without watched keys the sub-batch cannot be nil.
                let done = self.exec_sub_batch(transaction, &[]).await;
                replies = Some(match done {
                    Ok(done) => done.unwrap_or_default(),
                    Err(_) if wrote_everywhere => return Err(Rejection::Uncertain),
                    Err(rejection) => return Err(rejection),
                });
            }
            let reply = replies.as_ref().filter(|replies| next < replies.len()).ok_or(Rejection::Malformed)?;
            self.meter.begin(entry);
            self.meter.answered(entry.index, reply.get(next));
            if self.logging.monitored {
                self.show(entry, args);
                self.show_all(reply.calls_of(next).cloned());
            }
            out.raw(reply.get(next));
            self.drop_silenced_reply(mark, out);
            next += 1;
        }
        Ok(())
    }

    /// Runs the whole transaction under one lock hold and writes its reply to the output. Returns false, with nothing
    /// done, if this node may not answer locally or it would take long.
    pub(super) fn exec_now(&mut self, transaction: &Transaction, watch: &[Watch], out: &mut ReplyBuffer) -> bool {
        let Some(place) = transaction.place.filter(|_| !transaction.spans && watch.len() <= 1) else { return false };
        let partition = Arc::clone(self.dispatcher.partition(place.partition));
        let Some(mut guard) = partition.enter() else { return false };
        let work = QueuedWork { transaction, options: self.options(), map: &self.cached.map };
        if !matches!(check_local(&mut guard, &partition, &work, self.cached.now.boot_ns), Ok(..=OFFLOAD_COST)) {
            return false;
        }
        match watch.first().map(|watch| &watch.location) {
            None => {}
            Some(WatchLocation::Local(watched)) if !watched.is_dirty(&guard, self.cached.now.wall()) => {}
            Some(WatchLocation::Remote(..)) => return false,
            Some(WatchLocation::Local(_) | WatchLocation::Lost) => {
                out.null_array();
                return true;
            }
        }
        let start = out.len();
        out.array_header(transaction.entries.len());
        let mut budget = ReplyBudget::new(guard.reply_bytes_max());
        for (queued, args) in transaction.iter() {
            let (entry, spec, seed) = (queued.entry, queued.spec(self.session.port), self.rng.next_u64());
            self.meter.begin(entry);
            let Some(handler) = spec.handler.data() else { continue };
            let mark = out.len();
            let limit = match transaction.writes {
                true => ReplyLimit::Fail(budget.bytes_for(spec, handler.1)),
                false => ReplyLimit::Abandon(cost::REPLY_BYTES_MAX.saturating_sub(mark - start)),
            };
            let command = DataCommand { spec, handler, args, key_hash: None };
            let invocation = self.invocation(Caller::Connection { may_restart_offloaded: false }, self.options(), seed);
            let execution = guard.execute(command, invocation, limit, Some(&self.dispatcher.stats.timing), out);
            budget.spend(out.len() - mark);
            if entry.spec.runs_scripts {
                // No client ran MONITOR when the batch began.
                drop(monitors::take_calls());
            }
            if execution.is_abandoned {
                out.truncate(start);
                return false;
            }
            self.log_timed_command(execution.slow_us, entry, args, out.len() - mark);
            self.meter.add(execution.outcome);
            if execution.outcome.failed {
                self.meter.answered(entry.index, &out.as_slice()[mark..]);
            }
        }
        true
    }

    /// Runs the commands on the slot as one sub-batch. Returns `None` if a watched key has changed.
    async fn exec_sub_batch(
        &mut self,
        transaction: &Transaction,
        watch: &[Watch],
    ) -> Result<Option<Replies>, Rejection> {
        let Some(place) = transaction.place.or(watch.first().map(|watch| watch.place)) else {
            return Ok(Some(Replies::default()));
        };
        self.meter.stop();
        let batch = self.encode(transaction);
        let partition = Arc::clone(self.dispatcher.partition(place.partition));
        let delivered = match watch {
            _ if transaction.spans => {
                let needs_several_slots = transaction.needs_several;
                self.dispatcher
                    .coordinator
                    .transact(Request { watches: watch, needs_several_slots, ..Request::new(&batch) })
                    .await
            }
            [watch] => {
                let routed = RoutedBatch { partition, batch, port: self.session.port, whole: true };
                self.dispatcher.coordinator.exec_watched(&routed, watch, self.cached.now).await
            }
            // The mode has changed since the keys were watched.
            [_, ..] => Delivery::Dirty,
            [] => {
                let port = self.port_for(&partition, batch.writes);
                let routed = RoutedBatch { partition, batch, port, whole: true };
                // Earlier commands of the transaction may have written, or had their keys tracked.
                self.read_clocks();
                self.dispatcher.router.sync_followers(std::slice::from_ref(&routed), self.cached.now).await;
                match () {
                    () if planted(Bug::ExecInParts) => self.dispatcher.router.deliver_one_by_one(&routed, false).await,
                    () if planted(Bug::ReadsGoAhead) => self.dispatcher.router.deliver_reads_first(&routed).await,
                    () => self.dispatcher.coordinator.deliver(&routed, self.cached.now).await,
                }
            }
        };
        match delivered {
            // Clients check the reply to EXEC for errors, not its elements.
            Delivery::Applied(replies) if is_busy(&replies) => Err(Rejection::ExecRefused(Box::new(Rejection::Busy))),
            Delivery::Applied(replies) => {
                self.log_queued_commands(transaction, &replies);
                if self.session.readonly && self.session.port == PortKind::Cluster && !transaction.writes {
                    let shared = transaction.iter().filter(|(queued, _)| queued.shared).zip(0..replies.len());
                    let moved = shared.filter_map(|((queued, _), at)| {
                        redirection(&self.dispatcher, queued.entry.index, place.slot, replies.get(at))
                    });
                    moved.take(1).try_for_each(Err)?;
                }
                Ok(Some(replies))
            }
            Delivery::Dirty => Ok(None),
            Delivery::Failed(failure) if failure.discards_transaction() => {
                Err(Rejection::ExecRefused(Box::new(self.dispatcher.router.rejection(failure, place.slot))))
            }
            Delivery::Failed(failure) => Err(self.dispatcher.router.rejection(failure, place.slot)),
        }
    }

    /// [`ClientExecutor::log_command`] for the commands of a transaction's sub-batch.
    fn log_queued_commands(&self, transaction: &Transaction, replies: &Replies) {
        if replies.slow.is_none() && replies.bytes.len() < self.logging.large_from[1] {
            return;
        }
        let slow = replies.slow.as_ref().map_or(&[][..], |slow| slow);
        let shared = transaction.iter().filter(|(queued, _)| queued.shared);
        for (number, (queued, args)) in shared.enumerate() {
            if let Some((_, us)) = slow.iter().find(|(at, _)| *at as usize == number) {
                self.note_late(queued.entry, args, *us);
            }
            self.log_command(None, queued.entry, args, replies.get(number).len());
        }
    }

    fn encode(&self, transaction: &Transaction) -> EncodedBatch {
        let mut bytes = BytesMut::new();
        let mut count = 0;
        let mut options = self.options();
        for (queued, args) in transaction.iter() {
            if queued.shared {
                encoded_batch::encode_continued(&mut bytes, queued.spec(self.session.port), options, args);
                count += 1;
            } else {
                options.database = selected_after(queued.entry, args, options);
            }
        }
        EncodedBatch {
            bytes: bytes.freeze(),
            count,
            writes: transaction.writes,
            denyoom: transaction.denyoom,
            scripts: transaction.iter().any(|(queued, _)| queued.entry.spec.runs_scripts),
            needs_estimate: transaction.iter().any(|(queued, args)| queued.entry.needs_estimate(args)),
            ..EncodedBatch::empty(self.client_id)
        }
    }

    /// Runs a queued command that does not work on the slot.
    async fn exec_other(&mut self, entry: &'static CommandEntry, args: Args<'_>, out: &mut ReplyBuffer) {
        out.set_version(self.session.version);
        self.meter.begin(entry);
        let mark = out.len();
        let result = match entry.spec.handler {
            Handler::Connection(handler) => {
                self.session.in_exec = true;
                let begun = self.dispatcher.stats.timing.begin(!entry.has(Flags::FAST));
                let flow = self.call_connection(entry.spec, handler, args, out);
                self.log_command(begun, entry, args, out.len() - mark);
                self.session.in_exec = false;
                self.finish(flow, out).await;
                Ok(())
            }
            _ if entry.is_everywhere() => {
                // The sub-batch may be still to come.
                let map = Arc::clone(&self.cached.map);
                let result = self.everywhere(entry, args, out).await;
                self.cached.map = map;
                result
            }
            Handler::Control(control @ (Control::Wait | Control::WaitAof)) => {
                match self.count_replicas(control, args, false) {
                    Ok(count) => {
                        let counted = count.await;
                        self.end_wait(counted, 0, out)
                    }
                    Err(error) => {
                        error.write(out);
                        Ok(())
                    }
                }
            }
            // UNWATCH: EXEC has dropped all watches already.
            _ => {
                out.ok();
                Ok(())
            }
        };
        if let Err(rejection) = result {
            out.truncate(mark);
            rejection.write(args, out);
        }
        self.meter.answered(entry.index, &out.as_slice()[mark..]);
    }
}

/// The database that is selected after a command of a transaction. A SELECT that will succeed changes it for the
/// commands behind it, although their sub-batch is applied before SELECT itself runs.
pub(super) fn selected_after(entry: &CommandEntry, args: Args<'_>, options: CommandOptions) -> DatabaseNo {
    let chosen =
        (entry.spec.prepares == Prepares::Database).then(|| number::database(&args[1], options.databases).ok());
    chosen.flatten().unwrap_or(options.database)
}
