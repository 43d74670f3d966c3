//! Commands that join no sub-batch: those on the connection, and barrier commands, which run only after all earlier
//! commands of the batch are answered.

use super::batcher::delivery;
use super::gates::{self, Candidate, Keys};
use super::keyed::Cursor;
use super::recorder::{Completion, Took};
use super::route::Barrier;
use super::runner::distributed::Occasion;
use super::{ClientExecutor, Next};
use larder_base::ids::PartitionId;
use larder_commands::cache::get::Lookup;
use larder_commands::cache::reader::Reader;
use larder_commands::cache::steps::Advice;
use larder_commands::cache::{feed, invalidate};
use larder_commands::generic::flush::{is_flush, is_flushall};
use larder_config::setting;
use larder_dispatch::cache::invalidation::StepFailure;
use larder_dispatch::cache::lookup::{Answer, Request};
use larder_dispatch::cache::{CacheSteps, Sender};
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::{is_busy_reply, is_outage_reply};
use larder_engine::exec::budget;
use larder_engine::flow::Flow;
use larder_engine::node::{ConnectionContext, OnConnection};
use larder_engine::services::cluster_pause;
use larder_engine::services::invalidation::BroadcastScope;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::{CommandError, CommandSpec, Control, Handler};
use larder_protocol::{Args, Flags, ReplyBuffer, Slot};
use std::sync::Arc;

/// These time themselves, or wait for other servers. The commands of a transaction are timed one by one.
const UNTIMED: [Control; 6] =
    [Control::Exec, Control::Migrate, Control::Keys, Control::Snapshot, Control::Changes, Control::Affinity];

impl ClientExecutor {
    /// Flushes the pending commands, then runs a barrier command, which may itself have to wait.
    pub(super) async fn barrier(&mut self, candidate: Candidate<'_>, barrier: Barrier, out: &mut ReplyBuffer) {
        let routed_by = Arc::clone(&self.runner.cached.map);
        self.flush(out).await;
        if self.follows_failed_write(candidate.entry, candidate.args) {
            let mark = out.len();
            self.reject(candidate.entry, Rejection::BehindFailedWrite, candidate.args, out);
            return self.end_command(mark, out);
        }
        self.runner.cached.map = Arc::clone(&routed_by);
        let writer = self.writes(candidate.entry, candidate.args).then(|| Arc::clone(&self.runner.dispatcher));
        self.runner.window.give_way_to_pause(&self.runner.dispatcher.node.clients().pause, writer.is_some());
        let in_flight = match &writer {
            Some(dispatcher) => Some(dispatcher.node.clients().pause.admit(|| true).await),
            None => None,
        };
        if let Some((_, true)) = in_flight {
            self.runner.read_clocks();
        }
        let mark = out.len();
        let is_done = self.run_barrier(&candidate, barrier, out).await;
        drop(in_flight);
        if std::mem::take(&mut self.runner.session.paused_in_exec) {
            // The reply is written, and the pause is in force regardless of the outcome of other clients' writes.
            cluster_pause::drain(&*self.runner.dispatcher.node, self.runner.session.port).await;
        }
        // EXEC applies CLIENT REPLY to its own reply, since that may be one of its commands.
        let tidied = is_done && candidate.entry.controls(Control::Exec);
        self.has_failed_write |= writer.is_some() && is_outage_reply(&out.as_slice()[mark..]);
        if self.parked.is_none() {
            self.end_command(if tidied { out.len() } else { mark }, out);
        }
        if !Arc::ptr_eq(&routed_by, &self.runner.cached.map) {
            self.prefetcher.clear();
        }
        self.resume();
    }

    /// Runs and completes a barrier command. Returns false if it was answered with a rejection.
    async fn run_barrier(&mut self, candidate: &Candidate<'_>, barrier: Barrier, out: &mut ReplyBuffer) -> bool {
        let (entry, args, mark) = (candidate.entry, candidate.args, out.len());
        let is_timed = !UNTIMED.into_iter().any(|control| entry.controls(control));
        let begun = if is_timed { self.runner.recorder.start_timer(true) } else { None };
        let result = match barrier {
            Barrier::Connection => {
                if let Next::Reply(reply) = self.connection(entry, args, out) {
                    self.finish(Flow::Wait(reply), out).await;
                    self.answered_late(mark, out);
                }
                return true;
            }
            Barrier::Steps => self.run_in_steps(candidate, out).await,
            Barrier::Blocking(place) => {
                // Not in the wait itself: a parked future is not polled while earlier replies are written, and would
                // keep the mode locked.
                if candidate.spans && candidate.needs_several {
                    self.runner.recorder.stop();
                    self.runner.dispatcher.coordinator.choose_single_partition().await;
                }
                self.begin_wait(candidate, place, out)
            }
            Barrier::Fanout(run, fanout) => {
                let _scope = BroadcastScope::begin(&self.runner.dispatcher.node, self.runner.session.client.id);
                self.runner.split(candidate, run, fanout, out).await
            }
            Barrier::Distributed(occasion) => self.runner.transact(entry, args, occasion, out).await,
            Barrier::Everywhere => self.everywhere(entry, args, out).await,
            Barrier::Control(control) => self.control(control, candidate, out).await,
            Barrier::WithoutKeys => Err(Rejection::BadKeys),
        };
        if let Err(rejection) = &result {
            out.truncate(mark);
            rejection.write(args, out);
        }
        let took = match self.runner.expense.take() {
            Some(expense) => Took::Distributed(expense),
            None => {
                let place = if self.parked.is_some() { Took::BeforeWait } else { Took::Elsewhere };
                self.runner.recorder.elapsed_us(begun, entry).map_or(Took::Little, place)
            }
        };
        let (reply, calls) = (&out.as_slice()[mark..], &std::mem::take(&mut self.runner.script_calls));
        let is_shown = matches!(entry.spec.handler, Handler::Control(_)) || result.is_ok() && !is_busy_reply(reply);
        self.runner.complete(Completion { is_shown, calls, ..Completion::new(entry, args, reply, took) });
        result.is_ok()
    }

