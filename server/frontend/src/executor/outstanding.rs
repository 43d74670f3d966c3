//! Completes the replies of a batch: those that are outstanding behind later commands, errors, and CLIENT REPLY.

use super::batcher::delivery::{deliver_segments, segments_left};
use super::batcher::only_partition;
use super::gates::Candidate;
use super::keyed::Cursor;
use super::pending::{Pending, PendingSubBatch, ReplyPart, ReplyPlaceholder, Segment, splice};
use super::recorder::count_if_error;
use super::runner::redirects::{self, ReplicaReader};
use super::runner::reply_window::{Round, release_spare};
use super::{ClientExecutor, cut_reads};
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_config::OomCause;
use larder_dispatch::batch::{Delivery, Failure, RoutedBatch};
use larder_dispatch::rejection::Rejection;
use larder_dispatch::replies::is_busy_reply;
use larder_dispatch::{Dispatcher, key_positions};
use larder_engine::exec::cost;
use larder_engine::flow::Flow;
use larder_engine::long_replies::is_undone_for_length;
use larder_engine::spec::Prepares;
use larder_engine::spec::lookup::CommandEntry;
use larder_protocol::{Args, ReplyBuffer, slot_of};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;

/// Maximum number of deferred replies at a time.
const DEFERRED_MAX: usize = 1024;

/// The commands of a batch that are not answered yet.
#[derive(Default)]
pub(super) struct Outstanding {
    /// Commands on data, in sub-batches.
    pub pending: Pending,
    /// Deferred replies of consecutive commands with the same name. Later output waits for them. As for
    /// [`Parked`](super::blocking::Parked), the mutexes are never contended.
    pub deferred: Vec<Mutex<BoxFuture<'static, Bytes>>>,
}

impl Outstanding {
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.deferred.is_empty()
    }
}

impl ClientExecutor {
    /// Whether this command's reply may be deferred, so that the next command can start.
    pub(super) fn may_defer_reply(&self) -> bool {
        self.last.is_some_and(|last| last.spec.has_deferred_reply) && self.runner.session.reply_mode.is_on()
    }

    /// Whether the next command has the same name as those with deferred replies, and may join them.
    pub(super) fn next_joins_deferred(&self, rest: &Cursor<'_>) -> bool {
        let args = rest.batch.args(rest.input, rest.at);
        let is_same = |last: &CommandEntry| {
            last.spec.arity.allows(args.len())
                && args.get(0).is_some_and(|name| name.eq_ignore_ascii_case(last.called.as_bytes()))
        };
        self.outstanding.deferred.len() < DEFERRED_MAX && self.last.is_some_and(is_same)
    }

    pub(super) async fn late_reply(&mut self, mark: usize, reply: BoxFuture<'static, Bytes>, out: &mut ReplyBuffer) {
        self.finish(Flow::Wait(reply), out).await;
        self.answered_late(mark, out);
        self.end_command(mark, out);
        self.resume();
    }

    /// Adds a command to the batched writes. For EXEC, that is its transaction.
    pub(super) fn push_batched(&mut self, command: &Candidate<'_>, out: &ReplyBuffer) {
        let (entry, args) = (command.entry, command.args);
        let Some(transaction) = self.transaction.take() else {
            self.runner.mark_written(entry, args);
            let partition = only_partition(&self.runner.cached.map, std::iter::once((entry, args)));
            let slot = key_positions(entry.spec.keys, args).find_map(|at| args.get(at)).map_or(0, slot_of);
            let options = self.runner.options();
            let part = ReplyPart::Alone { silent: self.runner.session.reply_mode.is_silent() };
            self.outstanding.pending.push(partition, (slot, entry, args), options, out, part);
            if self.runner.follows_writes(entry) {
                self.outstanding.pending.order_last_segment();
            }
            return;
        };
        if transaction.needs_several {
            self.runner.note_several_slots(entry, transaction.commands());
        }
        transaction.commands().for_each(|(entry, args)| self.runner.mark_written(entry, args));
        self.push_transaction(&transaction, only_partition(&self.runner.cached.map, transaction.commands()), out);
        self.transaction = Some(transaction);
        self.end_transaction();
    }

