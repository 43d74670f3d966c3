//! Samples of the keys that clients use together, from which affinity rules are learned.

use larder_base::byte_reader::ByteReader;
use larder_base::layout::PATTERN_BYTES_MAX;
use larder_base::random::mix;
use larder_base::varint::{put_bytes, put_number};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The most samples of each kind between two reports, and the most keys of one.
pub const SAMPLES_MAX: usize = 128;
const KEYS_MAX: usize = 64;

/// A command or a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Operation {
    /// The number of operations that it stands for.
    pub weight: u64,
    pub is_script: bool,
    /// The hashed parts of its keys, once for each use, and whether the command is one for collections.
    pub keys: Vec<(Vec<u8>, bool)>,
}

impl Operation {
    /// Adds a key, if there is room. One that is too long for a rule by name is cut off behind that length.
    pub fn push(&mut self, tag: &[u8], is_collection: bool) -> bool {
        let has_room = self.keys.len() < KEYS_MAX;
        self.keys.extend(has_room.then(|| (tag[..tag.len().min(PATTERN_BYTES_MAX + 1)].to_vec(), is_collection)));
        has_room
    }
}

/// A uniform sample of operations (Vitter's Algorithm R).
#[derive(Debug, Default)]
pub struct Reservoir {
    offered: AtomicU64,
    kept: Mutex<Vec<Operation>>,
}

impl Reservoir {
    /// Counts an operation, and builds it only if it is kept. `salt` must vary.
    pub fn offer(&self, salt: u64, build: impl FnOnce() -> Operation) {
        let count = self.offered.fetch_add(1, Relaxed) + 1;
        let at = (mix(mix(salt) ^ count) % count) as usize;
        if at < SAMPLES_MAX {
            let (operation, mut kept) = (build(), self.kept.lock());
            if kept.len() < SAMPLES_MAX { kept.push(operation) } else { kept[at] = operation }
        }
    }

    fn take(&self) -> Vec<Operation> {
        let (mut kept, offered) = (std::mem::take(&mut *self.kept.lock()), self.offered.swap(0, Relaxed));
        let count = kept.len() as u64;
        kept.iter_mut().for_each(|one| one.weight = ((one.weight * offered + count / 2) / count).max(1));
        kept
    }
}

/// The kinds are sampled separately, so that a busy one does not hide the others.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Samples<T = Vec<Operation>> {
    /// Distributed transactions with scripts or collections.
    pub distributed: T,
    /// Such operations that an affinity group has made local.
    pub grouped: T,
    /// Single commands, including those of the other kinds.
    pub commands: T,
}

impl Samples<Reservoir> {
    /// The samples since the last call.
    pub fn take(&self) -> Samples {
        Samples { distributed: self.distributed.take(), grouped: self.grouped.take(), commands: self.commands.take() }
    }
}

impl Samples {
    /// Joins the samples of several nodes, and thins them out to [`SAMPLES_MAX`].
    pub fn join(all: &[Self]) -> Self {
        let thin = |kind: fn(&Self) -> &Vec<Operation>| {
            let step = all.iter().flat_map(kind).count().div_ceil(SAMPLES_MAX).max(1);
            let kept = all.iter().flat_map(kind).step_by(step);
            kept.map(|one| Operation { weight: one.weight.saturating_mul(step as u64), ..one.clone() }).collect()
        };
        Self {
            distributed: thin(|it| &it.distributed),
            grouped: thin(|it| &it.grouped),
            commands: thin(|it| &it.commands),
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        for kind in [&self.distributed, &self.grouped, &self.commands] {
            put_number(&mut out, kind.len() as u64);
            for Operation { weight, is_script, keys } in kind {
                [*weight, (*is_script).into(), keys.len() as u64]
                    .into_iter()
                    .for_each(|number| put_number(&mut out, number));
                for (key, is_collection) in keys {
                    put_bytes(&mut out, key);
                    out.push((*is_collection).into());
                }
            }
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let operation = |it: &mut ByteReader<'_>| {
            let (weight, is_script) = (it.varint()?, it.byte()? != 0);
            Some(Operation { weight, is_script, keys: it.list(|it| Some((it.bytes()?.to_vec(), it.byte()? != 0)))? })
        };
        let mut reader = ByteReader::new(bytes);
        Some(Self {
            distributed: reader.list(operation)?,
            grouped: reader.list(operation)?,
            commands: reader.list(operation)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_keeps_the_number_and_the_mix_of_operations() {
        let reservoirs = Samples::<Reservoir>::default();
        for number in 0..12_800 {
            reservoirs.grouped.offer(7, || Operation {
                weight: 1,
                is_script: number < 6400,
                keys: vec![(vec![255], true)],
            });
        }
        let report = Samples::decode(&reservoirs.take().encode()).unwrap();
        let joined = Samples::join(&[report.clone(), report]).grouped;
        assert_eq!((joined.len(), joined.iter().map(|one| one.weight).sum::<u64>()), (SAMPLES_MAX, 25_600));
        assert!((40..88).contains(&joined.iter().filter(|one| one.is_script).count()));
        assert_eq!(reservoirs.take(), Samples::default());
    }
}
