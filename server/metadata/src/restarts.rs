//! The metadata group's rules for restarts: which replicas keep their ids, and when a new generation may acknowledge
//! writes.

use super::apply::stale;
use super::command::{Applied, MetadataResponse, Refused, Registration};
use super::state::{MetadataState, NodeRecord, PartitionRecord, quorum};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo, ReplicaId};
use larder_base::topology::NodeState;

impl MetadataState {
    /// For each partition, the replica of `node` that keeps its id across the start `new`. The node's disk must
    /// continue from the last registered start.
    pub(super) fn resumed_by(&self, node: &NodeRecord, new: &Registration) -> Vec<Option<ReplicaId>> {
        if self.level < FeatureLevel::RESUMED_REPLICAS
            || !new.resumes.contains(&node.token)
            || self.has_forfeited(node.no)
        {
            return Vec::new();
        }
        let resumed = |record: &PartitionRecord| {
            // A partition without other replicas needs no Raft state: it begins a generation from its disk.
            let is_group = record.voters.len() > 1 || record.planned.is_some();
            self.replica_on(record, node.no)
                .filter(|replica| is_group && record.replicas().any(|other| other == *replica))
        };
        self.partitions.iter().map(resumed).collect()
    }

    pub(super) fn note_resumed(&mut self, no: NodeNo, incarnation: Incarnation) -> MetadataResponse {
        let node = self.nodes.get_mut(&no).ok_or(Refused::UnknownNode(no))?;
        if node.incarnation != incarnation {
            return Err(stale(incarnation.0, node.incarnation.0));
        }
        node.resuming = false;
        Ok(Applied::Done)
    }

    pub(super) fn note_stopped(&mut self, start: ReplicaId) -> MetadataResponse {
        self.require(FeatureLevel::SKIPPED_INVALIDATIONS)?;
        self.check_starts(&[start])?;
        self.nodes.get_mut(&start.node).ok_or(Refused::UnknownNode(start.node))?.stopped = true;
        self.epoch += 1;
        Ok(Applied::Done)
    }

    /// With `on-partition-loss miss`, the partitions whose only replica has shut down. They serve again only in a new
    /// generation, and no keys migrate to or from them.
    pub fn stopped_partitions(&self) -> Vec<u16> {
        let all = (0..).zip(&self.partitions).filter(|(_, record)| self.is_stopped(record) && self.tolerates_loss());
        all.map(|(id, _)| id).collect()
    }

    /// Whether a partition's only replica has shut down, and no change of its voters is planned.
    pub fn is_stopped(&self, record: &PartitionRecord) -> bool {
        match (&record.voters[..], &record.planned) {
            ([only], None) => self.nodes.get(&only.node).is_some_and(|node| node.stopped),
            _ => false,
        }
    }

    pub(super) fn skip_invalidation(&mut self, partitions: &[u16]) -> MetadataResponse {
        self.require(FeatureLevel::SKIPPED_INVALIDATIONS)?;
        let stopped = self.stopped_partitions();
        if !partitions.iter().all(|id| stopped.contains(id)) {
            return Err(stale(format!("the stopped partitions {partitions:?}"), format!("{stopped:?}")));
        }
        for id in partitions {
            let record = &mut self.partitions[usize::from(*id)];
            record.last_loss = Some(record.generation + 1);
        }
        Ok(Applied::Done)
    }

    /// How often a partition has begun a generation that may lack acknowledged writes.
    pub fn losses(&self) -> u64 {
        self.partitions.iter().map(|record| u64::from(record.losses)).sum()
    }

    pub fn unacknowledged_losses(&self) -> u64 {
        self.losses().saturating_sub(self.acknowledged_losses)
    }

    pub(super) fn acknowledge_losses(&mut self, count: u64) -> MetadataResponse {
        self.require(FeatureLevel::ACKNOWLEDGED_LOSSES)?;
        self.acknowledged_losses = self.acknowledged_losses.max(count.min(self.losses()));
        self.may_have_partial_transactions &= self.unacknowledged_losses() > 0;
        Ok(Applied::Done)
    }

    /// Fails if one of these nodes has restarted since. A seal is in memory, so its replica may have resumed without
    /// it.
    pub(super) fn check_starts(&self, starts: &[ReplicaId]) -> Result<(), Refused> {
        let current =
            |start: &ReplicaId| self.nodes.get(&start.node).map_or(start.incarnation, |node| node.incarnation);
        match starts.iter().find(|start| current(start) != start.incarnation) {
            Some(start) => Err(stale(start.incarnation.0, current(start).0)),
            None => Ok(()),
        }
    }

    /// Lets a new generation acknowledge writes once a quorum of its voters is a majority of its full replica count.
    pub(super) fn end_rebuilds(&mut self) {
        let members = self.nodes.values().filter(|node| node.state == NodeState::Up).count();
        let replicas = self.cluster.as_ref().map_or(0, |cluster| usize::from(cluster.settings.replicas));
        let majority = replicas.min(members) / 2 + 1;
        self.partitions.iter_mut().for_each(|record| record.rebuilding &= quorum(&record.voters) < majority);
    }
}

#[cfg(test)]
mod tests {
    use super::super::apply_tests::registration;
    use super::super::{MembershipId, MetadataCommand as Command, Settings};
    use super::*;