    /// Waits for the deferred replies. Then sends the sub-batches, waits for their outcomes, and fills in the reply
    /// placeholders.
    pub(super) async fn flush(&mut self, out: &mut ReplyBuffer) {
        if !self.outstanding.deferred.is_empty() {
            self.append_deferred(out).await;
        }
        if self.outstanding.pending.is_empty() {
            return;
        }
        self.runner.recorder.stop();
        let Pending { mut sub_batches, mut placeholders, batched_until, .. } =
            std::mem::take(&mut self.outstanding.pending);
        let segments: SmallVec<Vec<Segment>, 4> =
            sub_batches.iter_mut().map(|sub_batch| std::mem::take(&mut sub_batch.segments)).collect();
        let (dispatcher, commands) = (&self.runner.dispatcher, placeholders.len());
        let route = |(sub_batch, segments): (_, &Vec<Segment>)| self.route(sub_batch, !segments.is_empty());
        let mut routed_batches: Vec<RoutedBatch> = sub_batches.into_iter().zip(&segments).map(route).collect();
        // A read that is cut runs later. So it must not precede a write to its key.
        let may_cut = |it: &RoutedBatch| !(it.batch.writes || it.batch.scripts || batched_until.is_some());
        let round = if routed_batches.iter().all(may_cut) { Round::Reads } else { Round::Writes };
        let pool = &dispatcher.node.clients().replies.credit;
        release_spare(out);
        let room = self.runner.window.open(pool, &dispatcher.env, round, commands).await;
        for RoutedBatch { batch, .. } in routed_batches.iter_mut().filter(|routed| may_cut(routed)) {
            batch.reply_bytes_max = room.limit(batch.count as usize, commands);
        }
        let writes = routed_batches.iter().any(|routed| routed.batch.writes);
        self.runner.window.give_way_to_pause(&dispatcher.node.clients().pause, writes);
        let is_held = || routed_batches.iter().any(|routed| dispatcher.router.is_held_by_pause(&routed.batch));
        let in_flight = if writes { Some(dispatcher.node.clients().pause.admit(is_held).await) } else { None };
        if matches!(in_flight, Some((_, true))) || room.has_waited {
            self.runner.cached.now = dispatcher.now();
        }
        let (independent, batched) =
            routed_batches.split_at(routed_batches.len() - usize::from(batched_until.is_some()));
        dispatcher.router.sync_followers(independent, self.runner.cached.now).await;
        let mut delivered = dispatcher.coordinator.deliver_independent(independent, self.runner.cached.now).await;
        // Holds the place of the batched writes, which must also follow the segments of the others.
        delivered.extend(batched.iter().map(|_| Delivery::Failed(Failure::KeysSpread)));
        for (sub_batch, segments) in segments.iter().enumerate() {
            if sub_batch == independent.len() {
                delivered[sub_batch] = match has_failed_write(&routed_batches, &delivered) {
                    true => Delivery::Failed(Failure::Down),
                    false => Box::pin(self.batcher.deliver(dispatcher, &batched[0], segments)).await,
                };
            }
            if let Some(left) = segments_left(&routed_batches[sub_batch], segments, &delivered[sub_batch]) {
                let refused = (sub_batch, &routed_batches[sub_batch]);
                deliver_segments(dispatcher, refused, &left, &mut placeholders, &mut delivered).await;
            }
        }
        drop(in_flight);
        self.has_failed_write |= writes && has_failed_write(&routed_batches, &delivered);
        let mut cut = 0;
        for (sub_batch, (routed, delivered)) in routed_batches.iter().zip(&delivered).enumerate() {
            let client = &self.runner.session.client;
            self.runner.recorder.complete_sub_batch(client, sub_batch, &routed.batch, delivered, &placeholders);
            cut += (0..routed.batch.count as usize).rev().take_while(|index| delivered.has_cut(*index)).count();
        }
        self.runner.recorder.show_delivered(&placeholders, &delivered);
        if cut < commands {
            let pool = &self.runner.dispatcher.node.clients().replies.credit;
            self.runner.window.learn(pool, round, commands - cut, reply_bytes(&delivered));
        }
        match cut {
            0 => drop(self.answer_delivered(placeholders, delivered, out).await),
            _ => Box::pin(cut_reads::answer(self, routed_batches, placeholders, delivered, out)).await,
        }
        self.resume();
    }

