//! The metadata state machine: applies commands and enforces all rules. It uses no clock, RNG or I/O, so every node
//! gets the same result.

use super::command::{Applied, MetadataCommand, MetadataCommand as C, MetadataResponse, Refused};
use super::credentials::{FilesUpdate, Origin};
use super::state::{Cluster, ClusterId, MembershipId, MetadataState, PartitionRecord, Progress, Settings, quorum};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{Incarnation, NodeNo, ReplicaId};
use larder_base::libraries::{Libraries, LibrariesChange};
use larder_base::planted::{Bug, planted};
use larder_base::search_catalog::CatalogChange;
use larder_base::topology::NodeState;
use larder_base::users::{Users, UsersChange};
use std::collections::BTreeSet;

pub const NODES_MAX: usize = 1000;
pub const REPLICAS_MAX: u8 = 9;
pub const PARTITIONS_MAX: u16 = 4096;

impl MetadataState {
    /// Applies a command. A refused command leaves the state as it was.
    pub fn apply(&mut self, command: MetadataCommand) -> MetadataResponse {
        let level = self.level;
        let last_node = self.last_node;
        let applied = self.execute(command)?;
        debug_assert!(self.level >= level, "the feature level falls");
        debug_assert!(self.last_node >= last_node, "a node number, and so a Raft id, can be assigned again");
        self.end_rebuilds();
        Ok(applied)
    }

    fn execute(&mut self, command: MetadataCommand) -> MetadataResponse {
        match command {
            C::CreateCluster { id, settings } => self.create(id, settings),
            _ if self.cluster.is_none() => Err(Refused::NoCluster),
            C::RegisterNode(registration) => self.register(registration),
            C::SetAddresses { node, client, cluster, peer } => self.set_addresses(node, [client, cluster, peer]),
            C::SetCordoned { no, cordoned } => self.set_cordoned(no, cordoned),
            C::SetReplicaAddress { node, address } => super::shards::set_replica_address(self, node, address),
            C::SetShards(shards) => super::shards::set_shards(self, shards),
            C::SetNodeState { no, state } => self.set_node_state(no, state),
            C::ReplaceNode { no, by } => self.replace_node(no, by),
            C::SetAway { no, incarnation, away } => self.set_away(no, incarnation, away),
            C::SetClusterSettings { settings, only_new } => self.set_cluster_settings(settings, only_new),
            C::DeclareSettings { node, declaration, edits } => self.declare_settings(node, declaration, edits),
            C::DeclareFiles { node, update } => self.declare_files(node, *update),
            C::ForgetNode { no } => self.forget(no),
            C::SetTarget { expected, targets } => self.set_target(expected, targets),
            C::PlanVoters { partition, generation, expected, voters } => {
                self.plan(partition, generation, expected, voters)
            }
            C::SettlePartition { partition, generation, membership, voters } => {
                self.settle_partition(partition, generation, membership, voters)
            }
            C::StartGeneration {
                partition,
                generation,
                survivor,
                planned_unseen,
                sealed,
                abandoned,
                saved,
                starts,
                lossy,
                sound_progress,
                may_tear,
            } => {
                self.check_evidence(saved, &starts)?;
                let holders = self.holders(partition, saved && !lossy);
                let may_lack =
                    self.start_generation(partition, generation, survivor, planned_unseen, &sealed, &abandoned)?;
                let loss_possible = may_lack && !saved || lossy;
                Ok(self.note_start(partition, loss_possible, may_tear, holders, sound_progress))
            }
            C::ChangeLease { no, expected, change } => self.change_lease(no, expected, change),
            C::Stopped { node } => self.note_stopped(node),
            C::SkipInvalidation { partitions } => self.skip_invalidation(&partitions),
            C::SetDelayedFlush(flush) => super::flushes::set(self, flush),
            C::EndDelayedFlush(flush) => super::flushes::end(self, flush),
            C::AcknowledgeLosses { count } => self.acknowledge_losses(count),
            C::AdvanceMirror { mirror, seen } => super::mirror_positions::advance(self, mirror, seen),
            C::RecordTls { is_required, last_node } => self.record_tls(is_required, last_node),
            C::Resumed { no, incarnation } => self.note_resumed(no, incarnation),
            C::AcquireStop { replica, unavailable } => self.acquire_stop(replica, &unavailable),
            C::ReleaseStop { no, incarnation } => self.release_stop(no, incarnation),
            C::ChangeSettings { replicas } => self.change_settings(replicas),
            C::RaiseLevel { to } => self.raise_level(to),
            C::RaiseLevelKeeping { to, defaults } => self.raise_level_keeping(to, defaults),
            C::ForceLevel { to } => Ok(self.force_level(to)),
            C::Keys(order) => self.change_keys(order),
            C::SetAffinity(affinity) => self.set_affinity(affinity),
            C::PlanLayout(plan) => self.plan_layout(plan),
            C::LayoutReached(version) => self.note_layout_reached(version),
            C::SetLibraries(libraries) => self.set_libraries(libraries),
            C::ChangeLibraries(change) => self.change_libraries(change),
            C::ChangeCatalog { request, change } => self.change_catalog(request, change),
            C::SetUsers(users) => self.set_users(users),
            C::ChangeUsers(change) => self.change_users(change, Origin::Command),
            C::RenewReplicas { number, over, lost } => self.renew_replicas(number, &over, &lost),
        }
    }

