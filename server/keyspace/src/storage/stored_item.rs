//! Items as they are stored. Their type, length and deadline are known without decompression.

use crate::collections::hash::HashRef;
use crate::compression::CompressedValue;
use crate::{ItemRef, ValueRef};
use larder_base::clock::{Tick, UnixMs};

/// A value that may be compressed. Only strings and small hashes without field deadlines ever are.
#[derive(Clone, Copy)]
pub enum StoredValue<'a> {
    Plain(ValueRef<'a>),
    Compressed(CompressedValue<'a>),
}

/// An item returned by [`Keyspace::peek`](crate::Keyspace::peek).
#[derive(Clone, Copy)]
pub struct StoredItem<'a> {
    pub value: StoredValue<'a>,
    pub deadline: Option<UnixMs>,
    pub last_access: Tick,
}

impl<'a> StoredItem<'a> {
    /// The item with its plain value, which is put into `buffer` if it is compressed.
    #[inline]
    pub fn read(self, buffer: &'a mut Vec<u8>) -> ItemRef<'a> {
        let value = match self.value {
            StoredValue::Plain(value) => value,
            StoredValue::Compressed(value) => value.read(buffer),
        };
        ItemRef { value, deadline: self.deadline, last_access: self.last_access, is_lendable: false }
    }

    /// The value, unless it is compressed: for callers that look for a type which never is.
    #[inline]
    pub fn plain(self) -> Option<ValueRef<'a>> {
        match self.value {
            StoredValue::Plain(value) => Some(value),
            StoredValue::Compressed(_) => None,
        }
    }

    /// The name of the value's type in TYPE and SCAN.
    pub fn type_name(self) -> &'static str {
        match self.value {
            StoredValue::Compressed(CompressedValue { is_hash: false, .. })
            | StoredValue::Plain(ValueRef::String(_)) => "string",
            StoredValue::Compressed(_) | StoredValue::Plain(ValueRef::Hash(_)) => "hash",
            StoredValue::Plain(ValueRef::List(_)) => "list",
            StoredValue::Plain(ValueRef::Set(_)) => "set",
            StoredValue::Plain(ValueRef::SortedSet(_)) => "zset",
            StoredValue::Plain(ValueRef::Stream(_)) => "stream",
            StoredValue::Plain(ValueRef::Json(_)) => "ReJSON-RL",
            StoredValue::Plain(ValueRef::Bloom(_)) => "MBbloom--",
        }
    }

    /// Whether [`StoredItem::length`] counts bytes.
    pub fn is_measured_in_bytes(self) -> bool {
        matches!(self.plain(), Some(ValueRef::Json(_) | ValueRef::Bloom(_))) || self.type_name() == "string"
    }

    /// The bytes of a string, a document or a Bloom filter, or the elements of a collection.
    pub fn length(self) -> usize {
        match self.value {
            // The length of a hash is in its head, which is not compressed.
            StoredValue::Compressed(value) if value.is_hash => HashRef::compact(value.stored).len(),
            StoredValue::Compressed(value) => value.plain_bytes(),
            StoredValue::Plain(ValueRef::String(bytes)) => bytes.len(),
            StoredValue::Plain(ValueRef::Hash(hash)) => hash.len(),
            StoredValue::Plain(ValueRef::List(list)) => list.len(),
            StoredValue::Plain(ValueRef::Set(set)) => set.len(),
            StoredValue::Plain(ValueRef::SortedSet(set)) => set.len(),
            StoredValue::Plain(ValueRef::Stream(stream)) => stream.len(),
            StoredValue::Plain(ValueRef::Json(root)) => root.text_bytes(),
            StoredValue::Plain(ValueRef::Bloom(filter)) => filter.bit_bytes(),
        }
    }

    /// The bytes that compression saves. This depends on other values, so clients may only see sums of it.
    pub fn saved_bytes(self) -> usize {
        match self.value {
            StoredValue::Plain(_) => 0,
            StoredValue::Compressed(value) => value.plain_bytes() - value.stored.len(),
        }
    }
}
