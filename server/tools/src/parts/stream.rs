//! Divides a stream. RESTORE creates it without entries but with its groups, which keeps what no command can set: the
//! times of consumers, and pending entries that were deleted. XADD then adds the entries, and XSETID the counters.

use super::{OVERHEAD_BYTES, PART_BYTES, body};
use crate::replies::{Command, command};
use bytes::Bytes;
use larder_keyspace::collections::listpack::Text;
use larder_keyspace::collections::stream::{LargeStream, StreamBuilder, StreamId, elements_of};
use larder_rdb::stream::{Counters, Group, Id, Stream};
use larder_rdb::{self as rdb, Malformed, Reader, Writer};
use std::collections::{HashMap, VecDeque};

/// RESTORE takes at most so many pending entries, about 800 KiB. Of a stream with more, XCLAIM adds all that it can.
const RESTORED_PENDING_MAX: usize = 20_000;

pub(super) struct StreamParts {
    /// The payload without entries, until it is sent.
    outline: Option<Bytes>,
    entries: LargeStream,
    /// The lowest id that is not sent yet.
    next_id: Option<StreamId>,
    claims: VecDeque<Claim>,
    /// The arguments of XSETID, until it is sent.
    counters: Option<Command>,
}

/// A pending entry that XCLAIM adds.
struct Claim {
    group: Bytes,
    consumer: Bytes,
    id: Id,
    delivered_ms: i64,
    deliveries: u64,
}

pub(crate) fn text((ms, sequence): Id) -> String {
    format!("{ms}-{sequence}")
}

fn stream_id((ms, sequence): Id) -> StreamId {
    StreamId::new(ms, sequence)
}

impl StreamParts {
    pub fn of(payload: &[u8]) -> Result<Self, Malformed> {
        let verified = rdb::open(payload, rdb::PayloadVersions::AnyVersion).ok_or(Malformed)?;
        let mut reader = Reader::new(verified.body);
        let kind = reader.byte()?;
        let mut record = Stream::read(&mut reader, kind)?;
        let mut builder = StreamBuilder::default();
        for (id, bytes) in std::mem::take(&mut record.blocks) {
            builder.block(stream_id(id), &bytes).ok_or(Malformed)?;
        }
        builder.last_id = stream_id(record.last_id);
        let entries = builder.finish().filter(|it| it.view().len() as u64 == record.length).ok_or(Malformed)?;
        let Counters { max_deleted_id, entries_added, .. } =
            record.counters.unwrap_or(Counters { entries_added: record.length, ..Counters::default() });
        let (last_id, added, deleted) = (text(record.last_id), entries_added.to_string(), text(max_deleted_id));
        let counters = command![last_id, "ENTRIESADDED", added, "MAXDELETEDID", deleted];
        let mut claims = VecDeque::new();
        if record.groups.iter().map(|group| group.pending.len()).sum::<usize>() > RESTORED_PENDING_MAX {
            record.groups.iter_mut().for_each(|group| take_claims(group, &entries, &mut claims));
        }
        (record.length, record.last_id) = (0, Id::default());
        record.counters = Some(Counters { entries_added, ..Counters::default() });
        // For the first format, a server would derive the progress of the groups from the missing entries.
        let kind = kind.max(rdb::TYPE_STREAM_2);
        let mut writer = Writer::new(kind);
        record.write_as(kind, &mut writer, elements_of);
        let version = payload[body(payload).len()..].first_chunk().map_or(0, |bytes| u16::from_le_bytes(*bytes));
        let outline = Some(rdb::seal_as(version.max(rdb::VERSION_WRITTEN), writer).into());
        Ok(Self { outline, entries, next_id: Some(StreamId::MIN), claims, counters: Some(counters) })
    }

    pub fn is_done(&self) -> bool {
        self.counters.is_none()
    }

    pub fn next(&mut self, name: &str) -> Vec<Command> {
        if let Some(outline) = self.outline.take() {
            return vec![[command!["RESTORE", name, "0"], vec![outline]].concat()];
        }
        let (mut part, mut bytes, mut buffer) = (Vec::new(), 0, Text::default());
        let (view, from) = (self.entries.view(), self.next_id);
        let mut entries = from.into_iter().flat_map(|from| view.range(from..=StreamId::MAX));
        while bytes < PART_BYTES {
            let command = if let Some(entry) = entries.next() {
                self.next_id = entry.id.next();
                let words = entry.pairs().flat_map(<[_; 2]>::from);
                let words = words.map(|word| Bytes::copy_from_slice(word.bytes(&mut buffer)));
                command!["XADD", name, text((entry.id.ms, entry.id.sequence))].into_iter().chain(words).collect()
            } else if let Some(Claim { group, consumer, id, delivered_ms, deliveries }) = self.claims.pop_front() {
                let (id, at, count) = (text(id), delivered_ms.to_string(), deliveries.to_string());
                command!["XCLAIM", name, group, consumer, "0", id, "TIME", at, "RETRYCOUNT", count, "FORCE", "JUSTID"]
            } else {
                part.extend(self.counters.take().map(|counters| [command!["XSETID", name], counters].concat()));
                break;
            };
            bytes += command.iter().map(|word| word.len() + OVERHEAD_BYTES).sum::<usize>();
            part.push(command);
        }
        part
    }
}

/// Moves to `claims` the pending entries of a group that XCLAIM can add: those that exist, and have a consumer.
fn take_claims(record: &mut Group<'_>, entries: &LargeStream, claims: &mut VecDeque<Claim>) {
    let group = Bytes::copy_from_slice(&record.name);
    let mut owners = HashMap::new();
    // DUMP gives released entries to a consumer without a name.
    for consumer in record.consumers.iter_mut().filter(|consumer| !consumer.name.is_empty()) {
        let name = Bytes::copy_from_slice(&consumer.name);
        let existing = consumer.pending.extract_if(.., |id| entries.view().entry(stream_id(*id)).is_some());
        owners.extend(existing.map(|id| (id, name.clone())));
    }
    record.pending.retain(|&(id, delivered_ms, deliveries)| {
        let Some(consumer) = owners.remove(&id) else { return true };
        claims.push_back(Claim { group: group.clone(), consumer, id, delivered_ms, deliveries });
        false
    });
}
