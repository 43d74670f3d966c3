//! Which keys a section of a checkpoint holds, and which of several sections has the latest state of a key.
//!
//! Keys move between partitions, so a key may be in several sections, of one file or of several. Its state is that of
//! the latest section that owns it, even if that has no such item: then the key was deleted.

use super::{CheckpointError, CheckpointFile, Section};
use larder_base::ids::PartitionId;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::{Extent, HashSeed, SnapshotHead, filter_items};
use serde::{Deserialize, Serialize};

/// A section, with the key map of its replica.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    pub section: Section,
    /// Whether it is the rest of an earlier section: the items that no later section of its file owns.
    pub is_retained: bool,
    /// `None` if no key has migrated, and the number of partitions is not known.
    #[serde(with = "encoded")]
    pub map: Option<KeyMap>,
}

impl Holding {
    /// `initial` is the number of partitions that the cluster was founded with, if it is known.
    pub(super) fn new(section: &Section, map: Option<KeyMap>, initial: Option<u16>) -> Self {
        let map = map.or_else(|| Some(KeyMap::initial(initial?, HashSeed::default())));
        Self { section: section.clone(), is_retained: false, map }
    }

    pub fn partition(&self) -> PartitionId {
        self.section.partition
    }

    /// Whether it has the keys of all partitions.
    pub fn is_single_partition(&self) -> bool {
        self.section.extent() == Some(Extent::All)
    }

    /// Whether its keys are in the section of the first partition.
    pub fn is_emptied(&self) -> bool {
        self.section.extent() == Some(Extent::Nothing)
    }

    pub fn owns(&self, key: &[u8]) -> bool {
        let is_own = || self.map.as_ref().is_some_and(|map| map.partition_of(key) == self.partition());
        self.is_single_partition() || !self.is_emptied() && is_own()
    }

    /// The version of the last change of the key map in which its partition took part.
    pub fn last_change(&self) -> u64 {
        self.map.as_ref().map_or(0, |map| map.last_change_of(self.partition()))
    }

    /// Of two sections that own a key, the one with the greater rank has its later state.
    pub fn rank(&self) -> impl Ord + use<> {
        let position = self.section.position;
        (self.map.as_ref().map_or(0, |map| map.version), position.map_epoch, position.progress(), position.saved_ms)
    }

    /// Whether it is complete, and certain to own every key that `other` owns.
    pub fn has_keys_of(&self, other: &Self) -> bool {
        let keys = |it: &Self| (it.partition(), it.is_single_partition(), it.is_emptied(), it.last_change());
        !self.is_retained && (self.is_single_partition() || keys(self) == keys(other))
    }

    /// Whether it has the latest state of `key`, beside the `later` sections.
    pub fn is_latest(&self, key: &[u8], later: &[Self]) -> bool {
        (self.map.is_none() || self.owns(key)) && !later.iter().any(|other| other.owns(key))
    }
}

impl CheckpointFile {
    /// The sections and the retained sections, the latest first, without those whose key map cannot be read. `initial`
    /// is the number of partitions that the cluster was founded with, if it is known.
    pub fn holdings(&self, initial: Option<u16>) -> Vec<Holding> {
        self.read_holdings(initial, |_| true).filter_map(Result::ok).collect()
    }

    /// All [holdings](Self::holdings) of a backup.
    ///
    /// # Errors
    /// If a key map cannot be read.
    pub fn verified_holdings(&self) -> Result<Vec<Holding>, CheckpointError> {
        self.read_holdings(None, |_| true).collect()
    }

    pub(super) fn read_holdings(
        &self,
        initial: Option<u16>,
        wanted: impl Fn(&Section) -> bool,
    ) -> impl Iterator<Item = Result<Holding, CheckpointError>> {
        let read = |(section, is_retained): (&Section, bool)| {
            let map = self.head(section)?.key_map().map_err(|error| self.damage(&error))?;
            Ok(Holding { is_retained, ..Holding::new(section, map, initial) })
        };
        let all = self.sections().iter().map(|it| (it, false)).chain(self.retained().iter().map(|it| (it, true)));
        let mut all: Vec<Result<Holding, _>> = all.filter(|(section, _)| wanted(section)).map(read).collect();
        all.sort_by_key(|it| std::cmp::Reverse(it.as_ref().ok().map(|it| (it.rank(), !it.is_retained))));
        all.into_iter()
    }

    pub(super) fn head(&self, section: &Section) -> Result<SnapshotHead, CheckpointError> {
        let (mut head, mut frames) = (SnapshotHead::default(), self.frames(section)?);
        while frames.next().transpose()?.is_some_and(|frame| head.add(&frame)) {}
        Ok(head)
    }

    /// A frame of this file with only the items whose keys are `wanted`. `None` if no item is left.
    pub(super) fn filter(
        &self,
        frame: &[u8],
        wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Option<Vec<u8>>, CheckpointError> {
        filter_items(frame, wanted).map_err(|error| self.damage(&error))
    }
}

mod encoded {
    use super::KeyMap;
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    #[expect(clippy::ref_option, reason = "serde passes the field")]
    pub(super) fn serialize<S: Serializer>(map: &Option<KeyMap>, out: S) -> Result<S::Ok, S::Error> {
        map.as_ref().map(KeyMap::encode).serialize(out)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(input: D) -> Result<Option<KeyMap>, D::Error> {
        let decode = |bytes: Vec<u8>| KeyMap::decode(&bytes).ok_or_else(|| de::Error::custom("malformed key map"));
        Option::deserialize(input)?.map(decode).transpose()
    }
}

#[cfg(test)]
#[path = "holding_tests.rs"]
mod tests;
