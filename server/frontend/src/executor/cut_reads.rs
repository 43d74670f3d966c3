//! Completes a round in which reads were cut, since their replies did not fit the reply window.
//!
//! ```text
//! partition:    GET a | GET b, too long | GET c        the replies to b and c are empty
//! connection:   sends the reply to a, waits for room, and sends GET b | GET c again
//! ```
//! Only sub-batches without writes are cut, and the connection runs nothing else meanwhile. So the commands on one key
//! keep their order. A transaction is sent again as a whole.

use super::ClientExecutor;
use super::pending::{ReplyPart, ReplyPlaceholder};
use super::runner::Runner;
use super::runner::reply_window::{Round, release_spare};
use larder_dispatch::batch::{Delivery, RoutedBatch};
use larder_engine::client::reply_credit::EarlyReplies;
use larder_protocol::ReplyBuffer;
use std::future::poll_fn;
use std::task::Poll;

/// Answers the commands of a round in order, and sends those that were cut again when it is their turn.
pub(super) async fn answer(
    executor: &mut ClientExecutor,
    mut batches: Vec<RoutedBatch>,
    mut placeholders: Vec<ReplyPlaceholder>,
    mut delivered: Vec<Delivery>,
    out: &mut ReplyBuffer,
) {
    while let Some(cut) = placeholders.iter().position(|it| delivered[it.sub_batch].has_cut(it.index)) {
        let answered = placeholders[..=cut].iter().rposition(|it| it.part != ReplyPart::Next).unwrap_or(0);
        let mut rest = placeholders.split_off(answered);
        let ReplyPlaceholder { at, sub_batch, index, .. } = rest[0];
        if let Delivery::Applied(replies) = &mut delivered[sub_batch] {
            replies.bytes.truncate(replies.ends[..index].last().map_or(0, |end| *end as usize));
        }
        let later = out.as_slice()[at..].to_vec();
        out.truncate(at);
        delivered = executor.answer_delivered(placeholders, delivered, out).await;
        send_early(executor, out).await;
        for placeholder in &mut rest {
            placeholder.at = out.len() + (placeholder.at - at);
            placeholder.index -= if placeholder.sub_batch == sub_batch { index } else { 0 };
        }
        out.raw(&later);
        let routed = &mut batches[sub_batch];
        routed.batch = routed.batch.commands(index..routed.batch.count as usize);
        // The replies that were sent are freed before the wait.
        delivered[sub_batch] = Delivery::Dirty;
        delivered[sub_batch] = read_on(executor, routed, &rest).await;
        let Runner { recorder, session, .. } = &mut executor.runner;
        recorder.complete_sub_batch(&session.client, sub_batch, &routed.batch, &delivered[sub_batch], &rest);
        placeholders = rest;
    }
    executor.answer_delivered(placeholders, delivered, out).await;
}

/// Sends the reads of a sub-batch again, with more room each time, until at least the first command or transaction is
/// answered. All `unanswered` commands share the window, since replies stay here until those before them are sent.
async fn read_on(executor: &mut ClientExecutor, routed: &RoutedBatch, unanswered: &[ReplyPlaceholder]) -> Delivery {
    let (runner, all) = (&mut executor.runner, routed.batch.count as usize);
    let (dispatcher, window) = (&runner.dispatcher, &mut runner.window);
    let pool = &dispatcher.node.clients().replies.credit;
    let whole = |count: usize| {
        let own = unanswered.iter().filter(|it| it.sub_batch == unanswered[0].sub_batch);
        count + own.skip(count).take_while(|it| it.part == ReplyPart::Next).count()
    };
    let (first, mut count) = (whole(1), whole((window.commands() * all / unanswered.len()).clamp(1, all)));
    let mut room = window.open(pool, &dispatcher.env, Round::Reads, count).await;
    loop {
        let mut batch = routed.batch.commands(0..count);
        batch.reply_bytes_max = if count == first { room.limit(1, 1) } else { room.limit(count, count) };
        let attempt = RoutedBatch { partition: routed.partition.clone(), batch, ..*routed };
        let mut delivery = dispatcher.coordinator.deliver(&attempt, dispatcher.now()).await;
        if delivery.has_cut(first - 1) {
            // It still holds the memory of the reply that was cut.
            drop(delivery);
            (room, count) = (window.widen(pool, room).await, first);
            continue;
        }
        if let Delivery::Applied(replies) = &mut delivery {
            window.learn(pool, Round::Reads, replies.first_skipped().unwrap_or(count), replies.bytes.len());
            replies.ends.resize(all, replies.bytes.len() as u32);
        }
        return delivery;
    }
}

/// Has the connection send `out`, and waits while its client is too far behind.
async fn send_early(executor: &mut ClientExecutor, out: &mut ReplyBuffer) {
    let runner = &mut executor.runner;
    // The reply to a client's own write must not arrive without its invalidation.
    let awaits_invalidation = runner.written.lately && runner.session.client.inbox().is_some();
    if !executor.is_streamed || awaits_invalidation || out.total_len() == 0 {
        return release_spare(out);
    }
    runner.dispatcher.routes.until_logged(runner.written.lately).await;
    let replies = std::mem::replace(out, ReplyBuffer::new(out.version()));
    let slot = &runner.session.client.early_replies;
    *slot.lock() = Some(Box::new(EarlyReplies(replies, runner.window.credit.take())));
    // The connection polls this again when it has written them.
    poll_fn(|_| if slot.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
}
