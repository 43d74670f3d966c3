//! Pipelined transactions, which join the sub-batch of the commands around them.
//!
//! ```text
//! GET a, MULTI, INCR b, INCR c, EXEC, GET b --> one sub-batch: GET | INCR INCR | GET --> one entry of the log
//! ```
//! In a pipeline, each EXEC would otherwise wait for its own replication round. The sub-batch is applied atomically, so
//! no transaction in it is torn apart. If it is refused as a whole, its pieces are delivered one after the other.

use super::ClientExecutor;
use super::pending::{Piece, ReplyPart, ReplyPlaceholder};
use super::transaction::Transaction;
use larder_dispatch::Dispatcher;
use larder_dispatch::batch::{Delivery, Failure, RoutedBatch};
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_protocol::ReplyBuffer;
use std::sync::atomic::Ordering;

/// Longer transactions are sent by themselves.
const COMMANDS_MAX: usize = 64;
const BYTES_MAX: usize = 16 * 1024;

impl ClientExecutor {
    /// Whether the queued transaction can join a sub-batch with other commands.
    fn may_pipeline(&self, transaction: &Transaction) -> bool {
        transaction.is_plain()
            && transaction.len() <= COMMANDS_MAX
            && transaction.bytes() <= BYTES_MAX
            && self.watches.is_empty()
            && self.session.tracked.is_none()
            && self.session.reply_mode.is_on()
            && !self.logging.each
            && self.check_queued(transaction).is_ok()
    }

    /// EXEC: runs the transaction at once if this node may answer locally, or else adds it to the sub-batch. Returns
    /// false, with nothing done, if it must be sent on its own.
    pub(super) fn exec_pipelined(&mut self, out: &mut ReplyBuffer) -> bool {
        let Some(transaction) = self.transaction.take() else { return false };
        let place = transaction.place.filter(|_| self.may_pipeline(&transaction));
        let Some(place) = place else {
            self.transaction = Some(transaction);
            return false;
        };
        let partition = place.partition;
        if transaction.writes {
            self.written.mark(partition);
        }
        if self.outstanding.pending.has(partition) || !self.exec_now(&transaction, &[], out) {
            let options = self.options();
            let mut part = ReplyPart::First(transaction.len());
            for (entry, args) in transaction.commands() {
                self.outstanding.pending.push(partition, (place.slot, entry, args), options, out, part);
                part = ReplyPart::Next;
            }
        }
        self.session.client.memory.set(ClientMemoryKind::Queued, 0);
        self.session.client.multi.store(0, Ordering::Relaxed);
        self.session.caching = None;
        true
    }
}

/// Whether a sub-batch with transactions was refused because not all of it could be executed.
pub(super) fn is_divisible(delivered: &Delivery) -> bool {
    matches!(
        delivered,
        Delivery::Failed(
            Failure::OutOfMemory
                | Failure::DiskFull
                | Failure::TooFewReplicas
                | Failure::KeysSpread
                | Failure::KeysMoved
        )
    )
}

/// Delivers the pieces of a refused sub-batch one by one, and points its reply placeholders at their outcomes.
pub(super) async fn deliver_pieces(
    dispatcher: &Dispatcher,
    (sub_batch, routed): (usize, &RoutedBatch),
    pieces: &[Piece],
    placeholders: &mut [ReplyPlaceholder],
    delivered: &mut Vec<Delivery>,
) {
    let first = delivered.len();
    for placeholder in placeholders.iter_mut().filter(|placeholder| placeholder.sub_batch == sub_batch) {
        let at = pieces.partition_point(|piece| piece.index <= placeholder.index) - 1;
        (placeholder.sub_batch, placeholder.index) = (first + at, placeholder.index - pieces[at].index);
    }
    let ends = pieces.iter().skip(1).map(|next| next.byte).chain([routed.batch.bytes.len()]);
    for (piece, end) in pieces.iter().zip(ends) {
        let Some(part) = routed.with_commands(&routed.partition, routed.batch.bytes.slice(piece.byte..end)) else {
            delivered.push(Delivery::Failed(Failure::Uncertain));
            continue;
        };
        let piece = RoutedBatch { whole: piece.whole, ..part };
        delivered.extend(dispatcher.coordinator.deliver_independent(&[piece], dispatcher.now()).await);
    }
}
