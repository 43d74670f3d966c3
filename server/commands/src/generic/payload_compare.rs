//! Decodes DUMP payloads into a form that can be compared, regardless of which servers wrote them.

use super::module_payload;
use super::payload::{TimedField, Value};
use crate::hyperloglog::value::each_run;
use larder_keyspace::collections::stream::{StreamId, StreamRef};
use larder_rdb::{PayloadVersions, Writer};
use std::borrow::Cow;

/// A value without its encoding. Unordered elements are sorted.
#[derive(Debug, PartialEq, Eq, Hash)]
pub enum CanonicalValue<'a> {
    String(Cow<'a, [u8]>),
    HyperLogLog(Vec<u8>),
    List(Vec<Cow<'a, [u8]>>),
    Set(Vec<Cow<'a, [u8]>>),
    Hash(Vec<TimedField<'a>>),
    /// Members, and the bits of their scores.
    SortedSet(Vec<(Cow<'a, [u8]>, u64)>),
    /// Both parts are opaque. Neither has the idle times of consumers, which every poll changes.
    Stream {
        /// Entries, last ids, groups, and pending entries with their owners.
        content: Vec<u8>,
        /// What Redis does not replicate exactly: counters, times of delivery, and the list of consumers.
        bookkeeping: Vec<u8>,
    },
    /// The document's text.
    Json(Vec<u8>),
    Bloom(Vec<u8>),
}

impl<'a> CanonicalValue<'a> {
    /// `None` if the payload is corrupt, or of a type that Larder does not have.
    pub fn of(payload: &'a [u8]) -> Option<Self> {
        let payload = larder_rdb::open(payload, PayloadVersions::AnyVersion)?;
        Some(match Value::read(payload, PayloadVersions::AnyVersion).ok()? {
            Value::String(bytes) => hyperloglog_registers(&bytes).map_or(Self::String(bytes), Self::HyperLogLog),
            Value::List(elements) => Self::List(elements),
            Value::Set(members) => Self::Set(sorted(members)),
            Value::Hash(pairs) => Self::Hash(sorted(
                pairs.as_chunks::<2>().0.iter().map(|pair| (pair[0].clone(), pair[1].clone(), None)).collect(),
            )),
            Value::TimedHash(fields) => Self::Hash(sorted(fields)),
            // Adding 0 turns -0 into 0, as a listpack may.
            Value::SortedSet(pairs) => Self::SortedSet(sorted(
                pairs.into_iter().map(|(member, score)| (member, (score + 0.0).to_bits())).collect(),
            )),
            Value::Stream(stream) => Self::of_stream(stream.view()),
            Value::Json(document) => Self::Json(document.text),
            Value::Bloom(filter) => Self::Bloom(larder_rdb::seal(module_payload::write_bloom(&filter))),
        })
    }

    fn of_stream(stream: StreamRef<'_>) -> Self {
        let id = |out: &mut Writer, id: StreamId| [id.ms, id.sequence].into_iter().for_each(|part| out.length(part));
        let text = |out: &mut Writer, bytes: &[u8]| {
            out.length(bytes.len() as u64);
            out.raw(bytes);
        };
        let [mut content, mut bookkeeping] = [larder_rdb::TYPE_STREAM; 2].map(Writer::new);
        content.length(stream.len() as u64);
        for entry in stream.range(StreamId::MIN..=StreamId::MAX) {
            id(&mut content, entry.id);
            content.length(entry.pairs().len() as u64);
            entry.pairs().flat_map(<[_; 2]>::from).for_each(|element| text(&mut content, &element.to_vec()));
        }
        id(&mut content, stream.last_id());
        id(&mut bookkeeping, stream.max_deleted_id());
        bookkeeping.length(stream.entries_added());
        for group in stream.groups() {
            text(&mut content, group.name());
            id(&mut content, group.last_id);
            content.length(group.pending_count() as u64);
            for pending in group.pending_from(StreamId::MIN) {
                id(&mut content, pending.id);
                text(&mut content, group.owner(pending));
                bookkeeping.length(pending.delivered_ms().cast_unsigned());
                bookkeeping.length(pending.deliveries);
            }
            bookkeeping.length(group.entries_read.unwrap_or(-1).cast_unsigned());
            bookkeeping.length(group.consumers().len() as u64);
            group.consumers().for_each(|(_, consumer)| text(&mut bookkeeping, consumer.name()));
        }
        Self::Stream { content: larder_rdb::seal(content), bookkeeping: larder_rdb::seal(bookkeeping) }
    }
}

/// The registers of a string that is a HyperLogLog. Its bytes also depend on the encoding, and on the cardinality that
/// PFCOUNT caches on Redis.
pub fn hyperloglog_registers(string: &[u8]) -> Option<Vec<u8>> {
    let mut registers = Vec::new();
    each_run(string, |first, value, length| registers.resize(first + length, value)).ok()?;
    Some(registers)
}

fn sorted<T: Ord>(mut elements: Vec<T>) -> Vec<T> {
    elements.sort_unstable();
    elements
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_rdb::Writer;

    fn payload(kind: u8, count: u64, strings: &[&str]) -> Vec<u8> {
        let mut writer = Writer::new(kind);
        writer.length(count);
        strings.iter().for_each(|string| writer.string(string.as_bytes()));
        larder_rdb::seal(writer)
    }

    #[test]
    fn order_counts_only_in_lists() {
        for (kind, count, is_same) in
            [(larder_rdb::TYPE_LIST, 4, false), (larder_rdb::TYPE_SET, 4, true), (larder_rdb::TYPE_HASH, 2, true)]
        {
            let one = payload(kind, count, &["a", "1", "b", "2"]);
            let same_as = |strings| CanonicalValue::of(&one) == CanonicalValue::of(&payload(kind, count, strings));
            assert!(same_as(&["a", "1", "b", "2"]) && !same_as(&["a", "1", "b", "3"]), "{kind}");
            assert_eq!(same_as(&["b", "2", "a", "1"]), is_same, "{kind}");
        }
        let [list, set] = [larder_rdb::TYPE_LIST, larder_rdb::TYPE_SET].map(|kind| payload(kind, 1, &["a"]));
        assert_ne!(CanonicalValue::of(&list), CanonicalValue::of(&set));
        assert_eq!(CanonicalValue::of(b"no payload"), None);
    }
}