    /// Fails if a new generation may not rely on disks yet, or one of its nodes has restarted since it was asked.
    fn check_evidence(&self, saved: bool, starts: &[ReplicaId]) -> Result<(), Refused> {
        saved.then(|| self.require(FeatureLevel::SAVED_ITEMS)).transpose()?;
        self.check_starts(starts)
    }

    /// Records how a partition's new generation begins. After a possible loss it has to drop its tagged items, since it
    /// may lack invalidations.
    fn note_start(
        &mut self,
        partition: u16,
        loss_possible: bool,
        may_tear: bool,
        holders: Option<Vec<NodeNo>>,
        sound_progress: Option<Progress>,
    ) -> Applied {
        let record = &mut self.partitions[usize::from(partition)];
        record.note_start(loss_possible, holders, sound_progress);
        self.may_have_partial_transactions |= loss_possible && may_tear;
        if loss_possible && self.level >= FeatureLevel::CACHE_COMMANDS {
            record.last_loss = Some(record.generation);
        }
        Applied::GenerationStarted { loss_possible }
    }

    fn create(&mut self, id: ClusterId, settings: Settings) -> MetadataResponse {
        if let Some(cluster) = &self.cluster {
            return if cluster.id == id { Ok(Applied::Done) } else { Err(Refused::AnotherCluster) };
        }
        if !(1..=PARTITIONS_MAX).contains(&settings.partitions) {
            return Err(Refused::BadSetting(format!("partitions {}", settings.partitions)));
        }
        check_replicas(settings.replicas)?;
        self.partitions = vec![PartitionRecord::first(); usize::from(settings.partitions)];
        self.cluster = Some(Cluster { id, settings });
        self.epoch += 1;
        Ok(Applied::Done)
    }

    pub(super) fn set_target(&mut self, expected: u64, targets: Vec<Vec<NodeNo>>) -> MetadataResponse {
        if expected != self.target_epoch {
            return Err(stale(expected, self.target_epoch));
        }
        let replicas = self.cluster.as_ref().map_or(0, |cluster| usize::from(cluster.settings.replicas));
        if targets.len() != self.partitions.len() {
            return Err(stale(targets.len(), self.partitions.len()));
        }
        for (partition, target) in targets.iter().enumerate() {
            let bad = |reason: String| Refused::BadReplicas { partition: partition as u16, reason };
            if target.is_empty() || target.len() > replicas {
                return Err(bad(format!("{} replicas where there may be 1 to {replicas}", target.len())));
            }
            if target.iter().collect::<BTreeSet<_>>().len() != target.len() {
                return Err(bad("two replicas on one node".to_owned()));
            }
            if let Some(no) = target.iter().find(|no| self.nodes.get(no).is_none_or(|n| n.state != NodeState::Up)) {
                return Err(bad(format!("node {no} is not up")));
            }
        }
        for (partition, target) in self.partitions.iter_mut().zip(targets) {
            partition.target = target;
        }
        self.target_epoch += 1;
        self.epoch += 1;
        Ok(Applied::TargetSet { epoch: self.target_epoch })
    }

