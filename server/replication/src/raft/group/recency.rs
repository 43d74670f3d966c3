//! Replicates the LRU order to followers. Only the leader learns of all reads, and its successor should evict in the
//! same order.
//!
//! The leader sends the items that were used since the last time, a slice at a time, to all other replicas. These hints
//! may be lost: if the order is slightly wrong, some items are evicted a little early. A follower's order is as fresh
//! as the last slice. Under load, young items are sent some seconds later (`Keyspace::pace_read_reports`).

use super::Group;
use crate::partition::Role;
use crate::raft::codec::{Malformed, Reader, WriteMessage};
use crate::raft::network::{Address, Kind};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::ids::DatabaseNo;
use openraft::AsyncRuntime;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Most items in one slice. The partition's lock is held while they are encoded, which takes some tenths of a
/// microsecond each.
const SLICE_ITEMS: usize = 1024;
/// Bytes of keys in one slice.
const SLICE_BYTES: usize = 64 * 1024;
/// Longer keys are left out: a key may have hundreds of megabytes.
const KEY_BYTES_MAX: usize = SLICE_BYTES / 2;
/// How long the other replicas may take to reply.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Sends the last accesses of at most `items` used items to the other replicas, if this replica leads, memory is
/// limited and the policy goes by recency. Returns the number of items. Does nothing while a slice is in flight.
pub fn send_accesses<RT: AsyncRuntime>(group: &Arc<Group<RT>>, items: usize) -> usize {
    if !group.host.budget.is_limited() || group.is_sending_accesses.load(Ordering::Acquire) {
        return 0;
    }
    let Some((count, slice)) = slice(group, items.min(SLICE_ITEMS)) else { return 0 };
    let others = group.others();
    group.is_sending_accesses.store(true, Ordering::Release);
    let group = Arc::clone(group);
    drop(RT::spawn(async move {
        let calls = others.into_iter().map(|to| {
            let address = Address { partition: group.partition.id(), generation: group.generation, from: group.me, to };
            let mut body = BytesMut::with_capacity(slice.len() + 64);
            address.write(&mut body, Kind::Recency);
            body.put_slice(&slice);
            group.host.rpc.call_batched(to.node, body.freeze(), TIMEOUT)
        });
        futures::future::join_all(calls).await;
        group.is_sending_accesses.store(false, Ordering::Release);
    }));
    count
}

/// Encodes a slice. For each database with used items: `database: u16, count: u32`, then
/// `tick: u64, length: u32, key` of each item.
fn slice<RT: AsyncRuntime>(group: &Group<RT>, items: usize) -> Option<(usize, Bytes)> {
    let mut out = BytesMut::new();
    let mut taken = 0;
    // The current database, the number of its items so far, and the offset at which that number is to be written.
    let mut section: Option<(DatabaseNo, u32, usize)> = None;
    if !group.partition.leads() {
        return None;
    }
    let now = (group.host.env.tick)();
    // Without a limit of its own, this node cannot tell when eviction is near.
    let cold_before = if group.host.budget.limit_bytes() > 0 { group.cold_before(now).unwrap_or(0) } else { now };
    let mut state = group.partition.enter()?;
    if state.role != Role::Leader || !state.keyspace.policies().need_recency() {
        return None;
    }
    state.keyspace.pace_read_reports(now, cold_before);
    state.keyspace.unreported_reads(|database, key, tick| {
        if key.len() > KEY_BYTES_MAX {
            return true;
        }
        let take = taken < items && out.len() + key.len() <= SLICE_BYTES;
        if take {
            if section.is_none_or(|(begun, ..)| begun != database) {
                end_section(section, &mut out);
                out.put_u16_le(database.0);
                section = Some((database, 0, out.len()));
                out.put_u32_le(0);
            }
            out.put_u64_le(tick);
            out.put_bytes_value(key);
            section = section.map(|(database, count, at)| (database, count + 1, at));
            taken += 1;
        }
        take
    });
    drop(state);
    end_section(section, &mut out);
    (taken > 0).then(|| (taken, out.freeze()))
}

/// Applies a slice of access times from the leader.
pub(super) fn receive_accesses<RT: AsyncRuntime>(group: &Group<RT>, body: &mut Reader) -> Result<(), Malformed> {
    while !body.0.is_empty() {
        let (database, count) = (DatabaseNo(body.u16()?), body.count(12)?);
        let (mut rest, mut reads) = (&body.0[..], Vec::with_capacity(count));
        for _ in 0..count {
            let (tick, after) = rest.split_first_chunk().ok_or(Malformed)?;
            let (length, after) = after.split_first_chunk().ok_or(Malformed)?;
            let (key, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize).ok_or(Malformed)?;
            reads.push((key, u64::from_le_bytes(*tick)));
            rest = after;
        }
        // Hints may be lost.
        if let Some(mut state) = group.partition.enter().filter(|state| matches!(state.role, Role::Follower(_))) {
            state.keyspace.touch(database, &reads);
        }
        body.0.advance(body.0.len() - rest.len());
    }
    Ok(())
}

/// Writes the number of a section's items to its place.
fn end_section(section: Option<(DatabaseNo, u32, usize)>, out: &mut BytesMut) {
    if let Some((_, count, at)) = section {
        out[at..at + 4].copy_from_slice(&count.to_le_bytes());
    }
}
