//! Encoding of Raft messages. Larder has its own, since openraft's formats change between releases.
//!
//! Little endian; options and enums begin with a byte. Malformed input leads to an error, never to a panic or to more
//! memory than its length warrants.

use crate::partition::entry::{Entry, LeaderId, LogId, Membership, Mutations, Payload, SnapshotMeta, StoredMembership};

use super::messages::{AppendResponse, vote_request};
use super::types::{GroupTypes, Vote};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use larder_base::clock::Tick;
use larder_base::feature_level::FeatureLevel;
use larder_base::map_epoch::PartitionMapEpoch;
use larder_keyspace::collections::limits::Limits;
use larder_keyspace::{Extent, KeyspaceShape};
use openraft::AsyncRuntime;
use openraft::raft::{AppendEntriesRequest, VoteRequest, VoteResponse};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Bytes that do not decode.
#[derive(Debug, thiserror::Error, PartialEq, Eq, Clone, Copy)]
#[error("malformed peer message")]
pub struct Malformed;

pub type Decoded<T> = Result<T, Malformed>;

/// Decodes values from the front of a message.
pub struct Reader(pub Bytes);

impl Reader {
    #[inline]
    fn need(&self, bytes: usize) -> Decoded<()> {
        if self.0.remaining() < bytes { Err(Malformed) } else { Ok(()) }
    }

    pub fn skip(&mut self, bytes: usize) -> Decoded<()> {
        (bytes <= self.0.len()).then(|| self.0.advance(bytes)).ok_or(Malformed)
    }

    #[inline]
    pub fn u8(&mut self) -> Decoded<u8> {
        self.need(1)?;
        Ok(self.0.get_u8())
    }

    #[inline]
    pub fn u16(&mut self) -> Decoded<u16> {
        self.need(2)?;
        Ok(self.0.get_u16_le())
    }

    #[inline]
    pub fn u32(&mut self) -> Decoded<u32> {
        self.need(4)?;
        Ok(self.0.get_u32_le())
    }

    #[inline]
    pub fn u64(&mut self) -> Decoded<u64> {
        self.need(8)?;
        Ok(self.0.get_u64_le())
    }

    /// A length and that many bytes, as a slice of the message's buffer.
    #[inline]
    pub fn bytes(&mut self) -> Decoded<Bytes> {
        let length = self.u32()? as usize;
        self.need(length)?;
        Ok(self.0.split_to(length))
    }

    /// A count of things that take at least `bytes_min` bytes each. Fails if the message is too short for them.
    #[inline]
    pub fn count(&mut self, bytes_min: usize) -> Decoded<usize> {
        let count = self.u32()? as usize;
        if count.saturating_mul(bytes_min) > self.0.remaining() { Err(Malformed) } else { Ok(count) }
    }

    /// Fails if anything is left.
    pub fn end(self) -> Decoded<()> {
        if self.0.has_remaining() { Err(Malformed) } else { Ok(()) }
    }

    fn leader_id(&mut self) -> Decoded<LeaderId> {
        Ok(LeaderId { term: self.u64()?, node_id: self.u64()? })
    }

    pub fn vote(&mut self) -> Decoded<Vote> {
        let leader_id = self.leader_id()?;
        Ok(Vote { leader_id, committed: self.u8()? != 0 })
    }

    pub(crate) fn optional_vote(&mut self) -> Decoded<Option<Vote>> {
        (self.u8()? != 0).then(|| self.vote()).transpose()
    }

    pub fn log_id(&mut self) -> Decoded<LogId> {
        Ok(LogId { leader_id: self.leader_id()?, index: self.u64()? })
    }

    pub fn optional_log_id(&mut self) -> Decoded<Option<LogId>> {
        match self.u8()? {
            0 => Ok(None),
            1 => self.log_id().map(Some),
            _ => Err(Malformed),
        }
    }

    pub(crate) fn shape(&mut self) -> Decoded<KeyspaceShape> {
        let extent = Extent::from_number(self.u8()?).ok_or(Malformed)?;
        Ok(KeyspaceShape { extent, map_epoch: PartitionMapEpoch(self.u32()?), regions: self.u16()? })
    }

    pub fn membership(&mut self) -> Decoded<Membership> {
        let configs = self.count(4)?;
        let mut joint = Vec::with_capacity(configs);
        for _ in 0..configs {
            let voters = self.count(8)?;
            let voters: BTreeSet<u64> = (0..voters).map(|_| self.u64()).collect::<Decoded<_>>()?;
            joint.push(voters);
        }
        let nodes = self.count(8)?;
        let nodes: BTreeSet<u64> = (0..nodes).map(|_| self.u64()).collect::<Decoded<_>>()?;
        Ok(Membership::new(joint, nodes))
    }

