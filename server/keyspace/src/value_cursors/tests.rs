//! Readers that apply slices and patches to naive copies, while the value changes and changes are rolled back.

use super::*;
use crate::Deadline;
use crate::collections::list::{End, ListMut};
use crate::collections::listpack::Needle;
use crate::collections::stream::{StreamMut, Trim, TrimTo};
use crate::collections::{CollectionKind, Edit};
use larder_base::byte_reader::ByteReader;
use larder_base::random::SplitMix;

const KEY: &[u8] = b"k";

/// Elements of a list have no id.
type Elements = Vec<(StreamId, Vec<u8>)>;

fn step(next_id: u64) -> Step {
    Step { next_id, now: 0, now_ns: 0, bytes: 3000, saved_bytes_max: 1 << 20 }
}

fn elements(value: ValueRef<'_>) -> Elements {
    match value {
        ValueRef::List(list) => list.from(0).map(|element| (StreamId::MIN, element.to_vec())).collect(),
        ValueRef::Stream(stream) => {
            let entries = stream.range(StreamId::MIN..=StreamId::MAX);
            entries.map(|entry| (entry.id, entry.pairs().next().unwrap().1.to_vec())).collect()
        }
        _ => unreachable!(),
    }
}

fn present(keyspace: &Keyspace) -> Elements {
    elements(keyspace.peek(KEY, 0).unwrap().read(&mut Vec::new()).value)
}

fn apply(patch: &Patch, copy: &mut Elements) {
    let mut bytes = Vec::new();
    patch.encode(&mut bytes);
    match Patch::read(&mut ByteReader::new(&bytes)).unwrap() {
        Patch::List { kept, head, tail } => {
            assert!(kept.iter().all(|(index, element)| copy[*index as usize].1 == *element));
            let [head, tail] = [head, tail].map(|pushed| pushed.into_iter().map(|element| (StreamId::MIN, element)));
            *copy = head.rev().chain(copy.drain(kept[0].0 as usize..=kept[1].0 as usize)).chain(tail).collect();
        }
        Patch::Stream { first_id, deleted, added } => {
            copy.retain(|(id, _)| first_id.is_some_and(|first_id| first_id <= *id) && !deleted.contains(id));
            copy.extend(added.into_iter().map(|(id, mut words)| (id, words.remove(1))));
        }
    }
}