    fn replica(node: u32, incarnation: u32) -> ReplicaId {
        ReplicaId { node: NodeNo(node), incarnation: Incarnation(incarnation) }
    }

    fn settle(state: &mut MetadataState, index: u64, voters: &[ReplicaId]) {
        let (generation, membership) = (state.partitions[0].generation, MembershipId { term: 1, index });
        state
            .apply(Command::SettlePartition { partition: 0, generation, membership, voters: voters.to_vec() })
            .unwrap();
    }

    /// Starts a node with its incarnation as the token.
    fn start(state: &mut MetadataState, node: u8, incarnation: u32, resumes: &[u64]) {
        let (token, resumes) = (incarnation.into(), resumes.to_vec());
        let version = env!("CARGO_PKG_VERSION").into();
        let new = Registration { token, resumes, version, ..registration(node, incarnation) };
        state.apply(Command::RegisterNode(new)).unwrap();
    }

    fn three(level: FeatureLevel) -> MetadataState {
        let mut state = MetadataState { level, ..MetadataState::default() };
        let settings = Settings { partitions: 1, replicas: 3, hash_seed: [0; 16] };
        state.apply(Command::CreateCluster { id: [9; 20], settings }).unwrap();
        for node in 1..=3 {
            start(&mut state, node, 1, &[]);
            state.apply(Command::SetNodeState { no: NodeNo(node.into()), state: NodeState::Up }).unwrap();
        }
        settle(&mut state, 1, &[replica(1, 1), replica(2, 1), replica(3, 1)]);
        state
    }

    fn is_dead(state: &MetadataState, replica: ReplicaId) -> bool {
        state.is_dead(&state.partitions[0], replica)
    }

    #[test]
    fn a_partition_may_miss_invalidations_only_while_its_node_is_stopped() {
        let mut state = three(FeatureLevel::FIFTH);
        settle(&mut state, 2, &[replica(1, 1)]);
        state.apply(Command::ChangeSettings { replicas: 1 }).unwrap();
        state.shared_settings.insert("on-partition-loss".into(), "miss".into());
        let skip = Command::SkipInvalidation { partitions: vec![0] };
        assert!(state.apply(skip.clone()).is_err());
        state.apply(Command::Stopped { node: replica(1, 1) }).unwrap();
        state.apply(skip.clone()).unwrap();
        assert_eq!((state.partitions[0].last_loss, state.losses()), (Some(state.partitions[0].generation + 1), 0));
        start(&mut state, 1, 2, &[1]);
        assert!(state.apply(Command::Stopped { node: replica(1, 1) }).is_err() && state.apply(skip).is_err());
    }

    #[test]
    fn a_replica_outlives_a_restart_only_if_its_disk_continues_the_last_start() {
        let mut state = three(FeatureLevel::NEWEST);
        start(&mut state, 1, 2, &[1]);
        assert!(!is_dead(&state, replica(1, 1)) && !state.is_settled(NodeNo(1)));
        assert!(state.apply(Command::Resumed { no: NodeNo(1), incarnation: Incarnation(1) }).is_err());
        state.apply(Command::Resumed { no: NodeNo(1), incarnation: Incarnation(2) }).unwrap();
        assert!(state.is_settled(NodeNo(1)));
        start(&mut state, 1, 4, &[2, 3]);
        assert!(!is_dead(&state, replica(1, 1)), "the start in between was never registered");
        start(&mut state, 1, 5, &[2, 3]);
        assert!(is_dead(&state, replica(1, 1)), "from a backup");
        start(&mut state, 1, 6, &[5]);
        assert!(is_dead(&state, replica(1, 1)), "for good");

        let mut state = three(FeatureLevel::SECOND);
        start(&mut state, 1, 2, &[1]);
        assert!(is_dead(&state, replica(1, 1)), "older nodes take it for dead");
    }

    #[test]
    fn a_new_generation_waits_for_a_second_voter() {
        let mut state = three(FeatureLevel::NEWEST);
        start(&mut state, 1, 2, &[]);
        start(&mut state, 2, 2, &[1]);
        let renew = |lost| Command::RenewReplicas { number: Incarnation(3), over: vec![(0, replica(2, 1))], lost };
        assert_eq!(state.apply(renew(Vec::new())), Err(Refused::NoMajorityWithout(0)));
        state.apply(renew(vec![0])).unwrap();
        let begin = |starts| Command::StartGeneration {
            partition: 0,
            generation: 2,
            survivor: Some(replica(3, 1)),
            planned_unseen: false,
            sealed: Vec::new(),
            abandoned: Vec::new(),
            saved: false,
            starts,
            lossy: false,
            sound_progress: None,
            may_tear: false,
        };
        assert!(state.apply(begin(vec![replica(1, 1)])).is_err());
        assert_eq!(state.apply(begin(vec![replica(3, 1)])), Ok(Applied::GenerationStarted { loss_possible: true }));
        settle(&mut state, 1, &[replica(3, 1)]);
        assert!(state.partitions[0].rebuilding);
        let mut alone = state.clone();
        for no in [1, 2].map(NodeNo) {
            assert!(alone.partitions[0].rebuilding);
            alone.apply(Command::SetNodeState { no, state: NodeState::Down }).unwrap();
        }
        settle(&mut state, 2, &[replica(1, 2), replica(3, 1)]);
        assert!(!state.partitions[0].rebuilding && !alone.partitions[0].rebuilding);
    }
}
