//! What turns the last state that a cursor has shown of a list or stream into a later one.

use crate::collections::stream::StreamId;
use larder_base::byte_reader::ByteReader;
use larder_base::varint::{put_bytes, put_number};

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Patch {
    List {
        /// The old indexes of the first and the last element that stay, and those elements.
        kept: [(u64, Vec<u8>); 2],
        /// What is pushed at each end afterwards, in the order of the pushes.
        head: Vec<Vec<u8>>,
        tail: Vec<Vec<u8>>,
    },
    Stream {
        /// Earlier entries are trimmed; all of them if there is none.
        first_id: Option<StreamId>,
        deleted: Vec<StreamId>,
        /// New entries, with their fields and values.
        added: Vec<(StreamId, Vec<Vec<u8>>)>,
    },
}

fn put_list<T>(out: &mut Vec<u8>, list: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    put_number(out, list.len() as u64);
    list.iter().for_each(|element| put(out, element));
}

fn put_strings(out: &mut Vec<u8>, strings: &[Vec<u8>]) {
    put_list(out, strings, |out, string| put_bytes(out, string));
}

fn put_id(out: &mut Vec<u8>, id: &StreamId) {
    put_number(out, id.ms);
    put_number(out, id.sequence);
}

fn read_strings(reader: &mut ByteReader<'_>) -> Option<Vec<Vec<u8>>> {
    reader.list(|reader| Some(reader.bytes()?.to_vec()))
}

fn read_id(reader: &mut ByteReader<'_>) -> Option<StreamId> {
    Some(StreamId::new(reader.varint()?, reader.varint()?))
}

impl Patch {
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::List { kept, head, tail } => {
                out.push(b'l');
                for (index, element) in kept {
                    put_number(out, *index);
                    put_bytes(out, element);
                }
                put_strings(out, head);
                put_strings(out, tail);
            }
            Self::Stream { first_id, deleted, added } => {
                out.push(b's');
                put_list(out, first_id.as_slice(), put_id);
                put_list(out, deleted, put_id);
                put_list(out, added, |out, (id, words)| {
                    put_id(out, id);
                    put_strings(out, words);
                });
            }
        }
    }

    pub fn read(reader: &mut ByteReader<'_>) -> Option<Self> {
        match reader.byte()? {
            b'l' => {
                let mut end = || Some((reader.varint()?, reader.bytes()?.to_vec()));
                let kept = [end()?, end()?];
                Some(Self::List { kept, head: read_strings(reader)?, tail: read_strings(reader)? })
            }
            b's' => Some(Self::Stream {
                first_id: reader.list::<_, Vec<_>>(read_id)?.pop(),
                deleted: reader.list(read_id)?,
                added: reader.list(|reader| Some((read_id(reader)?, read_strings(reader)?)))?,
            }),
            _ => None,
        }
    }
}
