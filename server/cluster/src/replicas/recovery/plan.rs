//! The recovery plan: where this node's replica of a partition gets its items. A pure function of the partition's
//! assignment, and of what the node has of it in memory and on disk.

use crate::replicas::assignment::Assignment;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};

/// What a node has of a partition in memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemoryState {
    /// The process has just started, and no replica has run yet.
    Starting,
    /// `last` is the id of the last replica that this process had.
    Nothing {
        last: Option<ReplicaId>,
    },
    /// The first replica of a generation is being loaded.
    Loading {
        generation: u32,
        replica: ReplicaId,
    },
    Solo,
    Group {
        generation: u32,
        replica: ReplicaId,
    },
}

/// What a node has of a partition on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskState {
    /// The disk fails or is full. It may have the latest state in the cluster.
    Unknown,
    Nothing,
    /// Items that may lack acknowledged writes, or that have no Raft state.
    Items {
        generation: u32,
    },
    /// The items, and every vote and entry that this replica has acknowledged.
    Replica {
        generation: u32,
        replica: ReplicaId,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Plan {
    /// The replica is as it should be, or the partition has to be restarted first.
    Keep,
    /// The partition is not assigned to this node.
    Discard,
    /// Nothing can be decided until the disk works.
    AwaitDisk,
    /// The replica continues under its id, from the disk.
    Resume,
    /// The replica is the first of its generation.
    NewGeneration(Source),
    /// The replica starts empty, and gets its items from its leader.
    Empty,
    /// The assigned id belongs to a replica whose state is lost. Without its vote and log, a replica with that id could
    /// vote twice in one term, for a candidate that lacks acknowledged entries.
    NewId,
}

/// Where a new generation gets its items.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    /// The replica of the previous generation.
    Survivor,
    Disk,
    Nothing,
}

/// `me` is this node's incarnation. `disk` is called only if the plan depends on it, since it may replay a long WAL.
pub(crate) fn plan(
    assignment: &Assignment,
    me: ReplicaId,
    memory: MemoryState,
    disk: impl FnOnce() -> DiskState,
) -> Plan {
    let Assignment { generation, replica, emptied, .. } = *assignment;
    let is_first = assignment.is_sole_voter();
    match memory {
        MemoryState::Starting if replica >= me => Plan::Keep,
        // Only a new generation drops tagged items.
        MemoryState::Starting if assignment.has_missed_invalidations() => Plan::NewId,
        MemoryState::Starting => match disk() {
            DiskState::Unknown => Plan::AwaitDisk,
            state if state == (DiskState::Replica { generation, replica }) => Plan::Resume,
            _ => Plan::NewId,
        },
        _ if !assignment.is_wanted() => Plan::Discard,
        MemoryState::Solo => Plan::Keep,
        MemoryState::Loading { generation: own, replica: id } | MemoryState::Group { generation: own, replica: id }
            if (own, id) == (generation, replica) =>
        {
            Plan::Keep
        }
        MemoryState::Group { generation: own, replica: id } if is_first && id == replica && Some(own) >= emptied => {
            Plan::NewGeneration(Source::Survivor)
        }
        MemoryState::Nothing { .. } if replica < me => Plan::NewId,
        _ if is_first => plan_first(assignment, disk),
        // This generation is about to end, and the next one creates its own replicas.
        MemoryState::Nothing { .. } if assignment.is_lost && !assignment.may_vote() => Plan::Keep,
        MemoryState::Group { .. } if planted(Bug::EndedReplicaBeginsAgain) => Plan::Empty,
        MemoryState::Nothing { last: Some(last) }
        | MemoryState::Loading { replica: last, .. }
        | MemoryState::Group { replica: last, .. }
            if replica <= last && !planted(Bug::ReplicaBeginsUnderItsOldId) =>
        {
            Plan::NewId
        }
        _ => Plan::Empty,
    }
}

/// The plan for the first replica of a generation that has no survivor.
pub(crate) fn plan_first(assignment: &Assignment, disk: impl FnOnce() -> DiskState) -> Plan {
    if assignment.emptied == Some(assignment.generation) || assignment.is_emptied_by_mode {
        return Plan::NewGeneration(Source::Nothing);
    }
    match disk() {
        DiskState::Unknown => Plan::AwaitDisk,
        // A checkpoint of this same generation is older than the state that the node has lost.
        DiskState::Items { generation } | DiskState::Replica { generation, .. }
            if generation < assignment.generation && Some(generation) >= assignment.emptied =>
        {
            Plan::NewGeneration(Source::Disk)
        }
        _ => Plan::NewGeneration(Source::Nothing),
    }
}

#[cfg(test)]
mod tests {
    use super::DiskState as Disk;
    use super::MemoryState::{Group, Loading, Nothing, Solo, Starting};
    use super::Plan::{AwaitDisk, Discard, Empty, Keep, NewGeneration, NewId, Resume};
    use super::*;
    use larder_base::feature_level::FeatureLevel;
    use larder_base::ids::{Incarnation, NodeNo};

