//! Adds up the keys under one prefix by the next segment of their names.

use larder_protocol::ReplyBuffer;
use std::collections::BTreeMap;

/// The most folders of one level. The keys of further ones are added up together.
pub(super) const FOLDERS_MAX: usize = 500;
/// A longer segment makes no folder.
const SEGMENT_BYTES_MAX: usize = 256;
/// The most keys outside folders that are listed by name.
const LEAVES_MAX: usize = 1000;
/// A folder of up to this many keys comes with their names, so that opening it needs no further scan.
const FOLDER_NAMES_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 4096;
/// The limit for the names in all folders, and that for the names outside them.
const LISTED_BYTES_MAX: usize = 512 << 10;

/// A key and its memory usage.
pub(super) struct SizedKey {
    pub name: Vec<u8>,
    pub bytes: i64,
}

#[derive(Default)]
struct Group {
    seen: usize,
    /// The keys that those seen stand for.
    keys: f64,
    bytes: f64,
    listed: Vec<SizedKey>,
}

impl Group {
    fn write(&self, segment: &[u8], listed: &[SizedKey], reply: &mut ReplyBuffer) {
        reply.array_header(4 + 2 * listed.len());
        reply.bulk(segment);
        for figure in [self.seen as f64, self.keys, self.bytes] {
            reply.integer(figure.round() as i64);
        }
        for key in listed {
            reply.bulk(&key.name);
            reply.integer(key.bytes);
        }
    }
}

#[derive(Default)]
pub(super) struct Tally {
    prefix_bytes: usize,
    separator: Vec<u8>,
    folders: BTreeMap<Vec<u8>, Group>,
    folders_max: usize,
    leaves: Group,
    others: Group,
    folder_name_bytes: usize,
    leaf_name_bytes: usize,
}

impl Tally {
    pub fn new(prefix_bytes: usize, separator: &[u8], folders_max: usize) -> Self {
        Self { prefix_bytes, separator: separator.to_vec(), folders_max, ..Self::default() }
    }

    /// Reserves a place for a folder of an earlier step. So a folder is counted in all steps or in none.
    pub fn reserve(&mut self, segment: &[u8]) {
        self.folders.insert(segment.to_vec(), Group::default());
    }

    /// The name after the prefix, up to and including the next separator.
    fn segment<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        let rest = name.get(self.prefix_bytes..).filter(|_| !self.separator.is_empty())?;
        let at = rest.windows(self.separator.len()).take(SEGMENT_BYTES_MAX).position(|part| part == self.separator)?;
        Some(&rest[..at + self.separator.len()])
    }

    /// Adds a key that stands for `weight` keys.
    pub fn add(&mut self, key: SizedKey, weight: f64) {
        let segment = self.segment(&key.name);
        if let Some(new) = segment.filter(|it| self.folders.len() < self.folders_max && !self.folders.contains_key(*it))
        {
            self.reserve(new);
        }
        let (group, names_max, name_bytes) = match segment.map(|segment| self.folders.get_mut(segment)) {
            None => (&mut self.leaves, LEAVES_MAX, &mut self.leaf_name_bytes),
            Some(Some(folder)) => (folder, FOLDER_NAMES_MAX, &mut self.folder_name_bytes),
            Some(None) => (&mut self.others, 0, &mut self.folder_name_bytes),
        };
        group.seen += 1;
        group.keys += weight;
        group.bytes += weight * key.bytes as f64;
        if group.listed.len() < names_max && key.name.len() <= NAME_BYTES_MAX && *name_bytes < LISTED_BYTES_MAX {
            *name_bytes += key.name.len();
            group.listed.push(key);
        }
    }

    /// Writes an array of groups: the keys outside folders, those of the folders beyond the limit, and the folders,
    /// largest first. A group is `[segment, keys seen, keys, bytes, name, bytes, name, bytes, ...]`.
    pub fn write(mut self, reply: &mut ReplyBuffer) {
        let mut folders: Vec<_> = self.folders.into_iter().filter(|(_, group)| group.seen > 0).collect();
        folders.sort_by(|(_, one), (_, other)| other.keys.total_cmp(&one.keys));
        for (_, group) in folders.drain(folders.len().min(FOLDERS_MAX)..) {
            self.others.seen += group.seen;
            self.others.keys += group.keys;
            self.others.bytes += group.bytes;
        }
        reply.array_header(2 + folders.len());
        self.leaves.write(b"", &self.leaves.listed, reply);
        self.others.write(b"", &[], reply);
        for (segment, group) in &folders {
            group.write(segment, if group.listed.len() == group.seen { &group.listed } else { &[] }, reply);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reserved_folder_keeps_its_place() {
        let mut tally = Tally::new(3, b"::", 2);
        tally.reserve(b"z::");
        for name in ["p::a::1", "p::b::1", "p::z::1::x", "p::z::", "p::k:1", "p::"] {
            tally.add(SizedKey { name: name.into(), bytes: 10 }, 2.0);
        }
        let folders: Vec<_> = tally.folders.iter().map(|(name, group)| (&name[..], group.bytes as u64)).collect();
        assert_eq!(folders, [(&b"a::"[..], 20), (b"z::", 40)]);
        assert_eq!((tally.leaves.seen, tally.others.seen), (2, 1));
    }
}
