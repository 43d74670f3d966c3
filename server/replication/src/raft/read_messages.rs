//! The messages of follower reads. One exchange reports accesses, returns the read index, and may renew a read lease.
//!
//! Both messages may end with an optional field. Only the leader's lets a follower leave reads unlogged or defer them.

use super::codec::{Decoded, Malformed, Reader};
use crate::partition::entry::LeaderId;
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use larder_keyspace::{Access, AccessKind, Lookups};

const ACCESS_BYTES: usize = 21;

/// What a follower wants besides the read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseAction {
    None,
    Renew,
    Release,
}

/// `A` holds the accesses: a vector at the sender, their encoding at the receiver.
pub(super) struct ReadRequest<A> {
    pub action: LeaseAction,
    /// Identifies this start of the follower's replica.
    pub session: u64,
    pub accesses: A,
    /// Left out if there are none.
    pub unlogged: Lookups,
}

impl ReadRequest<Vec<Access>> {
    pub fn write(&self, out: &mut BytesMut) {
        out.reserve(32 + self.accesses.len() * ACCESS_BYTES);
        out.put_u8(self.action as u8);
        out.put_u64_le(self.session);
        out.put_u32_le(self.accesses.len() as u32);
        let start = out.len();
        out.resize(start + self.accesses.len() * ACCESS_BYTES, 0);
        for (record, access) in out[start..].as_chunks_mut::<ACCESS_BYTES>().0.iter_mut().zip(&self.accesses) {
            record[..8].copy_from_slice(&access.hash.to_le_bytes());
            record[8..16].copy_from_slice(&access.tick.to_le_bytes());
            record[16..18].copy_from_slice(&access.database.0.to_le_bytes());
            record[18..20].copy_from_slice(&access.region.to_le_bytes());
            record[20] = access.kind as u8;
        }
        if self.unlogged.reads > 0 {
            out.put_u32_le(self.unlogged.reads as u32);
            out.put_u32_le(self.unlogged.hits as u32);
        }
    }
}

impl ReadRequest<EncodedAccesses> {
    pub fn read(body: &mut Reader) -> Decoded<Self> {
        let actions = [LeaseAction::None, LeaseAction::Renew, LeaseAction::Release];
        let (action, session) = (*actions.get(usize::from(body.u8()?)).ok_or(Malformed)?, body.u64()?);
        let count = body.count(ACCESS_BYTES)?;
        let accesses = EncodedAccesses(body.0.split_to(count * ACCESS_BYTES));
        let (reads, hits) = if body.0.is_empty() { (0, 0) } else { (body.u32()?, body.u32()?) };
        Ok(Self { action, session, accesses, unlogged: Lookups { reads: reads.into(), hits: hits.into() } })
    }
}

/// Fixed-size records, as a slice of the message's buffer.
pub(super) struct EncodedAccesses(Bytes);

impl EncodedAccesses {
    /// Splits off up to `count` accesses; `None` if none is left.
    pub fn split_to(&mut self, count: usize) -> Option<Self> {
        (!self.0.is_empty()).then(|| Self(self.0.split_to(self.0.len().min(count * ACCESS_BYTES))))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn decode(&self) -> impl Iterator<Item = Access> {
        self.0.as_chunks::<ACCESS_BYTES>().0.iter().map(|record| Access {
            hash: u64::from_le_bytes(field(record, 0)),
            tick: u64::from_le_bytes(field(record, 8)),
            database: DatabaseNo(u16::from_le_bytes(field(record, 16))),
            region: u16::from_le_bytes(field(record, 18)),
            kind: match record[20] {
                0 => AccessKind::Miss,
                1 => AccessKind::Hit,
                _ => AccessKind::Deferred,
            },
        })
    }
}

#[inline(always)]
fn field<const BYTES: usize>(record: &[u8; ACCESS_BYTES], at: usize) -> [u8; BYTES] {
    record[at..at + BYTES].try_into().expect("the lengths are equal")
}

pub(super) struct ReadResponse {
    pub leader: LeaderId,
    /// No replica has applied a later entry.
    pub read_index: u64,
    /// The duration of the lease, 0 if none is granted, and the entry from which on it is usable.
    pub lease_ns: u64,
    pub since_index: u64,
    /// The leader's time.
    pub tick: Tick,
    /// Items last accessed before this tick are next to be evicted.
    pub cold_before: Tick,
    /// See [`LeaderView::tap_threshold`](larder_keyspace::LeaderView::tap_threshold).
    pub tap_threshold: Option<u32>,
}

impl ReadResponse {
    pub fn write(&self, out: &mut BytesMut) {
        let Self { leader, read_index, lease_ns, since_index, tick, cold_before, tap_threshold } = *self;
        for word in [leader.term, leader.node_id, read_index, lease_ns, since_index, tick, cold_before] {
            out.put_u64_le(word);
        }
        tap_threshold.into_iter().for_each(|threshold| out.put_u32_le(threshold));
    }

    pub fn read(body: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            leader: LeaderId { term: body.u64()?, node_id: body.u64()? },
            read_index: body.u64()?,
            lease_ns: body.u64()?,
            since_index: body.u64()?,
            tick: body.u64()?,
            cold_before: body.u64()?,
            tap_threshold: (!body.0.is_empty()).then(|| body.u32()).transpose()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_has_the_format_of_version_0_3_unless_reads_are_unlogged() {
        let access = |kind| Access { hash: 1, tick: 2, database: DatabaseNo(3), region: 4, kind };
        let record = [&1u64.to_le_bytes()[..], &2u64.to_le_bytes(), &[3, 0, 4, 0]].concat();
        for (kind, unlogged, end) in [
            (AccessKind::Miss, Lookups::default(), &[0][..]),
            (AccessKind::Hit, Lookups::default(), &[1]),
            (AccessKind::Deferred, Lookups { reads: 6, hits: 5 }, &[2, 6, 0, 0, 0, 5, 0, 0, 0]),
        ] {
            let mut out = BytesMut::new();
            ReadRequest { action: LeaseAction::Renew, session: 7, accesses: vec![access(kind)], unlogged }
                .write(&mut out);
            assert_eq!(out, [&[1][..], &7u64.to_le_bytes(), &[1, 0, 0, 0], &record, end].concat());
            let read = ReadRequest::read(&mut Reader(out.freeze())).unwrap();
            assert_eq!((read.accesses.decode().collect(), read.unlogged), (vec![access(kind)], unlogged));
        }
    }
}
