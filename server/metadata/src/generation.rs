//! Generations of the metadata group.
//!
//! A group that has permanently lost its majority can never commit again. An operator may then force one survivor to
//! start a new generation: its entire log counts as committed, as if it had been elected with it, and it becomes the
//! only voter. Messages carry the generation, and those of an earlier one are refused. A node that receives a message
//! from the leader of a later generation adopts it: the node discards its log and vote, and receives a snapshot.
//!
//! Either change is one transaction on disk, so a crash leaves the old generation or the new one.

use super::apply::NODES_MAX;
use super::command::MetadataCommand;
use super::disk::{Disk, LOG, VALUES, write};
use super::log::{COMMITTED, PURGED, VOTE, log_id_bytes};
use super::machine::SNAPSHOT;
use super::state::MetadataState;
use super::types::{
    Decoded, LogId, SnapshotMeta, StoredMembership, get_bytes, get_entry, get_snapshot_meta, put_bytes,
    put_snapshot_meta,
};
use bytes::{Buf, BufMut, Bytes};
use larder_base::ids::NodeNo;
use openraft::entry::RaftEntry;
use openraft::{EntryPayload, Membership};
use redb::{ReadableTable, WriteTransaction};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::{fmt, io};

const GENERATION: &str = "generation";
/// How many node numbers a new generation skips: as many as there may be nodes.
const NUMBERS_SKIPPED: u32 = NODES_MAX as u32;
/// The state of the earlier generation. It is shown until the first state of the new one arrives.
pub(super) const INHERITED: &str = "inherited";

/// Identifies a generation of the metadata group. If two survivors each start one, the two ids differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct Generation {
    /// Grows with each generation.
    pub number: u32,
    /// The node that began this generation; 0 for the first.
    pub founder: NodeNo,
}

impl Generation {
    /// The generation that every cluster begins with.
    pub const FIRST: Self = Self { number: 1, founder: NodeNo(0) };

    /// The term that orders carry. Any term of a later generation is higher than all terms of earlier ones.
    pub fn order_term(self, term: u64) -> u64 {
        u64::from(self.number) << 32 | term.min(u64::from(u32::MAX))
    }

    pub(super) fn put(self, out: &mut impl BufMut) {
        out.put_u32(self.number);
        out.put_u32(self.founder.0);
    }

    pub(super) fn get(from: &mut Bytes) -> Decoded<Self> {
        Ok(Self { number: from.try_get_u32()?, founder: NodeNo(from.try_get_u32()?) })
    }
}

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.founder {
            NodeNo(0) => write!(f, "{}", self.number),
            founder => write!(f, "{} of node {founder}", self.number),
        }
    }
}

fn damaged(reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> redb::Error {
    redb::Error::Io(io::Error::new(io::ErrorKind::InvalidData, reason))
}

/// The generation that the file belongs to.
pub(super) async fn current(disk: &Disk) -> io::Result<Generation> {
    match disk.get(GENERATION).await? {
        None => Ok(Generation::FIRST),
        Some(bytes) => {
            Generation::get(&mut Bytes::from(bytes)).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
        }
    }
}

/// Starts `generation` with `me` as the only voter, treating its entire log as committed.
pub(super) async fn begin(disk: &Disk, generation: Generation, me: NodeNo) -> io::Result<()> {
    disk.run(move |database| {
        write(database, |transaction| {
            let (last, mut state) = replay(transaction)?;
            // The most recent joins may have been known only to lost nodes. Skip ahead, so that no node number is
            // assigned twice.
            state.last_node = NodeNo(state.last_node.0.saturating_add(NUMBERS_SKIPPED));
            let members = Membership::new_with_defaults(vec![BTreeSet::from([u64::from(me.0)])], []);
            let meta = SnapshotMeta { last_log_id: last, last_membership: StoredMembership::new(last, members) };
            let mut snapshot = Vec::new();
            put_snapshot_meta(&mut snapshot, &meta);
            put_bytes(&mut snapshot, &state.encode());
            transaction.open_table(LOG)?.retain_in(0.., |_, _| false)?;
            let mut values = transaction.open_table(VALUES)?;
            values.insert(SNAPSHOT, snapshot.as_slice())?;
            // The vote stays, so that terms keep growing.
            for name in [PURGED, COMMITTED] {
                values.insert(name, log_id_bytes(last.as_ref()).as_slice())?;
            }
            values.remove(INHERITED)?;
            put_generation(&mut values, generation)
        })
    })
    .await
}

/// Forgets log, vote and state, and waits for the leader of `generation` to send them. Until then `shown` is used as
/// the state.
pub(super) async fn adopt(disk: &Disk, generation: Generation, shown: &MetadataState) -> io::Result<()> {
    let shown = shown.encode();
    disk.run(move |database| {
        write(database, |transaction| {
            transaction.open_table(LOG)?.retain_in(0.., |_, _| false)?;
            let mut values = transaction.open_table(VALUES)?;
            for name in [SNAPSHOT, PURGED, COMMITTED, VOTE] {
                values.remove(name)?;
            }
            values.insert(INHERITED, shown.as_slice())?;
            put_generation(&mut values, generation)
        })
    })
    .await
}

fn put_generation(values: &mut redb::Table<'_, &str, &[u8]>, generation: Generation) -> Result<(), redb::Error> {
    let mut bytes = Vec::new();
    generation.put(&mut bytes);
    values.insert(GENERATION, bytes.as_slice())?;
    Ok(())
}

/// The state after the last entry of the log.
pub(super) async fn latest(disk: &Disk) -> io::Result<MetadataState> {
    disk.run(|database| Ok(replay(&database.begin_write()?)?.1)).await
}

/// The state after the last entry of the log, committed or not: even an entry that only this node still has may have
/// been acknowledged.
fn replay(transaction: &WriteTransaction) -> Result<(Option<LogId>, MetadataState), redb::Error> {
    let values = transaction.open_table(VALUES)?;
    let stored = values.get(SNAPSHOT)?.map(|value| Bytes::copy_from_slice(value.value()));
    let (mut last, mut state) = match stored {
        None => (None, MetadataState::default()),
        Some(mut bytes) => {
            let meta = get_snapshot_meta(&mut bytes).map_err(damaged)?;
            let state = MetadataState::decode(&get_bytes(&mut bytes).map_err(damaged)?).map_err(damaged)?;
            (meta.last_log_id, state)
        }
    };
    let log = transaction.open_table(LOG)?;
    for entry in log.range(last.map_or(0, |id| id.index + 1)..)? {
        let entry = get_entry(&mut Bytes::copy_from_slice(entry?.1.value())).map_err(damaged)?;
        last = Some(entry.log_id());
        if let EntryPayload::Normal(command) = entry.payload {
            let command = MetadataCommand::decode(&command.0).map_err(damaged)?;
            // A refused command changes nothing, here as on every other node.
            let _ = state.apply(command);
        }
    }
    if state.cluster.is_none() {
        return Err(damaged("this node knows no cluster"));
    }
    Ok((last, state))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_generations_have_higher_order_terms() {
        let second = Generation { number: 2, founder: NodeNo(1) };
        assert!(Generation::FIRST < second && second < Generation { founder: NodeNo(2), ..second });
        assert!(Generation::FIRST.order_term(1_000_000) < second.order_term(1));
        let mut bytes = Vec::new();
        second.put(&mut bytes);
        assert_eq!(Generation::get(&mut Bytes::from(bytes)), Ok(second));
        assert!(Generation::get(&mut Bytes::from_static(&[1; 7])).is_err());
    }
}
