//! The snapshot loader: builds a keyspace from the snapshot parts that a snapshot reader has written.

use super::part::{CACHE, PartItem, PartReader, TRANSACTIONS};
use crate::cache::{Annotation, AnnotationBuf};
use crate::collections::decoding::{Decoder, decode};
use crate::compression::Compressor;
use crate::transactions::Transactions;
use crate::{Deadline, DetachedCollection, HashSeed, Keyspace};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::DatabaseNo;
use larder_base::planted::{Bug, planted};
use std::collections::HashMap;

/// A snapshot part cannot be decoded, or is inconsistent with the preceding parts.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("malformed snapshot part")]
pub struct MalformedPart;

/// A keyspace being loaded from a snapshot: the complete items, and the values of which only some fragments have
/// arrived.
pub struct SnapshotLoader {
    keyspace: Keyspace,
    begun: HashMap<(DatabaseNo, Vec<u8>), PartialItem>,
    /// The encoded state of transactions, as far as it has arrived. `None` if it is skipped.
    transactions: Option<Vec<u8>>,
    /// The same for leases and feeds.
    cache: Vec<u8>,
    omitted: u64,
    has_items: bool,
}

/// An item whose value is still missing fragments.
struct PartialItem {
    value: Value,
    deadline: Option<UnixMs>,
    annotation: AnnotationBuf,
    is_blessed: bool,
    last_access: Tick,
}

enum Value {
    String(Vec<u8>),
    Collection(Box<Decoder>),
}

impl Value {
    fn of(item: &PartItem<'_>, seed: HashSeed) -> Self {
        if item.collection { Self::Collection(Box::new(Decoder::new(seed))) } else { Self::String(Vec::new()) }
    }

    /// Appends the next fragment.
    fn feed(&mut self, item: &PartItem<'_>) -> Result<(), MalformedPart> {
        match self {
            Self::String(bytes) if !item.collection => bytes.extend_from_slice(item.value),
            Self::Collection(decoder) if item.collection => decoder.feed(item.value).ok_or(MalformedPart)?,
            _ => return Err(MalformedPart),
        }
        Ok(())
    }
}

impl SnapshotLoader {
    /// Creates a loader. `seed` must be the hash seed of the source keyspace.
    pub fn new(seed: HashSeed) -> Self {
        Self::into(Keyspace::new(seed))
    }

    /// Creates a loader that fills an empty `keyspace`, which may have any extent.
    pub fn into(keyspace: Keyspace) -> Self {
        let transactions = Some(Vec::new());
        Self { keyspace, begun: HashMap::new(), transactions, cache: Vec::new(), omitted: 0, has_items: false }
    }

    /// Creates a loader that skips the state of transactions, which is valid only in the partition that it is from. It
    /// can thus load the snapshots of several partitions. It omits tagged and stale values, since it cannot know which
    /// invalidations have followed.
    pub fn of_items(keyspace: Keyspace) -> Self {
        Self { transactions: None, ..Self::into(keyspace) }
    }

    /// Takes the items that are complete, so that a snapshot can be converted without holding all of it.
    pub fn take_complete(&mut self) -> Keyspace {
        let empty = Keyspace::new(self.keyspace.seed());
        std::mem::replace(&mut self.keyspace, empty)
    }

    /// The number of tagged values that [`SnapshotLoader::of_items`] has omitted.
    pub fn omitted(&self) -> u64 {
        self.omitted
    }

    /// Whether to store an item with this annotation.
    fn admits(&mut self, annotation: Annotation<'_>) -> bool {
        let is_omitted = self.transactions.is_none() && (annotation.has_tags() || annotation.is_stale());
        self.omitted += u64::from(is_omitted && !annotation.is_stale());
        !is_omitted
    }

    /// Memory of the items that are complete.
    pub fn memory_bytes(&self) -> usize {
        self.keyspace.memory_bytes()
    }