fn edit(keyspace: &mut Keyspace, kind: CollectionKind, change: impl FnOnce(&mut Edit<'_>)) {
    keyspace.of_mut(KEY).edit_collection(KEY, 0, kind, true, None, change).unwrap();
}

fn change_list(mut list: ListMut<'_, '_>, rng: &mut SplitMix, text: &[u8]) {
    let (length, end) = (list.read().len(), [End::Left, End::Right][rng.below(2)]);
    let distance = if rng.below(30) == 0 { 150 } else { 5 };
    let index = if end == End::Left { rng.below(distance) } else { length.saturating_sub(1 + rng.below(distance)) };
    match rng.below(12) {
        kind if kind < 5 || length < 300 => (0..1 + rng.below(distance)).for_each(|_| list.push(end, text)),
        5 | 6 => list.pop(end, |_| ()),
        7 => list.set(index, text),
        8 => list.insert(index, text),
        9 => list.remove(index, rng.below(20).min(length - index)),
        10 => list.remove(0, rng.below(20)),
        _ => {
            let element = list.read().at(index).unwrap().to_vec();
            list.remove_equal(&Needle::new(&element), 3, end);
        }
    }
}

fn change_stream(mut stream: StreamMut<'_, '_>, rng: &mut SplitMix, text: &[u8]) {
    let (length, first, last) = (stream.read().len(), stream.read().first_id().ms, stream.read().last_id().ms);
    match rng.below(4) {
        kind if kind < 2 || length < 300 => {
            let count = if rng.below(30) == 0 { 150 } else { 3 };
            (1..=count).for_each(|more| stream.push(StreamId::new(last + more, 0), &[(b"f", text)]));
        }
        2 => drop(stream.delete(&[StreamId::new(first + rng.below(4) as u64, 0), StreamId::new(last, 0)])),
        _ => drop(stream.trim(&Trim { to: TrimTo::Length(length as u64 - 7), whole_blocks: false, limit: 0 })),
    }
}

#[derive(Default)]
struct Reader {
    id: Option<u64>,
    slices: Vec<u8>,
    copy: Elements,
    /// Whole reads, complete patches and partial ones.
    counts: [usize; 3],
}

impl Reader {
    fn step(&mut self, keyspace: &mut Keyspace, next_id: u64) {
        let progress = match self.id.take() {
            Some(id) => advance(keyspace, KEY, id, step(next_id)),
            None => {
                (self.slices, self.copy) = (Vec::new(), present(keyspace));
                open(keyspace, KEY, true, step(next_id))
            }
        };
        let Some(Progress { output, has_more, is_open }) = progress else { return };
        self.id = is_open.then_some(next_id);
        match output {
            Output::Slice(slice) => {
                self.slices.extend(slice);
                if !has_more {
                    assert_eq!(elements(decode(&self.slices).unwrap().value()), self.copy);
                    self.counts[0] += 1;
                }
            }
            Output::Patch(patch) => {
                apply(&patch, &mut self.copy);
                assert_eq!(self.copy == present(keyspace), !has_more);
                self.counts[1 + usize::from(has_more)] += 1;
            }
        }
    }
}

#[test]
fn slices_show_one_instant_and_patches_lead_to_the_present() {
    for seed in 0..12 {
        let kind = [CollectionKind::List, CollectionKind::Stream][seed as usize % 2];
        let (mut rng, mut keyspace) = (SplitMix::new(seed), Keyspace::new(HashSeed::default()));
        let mut readers = [Reader::default(), Reader::default()];
        for number in 0..2500 {
            let is_undone = number > 200 && rng.below(5) == 0;
            keyspace.savepoint();
            edit(&mut keyspace, kind, |edit| match kind {
                CollectionKind::List => change_list(ListMut(edit), &mut rng, format!("{number:>40}").as_bytes()),
                _ => change_stream(StreamMut(edit), &mut rng, format!("{number:>40}").as_bytes()),
            });
            if is_undone {
                keyspace.rollback()
            } else {
                keyspace.release()
            }
            if let Some(reader) = readers.get_mut(rng.below(5)).filter(|_| number > 200) {
                reader.step(&mut keyspace, number);
            }
        }
        keyspace.check_invariants();
        for Reader { counts: [whole, complete, partial], .. } in readers {
            assert!(whole > 0 && complete > 5 * whole && partial > 0, "seed {seed}: {whole} {complete} {partial}");
        }
    }
}

#[test]
fn a_string_is_read_as_it_was_unless_its_rest_is_too_long() {
    for (saved_bytes_max, is_read) in [(7000, true), (6999, false)] {
        let mut keyspace = Keyspace::new(HashSeed::default());
        keyspace.set_string(KEY, &[1; 10_000], Deadline::Clear, None);
        open(&mut keyspace, KEY, true, Step { saved_bytes_max, ..step(1) }).unwrap();
        keyspace.set_string(KEY, &[2; 10_000], Deadline::Clear, None);
        let expected = Progress { output: Output::Slice(vec![1; 7000]), has_more: false, is_open: false };
        assert_eq!(advance(&mut keyspace, KEY, 1, Step { bytes: 7000, ..step(2) }), is_read.then_some(expected));
    }
}

#[test]
fn a_cursor_ends_with_its_value_its_id_and_its_reader() {
    let endings: [fn(&mut Keyspace); 5] = [
        |keyspace| _ = keyspace.remove(KEY),
        |keyspace| _ = keyspace.of_mut(KEY).clear(),
        |keyspace| keyspace.of_mut(KEY).swap_databases(DatabaseNo::FIRST, DatabaseNo(1)),
        |keyspace| _ = advance(keyspace, KEY, 1, step(2)),
        |keyspace| close_unused(keyspace, UNREAD_RETENTION_NS + 1),
    ];
    for end in endings {
        let mut keyspace = Keyspace::new(HashSeed::default());
        let fill = |edit: &mut Edit<'_>| (0..500).for_each(|_| ListMut(edit).push(End::Right, &[b'x'; 40]));
        edit(&mut keyspace, CollectionKind::List, fill);
        assert!(open(&mut keyspace, KEY, true, step(1)).unwrap().has_more);
        end(&mut keyspace);
        edit(&mut keyspace, CollectionKind::List, fill);
        assert_eq!(advance(&mut keyspace, KEY, 1, step(3)), None);
    }
}