    fn plan(
        &mut self,
        partition: u16,
        generation: u32,
        expected: MembershipId,
        voters: Vec<ReplicaId>,
    ) -> MetadataResponse {
        self.check_voters(partition, &voters)?;
        let of_partition = self.partitions.get(usize::from(partition));
        let is_dead = |replica: &&ReplicaId| of_partition.is_some_and(|record| self.is_dead(record, **replica));
        if let Some(replica) = voters.iter().find(is_dead) {
            let reason =
                format!("the replica of node {}, incarnation {}, is dead", replica.node, replica.incarnation.0);
            return Err(Refused::BadReplicas { partition, reason });
        }
        let record = self.record(partition, generation)?;
        if record.membership != expected {
            return Err(stale_membership(expected, record.membership));
        }
        // An earlier plan may still take effect, until a later membership is settled.
        if record.planned.as_ref().is_some_and(|planned| *planned != voters) {
            return Err(Refused::BadReplicas { partition, reason: "another change is under way".to_owned() });
        }
        // If these are the voters already, there is nothing to change, and no new membership would ever be settled.
        record.planned = (record.voters != voters).then_some(voters);
        Ok(Applied::Done)
    }

    fn settle_partition(
        &mut self,
        partition: u16,
        generation: u32,
        membership: MembershipId,
        voters: Vec<ReplicaId>,
    ) -> MetadataResponse {
        self.check_voters(partition, &voters)?;
        let record = self.record(partition, generation)?;
        if record.membership == membership && record.voters == voters {
            return Ok(Applied::Done);
        }
        if membership <= record.membership {
            return Err(stale_membership(membership, record.membership));
        }
        let is_lost = record.note_first_voters(&voters);
        record.voters = voters;
        record.membership = membership;
        record.planned = None;
        self.may_have_partial_transactions |=
            is_lost && !self.is_single_partition() && self.level >= FeatureLevel::PARTIAL_TRANSACTIONS;
        self.epoch += u64::from(!planted(Bug::EpochStandsStill));
        Ok(Applied::Done)
    }

    /// The nodes that a partition may restart from, if it prefers misses to stale values: none unless they `have_all`
    /// acknowledged writes.
    fn holders(&self, partition: u16, have_all: bool) -> Option<Vec<NodeNo>> {
        let record = self.partitions.get(usize::from(partition)).filter(|record| self.prefers_empty(record))?;
        Some(record.voters.iter().filter(|_| have_all).map(|voter| voter.node).collect())
    }

    /// Starts a new generation of a partition. Returns whether the live replicas may lack acknowledged writes.
    fn start_generation(
        &mut self,
        partition: u16,
        generation: u32,
        survivor: Option<ReplicaId>,
        planned_unseen: bool,
        sealed: &[ReplicaId],
        abandoned: &[ReplicaId],
    ) -> Result<bool, Refused> {
        if !abandoned.is_empty() {
            self.require(FeatureLevel::ABANDONED_REPLICAS)?;
        }
        let record = self.partitions.get(usize::from(partition)).ok_or(Refused::UnknownPartition(partition))?;
        if record.generation.checked_add(1) != Some(generation) {
            return Err(stale(generation, u64::from(record.generation) + 1));
        }
        let planned_may_decide =
            record.planned.as_ref().is_some_and(|planned| !planned_unseen && !self.has_lost_quorum(record, planned));
        let lost = self.has_lost_quorum(record, &record.voters) || planted(Bug::UnreachableIsDead);
        let living: BTreeSet<ReplicaId> = record.replicas().filter(|replica| !self.is_dead(record, *replica)).collect();
        // Once every live replica is sealed, nothing can be committed, whichever majorities are alive (decision 0019).
        let is_over = !sealed.is_empty()
            && (self.may_be_stuck(record) || self.level >= FeatureLevel::STALL_REPORTS)
            && (living.iter().all(|replica| sealed.contains(replica)) || planted(Bug::UnreachableIsDead));
        if record.voters.is_empty() || !(is_over || lost && !planned_may_decide) {
            return Err(Refused::QuorumLives(partition));
        }
        let bad = |reason: &str| Refused::BadReplicas { partition, reason: reason.to_owned() };
        match survivor {
            Some(replica) if !living.contains(&replica) && !planted(Bug::UnreachableIsDead) => {
                return Err(bad("the survivor is not a live replica"));
            }
            None if living.iter().any(|replica| !abandoned.contains(replica)) && !planted(Bug::UnreachableIsDead) => {
                return Err(bad("a replica is alive"));
            }
            _ => {}
        }
        // Every acknowledged write is on a quorum. If fewer replicas than that are dead, a live one has the write, and
        // the survivor is the one with the longest log. So half of an even number of replicas may die without loss,
        // most notably one of two.
        let dead = record.voters.iter().filter(|replica| self.is_dead(record, **replica)).count();
        let loss_possible = dead >= quorum(&record.voters) || record.planned.is_some();
        let record = &mut self.partitions[usize::from(partition)];
        record.generation = generation;
        record.voters = survivor.into_iter().collect();
        record.membership = MembershipId::default();
        record.planned = None;
        record.rebuilding = self.level >= FeatureLevel::RESUMED_REPLICAS;
        self.epoch += 1;
        Ok(loss_possible)
    }

