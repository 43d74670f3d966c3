//! MULTI, EXEC, DISCARD, WATCH, UNWATCH.
//!
//! All data commands of a transaction work on one slot, or on one partition if that holds all keys. They are applied
//! together: under one lock hold if this node may answer locally, else as one sub-batch. Commands on the connection
//! (PING and the like) run here, each in its place. Commands on the whole database are part of the sub-batch where one
//! partition holds all keys; otherwise they run before or after it, never in the middle. PUBLISH and SPUBLISH are part
//! of it, too (`services::transactional`). SUBSCRIBE (`services::reservation`) and the commands that load what the
//! sub-batch calls take effect before it.

pub(super) mod local;
pub(super) mod queue;

pub(super) use queue::Transaction;

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use super::recorder::{Completion, Took};
use super::runner::redirects;
use super::runner::reply_window::release_spare;
use super::wait::count_replicas;
use bytes::{Bytes, BytesMut};
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use larder_commands::generic::flush::{is_flush, is_flushall};
use larder_commands::search::Access;
use larder_dispatch::batch::{Delivery, EncodedBatch, RoutedBatch};
use larder_dispatch::coordinator::Request;
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::is_busy;
use larder_dispatch::watched_keys::Watch;
use larder_engine::client::PortKind;
use larder_engine::client::client_memory::{ClientMemoryKind, LONG_BYTES};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::exec::{cost, number};
use larder_engine::long_replies;
use larder_engine::services::reservation::Reservation;
use larder_engine::spec::Prepares;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{Control, Handler};
use larder_keyspace::key_map::Place;
use larder_keyspace::reclaim;
use larder_protocol::{Args, Flags, ReplyBuffer};
use larder_replication::partition::Replies;
use queue::Queued;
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
                self.runner.recorder.reject(candidate.entry);
                self.refuse(&rejection, candidate.args, out);
            }
            None => {
                let spans_all =
                    candidate.spans || self.runner.cached.map.is_single && self.runner.session.port == PortKind::Client;
                if spans_all && candidate.keys != Keys::None && transaction.has_left_out() {
                    transaction.add_left_out_to_sub_batch();
                }
                transaction.push(candidate);
                self.runner
                    .session
                    .client
                    .memory
                    .set(ClientMemoryKind::Queued, transaction.commands.memory_bytes() as u64);
                self.runner.session.client.multi.store(transaction.entries.len() as u64 + 1, Ordering::Relaxed);
                out.simple("QUEUED");
            }
        }
    }

    /// Drops the transaction and the watches.
    pub(super) fn end_transaction(&mut self) {
        if self.transaction.take().is_some() {
            self.runner.session.client.memory.set(ClientMemoryKind::Queued, 0);
            self.runner.session.client.multi.store(0, Ordering::Relaxed);
        }
        drop(self.watches.take(&self.runner));
    }

    pub(super) fn begin_transaction(&mut self) {
        let users_version = self.runner.session.users_version;
        self.transaction = Some(Box::new(Transaction { users_version, ..Transaction::default() }));
        self.runner.session.client.multi.store(1, Ordering::Relaxed);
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
            Control::Unwatch => drop(self.watches.take(&self.runner)),
            Control::Watch if self.transaction.is_some() => return Err(Rejection::WatchInMulti),
            Control::Watch => self.watches.watch_keys(&mut self.runner, candidate).await?,
            Control::Exec => return self.exec(out).await,
            Control::Wait | Control::WaitAof => {
                return match count_replicas(&self.runner, control, candidate.args, true) {
                    Ok(wait) => self.park(wait, 0, out),
                    Err(error) => {
                        error.write(out);
                        Ok(())
                    }
                };
            }
            Control::Migrate => return self.runner.migrate(candidate, out).await,
            Control::Cache => return self.run_in_steps(candidate, out).await,
            Control::Search => return self.runner.search(candidate.entry, candidate.args, out).await,
            Control::Snapshot => {
                self.runner.dispatcher.snapshots.snapshot(&self.runner.session, candidate.args, out).await;
                return Ok(());
            }
            Control::Changes => {
                self.runner.dispatcher.changes.run(&self.runner.session, candidate.args, out).await;
                return Ok(());
            }
            Control::Affinity => {
                self.runner.dispatcher.placement.affinity(&self.runner.session, candidate.args, out).await;
                return Ok(());
            }
            Control::Keys => {
                self.runner.dispatcher.placement.place_keys(&candidate.args[2], out).await;
                return Ok(());
            }
        }
        out.ok();
        Ok(())
    }

    /// Marks a transaction as distributed for the reasons that its single commands do not show.
    fn decide_on_distribution(&mut self, transaction: &mut Transaction) {
        let may_span = transaction.has_left_out() || self.watches.all.len() > 1;
        if may_span && self.gate_state().may_distribute() {
            transaction.add_left_out_to_sub_batch();
            transaction.spans = true;
        }
        if transaction.spans {
            transaction.commands().for_each(|(entry, args)| self.runner.mark_written(entry, args));
        }
    }

    async fn exec(&mut self, out: &mut ReplyBuffer) -> Result<(), Rejection> {
        let Some(mut transaction) = self.transaction.take() else { return Err(Rejection::ExecWithoutMulti) };
        self.decide_on_distribution(&mut transaction);
        // After READONLY a transaction without writes runs at a replica, which cannot append to the log.
        if transaction.uses_pubsub && (transaction.writes || !self.runner.session.readonly) {
            transaction.add_messages_to_sub_batch(self.runner.session.port);
        }
        // From now on the values that the commands store are counted, not the queue.
        let queued = transaction.commands.memory_bytes();
        let passing =
            (queued >= LONG_BYTES).then(|| self.runner.dispatcher.node.clients().account_running_command(queued));
        self.runner.session.client.memory.set(ClientMemoryKind::Queued, 0);
        self.runner.session.client.multi.store(0, Ordering::Relaxed);
        if self.runner.session.tracked.is_some() {
            for (queued, args) in transaction.iter() {
                if queued.entry.spec.prepares == Prepares::Caching {
                    self.runner.session.caching = args.get(2).map(|choice| choice.eq_ignore_ascii_case(b"yes"));
                }
                self.runner.remember(queued.entry, args);
            }
        }
        if let (true, Some(exec)) = (transaction.needs_several, self.last) {
            self.runner.note_several_slots(exec, transaction.commands());
        }
        let watched = self.watches.take(&self.runner);
        let watch = &watched.watches[..];
        if let (true, Some(place)) = (transaction.writes, transaction.place) {
            self.runner.written.mark(place.partition);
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
        if transaction.flushes && result.is_ok() && transaction.entries.iter().any(|it| is_flushall(it.entry.spec)) {
            self.runner.persist_flush().await;
        }
        self.runner.session.caching = None;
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
        if transaction.searches {
            self.build_indexes_ahead(transaction).await;
        }
        // MONITOR is shown the commands one by one, as their replies are written below. A flush drops indexes there.
        let is_plain = transaction.is_all_data()
            && !self.runner.recorder.is_monitored()
            && (!transaction.flushes || self.runner.dispatcher.node.search_catalog().is_empty());
        if is_plain && self.exec_now(transaction, watch, out) {
            self.runner.drop_silenced_reply(mark, out);
            return Ok(());
        }
        release_spare(out);
        let mut replies = None;
        if !watch.is_empty() || !transaction.entries.iter().any(Queued::comes_first) {
            if !is_plain {
                self.load_scripts_ahead(transaction, 0).await;
            }
            match self.exec_sub_batch(transaction, watch).await? {
                Some(done) => replies = Some(done),
                None => {
                    out.null_array();
                    self.runner.drop_silenced_reply(mark, out);
                    return Ok(());
                }
            }
        }
        if is_plain
            && let Some(replies) =
                replies.take_if(|all| all.len() == transaction.entries.len() && all.bytes.len() > cost::REPLY_BYTES_MAX)
        {
            for (at, (entry, args)) in transaction.commands().enumerate() {
                self.complete_queued(entry, args, &replies, at);
            }
            out.array_header(transaction.entries.len());
            let bytes = replies.bytes;
            self.runner.dispatcher.router.write_off_core(bytes.len(), out, move |out| out.raw_owned(bytes)).await;
            self.runner.drop_silenced_reply(mark, out);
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
        self.runner.drop_silenced_reply(mark, out);
        let mut next = 0;
        let mut wrote_everywhere = false;
        let mut ran_ahead = VecDeque::new();
        for (at, (Queued { entry, shared }, args)) in transaction.iter().enumerate() {
            let mark = out.len();
            if !shared {
                wrote_everywhere |= entry.is_everywhere() && entry.is_write();
                let us = match ran_ahead.pop_front_if(|(position, _)| *position == at) {
                    Some((_, (reply, us))) => {
                        out.raw_owned(reply);
                        us
                    }
                    None => self.exec_other(entry, args, out).await,
                };
                self.runner.complete(Completion::new(entry, args, &out.as_slice()[mark..], Took::here(us)));
                self.runner.drop_silenced_reply(mark, out);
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
            self.complete_queued(entry, args, reply, next);
            out.raw(reply.get(next));
            if is_flush(entry.spec) {
                self.runner.drop_flushed_indexes(entry, mark, out).await;
            }
            self.runner.drop_silenced_reply(mark, out);
            next += 1;
        }
        Ok(())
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
        self.runner.recorder.stop();
        let mut batch = self.encode(transaction);
        let may_repeat =
            watch.is_empty() && transaction.is_all_data() && !transaction.uses_pubsub && !transaction.searches;
        let mut attempt = self.runner.begin_attempts(&mut batch, may_repeat).await;
        let delivered = loop {
            let delivered = self.deliver_transaction(transaction, watch, place, batch.clone()).await;
            if let Some(delivered) = self.runner.end_attempt(&mut attempt, &mut batch, delivered).await {
                break delivered;
            }
        };
        match delivered {
            // Clients check the reply to EXEC for errors, not its elements.
            Delivery::Applied(replies) if is_busy(&replies) => Err(Rejection::ExecRefused(Box::new(Rejection::Busy))),
            Delivery::Applied(replies) if !replies.is_empty() && long_replies::is_undone_for_length(replies.get(0)) => {
                Err(Rejection::ExecRefused(Box::new(Rejection::ReplyTooLong)))
            }
            Delivery::Applied(replies) => {
                if let Some(reader) = redirects::replica_reader(&self.runner).filter(|_| !transaction.writes) {
                    let shared = transaction.iter().filter(|(queued, _)| queued.shared).zip(0..replies.len());
                    let moved = shared.filter_map(|((queued, _), at)| {
                        reader.redirection(queued.entry.index, place.slot, replies.get(at))
                    });
                    moved.take(1).try_for_each(Err)?;
                }
                Ok(Some(replies))
            }
            Delivery::Dirty => Ok(None),
            Delivery::Failed(failure) if failure.discards_transaction() => {
                Err(Rejection::ExecRefused(Box::new(self.runner.dispatcher.router.rejection(failure, place.slot))))
            }
            Delivery::Failed(failure) => Err(self.runner.dispatcher.router.rejection(failure, place.slot)),
        }
    }

    async fn deliver_transaction(
        &mut self,
        transaction: &Transaction,
        watch: &[Watch],
        place: Place,
        batch: EncodedBatch,
    ) -> Delivery {
        let partition = Arc::clone(self.runner.dispatcher.partition(place.partition));
        match watch {
            _ if transaction.spans => {
                let (needs_several_slots, expense) = (transaction.needs_several, Some(&self.runner.expense));
                self.runner
                    .dispatcher
                    .coordinator
                    .transact(Request { watches: watch, needs_several_slots, expense, ..Request::new(&batch) })
                    .await
            }
            [watch] => {
                let routed = RoutedBatch { partition, batch, port: self.runner.session.port, whole: true };
                self.runner.dispatcher.coordinator.exec_watched(&routed, watch, self.runner.cached.now).await
            }
            // The mode has changed since the keys were watched.
            [_, ..] => Delivery::Dirty,
            [] => {
                let port = self.runner.port_for(partition.id(), batch.writes);
                let routed = RoutedBatch { partition, batch, port, whole: true };
                // Earlier commands of the transaction may have written, or had their keys tracked.
                self.runner.read_clocks();
                self.runner
                    .dispatcher
                    .router
                    .sync_followers(std::slice::from_ref(&routed), self.runner.cached.now)
                    .await;
                match () {
                    () if planted(Bug::ExecInParts) => {
                        self.runner.dispatcher.router.deliver_one_by_one(&routed, false).await
                    }
                    () if planted(Bug::ReadsGoAhead) => {
                        self.runner.dispatcher.router.deliver_reads_first(&routed).await
                    }
                    () => self.runner.dispatcher.coordinator.deliver(&routed, self.runner.cached.now).await,
                }
            }
        }
    }

    /// Records the command at `index` of a transaction's sub-batch.
    fn complete_queued(&mut self, entry: &CommandEntry, args: Args<'_>, replies: &Replies, index: usize) {
        let calls: Vec<Bytes> = replies.calls_of(index).cloned().collect();
        let done = Completion::new(entry, args, replies.get(index), Took::in_sub_batch(replies, index));
        self.runner.recorder.begin(entry);
        self.runner.complete(Completion { calls: &calls, ..done });
    }

    fn encode(&self, transaction: &Transaction) -> EncodedBatch {
        let mut bytes = BytesMut::new();
        let mut count = 0;
        let mut options = self.runner.options();
        for (queued, args) in transaction.iter() {
            if queued.shared {
                encoded_batch::encode_continued(&mut bytes, queued.spec(self.runner.session.port), options, args);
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
            returns_data: transaction.iter().any(|(queued, _)| long_replies::returns_data(queued.entry.spec)),
            needs_estimate: transaction.iter().any(|(queued, args)| queued.entry.needs_estimate(args)),
            ..EncodedBatch::empty(self.runner.client_id)
        }
    }

    /// Runs a queued command that does not work on the slot. Returns its microseconds, if they are worth recording.
    async fn exec_other(&mut self, entry: &'static CommandEntry, args: Args<'_>, out: &mut ReplyBuffer) -> Option<u64> {
        out.set_version(self.runner.session.version);
        self.runner.recorder.begin(entry);
        let (mark, mut us) = (out.len(), None);
        let result = match entry.spec.handler {
            Handler::Connection(_) => {
                self.runner.session.in_exec = true;
                let begun = self.runner.recorder.start_timer(!entry.has(Flags::FAST));
                let flow = self.call_connection(entry.spec, args, out);
                us = self.runner.recorder.elapsed_us(begun, entry);
                self.runner.session.in_exec = false;
                self.finish(flow, out).await;
                Ok(())
            }
            _ if entry.is_everywhere() => {
                // The sub-batch may be still to come.
                let map = Arc::clone(&self.runner.cached.map);
                let result = self.runner.everywhere(entry, args, out).await;
                if is_flush(entry.spec) && result.is_ok() {
                    self.runner.drop_flushed_indexes(entry, mark, out).await;
                }
                self.runner.cached.map = map;
                result
            }
            Handler::Control(control @ (Control::Wait | Control::WaitAof)) => {
                match count_replicas(&self.runner, control, args, false) {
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
        us
    }

    /// The sub-batch runs in the place of its first command, or before everything if keys are watched. So what it calls
    /// has to be loaded ahead. This caches the scripts that are loaded between position `from` and the last EVALSHA.
    /// Each SCRIPT LOAD runs again in its place, for its reply.
    pub(super) async fn load_scripts_ahead(&mut self, transaction: &Transaction, from: usize) {
        let last_call = transaction.entries.iter().rposition(|queued| queued.entry.name.starts_with("evalsha"));
        for (entry, args) in transaction.commands().take(last_call.unwrap_or(0)).skip(from) {
            if entry.name == "script|load" {
                let mut unused = ReplyBuffer::default();
                let flow = self.call_connection(entry.spec, args, &mut unused);
                self.finish(flow, &mut unused).await;
                self.runner.read_clocks();
            }
        }
    }

    /// A transaction holds its partitions, and can neither yield nor evict while it builds a search index.
    async fn build_indexes_ahead(&mut self, transaction: &Transaction) {
        let (dispatcher, mut options) = (&self.runner.dispatcher, self.runner.options());
        for (entry, args) in transaction.commands() {
            options.database = selected_after(entry, args, options);
            if queue::is_search(entry) {
                let access = Access::of(&*dispatcher.node, &self.runner.session, entry.name, args);
                dispatcher.searches.build_ahead(entry.spec, Access { database: options.database, ..access }).await;
            }
        }
        self.runner.read_clocks();
    }

    /// Runs the FUNCTION commands between position `from` and the first FCALL, and returns their positions, replies and
    /// times.
    /// Not for a transaction that watches keys: a library must not change if that is aborted.
    pub(super) async fn run_function_commands_ahead(
        &mut self,
        transaction: &Transaction,
        from: usize,
    ) -> VecDeque<(usize, (Bytes, Option<u64>))> {
        let first_call = transaction.entries.iter().position(|queued| queued.entry.name.starts_with("fcall"));
        let mut replies = VecDeque::new();
        for (at, (entry, args)) in transaction.commands().enumerate().take(first_call.unwrap_or(0)).skip(from) {
            if entry.name.starts_with("function|") {
                let mut reply = ReplyBuffer::default();
                let us = self.exec_other(entry, args, &mut reply).await;
                replies.push_back((at, (reply.take(), us)));
                self.runner.read_clocks();
            }
        }
        replies
    }

    /// [`ClientExecutor::exec_queued`] for a transaction that works on keys and may publish or subscribe.
    pub(super) async fn exec_with_pubsub(
        &mut self,
        transaction: &Transaction,
        watch: &[Watch],
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let commands = transaction.commands().map(|(entry, args)| (entry.spec, args));
        let reservation = Reservation::new(&self.runner.dispatcher.node, &self.runner.session.client, commands);
        if let Some(reservation) = &reservation {
            self.runner.recorder.stop();
            reservation.attach().arrived().await;
            self.runner.read_clocks();
        }
        self.exec_queued(transaction, watch, out).await?;
        // As for PUBLISH, the reply implies that the messages have reached the other nodes.
        self.runner.dispatcher.node.clients().other_nodes.committed_messages().arrived().await;
        Ok(())
    }
}

/// The database that is selected after a command of a transaction. A SELECT that will succeed changes it for the
/// commands behind it, although their sub-batch is applied before SELECT itself runs.
pub(super) fn selected_after(entry: &CommandEntry, args: Args<'_>, options: CommandOptions) -> DatabaseNo {
    let chosen =
        (entry.spec.prepares == Prepares::Database).then(|| number::database(&args[1], options.databases).ok());
    chosen.flatten().unwrap_or(options.database)
}