    async fn append_deferred(&mut self, out: &mut ReplyBuffer) {
        self.runner.recorder.stop();
        for reply in std::mem::take(&mut self.outstanding.deferred) {
            out.raw(&reply.into_inner().await);
        }
        self.resume();
    }

    /// Fills in the placeholders, and gives the deliveries back.
    pub(super) async fn answer_delivered(
        &self,
        placeholders: Vec<ReplyPlaceholder>,
        mut delivered: Vec<Delivery>,
        out: &mut ReplyBuffer,
    ) -> Vec<Delivery> {
        let reader = redirects::replica_reader(&self.runner);
        let (dispatcher, bytes) = (&self.runner.dispatcher, reply_bytes(&delivered));
        if bytes <= cost::REPLY_BYTES_MAX {
            fill_placeholders(dispatcher, &placeholders, &mut delivered, reader.as_ref(), out);
            return delivered;
        }
        let writer = Arc::clone(dispatcher);
        let fill = move |out: &mut ReplyBuffer| {
            fill_placeholders(&writer, &placeholders, &mut delivered, reader.as_ref(), out);
            delivered
        };
        Box::pin(dispatcher.router.write_off_core(bytes, out, fill)).await
    }

    /// Addresses a sub-batch to its partition. It must be applied `whole` if it contains transactions.
    #[inline]
    fn route(&self, sub_batch: PendingSubBatch, whole: bool) -> RoutedBatch {
        let partition = Arc::clone(self.runner.dispatcher.partition(sub_batch.partition));
        let batch = sub_batch.into_batch(self.runner.client_id);
        let port = self.runner.port_for(partition.id(), batch.writes);
        RoutedBatch { partition, batch, port, whole }
    }

    /// Answers a command that was refused before anything was done. In a transaction, EXEC will fail, too.
    pub(super) fn refuse(&mut self, rejection: &Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        if let Some(transaction) = &mut self.transaction {
            transaction.aborted = true;
        }
        self.runner.write_error(rejection, args, out);
    }

    /// Answers a command that was discarded as it arrived, since there is no memory for it.
    pub fn refuse_discarded(&mut self, out: &mut ReplyBuffer) {
        let mark = out.len();
        self.refuse(&Rejection::OutOfMemory(OomCause::Limit), Args::new(&[], &[]), out);
        self.end_command(mark, out);
    }

    /// Counts the reply of the last command, which begins at `mark`.
    pub(super) fn answered_late(&mut self, mark: usize, out: &ReplyBuffer) {
        if let Some(entry) = self.last {
            self.runner.recorder.complete_wait(&self.runner.session.client, entry, &out.as_slice()[mark..]);
        }
    }

    /// Ends a command. Removes its reply, which begins at `mark`, if CLIENT REPLY says so, and ends SKIP and ASKING,
    /// which hold for one command.
    pub(super) fn end_command(&mut self, mark: usize, out: &mut ReplyBuffer) {
        if !self.runner.session.reply_mode.is_on() {
            if !std::mem::take(&mut self.runner.session.pushes) {
                self.runner.drop_silenced_reply(mark, out);
            }
            self.runner.session.reply_mode.end_command();
        }
        if self.runner.session.asking
            && self.transaction.is_none()
            && self.last.is_none_or(|last| last.spec.prepares != Prepares::Asking)
        {
            self.runner.session.asking = false;
        }
    }
}

