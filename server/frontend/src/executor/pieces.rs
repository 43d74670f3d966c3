//! Delivers a sub-batch in pieces, after it was refused as a whole: one with transactions, or with shared writes.

use super::pending::{Piece, ReplyPlaceholder};
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_dispatch::Dispatcher;
use larder_dispatch::batch::{Delivery, EncodedBatch, Failure, RoutedBatch};
use larder_dispatch::coordinator::Request;
use std::sync::Arc;

/// Whether a sub-batch was refused because not all of it could be executed.
pub(super) fn is_divisible(delivered: &Delivery) -> bool {
    use Failure::{DiskFull, KeysMoved, KeysSpread, OutOfMemory, TooFewReplicas};
    matches!(delivered, Delivery::Failed(OutOfMemory | DiskFull | TooFewReplicas | KeysSpread | KeysMoved))
}

/// The commands of the piece at position `at`.
pub(super) fn bytes_of(all: &RoutedBatch, pieces: &[Piece], at: usize) -> Bytes {
    all.batch.bytes.slice(pieces[at].byte..pieces.get(at + 1).map_or(all.batch.bytes.len(), |next| next.byte))
}

/// A batch with some of the commands of `all`.
pub(super) fn batch_of(all: &RoutedBatch, bytes: Bytes) -> Option<EncodedBatch> {
    Some(all.with_commands(&all.partition, bytes)?.batch)
}

/// The commands of a round for one partition, or for the coordinator.
struct Part {
    partition: Option<PartitionId>,
    bytes: BytesMut,
    count: usize,
}

/// Delivers the pieces of a refused sub-batch, and points its reply placeholders at their outcomes. A transaction takes
/// a round of its own; other pieces share one as far as their order allows. After an outage, the later rounds fail.
pub(super) async fn deliver_pieces(
    dispatcher: &Dispatcher,
    (sub_batch, routed): (usize, &RoutedBatch),
    pieces: &[Piece],
    placeholders: &mut [ReplyPlaceholder],
    delivered: &mut Vec<Delivery>,
) {
    // For each piece: the position of its outcome, and that of its first reply there.
    let (mut places, first) = (Vec::with_capacity(pieces.len()), delivered.len());
    let may_join = |next: &Piece| !next.is_ordered || planted(Bug::UnsharedWritesOvertake) && !next.whole;
    for round in pieces.chunk_by(|last, next| !last.whole && may_join(next)) {
        let mut parts: Vec<Part> = Vec::new();
        for &Piece { partition, index, .. } in round {
            let number = parts.iter().position(|part| part.partition == partition).unwrap_or_else(|| {
                parts.push(Part { partition, bytes: BytesMut::new(), count: 0 });
                parts.len() - 1
            });
            let (part, at) = (&mut parts[number], places.len());
            places.push((delivered.len() + number, part.count));
            part.bytes.extend_from_slice(&bytes_of(routed, pieces, at));
            part.count += pieces.get(at + 1).map_or(routed.batch.count as usize, |next| next.index) - index;
        }
        match delivered[first..].iter().any(Delivery::is_outage) {
            true => delivered.extend(parts.iter().map(|_| Delivery::Failed(Failure::Down))),
            false => delivered.extend(deliver_round(dispatcher, routed, parts, round[0].whole).await),
        }
    }
    for placeholder in placeholders.iter_mut().filter(|placeholder| placeholder.sub_batch == sub_batch) {
        let at = pieces.partition_point(|piece| piece.index <= placeholder.index) - 1;
        (placeholder.sub_batch, placeholder.index) =
            (places[at].0, places[at].1 + placeholder.index - pieces[at].index);
    }
}

async fn deliver_round(dispatcher: &Dispatcher, all: &RoutedBatch, parts: Vec<Part>, whole: bool) -> Vec<Delivery> {
    let (count, mut batches) = (parts.len(), Vec::new());
    for Part { partition, bytes, .. } in parts {
        let Some(batch) = batch_of(all, bytes.freeze()) else {
            return (0..count).map(|_| Delivery::Failed(Failure::Uncertain)).collect();
        };
        let Some(id) = partition else { return vec![dispatcher.coordinator.transact(Request::new(&batch)).await] };
        batches.push(RoutedBatch { partition: Arc::clone(dispatcher.partition(id)), batch, port: all.port, whole });
    }
    dispatcher.coordinator.deliver_independent(&batches, dispatcher.now()).await
}