    async fn everywhere(
        &mut self,
        entry: &'static CommandEntry,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        if is_flush(entry.spec)
            && let Some(exptime) = self.flush_all_exptime.take()
            && let Some(result) = Box::pin(super::flush_all::run(&mut self.runner, exptime, out)).await
        {
            return result;
        }
        let mark = out.len();
        self.runner.everywhere(entry, args, out).await?;
        if is_flush(entry.spec) {
            self.runner.drop_flushed_indexes(entry, mark, out).await;
        }
        if is_flushall(entry.spec) {
            self.runner.persist_flush().await;
        }
        Ok(())
    }

    /// Answers a read, and those before position `until` that the batcher has joined to it. If they cannot be read
    /// together, each is a barrier.
    pub(super) async fn read_together<'a>(
        &mut self,
        first: Candidate<'a>,
        until: usize,
        rest: &mut Cursor<'a>,
        out: &mut ReplyBuffer,
    ) {
        let mut reads = vec![first];
        let refused = self.admit_reads(&mut reads, until, rest);
        let is_alone = reads.len() == 1;
        if !is_alone {
            self.flush(out).await;
            if delivery::read_together(&mut self.runner, &reads, out).await {
                reads.clear();
                self.resume();
            }
        }
        for read in reads {
            // The key map may have changed since it was admitted.
            let barrier = match read.keys {
                Keys::SeveralPartitions if is_alone => Barrier::of(&read),
                _ => Barrier::Distributed(Occasion::Fragments),
            };
            self.barrier(read, barrier, out).await;
        }
        if let Some((read, rejection)) = refused {
            self.reject(read.entry, rejection, read.args, out);
        }
    }

    /// Admits the plain reads before position `until`. It stops at one that is refused, and returns that.
    fn admit_reads<'a>(
        &mut self,
        reads: &mut Vec<Candidate<'a>>,
        until: usize,
        rest: &mut Cursor<'a>,
    ) -> Option<(Candidate<'a>, Rejection)> {
        while rest.at < until {
            let args = rest.batch.args(rest.input, rest.at);
            let entry = self.lookup.find(args).ok().filter(|entry| !self.is_paused(entry, args))?;
            let mut read = Candidate::new(entry, args);
            let admitted = gates::admit(&self.gate_state(), &mut read);
            if admitted.is_ok() && (read.needs_several || read.keys == Keys::None) {
                break;
            }
            rest.at += 1;
            if let Err(rejection) = admitted {
                return Some((read, rejection));
            }
            self.note(entry);
            if self.runner.session.tracked.is_some() {
                self.runner.track(entry, args);
            }
            self.runner.recorder.begin(entry);
            reads.push(read);
        }
        None
    }

    /// Runs a connection command.
    #[inline(never)]
    pub(super) fn connection<'a>(&mut self, entry: &CommandEntry, args: Args<'a>, out: &mut ReplyBuffer) -> Next<'a> {
        let (mark, begun) = (out.len(), self.runner.recorder.start_timer(!entry.has(Flags::FAST)));
        let flow = self.call_connection(entry.spec, args, out);
        let took = Took::here(self.runner.recorder.elapsed_us(begun, entry));
        self.runner.complete(Completion::new(entry, args, &out.as_slice()[mark..], took));
        match flow {
            Flow::Done => {}
            Flow::Wait(reply) => return Next::Reply(reply),
            Flow::Close => self.closing = true,
        }
        Next::Done
    }

    pub(super) fn call_connection(
        &mut self,
        spec: &'static CommandSpec,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Flow {
        let mark = out.len();
        // INFO and SAVE see what the commands before them in the batch have done.
        self.runner.recorder.publish();
        let mut context = ConnectionContext { session: &mut self.runner.session, node: &self.runner.dispatcher.node };
        let result = OnConnection::run(spec, &mut context, args, out);
        if std::mem::take(&mut self.runner.session.reset) {
            self.end_transaction();
        }
        result.unwrap_or_else(|error| {
            out.truncate(mark);
            error.write(out);
            Flow::Done
        })
    }

    pub(super) async fn finish(&mut self, flow: Flow, out: &mut ReplyBuffer) {
        match flow {
            Flow::Done => {}
            Flow::Wait(reply) => {
                self.runner.recorder.stop();
                out.raw(&reply.await);
                if self.runner.session.tracked.is_some() {
                    // CLIENT TRACKING may have been refused only now.
                    self.runner.session.tracked =
                        self.runner.dispatcher.node.clients().tracking.reads_of(&self.runner.session.client);
                }
            }
            Flow::Close => self.closing = true,
        }
    }

    pub(super) async fn run_in_steps(
        &mut self,
        candidate: &Candidate<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let (spec, args) = (candidate.entry.spec, candidate.args);
        let sender = Sender { options: self.runner.options(), client: self.runner.client_id };
        self.runner.recorder.stop();
        let done = if candidate.entry.is_data() {
            let Keys::OnePartition(place) = candidate.keys else { return Err(Rejection::BadKeys) };
            match Lookup::parse(spec, args, self.runner.dispatcher.node.level()) {
                Ok(lookup) => return self.look_up(sender, &lookup, place.slot, out).await,
                Err(error) => Err(error),
            }
        } else {
            (0..self.runner.cached.map.partition_count()).for_each(|id| self.runner.written.mark(PartitionId(id)));
            self.run_everywhere(sender, std::ptr::eq(spec, &feed::FEED), args).await
        };
        match done {
            Ok(Ok(())) => out.ok(),
            Ok(Err(StepFailure::Failed(failure))) => return Err(self.runner.dispatcher.router.rejection(failure, 0)),
            Ok(Err(StepFailure::Refused(reply))) => out.raw(&reply),
            Err(error) => error.write(out),
        }
        Ok(())
    }

    async fn run_everywhere(
        &self,
        sender: Sender,
        is_feed: bool,
        args: Args<'_>,
    ) -> Result<Result<(), StepFailure>, CommandError> {
        let level = self.runner.dispatcher.node.level();
        if is_feed {
            return Ok(self.runner.dispatcher.cache.set_feed(sender, args, feed::parse(args, level)?.progress).await);
        }
        let invalidation = invalidate::parse(args, self.runner.dispatcher.partition(PartitionId(0)).seed(), level)?;
        Ok(self.runner.dispatcher.cache.invalidate(sender, &invalidation).await)
    }

    async fn look_up(
        &mut self,
        sender: Sender,
        lookup: &Lookup<'_>,
        slot: Slot,
        out: &mut ReplyBuffer,
    ) -> Result<(), Rejection> {
        let keys: Vec<&[u8]> = lookup.keys.iter().collect();
        let mut request = Request { lease_ms: lookup.lease_ms, wait_ms: lookup.wait_ms, reader: lookup.reader };
        let answers = self.runner.dispatcher.cache.look_up(sender, &keys, request).await;
        let answers = answers.map_err(|failure| self.runner.dispatcher.router.rejection(failure, slot))?;
        match &answers[..] {
            _ if lookup.is_batch => self.write_batch(lookup.reader, &answers, out),
            [Answer { advice: Some(Advice::Wait(ticket)), .. }] if lookup.wait_ms > 0 => {
                let max = self.runner.dispatcher.node.settings().number(setting!("cache-max-waiters"));
                let Some(waiter) = self.runner.dispatcher.cache.admit_waiter(max) else {
                    out.error(&format!(
                        "ERR too many clients wait for leases at this node: cache-max-waiters is {max}"
                    ));
                    return Ok(());
                };
                let (client, key) = (Arc::clone(&self.runner.session.client), keys[0].to_vec());
                request.reader.since = *ticket;
                let wait = async move { CacheSteps::wait_for_value(&waiter, sender, client, &key, request).await };
                return self.park(Box::pin(wait), slot, out);
            }
            _ => out.raw(&answers[0].reply),
        }
        Ok(())
    }

    fn write_batch(&self, reader: Reader, answers: &[Answer], out: &mut ReplyBuffer) {
        let is_other_type = |answer: &Answer| answer.reply.starts_with(b"-WRONGTYPE");
        if let Some(error) = answers.iter().find(|answer| answer.advice.is_none() && !is_other_type(answer)) {
            return out.raw(&error.reply);
        }
        let bytes: usize = answers.iter().map(|answer| answer.reply.len()).sum();
        if bytes > budget::request_bytes_max(self.runner.dispatcher.node.settings().live()) {
            return CommandError::ReplyTooLong.write(out);
        }
        out.array_header(answers.len());
        for answer in answers {
            if is_other_type(answer) { reader.answer_other_type(out) } else { out.raw(&answer.reply) }
        }
    }
}