/// Whether a sub-batch with writes has met an outage. The outcomes of segments follow those of the sub-batches.
fn has_failed_write(routed_batches: &[RoutedBatch], delivered: &[Delivery]) -> bool {
    let writes = |at: usize| routed_batches.get(at).is_none_or(|routed| routed.batch.writes);
    delivered.iter().enumerate().any(|(at, delivery)| delivery.is_outage() && writes(at))
}

fn reply_bytes(delivered: &[Delivery]) -> usize {
    let bytes = |delivered: &Delivery| if let Delivery::Applied(replies) = delivered { replies.bytes.len() } else { 0 };
    delivered.iter().map(bytes).sum()
}

/// Puts the replies of the sub-batches into their places in the output, and counts the errors among them. For a
/// READONLY client on the cluster port, a script that tried to write is answered with MOVED.
fn fill_placeholders(
    dispatcher: &Dispatcher,
    placeholders: &[ReplyPlaceholder],
    delivered: &mut [Delivery],
    reader: Option<&ReplicaReader>,
    out: &mut ReplyBuffer,
) {
    // If the replies go behind the output as they are, they need not be copied.
    let is_last = |placeholder: &ReplyPlaceholder| {
        placeholder.at == out.len() && placeholder.part == ReplyPart::Alone { silent: false }
    };
    if let [Delivery::Applied(replies)] = delivered
        && placeholders.iter().all(is_last)
        && reader.is_none()
    {
        for placeholder in placeholders {
            count_if_error(&dispatcher.stats, usize::from(placeholder.command), replies.get(placeholder.index));
        }
        return out.raw_owned(std::mem::take(&mut replies.bytes));
    }
    splice(out, placeholders, |placeholder, out| {
        let mark = out.len();
        write(dispatcher, placeholder, &delivered[placeholder.sub_batch], out);
        if let Some(reader) = reader
            && let Some(moved) =
                reader.redirection(placeholder.command.into(), placeholder.slot, &out.as_slice()[mark..])
        {
            out.truncate(mark);
            moved.write(Args::new(&[], &[]), out);
        }
        count_if_error(&dispatcher.stats, usize::from(placeholder.command), &out.as_slice()[mark..]);
    });
}

/// Writes the reply to one command, or its part of the reply to EXEC.
fn write(dispatcher: &Dispatcher, placeholder: &ReplyPlaceholder, delivered: &Delivery, out: &mut ReplyBuffer) {
    let rejection = match delivered {
        Delivery::Applied(replies)
            if !matches!(placeholder.part, ReplyPart::Alone { .. })
                && is_busy_reply(replies.get(placeholder.index)) =>
        {
            Rejection::ExecRefused(Box::new(Rejection::Busy))
        }
        Delivery::Applied(replies)
            if !matches!(placeholder.part, ReplyPart::Alone { .. })
                && is_undone_for_length(replies.get(placeholder.index)) =>
        {
            Rejection::ExecRefused(Box::new(Rejection::ReplyTooLong))
        }
        Delivery::Applied(replies) => {
            if let ReplyPart::First(length) = placeholder.part {
                out.array_header(length);
            }
            return out.raw(replies.get(placeholder.index));
        }
        Delivery::Dirty => return out.null_array(),
        Delivery::Failed(failure) => {
            let rejection = dispatcher.router.rejection(*failure, placeholder.slot);
            match (placeholder.part, failure) {
                (ReplyPart::First(_), failure) if failure.discards_transaction() => {
                    Rejection::ExecRefused(Box::new(rejection))
                }
                _ => rejection,
            }
        }
    };
    // For a transaction, the first part has already written the error.
    if placeholder.part != ReplyPart::Next {
        rejection.write(Args::new(&[], &[]), out);
    }
}