    const fn id(node: u32, incarnation: u32) -> ReplicaId {
        ReplicaId { node: NodeNo(node), incarnation: Incarnation(incarnation) }
    }

    const ME: ReplicaId = id(1, 2);
    const EARLIER: ReplicaId = id(1, 1);

    /// Generation 5, in which `replica` should be beside these other voters.
    fn assigned(replica: ReplicaId, others: &[ReplicaId]) -> Assignment {
        Assignment {
            generation: 5,
            replica,
            level: FeatureLevel::NEWEST,
            voters: [&[replica], others].concat(),
            is_lost: false,
            is_rebuilding: false,
            is_new: false,
            is_forfeited: false,
            is_emptied_by_mode: false,
            may_lack_moved_keys: false,
            emptied: None,
            last_loss: None,
            planned: Vec::new(),
            target: vec![replica.node],
            map_epoch: Default::default(),
            next_epoch: None,
        }
    }

    /// The first partition gives up a merge once a sibling has left.
    #[test]
    fn a_partition_that_may_restart_from_this_disk_has_not_left() {
        let moved = Assignment { voters: vec![EARLIER], target: vec![NodeNo(2)], ..assigned(ME, &[]) };
        let lost = Assignment { is_lost: true, ..moved.clone() };
        assert!(moved.has_left() && !lost.has_left() && !assigned(ME, &[]).has_left());
        assert!(Assignment { is_forfeited: true, ..lost.clone() }.has_left());
        assert!(Assignment { voters: vec![id(3, 1)], ..lost }.has_left());
    }

    /// A row without a disk state is one that must not read the disk.
    #[test]
    fn every_state_has_its_plan() {
        let others = [id(2, 1), id(3, 1)];
        let (kept, voter, first) = (assigned(EARLIER, &others), assigned(ME, &others), assigned(ME, &[]));
        let learner = Assignment { voters: others.into(), ..voter.clone() };
        let none = Nothing { last: None };
        let group = |generation, replica| Group { generation, replica };
        let items = |generation| Some(Disk::Items { generation });
        let whole = |generation, replica| Some(Disk::Replica { generation, replica });
        let emptied = |generation| Assignment { emptied: Some(generation), ..first.clone() };
        let [survivor, disk, nothing] = [Source::Survivor, Source::Disk, Source::Nothing].map(NewGeneration);
        let rows = [
            (kept.clone(), Starting, whole(5, EARLIER), Resume),
            (Assignment { last_loss: Some(5), ..kept.clone() }, Starting, whole(5, EARLIER), Resume),
            (Assignment { last_loss: Some(6), ..kept.clone() }, Starting, None, NewId),
            (kept.clone(), Starting, whole(4, EARLIER), NewId),
            (kept.clone(), Starting, whole(5, id(1, 0)), NewId),
            (kept.clone(), Starting, items(5), NewId),
            (kept.clone(), Starting, Some(Disk::Nothing), NewId),
            (kept.clone(), Starting, Some(Disk::Unknown), AwaitDisk),
            (kept.clone(), none, None, NewId),
            (kept.clone(), group(5, EARLIER), None, Keep),
            (kept, group(4, EARLIER), None, NewId),
            (voter.clone(), Starting, None, Keep),
            (voter.clone(), none, None, Empty),
            (voter.clone(), Nothing { last: Some(ME) }, None, NewId),
            (voter.clone(), group(5, EARLIER), None, Empty),
            (voter.clone(), group(4, ME), None, NewId),
            (Assignment { is_forfeited: true, ..voter }, group(5, ME), None, Discard),
            (learner.clone(), none, None, Empty),
            (Assignment { is_lost: true, ..learner.clone() }, none, None, Keep),
            (Assignment { target: Vec::new(), ..learner }, group(5, ME), None, Discard),
            (first.clone(), Solo, None, Keep),
            (first.clone(), Loading { generation: 5, replica: ME }, None, Keep),
            (first.clone(), group(4, ME), None, survivor),
            (assigned(EARLIER, &[]), group(4, EARLIER), None, survivor),
            (first.clone(), group(4, EARLIER), items(4), disk),
            (first.clone(), none, items(1), disk),
            (first.clone(), none, whole(4, EARLIER), disk),
            (first.clone(), none, items(5), nothing),
            (first.clone(), none, Some(Disk::Nothing), nothing),
            (first.clone(), none, Some(Disk::Unknown), AwaitDisk),
            (emptied(5), group(4, ME), None, nothing),
            (emptied(4), none, items(3), nothing),
            (emptied(4), none, items(4), disk),
            (Assignment { is_emptied_by_mode: true, ..first.clone() }, none, None, nothing),
        ];
        for (row, (assignment, memory, disk, expected)) in rows.into_iter().enumerate() {
            let read = || disk.unwrap_or_else(|| panic!("row {row} reads the disk"));
            assert_eq!(plan(&assignment, ME, memory, read), expected, "row {row}");
        }
    }
}