    /// Stores the items of the next snapshot part. Their last access times are capped at `tick`.
    ///
    /// # Errors
    /// If the bytes are not a valid snapshot part; the loader must then be discarded. Never panics on any input, and
    /// never uses more memory than a small multiple of the input's length (plus, for each database, one page per size
    /// class).
    pub fn load(&mut self, snapshot_part: &[u8], tick: Tick) -> Result<(), MalformedPart> {
        if let [TRANSACTIONS, fragment @ ..] = snapshot_part {
            let kept = self.transactions.iter_mut().filter(|_| !planted(Bug::SnapshotDropsTransactions));
            kept.for_each(|bytes| bytes.extend_from_slice(fragment));
            return Ok(());
        }
        if let [CACHE, fragment @ ..] = snapshot_part {
            self.cache.extend(fragment.iter().filter(|_| self.transactions.is_some()));
            return Ok(());
        }
        if self.keyspace.regions() > 1 && !std::mem::replace(&mut self.has_items, true) {
            // The key map precedes the items, and says in which regions they belong.
            let transactions = self.transactions.as_deref().and_then(Transactions::decode);
            self.keyspace.locate_items_by(transactions.as_ref().and_then(Transactions::ownership));
        }
        let mut reader = PartReader::new(snapshot_part)?;
        let database = reader.database;
        self.keyspace.select(database);
        self.keyspace.advance_tick(tick);
        reader.try_for_each(|item| self.take(database, &item?, tick))
    }

    /// Compresses values to make up for a part of `bytes` that was just loaded.
    pub fn compress(&mut self, compressor: &Compressor, bytes: usize, tick: Tick) {
        compressor.follow_load(&mut self.keyspace, bytes, tick);
    }

    fn take(&mut self, database: DatabaseNo, item: &PartItem<'_>, tick: Tick) -> Result<(), MalformedPart> {
        let deadline_of = |deadline: Option<UnixMs>| deadline.map_or(Deadline::Clear, Deadline::At);
        if !item.continued && !item.unfinished && self.begun.is_empty() {
            let deadline = deadline_of(item.deadline);
            if item.collection {
                let stored = decode(item.value, self.keyspace.seed()).ok_or(MalformedPart)?;
                self.keyspace.store_collection(item.key, DetachedCollection(stored), deadline, None);
            } else if self.admits(item.annotation) {
                self.keyspace.set_annotated(item.key, item.value, item.annotation.0, deadline, None);
            }
            self.keyspace.set_blessed(item.key, item.is_blessed);
            self.keyspace.set_last_access(item.key, item.last_access.min(tick));
            return Ok(());
        }
        let name = (database, item.key.to_vec());
        let mut begun = match (self.begun.remove(&name), item.continued) {
            (Some(begun), true) => begun,
            (None, false) => PartialItem {
                value: Value::of(item, self.keyspace.seed()),
                deadline: item.deadline,
                annotation: item.annotation.0.into(),
                is_blessed: item.is_blessed,
                last_access: item.last_access,
            },
            _ => return Err(MalformedPart),
        };
        begun.value.feed(item)?;
        if item.unfinished {
            self.begun.insert(name, begun);
            return Ok(());
        }
        let deadline = deadline_of(begun.deadline);
        match begun.value {
            Value::String(_) if !self.admits(Annotation(&begun.annotation)) => {}
            Value::String(value) => {
                self.keyspace.of_mut(item.key).set_owned(item.key, value, Annotation(&begun.annotation), deadline, None)
            }
            Value::Collection(decoder) => {
                let stored = decoder.finish().ok_or(MalformedPart)?;
                self.keyspace.store_collection(item.key, DetachedCollection(stored), deadline, None);
            }
        }
        self.keyspace.set_blessed(item.key, begun.is_blessed);
        self.keyspace.set_last_access(item.key, begun.last_access.min(tick));
        Ok(())
    }

