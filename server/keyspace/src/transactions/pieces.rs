//! Items that migrate in pieces, so that no request, reply or log entry holds all of one.
//!
//! The pieces together are the result of [`Keyspace::export`]. The first has all that precedes the value.

use super::participant::Header;
use crate::cache::Annotation;
use crate::collections::decoding::Decoder;
use crate::collections::encoding::{self, Position};
use crate::storage::table::Found;
use crate::{DetachedCollection, Keyspace};
use bytes::Bytes;
use larder_base::byte_reader::ByteReader;
use larder_base::clock::Tick;

/// About `bytes` of an item from a cursor on, which is empty at first. Also returns the cursor of the next piece, if
/// there is one. A cursor is valid at all replicas, until the item changes.
pub fn export_piece(
    keyspace: &Keyspace,
    key: &[u8],
    cursor: &[u8],
    bytes: usize,
) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let (mut piece, mut position) = match cursor {
        [] => (keyspace.export_prefix(key, 0)?, Position::default()),
        _ => (Vec::new(), Position::decode(cursor)?),
    };
    let (items, mut buffer) = (&keyspace.of(key).items, Vec::new());
    let Found { at, .. } = items.find(keyspace.hash(key), key)?;
    let value = items.heap.item_at(at, 0).read(&mut buffer).value;
    let has_more = encoding::encode_part(value, &mut position, bytes.max(1), &mut piece);
    Some((piece, has_more.then(|| position.encode())))
}

/// [`Keyspace::import`] for the next `count` pieces that the transaction being applied has staged. Each is freed as
/// soon as it is decoded.
pub fn import_pieces(keyspace: &mut Keyspace, key: &[u8], count: usize, touch: Option<Tick>) -> Option<()> {
    let arrived = keyspace.transactions.arrived.as_mut().filter(|arrived| count <= arrived.len())?;
    let pieces: Vec<Bytes> = arrived.take(count).collect();
    let (length, mut pieces) = (pieces.iter().map(Bytes::len).sum(), pieces.into_iter());
    let first = pieces.next()?;
    let mut reader = ByteReader::new(&first);
    let Header { is_collection, is_blessed, deadline, annotation } = Header::read(&mut reader)?;
    if is_collection {
        let mut decoder = Decoder::new(keyspace.seed());
        decoder.feed(reader.rest())?;
        pieces.try_for_each(|piece| decoder.feed(&piece))?;
        keyspace.store_collection(key, DetachedCollection(decoder.finish()?), deadline, touch);
    } else {
        let mut value = Vec::with_capacity(length);
        value.extend_from_slice(reader.rest());
        pieces.for_each(|piece| value.extend_from_slice(&piece));
        keyspace.of_mut(key).set_owned(key, value, Annotation(annotation), deadline, touch);
    }
    keyspace.set_blessed(key, is_blessed);
    Some(())
}
