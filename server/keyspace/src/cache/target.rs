//! What an invalidation applies to.

use super::{Annotation, Tag};
use crate::{HashSeed, ProtectionRules};
use larder_base::byte_reader::ByteReader;
use larder_base::layout::Pattern;
use larder_base::varint::{put_bytes, put_number};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Tags(BTreeSet<Tag>),
    /// Every item that has a tag.
    Tagged,
    Prefix(Vec<u8>),
    Keys(BTreeSet<Vec<u8>>),
    /// The strings that are not blessed, except those whose keys match these patterns. From feature level 6 on.
    Strings(Option<Arc<ProtectionRules>>),
}

impl Target {
    /// These tags, and the ones that stand for them in an item with too many.
    pub fn tags<'a>(seed: HashSeed, names: impl Iterator<Item = &'a [u8]>) -> Self {
        let mut tags = BTreeSet::new();
        for name in names {
            tags.extend([Tag::of(seed, name), Tag::ANY]);
            tags.extend(name.contains(&b':').then(|| Tag::table(seed, name).any_row()));
        }
        Self::Tags(tags)
    }

    /// Every item that may have a tag of these tables.
    pub fn tables<'a>(seed: HashSeed, names: impl Iterator<Item = &'a [u8]>) -> Self {
        Self::Tags(names.flat_map(|name| [Tag::table(seed, name), Tag::ALL_TABLES, Tag::UNLISTED_TABLES]).collect())
    }

    pub fn strings(except: impl IntoIterator<Item = Pattern>) -> Self {
        Self::Strings(ProtectionRules::new(except.into_iter().map(|pattern| ("", pattern)).collect()))
    }

    /// Whether it may cover any key, whatever its annotation.
    pub fn is_broad(&self) -> bool {
        matches!(self, Self::Prefix(_) | Self::Strings(_))
    }

    /// Whether it covers a string with this key and annotation that is not blessed.
    pub(super) fn covers(&self, key: &[u8], annotation: Annotation<'_>) -> bool {
        match self {
            Self::Tags(tags) => annotation.tags().any(|tag| tags.contains(&tag)),
            Self::Tagged => annotation.has_tags(),
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Keys(keys) => keys.contains(key),
            Self::Strings(except) => except.as_ref().is_none_or(|except| except.rule_of(key).is_none()),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalidation {
    pub target: Target,
    /// Whether strings stay as stale values.
    pub keeps_stale: bool,
    /// Whether an invalidation of keys goes to all partitions, like the other kinds, and not only to their owners.
    pub is_broadcast: bool,
}

const KEEPS_STALE: u8 = 1;
/// From feature level 5 on.
const BROADCAST: u8 = 2;

impl Invalidation {
    pub fn new(target: Target, keeps_stale: bool) -> Self {
        Self { target, keeps_stale, is_broadcast: false }
    }

    /// The keys that a partition must own until the second phase, since no other partition refuses their tokens.
    pub fn keys_to_own(&self) -> impl Iterator<Item = &[u8]> {
        let keys = match &self.target {
            Target::Keys(keys) if !self.is_broadcast => Some(keys),
            _ => None,
        };
        keys.into_iter().flatten().map(Vec::as_slice)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(if self.keeps_stale { KEEPS_STALE } else { 0 } | if self.is_broadcast { BROADCAST } else { 0 });
        match &self.target {
            Target::Tags(tags) => {
                out.push(0);
                put_number(out, tags.len() as u64);
                tags.iter().for_each(|tag| put_number(out, tag.0));
            }
            Target::Tagged => out.push(1),
            Target::Prefix(prefix) => {
                out.push(2);
                put_bytes(out, prefix);
            }
            Target::Keys(keys) => {
                out.push(3);
                put_number(out, keys.len() as u64);
                keys.iter().for_each(|key| put_bytes(out, key));
            }
            Target::Strings(except) => {
                out.push(4);
                put_number(out, except.as_ref().map_or(0, |except| except.patterns.len() as u64));
                for pattern in except.iter().flat_map(|except| &except.patterns) {
                    out.push(pattern.is_prefix.into());
                    put_bytes(out, &pattern.bytes);
                }
            }
        }
    }

    pub fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        let flags = reader.byte()?;
        let target = match reader.byte()? {
            0 => Target::Tags(reader.list(|it| it.varint().map(Tag))?),
            1 => Target::Tagged,
            2 => Target::Prefix(reader.bytes()?.to_vec()),
            3 => Target::Keys(reader.list(|it| it.bytes().map(<[u8]>::to_vec))?),
            4 => {
                let pattern =
                    |it: &mut ByteReader<'_>| Some(Pattern { is_prefix: it.byte()? != 0, bytes: it.bytes()?.to_vec() });
                let except: Vec<Pattern> = reader.list(pattern)?;
                Target::strings(except)
            }
            _ => return None,
        };
        Some(Self { target, keeps_stale: flags & KEEPS_STALE != 0, is_broadcast: flags & BROADCAST != 0 })
    }
}