    fn acquire_stop(&mut self, replica: ReplicaId, unavailable: &BTreeSet<NodeNo>) -> MetadataResponse {
        let node = self.nodes.get(&replica.node).ok_or(Refused::UnknownNode(replica.node))?;
        if node.incarnation != replica.incarnation {
            return Err(stale(replica.incarnation.0, node.incarnation.0));
        }
        match self.stop_permit {
            Some(holder) if holder == replica => return Ok(Applied::Done),
            Some(holder) if holder.node != replica.node && !planted(Bug::SecondStopPermit) => {
                return Err(Refused::StopPermitHeld(holder.node));
            }
            _ => {}
        }
        // A single node need not wait: no client is served while it is down anyway. Nor would waiting help sole
        // replicas.
        if !self.is_alone(replica.node) && !self.tolerates_loss() {
            self.check_majorities_without(replica.node, unavailable)?;
        }
        self.stop_permit = Some(replica);
        Ok(Applied::Done)
    }

    fn check_majorities_without(&self, no: NodeNo, unavailable: &BTreeSet<NodeNo>) -> Result<(), Refused> {
        for (partition, record) in self.partitions.iter().enumerate() {
            let counts = |replica: &&ReplicaId| {
                replica.node != no && !unavailable.contains(&replica.node) && !self.is_dead(record, **replica)
            };
            for voters in [Some(&record.voters), record.planned.as_ref()].into_iter().flatten() {
                let needed = voters.iter().any(|replica| replica.node == no);
                if needed && voters.iter().filter(counts).count() < quorum(voters) {
                    return Err(Refused::NoMajorityWithout(partition as u16));
                }
            }
        }
        Ok(())
    }

    fn release_stop(&mut self, no: NodeNo, incarnation: Option<Incarnation>) -> MetadataResponse {
        match self.stop_permit {
            Some(holder) if holder.node == no && incarnation.is_none_or(|it| it == holder.incarnation) => {
                if !self.is_settled(no) {
                    return Err(Refused::NotSettled(no));
                }
                self.stop_permit = None;
                Ok(Applied::Done)
            }
            _ => Ok(Applied::Done),
        }
    }

    fn change_settings(&mut self, replicas: u8) -> MetadataResponse {
        check_replicas(replicas)?;
        if let Some(cluster) = &mut self.cluster {
            cluster.settings.replicas = replicas;
        }
        self.epoch += 1;
        Ok(Applied::Done)
    }

    fn record_tls(&mut self, is_required: bool, last_node: NodeNo) -> MetadataResponse {
        self.require(FeatureLevel::RECORDED_TLS)?;
        if last_node == self.last_node {
            self.requires_tls = is_required;
        }
        Ok(Applied::Done)
    }

    pub(super) fn raise_level(&mut self, to: FeatureLevel) -> MetadataResponse {
        match self.too_old_for(to).filter(|_| to > self.level) {
            Some(old) => Err(Refused::NodeTooOld { no: old.no, version: old.version.clone(), level: to }),
            None => Ok(self.force_level(to)),
        }
    }