    fn stored_membership(&mut self) -> Decoded<StoredMembership> {
        let log_id = self.optional_log_id()?;
        Ok(StoredMembership::new(log_id, self.membership()?))
    }

    pub fn snapshot_meta(&mut self) -> Decoded<SnapshotMeta> {
        let last_log_id = self.optional_log_id()?;
        Ok(SnapshotMeta { last_log_id, last_membership: self.stored_membership()? })
    }

    fn mutations(&mut self) -> Decoded<Mutations> {
        let tick = self.u64()?;
        let seed = self.u64()?;
        let expects = self.optional_log_id()?;
        let batches = self.count(4)?;
        let batches = (0..batches).map(|_| self.bytes()).collect::<Decoded<_>>()?;
        Ok(Mutations { tick, seed, expects, limits: None, level: FeatureLevel::FIRST, batches })
    }

    /// Size thresholds of collections: a bit for each that differs from the default, then the values of these.
    pub(crate) fn limits(&mut self) -> Decoded<Limits> {
        let set = self.u16()?;
        if usize::from(set) >> Limits::COUNT != 0 {
            return Err(Malformed);
        }
        let mut words = Limits::DEFAULT.words();
        for (at, word) in words.iter_mut().enumerate() {
            if set & (1 << at) != 0 {
                *word = self.u32()?;
            }
        }
        Ok(Limits::from_words(words))
    }

    pub(crate) fn level(&mut self) -> Decoded<FeatureLevel> {
        let level = FeatureLevel(self.u8()?);
        if (FeatureLevel::FIRST..=FeatureLevel::NEWEST).contains(&level) { Ok(level) } else { Err(Malformed) }
    }

    pub(crate) fn entry(&mut self) -> Decoded<Entry> {
        let log_id = self.log_id()?;
        let payload = match self.u8()? {
            0 => Payload::Blank,
            1 => Payload::Normal(Arc::new(self.mutations()?)),
            2 => Payload::Membership(self.membership()?),
            3 => {
                let limits = Some(Box::new(self.limits()?));
                Payload::Normal(Arc::new(Mutations { limits, ..self.mutations()? }))
            }
            4 => {
                let level = self.level()?;
                let limits = Some(self.limits()?).filter(|limits| *limits != Limits::DEFAULT).map(Box::new);
                Payload::Normal(Arc::new(Mutations { limits, level, ..self.mutations()? }))
            }
            _ => return Err(Malformed),
        };
        Ok(Entry { log_id, payload })
    }

    pub fn append_request<RT: AsyncRuntime>(&mut self) -> Decoded<AppendEntriesRequest<GroupTypes<RT>>> {
        let vote = self.vote()?;
        let prev_log_id = self.optional_log_id()?;
        let leader_commit = self.optional_log_id()?;
        let entries = self.count(25)?;
        let entries = (0..entries).map(|_| self.entry()).collect::<Decoded<_>>()?;
        Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
    }

    pub fn append_response(&mut self) -> Decoded<AppendResponse> {
        Ok(match self.u8()? {
            0 => AppendResponse::Success,
            1 => AppendResponse::PartialSuccess(self.optional_log_id()?),
            2 => AppendResponse::Conflict,
            3 => AppendResponse::HigherVote(self.vote()?),
            _ => return Err(Malformed),
        })
    }

    /// A RequestVote or PreVote request.
    pub fn vote_request<RT: AsyncRuntime>(&mut self) -> Decoded<VoteRequest<GroupTypes<RT>>> {
        Ok(vote_request(self.vote()?, self.optional_log_id()?, self.u8()? != 0))
    }

    pub fn vote_response<RT: AsyncRuntime>(&mut self) -> Decoded<VoteResponse<GroupTypes<RT>>> {
        let vote = self.vote()?;
        let last_log_id = self.optional_log_id()?;
        Ok(VoteResponse::new(vote, last_log_id, self.u8()? != 0))
    }
}

/// Encodes what [`Reader`] decodes.
pub trait WriteMessage: BufMut {
    fn put_bytes_value(&mut self, bytes: &[u8]) {
        self.put_u32_le(bytes.len() as u32);
        self.put_slice(bytes);
    }

    fn put_vote(&mut self, vote: &Vote) {
        self.put_u64_le(vote.leader_id.term);
        self.put_u64_le(vote.leader_id.node_id);
        self.put_u8(u8::from(vote.committed));
    }

    fn put_optional_vote(&mut self, vote: Option<&Vote>) {
        self.put_u8(u8::from(vote.is_some()));
        vote.into_iter().for_each(|vote| self.put_vote(vote));
    }

    fn put_shape(&mut self, shape: KeyspaceShape) {
        self.put_u8(shape.extent as u8);
        self.put_u32_le(shape.map_epoch.0);
        self.put_u16_le(shape.regions);
    }

