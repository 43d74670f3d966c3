//! The messages of follower reads. One exchange reports accesses, returns the read index, and may renew a read lease.

use super::codec::{Decoded, Malformed, Reader};
use crate::partition::entry::LeaderId;
use bytes::{BufMut, BytesMut};
use larder_base::clock::Tick;
use larder_base::ids::DatabaseNo;
use larder_keyspace::Access;

const ACCESS_BYTES: usize = 21;

/// What a follower wants besides the read index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseAction {
    None,
    Renew,
    Release,
}

pub(super) struct ReadRequest {
    pub action: LeaseAction,
    /// Identifies this start of the follower's replica.
    pub session: u64,
    pub accesses: Vec<Access>,
}

impl ReadRequest {
    pub fn write(&self, out: &mut BytesMut) {
        out.reserve(16 + self.accesses.len() * ACCESS_BYTES);
        out.put_u8(self.action as u8);
        out.put_u64_le(self.session);
        out.put_u32_le(self.accesses.len() as u32);
        for access in &self.accesses {
            out.put_u64_le(access.hash);
            out.put_u64_le(access.tick);
            out.put_u16_le(access.database.0);
            out.put_u16_le(access.region);
            out.put_u8(access.is_hit.into());
        }
    }

    pub fn read(body: &mut Reader) -> Decoded<Self> {
        let actions = [LeaseAction::None, LeaseAction::Renew, LeaseAction::Release];
        let (action, session) = (*actions.get(usize::from(body.u8()?)).ok_or(Malformed)?, body.u64()?);
        let count = body.count(ACCESS_BYTES)?;
        let mut accesses = Vec::with_capacity(count);
        for _ in 0..count {
            let (hash, tick) = (body.u64()?, body.u64()?);
            accesses.push(Access {
                hash,
                tick,
                database: DatabaseNo(body.u16()?),
                region: body.u16()?,
                is_hit: body.u8()? != 0,
            });
        }
        Ok(Self { action, session, accesses })
    }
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
}

impl ReadResponse {
    pub fn write(&self, out: &mut BytesMut) {
        let Self { leader, read_index, lease_ns, since_index, tick, cold_before } = *self;
        for word in [leader.term, leader.node_id, read_index, lease_ns, since_index, tick, cold_before] {
            out.put_u64_le(word);
        }
    }

    pub fn read(body: &mut Reader) -> Decoded<Self> {
        Ok(Self {
            leader: LeaderId { term: body.u64()?, node_id: body.u64()? },
            read_index: body.u64()?,
            lease_ns: body.u64()?,
            since_index: body.u64()?,
            tick: body.u64()?,
            cold_before: body.u64()?,
        })
    }
}