    fn force_level(&mut self, to: FeatureLevel) -> Applied {
        if to <= self.level {
            return Applied::Done;
        }
        // A founder raises the level before it registers.
        if self.last_node == NodeNo(0) && to >= FeatureLevel::DEFAULT_REPLICA_PORT {
            self.founded_at = to;
        }
        if self.level < FeatureLevel::CLUSTER_SETTINGS && to >= FeatureLevel::CLUSTER_SETTINGS {
            self.declarations.upgraded_through = self.last_node;
        }
        if self.level < FeatureLevel::FILE_CREDENTIALS && to >= FeatureLevel::FILE_CREDENTIALS {
            self.credentials.note_earlier_revocations(&self.users);
        }
        self.level = to;
        self.epoch += 1;
        Applied::Done
    }

    fn set_libraries(&mut self, libraries: Libraries) -> MetadataResponse {
        self.require(FeatureLevel::LIBRARIES)?;
        if libraries == self.libraries {
            return Ok(Applied::Done);
        }
        if libraries.version != self.libraries.version + 1 {
            return Err(Refused::Outdated);
        }
        self.libraries = libraries;
        Ok(Applied::Done)
    }

    fn set_users(&mut self, users: Users) -> MetadataResponse {
        self.require(FeatureLevel::USERS)?;
        if users == self.users {
            return Ok(Applied::Done);
        }
        if users.version != self.users.version + 1 {
            return Err(Refused::Outdated);
        }
        self.users = users;
        if self.level >= FeatureLevel::FILE_CREDENTIALS {
            self.credentials.note_earlier_revocations(&self.users);
        }
        Ok(Applied::Done)
    }

    fn change_libraries(&mut self, change: LibrariesChange) -> MetadataResponse {
        self.require(FeatureLevel::LIBRARY_CHANGES)?;
        let entries = change.texts.len();
        let is_rival = change.version == self.libraries.version && entries != self.last_changes.libraries;
        if is_rival || !self.libraries.apply(change) {
            return Err(Refused::Outdated);
        }
        self.last_changes.libraries = entries;
        Ok(Applied::Revision(self.revision()))
    }

    fn change_catalog(&mut self, request: u64, change: CatalogChange) -> MetadataResponse {
        self.require(change.level())?;
        let outcome = self.search_catalog.apply(request, change);
        let revision = self.revision();
        outcome.map(|()| Applied::Revision(revision)).map_err(|reason| Refused::Catalog { reason, revision })
    }

    fn declare_files(&mut self, node: ReplicaId, mut update: FilesUpdate) -> MetadataResponse {
        self.require(FeatureLevel::FILE_CREDENTIALS)?;
        let is_current = self.nodes.get(&node.node).is_some_and(|record| record.incarnation == node.incarnation);
        if !is_current || update.expected != self.users.version {
            return Err(Refused::Outdated);
        }
        let adds = update.change.as_ref().is_some_and(|change| !change.records.is_empty());
        if let Some(change) = update.change.take() {
            self.change_users(change, if update.files.digest.is_some() { Origin::Owner } else { Origin::Files })?;
        }
        self.credentials.declare(node.node, update, adds);
        Ok(Applied::Done)
    }

    fn change_users(&mut self, change: UsersChange, origin: Origin) -> MetadataResponse {
        self.require(FeatureLevel::ACCESS_CHANGES)?;
        let entries = change.records.len() + usize::from(change.password.is_some());
        let is_next = change.version != self.users.version;
        // A command that changes nothing only has its version confirmed.
        let is_rival = !is_next && entries != 0 && entries != self.last_changes.users;
        let before = self.users.clone();
        if is_rival || !self.users.apply(change) {
            return Err(Refused::Outdated);
        }
        if is_next {
            self.last_changes.users = entries;
            if self.level >= FeatureLevel::FILE_CREDENTIALS {
                self.credentials.note_revocations(&before, &self.users, origin);
            }
        }
        Ok(Applied::Done)
    }

    pub(super) fn require(&self, level: FeatureLevel) -> Result<(), Refused> {
        if self.level < level { Err(stale(level, self.level)) } else { Ok(()) }
    }