    fn put_log_id(&mut self, id: &LogId) {
        self.put_u64_le(id.leader_id.term);
        self.put_u64_le(id.leader_id.node_id);
        self.put_u64_le(id.index);
    }

    fn put_optional_log_id(&mut self, id: Option<&LogId>) {
        self.put_u8(u8::from(id.is_some()));
        if let Some(id) = id {
            self.put_log_id(id);
        }
    }

    fn put_membership(&mut self, membership: &Membership) {
        let joint = membership.joint_config();
        self.put_u32_le(joint.len() as u32);
        for voters in joint {
            self.put_u32_le(voters.len() as u32);
            voters.iter().for_each(|id| self.put_u64_le(*id));
        }
        self.put_u32_le(membership.ids().count() as u32);
        membership.ids().for_each(|id| self.put_u64_le(id));
    }

    fn put_snapshot_meta(&mut self, meta: &SnapshotMeta) {
        self.put_optional_log_id(meta.last_log_id.as_ref());
        self.put_optional_log_id(meta.last_membership.log_id().as_ref());
        self.put_membership(meta.last_membership.membership());
    }

    /// Encodes the header of an entry with commands. `limits` are `None` if they are the default.
    fn put_commands_head(
        &mut self,
        limits: Option<&Limits>,
        level: FeatureLevel,
        tick: Tick,
        seed: u64,
        expects: Option<&LogId>,
    ) {
        // An entry of an earlier feature level has no memory limit.
        let known = |limits: &Limits| match level >= FeatureLevel::EARLY_LIMITS {
            true => *limits,
            false => Limits { memory_bytes: 0, ..*limits },
        };
        match limits.map(known).as_ref() {
            limits if !level.is_first() => {
                self.put_u8(4);
                self.put_u8(level.0);
                self.put_limits(limits.unwrap_or(&Limits::DEFAULT));
            }
            None => self.put_u8(1),
            Some(limits) => {
                self.put_u8(3);
                self.put_limits(limits);
            }
        }
        self.put_u64_le(tick);
        self.put_u64_le(seed);
        self.put_optional_log_id(expects);
    }

    fn put_limits(&mut self, limits: &Limits) {
        let (words, defaults) = (limits.words(), Limits::DEFAULT.words());
        let set = (0..Limits::COUNT).filter(|at| words[*at] != defaults[*at]);
        self.put_u16_le(set.clone().fold(0, |bits, at| bits | 1 << at));
        set.for_each(|at| self.put_u32_le(words[at]));
    }

    fn put_append_request<RT: AsyncRuntime>(&mut self, request: &AppendEntriesRequest<GroupTypes<RT>>) {
        self.put_vote(&request.vote);
        self.put_optional_log_id(request.prev_log_id.as_ref());
        self.put_optional_log_id(request.leader_commit.as_ref());
        self.put_u32_le(request.entries.len() as u32);
        request.entries.iter().for_each(|entry| self.put_entry(entry));
    }

    fn put_entry(&mut self, entry: &Entry) {
        self.put_log_id(&entry.log_id);
        match &entry.payload {
            Payload::Blank => self.put_u8(0),
            Payload::Normal(mutations) => {
                let (limits, level) = (mutations.limits.as_deref(), mutations.level);
                self.put_commands_head(limits, level, mutations.tick, mutations.seed, mutations.expects.as_ref());
                self.put_u32_le(mutations.batches.len() as u32);
                mutations.batches.iter().for_each(|batch| self.put_bytes_value(batch));
            }
            Payload::Membership(membership) => {
                self.put_u8(2);
                self.put_membership(membership);
            }
        }
    }

    fn put_append_response(&mut self, response: &AppendResponse) {
        match response {
            AppendResponse::Success => self.put_u8(0),
            AppendResponse::PartialSuccess(id) => {
                self.put_u8(1);
                self.put_optional_log_id(id.as_ref());
            }
            AppendResponse::Conflict => self.put_u8(2),
            AppendResponse::HigherVote(vote) => {
                self.put_u8(3);
                self.put_vote(vote);
            }
        }
    }

    /// A RequestVote or PreVote request.
    fn put_vote_request<RT: AsyncRuntime>(&mut self, request: &VoteRequest<GroupTypes<RT>>) {
        self.put_vote(&request.vote);
        self.put_optional_log_id(request.last_log_id.as_ref());
        self.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    }

    fn put_vote_response<RT: AsyncRuntime>(&mut self, response: &VoteResponse<GroupTypes<RT>>) {
        self.put_vote(&response.vote);
        self.put_optional_log_id(response.last_log_id.as_ref());
        self.put_u8(u8::from(response.vote_granted));
    }
}

impl WriteMessage for BytesMut {}
