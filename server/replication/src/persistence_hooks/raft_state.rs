//! A replica's Raft state, as a checkpoint stores it beside the items.

use crate::partition::entry::{Entry, LogId, Payload, SnapshotMeta, StoredMembership};
use crate::partition::{SpeculativeEntry, merge};
use crate::raft::codec::{Decoded, Malformed, Reader, WriteMessage};
use crate::raft::entry_bytes;
use crate::raft::types::Vote;
use bytes::{BufMut, Bytes, BytesMut};
use larder_base::ids::ReplicaId;

#[derive(Debug, Clone, PartialEq)]
pub struct RaftState {
    pub replica: ReplicaId,
    pub vote: Option<Vote>,
    /// The last entry that the items contain. It is committed.
    pub applied: LogId,
    /// As of that entry.
    pub membership: StoredMembership,
    /// The entry before the first of `entries`.
    pub purged: LogId,
    /// Applied entries that other replicas may still need, then the tail: those that are not known to be committed.
    pub entries: Vec<Entry>,
}

/// The number of `tail` entries that can be applied to items with the speculative effects of `speculative`. `None` if
/// all can.
pub(crate) fn divergence(speculative: Option<SpeculativeEntry>, tail: &[Entry]) -> Option<usize> {
    // A quarantined replica applies any entry.
    let speculative = speculative.filter(|entry| entry.panic_mark().is_none())?;
    let is_own = |entry: &Entry| entry.log_id.leader_id == speculative.leader_id;
    let at = tail.iter().position(|entry| !is_own(entry) || matches!(entry.payload, Payload::Normal(_)))?;
    let is_it = matches!(&tail[at].payload, Payload::Normal(mutations) if mutations.seed == speculative.seed);
    (!is_own(&tail[at]) || !is_it).then_some(at)
}

impl RaftState {
    /// The entries that are not applied.
    pub fn tail(&self) -> &[Entry] {
        &self.entries[self.entries.partition_point(|entry| entry.log_id.index <= self.applied.index)..]
    }

    pub fn last(&self) -> LogId {
        self.entries.last().map_or(self.purged, |entry| entry.log_id)
    }

    /// The part of the tail that a new generation can begin with. It needs no other partition, and no other items.
    pub fn applicable(&self, speculative: Option<SpeculativeEntry>) -> &[Entry] {
        let tail = &self.tail()[..divergence(speculative, self.tail()).unwrap_or(self.tail().len())];
        &tail[..tail.iter().take_while(|entry| merge::ordered_epoch(entry).is_none()).count()]
    }

    /// Drops the oldest applied entries, until the log takes at most `bytes` or none is left.
    pub(crate) fn compact(&mut self, bytes: usize) {
        let mut total: usize = self.entries.iter().map(entry_bytes).sum();
        let is_surplus = |entry: &&Entry| {
            let before = total;
            total -= entry_bytes(entry);
            before > bytes && entry.log_id <= self.applied
        };
        let count = self.entries.iter().take_while(is_surplus).count();
        self.purged = self.entries.drain(..count).next_back().map_or(self.purged, |entry| entry.log_id);
    }

    /// Encodes it in parts, so that a long log is not in memory twice.
    pub fn encode(&self) -> impl Iterator<Item = BytesMut> {
        let mut head = BytesMut::new();
        head.put_u64_le(self.replica.pack());
        head.put_optional_vote(self.vote.as_ref());
        head.put_snapshot_meta(&SnapshotMeta {
            last_log_id: Some(self.applied),
            last_membership: self.membership.clone(),
        });
        head.put_log_id(&self.purged);
        let entries = self.entries.chunk_by(|_, next| !next.log_id.index.is_multiple_of(64)).map(|entries| {
            let mut part = BytesMut::new();
            entries.iter().for_each(|entry| part.put_entry(entry));
            part
        });
        [head].into_iter().chain(entries)
    }

    /// # Errors
    /// If the bytes are no such state.
    pub fn decode(bytes: Bytes) -> Decoded<Self> {
        let mut reader = Reader(bytes);
        let (replica, vote) = (ReplicaId::unpack(reader.u64()?), reader.optional_vote()?);
        let SnapshotMeta { last_log_id, last_membership: membership } = reader.snapshot_meta()?;
        let (applied, purged) = (last_log_id.ok_or(Malformed)?, reader.log_id()?);
        let mut state = Self { replica, vote, applied, membership, purged, entries: Vec::new() };
        while !reader.0.is_empty() {
            let entry = reader.entry()?;
            if Some(entry.log_id.index) != state.last().index.checked_add(1) {
                return Err(Malformed);
            }
            state.entries.push(entry);
        }
        if (purged..=state.last()).contains(&applied) { Ok(state) } else { Err(Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::entry::{LeaderId, Mutations};
    use crate::partition::testing::encode;
    use larder_base::feature_level::FeatureLevel;

    fn id(term: u64, index: u64) -> LogId {
        LogId { leader_id: LeaderId { term, node_id: 1 }, index }
    }

    /// One whose seed is its index.
    fn entry(term: u64, index: u64) -> Entry {
        let batches = vec![encode(&["set", "k", "v"])];
        let mutations =
            Mutations { tick: 1, seed: index, expects: None, limits: None, level: FeatureLevel::NEWEST, batches };
        Entry { log_id: id(term, index), payload: Payload::Normal(mutations.into()) }
    }

    fn state(entries: Vec<Entry>) -> RaftState {
        let (replica, vote) = (ReplicaId::unpack(7), Some(Vote { leader_id: id(3, 0).leader_id, committed: true }));
        RaftState {
            replica,
            vote,
            applied: id(1, 5),
            membership: StoredMembership::default(),
            purged: id(1, 3),
            entries,
        }
    }

    #[test]
    fn a_state_reads_back_unless_its_log_has_a_gap() {
        let read = |state: &RaftState| RaftState::decode(state.encode().flatten().collect::<Vec<u8>>().into());
        let mut state = state((4..200).map(|index| entry(1, index)).collect());
        assert_eq!(read(&state), Ok(state.clone()));
        assert_eq!((state.tail().len(), state.last()), (194, id(1, 199)));
        let mut compacted = state.clone();
        compacted.compact(0);
        assert_eq!((compacted.purged, &compacted.entries[..]), (state.applied, state.tail()));
        state.entries.remove(70);
        assert_eq!(read(&state), Err(Malformed));
    }

    #[test]
    fn a_tail_does_not_apply_to_the_effects_of_a_lost_script() {
        let speculative = |seed| Some(SpeculativeEntry { leader_id: id(1, 0).leader_id, seed });
        let blank = |term| Entry { log_id: id(term, 6), payload: Payload::Blank };
        let applicable = |speculative, sixth, term| {
            state(vec![entry(1, 4), entry(1, 5), sixth, entry(term, 7)]).applicable(speculative).len()
        };
        assert_eq!(applicable(None, blank(2), 2), 2);
        assert_eq!(applicable(speculative(6), entry(1, 6), 2), 2, "its own entry comes");
        assert_eq!(applicable(speculative(7), blank(1), 1), 2);
        assert_eq!(applicable(speculative(9), blank(1), 2), 1);
        assert_eq!(applicable(speculative(6), blank(2), 2), 0);
    }
}