    /// Gives new ids to the replicas in `over`. A replica keeps its id if the others have no quorum without it, since
    /// its data may be needed to start a new generation. The exceptions are replicas that are only planned, which have
    /// nothing that the recorded voters lack, and replicas of the `lost` partitions, which hold nothing.
    fn renew_replicas(&mut self, number: Incarnation, over: &[(u16, ReplicaId)], lost: &[u16]) -> MetadataResponse {
        self.require(FeatureLevel::RENEWED_REPLICAS)?;
        let Some(no) = over.first().map(|(_, replica)| replica.node) else { return Ok(Applied::Done) };
        let node = self.nodes.get(&no).ok_or(Refused::UnknownNode(no))?;
        let last = self.last_number(node);
        let renewed = ReplicaId { node: no, incarnation: number };
        if self.partitions.iter().any(|record| record.renewed.contains(&renewed)) {
            return Ok(Applied::Done);
        }
        if number <= last {
            return Err(stale(number.0, last.0));
        }
        let mut needed = None;
        let mut done = false;
        for (partition, replica) in over.iter().filter(|(_, replica)| replica.node == no) {
            let Some(record) = self.partitions.get(usize::from(*partition)) else { continue };
            if self.replica_on(record, no) != Some(*replica) {
                continue;
            }
            let living =
                record.voters.iter().filter(|other| *other != replica && !self.is_dead(record, **other)).count();
            if record.voters.contains(replica) && living < quorum(&record.voters) && !lost.contains(partition) {
                needed = Some(*partition);
                continue;
            }
            let record = &mut self.partitions[usize::from(*partition)];
            record.renewed.retain(|other| other.node != no);
            record.renewed.push(renewed);
            done = true;
        }
        match needed {
            Some(partition) if !done => Err(Refused::NoMajorityWithout(partition)),
            _ => {
                self.epoch += 1;
                Ok(Applied::Done)
            }
        }
    }

    /// The record of a partition, if `generation` is its current one.
    fn record(&mut self, partition: u16, generation: u32) -> Result<&mut PartitionRecord, Refused> {
        let record = self.partitions.get_mut(usize::from(partition)).ok_or(Refused::UnknownPartition(partition))?;
        if record.generation != generation {
            return Err(stale(generation, record.generation));
        }
        Ok(record)
    }

    fn check_voters(&self, partition: u16, voters: &[ReplicaId]) -> Result<(), Refused> {
        let bad = |reason: String| Err(Refused::BadReplicas { partition, reason });
        if voters.is_empty() || voters.len() > 2 * usize::from(REPLICAS_MAX) {
            return bad(format!("{} voters", voters.len()));
        }
        if voters.iter().collect::<BTreeSet<_>>().len() != voters.len() {
            return bad("a replica votes twice".to_owned());
        }
        let record = self.partitions.get(usize::from(partition)).ok_or(Refused::UnknownPartition(partition))?;
        let unknown =
            |replica: &&ReplicaId| self.replica_on(record, replica.node).is_none_or(|current| **replica > current);
        match voters.iter().find(unknown) {
            Some(replica) => {
                bad(format!("incarnation {} of node {} is not known", replica.incarnation.0, replica.node))
            }
            None => Ok(()),
        }
    }
}

fn check_replicas(replicas: u8) -> Result<(), Refused> {
    if (1..=REPLICAS_MAX).contains(&replicas) {
        Ok(())
    } else {
        Err(Refused::BadSetting(format!("replicas {replicas}")))
    }
}

/// The nodes whose replicas of a partition vote.
pub(super) fn nodes_of(record: &PartitionRecord) -> BTreeSet<NodeNo> {
    record.voters.iter().map(|replica| replica.node).collect()
}

pub(super) fn stale(expected: impl ToString, actual: impl ToString) -> Refused {
    Refused::Stale { expected: expected.to_string(), actual: actual.to_string() }
}

fn stale_membership(expected: MembershipId, actual: MembershipId) -> Refused {
    let text = |id: MembershipId| format!("membership {}-{}", id.term, id.index);
    stale(text(expected), text(actual))
}