    /// Returns the keyspace after all snapshot parts have been loaded.
    ///
    /// # Errors
    /// If fragments of a value are missing.
    pub fn finish(mut self) -> Result<Keyspace, MalformedPart> {
        self.keyspace.transactions =
            Transactions::decode(&self.transactions.unwrap_or_default()).ok_or(MalformedPart)?;
        self.keyspace.load_cache_state(&self.cache).ok_or(MalformedPart)?;
        if self.begun.is_empty() { Ok(self.keyspace) } else { Err(MalformedPart) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::collections::encoding::Position;
    use crate::collections::hash::HashMut;
    use crate::collections::list::{End, ListMut};
    use crate::collections::set::SetMut;
    use crate::collections::sorted_set::SortedSetMut;
    use crate::collections::stream::{StreamId, StreamMut};
    use crate::collections::{CollectionKind, Edit};
    use crate::snapshot::part;
    use crate::transactions::pieces::{export_piece, import_pieces};
    use bytes::BytesMut;
    use larder_base::random::SplitMix;

    const SEED: HashSeed = HashSeed([9; 16]);
    const COUNT: u64 = 3000;

    /// A large value of every type, with all optional features in use, among short ones.
    fn filled() -> Keyspace {
        macro_rules! edit {
            ($keyspace:ident, $kind:ident, $key:literal, $edit:ident => $body:expr) => {
                $keyspace
                    .edit_collection($key, 0, CollectionKind::$kind, true, Some(5), |$edit| $body)
                    .expect("there was none")
                    .expect("it is made")
            };
        }
        let mut keyspace = Keyspace::new(SEED);
        let name = |number: u64| format!("element:{number}").into_bytes();
        edit!(keyspace, Set, b"set", edit => (0..COUNT).for_each(|n| assert!(SetMut(edit).add(&name(n)))));
        edit!(keyspace, Hash, b"hash", edit => (0..COUNT).for_each(|n| {
            let mut hash = HashMut(edit);
            assert!(hash.set(&name(n), &vec![b'v'; n as usize % 300]));
            assert!(n % 3 > 0 || hash.set_deadline(&name(n), Some(1_000_000 + n)));
        }));
        edit!(keyspace, SortedSet, b"sorted", edit => (0..COUNT).for_each(|n| {
            SortedSetMut(edit).set(&name(n), (n * 7919 % COUNT) as f64);
        }));
        edit!(keyspace, List, b"list", edit => (0..COUNT).for_each(|n| ListMut(edit).push(End::Left, &name(n))));
        edit!(keyspace, Stream, b"stream", edit => {
            let mut stream = StreamMut(edit);
            (1..COUNT).for_each(|n| stream.push(StreamId::new(n, 0), &[(b"field", &name(n))]));
            for group in ["one", "other"] {
                assert!(stream.create_group(group.as_bytes(), StreamId::new(7, 0), None));
                stream.edit_group(group.as_bytes(), |group, _| (1..COUNT).for_each(|n| {
                    let consumer = group.get_or_create_consumer(&name(n % 200), 4);
                    group.assign(StreamId::new(n, 0), consumer, n.cast_signed(), n);
                }));
            }
        });
        let long: Vec<u8> = (0..100_000u32).map(|n| n as u8).collect();
        keyspace.set_string(b"string", &long, Deadline::At(77), Some(6));
        (0..COUNT).for_each(|n| keyspace.set_string(&name(n), b"short", Deadline::Clear, Some(7)));
        keyspace.set_deadline(b"set", Some(88));
        keyspace
    }

    fn facts(keyspace: &Keyspace, key: &[u8]) -> Option<(Tick, Option<UnixMs>)> {
        keyspace.peek(key, 0).map(|item| (item.last_access, item.deadline))
    }

    #[test]
    fn the_pieces_of_an_item_are_its_export_and_make_it_again() {
        let (source, mut target) = (filled(), Keyspace::new(SEED));
        let keys = ["set", "hash", "sorted", "list", "stream", "string", "element:1"].map(str::as_bytes);
        for (key, bytes) in keys.into_iter().flat_map(|key| [7, 1000].map(|bytes| (key, bytes))) {
            let (mut pieces, mut cursor) = (Vec::new(), Some(Vec::new()));
            while let Some(at) = cursor {
                let (piece, next) = export_piece(&source, key, &at, bytes).expect("it exists");
                assert!(piece.len() <= bytes + 9);
                pieces.push(bytes::Bytes::from(piece));
                cursor = next;
            }
            assert!(Some(pieces.concat()) == source.export(key));
            let count = pieces.len();
            target.transactions.set_arrived(pieces);
            assert_eq!(import_pieces(&mut target, key, count, Some(9)), Some(()));
            assert!(target.export(key) == source.export(key));
        }
        target.check_invariants();
    }

    #[test]
    fn long_values_are_fragmented_and_parts_stay_small() {
        const PART_BYTES: usize = 2000;
        // 0: no concurrent changes; 1: large values change while they are being read; 2: everything is deleted.
        for changes in 0..3 {
            let mut keyspace = filled();
            let (digest, len) = (keyspace.digest(), keyspace.len());
            let all = |keyspace: &Keyspace| [b"string", &b"set"[..], b"stream"].map(|key| facts(keyspace, key));
            let before = all(&keyspace);
            let (mut arriving, mut parts_read, mut parts) = (SnapshotLoader::new(SEED), 0, 0);
            keyspace.open_snapshot();
            loop {
                let mut snapshot_part = BytesMut::new();
                let more = keyspace.read_snapshot_part(PART_BYTES, &mut snapshot_part);
                // A block of the backlog is never split.
                assert!(snapshot_part.len() < PART_BYTES + 1000, "{} bytes", snapshot_part.len());
                parts +=
                    PartReader::new(&snapshot_part).unwrap().filter(|item| item.as_ref().unwrap().continued).count();
                arriving.load(&snapshot_part, 100).unwrap();
                if !more {
                    break;
                }
                parts_read += 1;
                if changes == 1 && parts_read % 20 == 0 {
                    for key in [&b"set"[..], b"hash", b"sorted", b"list", b"stream", b"string"] {
                        keyspace.set_deadline(key, Some(parts_read));
                    }
                    keyspace.check_invariants();
                }
                if changes == 2 && parts_read == 50 {
                    drop(keyspace.clear());
                    keyspace.check_invariants();
                }
            }
            drop(keyspace.close_snapshot());
            let mut copy = arriving.finish().unwrap();
            assert!(parts > 300, "{parts} parts");
            assert_eq!((copy.digest(), copy.len()), (digest, len));
            copy.check_invariants();
            assert_eq!(all(&copy), before);
            assert!(before.iter().all(|facts| facts.is_some_and(|(last_access, _)| last_access < 100)));
            assert_eq!(copy.next_deadline(), Some(77));
        }
    }

    /// Changes an element of each large collection of [`filled`], adds one and removes one.
    fn edit_each(keyspace: &mut Keyspace, random: &mut SplitMix) {
        let [changed, removed] = [(); 2].map(|()| format!("element:{}", random.below(COUNT as usize)).into_bytes());
        let (new, index) = (random.below(1 << 40).to_string().into_bytes(), random.below(COUNT as usize / 2));
        let mut edit = |key: &[u8], kind, edit: &dyn Fn(&mut Edit<'_>)| {
            keyspace.edit_collection(key, 0, kind, false, None, edit).expect("its kind").expect("it is there");
        };
        edit(b"set", CollectionKind::Set, &|edit| _ = (SetMut(edit).remove(&removed), SetMut(edit).add(&new)));
        edit(b"hash", CollectionKind::Hash, &|edit| {
            let mut hash = HashMut(edit);
            _ = (hash.set(&changed, b"other"), hash.remove(&removed), hash.set(&new, b"new"));
        });
        edit(b"sorted", CollectionKind::SortedSet, &|edit| {
            let mut set = SortedSetMut(edit);
            _ = (set.set(&changed, 0.5), set.remove(&removed), set.set(&new, 1.0));
        });
        edit(b"list", CollectionKind::List, &|edit| {
            ListMut(edit).insert(index, &new);
            ListMut(edit).pop(End::Left, |_| ());
        });
        let id = StreamId::new(COUNT + keyspace.len() as u64, 0);
        keyspace.set_string(&new, b"", Deadline::Clear, None);
        let push = |edit: &mut Edit<'_>| StreamMut(edit).push(id, &[(b"field", &new)]);
        keyspace.edit_collection(b"stream", 0, CollectionKind::Stream, false, None, push).unwrap();
    }

    #[test]
    fn edits_between_parts_leave_the_snapshot_as_it_was() {
        for seed in 0..8 {
            let (mut keyspace, mut random) = (filled(), SplitMix::new(seed));
            let (digest, mut arriving, mut more) = (keyspace.digest(), SnapshotLoader::new(SEED), true);
            keyspace.open_snapshot();
            for number in 0.. {
                if number >= 50 * seed && (number < 350 || seed % 2 == 0) {
                    keyspace.savepoint();
                    edit_each(&mut keyspace, &mut random);
                    if random.below(3) == 0 {
                        keyspace.rollback()
                    } else {
                        keyspace.release()
                    };
                } else if number == 350 {
                    [&b"set"[..], b"hash", b"sorted", b"list", b"stream"]
                        .iter()
                        .for_each(|key| _ = keyspace.remove(key));
                }
                if !more {
                    break;
                }
                let mut part = BytesMut::new();
                more = keyspace.read_snapshot_part(2000, &mut part);
                arriving.load(&part, 100).unwrap();
            }
            keyspace.check_invariants();
            assert_eq!(arriving.finish().unwrap().digest(), digest, "seed {seed}");
        }
    }

    #[test]
    fn an_edit_saves_only_what_it_changes() {
        let mut keyspace = filled();
        keyspace.open_snapshot();
        edit_each(&mut keyspace, &mut SplitMix::new(0));
        // The pending entries of the stream are saved at once, with 33 bytes each.
        let (saved, pending) = (keyspace.snapshot_reader_bytes(), (2 * 33 * COUNT as usize).next_power_of_two());
        assert!(saved < pending + 48 * 1024, "{saved} of {} bytes", keyspace.memory_bytes());
    }

    /// The fragments of a value, each encoded as an item of a snapshot part.
    fn parts_of(keyspace: &Keyspace, key: &[u8], name: &[u8]) -> Vec<Vec<u8>> {
        let (mut parts, mut position, mut more) = (Vec::new(), Position::default(), true);
        while more {
            let mut part = Vec::new();
            let mut buffer = Vec::new();
            let item = keyspace.peek(key, 0).expect("it is there").read(&mut buffer);
            more = part::write_item(
                &mut part,
                name,
                (
                    item,
                    &crate::cache::Metadata { deadline: item.deadline, bytes: Default::default(), is_blessed: false },
                ),
                &mut position,
                5000,
            );
            parts.push(part);
        }
        assert!(parts.len() > 5);
        parts
    }

    fn load(parts: &[&[u8]]) -> Result<Keyspace, MalformedPart> {
        let mut arriving = SnapshotLoader::new(SEED);
        for part in parts {
            arriving.load(&[&[part::VERSION], *part].concat(), 100)?;
        }
        arriving.finish()
    }

    #[test]
    fn inconsistent_fragments_are_refused() {
        let keyspace = filled();
        for key in [&b"set"[..], b"hash", b"sorted", b"list", b"stream", b"string"] {
            let parts = parts_of(&keyspace, key, b"key");
            let all: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            let whole = load(&all).unwrap();
            let facts = [whole.peek(b"key", 0), keyspace.peek(key, 0)]
                .map(|item| item.map(|item| (item.plain(), item.deadline)));
            assert!(facts[0] == facts[1], "{}", key.escape_ascii());
            // All fragments in one snapshot part, then interleaved with other items.
            assert_eq!(load(&[&all.concat()]).map(|one| one.digest()), Ok(whole.digest()));
            let other = parts_of(&keyspace, b"string", b"other");
            let mixed: Vec<&[u8]> = (0..all.len().max(other.len()))
                .flat_map(|at| [all.get(at).copied(), other.get(at).map(Vec::as_slice)].into_iter().flatten())
                .collect();
            assert_eq!(load(&mixed).map(|both| both.len()), Ok(2));
            let last = all.len() - 1;
            assert!(load(&all[..last]).is_err(), "the end is missing");
            assert!(load(&all[1..]).is_err(), "the beginning is missing");
            assert!(load(&[&all[..1], &all[..]].concat()).is_err(), "it begins twice");
            assert!(load(&[&all[..], &all[last..]].concat()).is_err(), "it goes on after the end");
            let stranger = parts_of(&keyspace, if key == b"string" { b"set" } else { b"string" }, b"key");
            assert!(load(&[&all[..1], &[&stranger[1]]].concat()).is_err(), "it goes on as another type");
            if key != b"string" {
                assert!(load(&[&all[..2], &all[3..]].concat()).is_err(), "the middle is missing");
                let more = [&all[..last], &all[last - 1..]].concat();
                assert!(load(&more).is_err(), "a part comes twice");
            }
        }
    }
}
