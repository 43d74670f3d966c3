//! The searches for planted bugs: for each, the features and faults that provoke the situation in which it shows.

use super::{Fault, Feature, Focus, Search, Violation};
use larder_base::planted::Bug;
use std::time::Instant;
use {Fault::*, Feature::*};

/// A search gives up after this many seeds. A bug that needs more lacks a fault that provokes its situation.
pub const SEEDS_MAX: u64 = 4_500;

pub type Row = (Bug, &'static [Feature], &'static [Fault]);

/// Bugs that show within seconds. The suite `planted` searches for them.
pub const COMMON: &[Row] = &[
    (Bug::LeaseIgnoresSuspension, &[LowLoad], &[Suspend]),
    (Bug::LeaseDuringTransfer, &[LowLoad], &[DeafTransfer]),
    (Bug::LeaseTooLong, &[LowLoad], &[CutOff]),
    (Bug::LeaseByCachedClock, &[Contention], &[Pause]),
    (Bug::LeaseBeforeOwnEntry, &[], &[CutLeader, DeafTransfer]),
    (Bug::FollowerReads, &[], &[Transfer]),
    (Bug::CommitIgnoresReadLeases, &[], &[Pause]),
    (Bug::UnappliedWritesAreIgnored, &[Contention], &[]),
    (Bug::ReadLeaseBeforeCatchUp, &[Contention], &[Transfer, Storm]),
    (Bug::ReadLeaseCountsFromGrant, &[], &[PauseSender]),
    (Bug::NewLeaderIgnoresReadLeases, &[], &[DeafTransfer]),
    (Bug::RemovedVoterKeepsReadLease, &[], &[Join, Drain]),
    (Bug::ReadIndexIsNotAwaited, &[ReadIndex, Contention], &[]),
    (Bug::FollowerAccessesAreLost, &[MemoryLimit], &[]),
    (Bug::NodeLeaseIsIgnored, &[OneReplica], &[CutOff, Pause]),
    (Bug::LostPartitionIsLoaded, &[OneReplica], &[Reboot]),
    (Bug::DecisionIsTrusted, &[OneReplica, Scripts], &[CrashCoordinator]),
    (Bug::ApplyBeforeCommit, &[], &[CutOff, CutOneWay]),
    (Bug::AnswerBeforeQuorum, &[], &[CutLeader]),
    (Bug::LostIsAnsweredOk, &[], &[CutLeader]),
    (Bug::UncertainIsSentAgain, &[], &[CutOneWay, Storm]),
    (Bug::LostRequestCountsAsUnsent, &[], &[CutOneWay, Storm]),
    (Bug::RequestIdIsReused, &[], &[]),
    (Bug::RepliesMatchInOrder, &[], &[]),
    (Bug::OutcomeIsGuessed, &[], &[CutOneWay, Storm]),
    (Bug::FenceIsForgotten, &[], &[CutPair, Storm]),
    (Bug::ReroutedOvertakes, &[LongPipelines], &[Transfer]),
    (Bug::PopBeforeQuorum, &[Queues, LowLoad], &[CutLeader]),
    (Bug::WatchIsCheckedTooEarly, &[Pairs], &[]),
    (Bug::WatchesDoNotFollow, &[Pairs, LowLoad], &[Transfer]),
    (Bug::ExecInParts, &[Pairs, LowLoad], &[]),
    (Bug::ReadsGoAhead, &[Lists, LowLoad], &[]),
    (Bug::LastWaiterFirst, &[Queues], &[]),
    (Bug::TimedOutWaiterIsServed, &[Queues], &[]),
    (Bug::NullOvertakesAttempt, &[Queues, LowLoad], &[Slow]),
    (Bug::EntryDiffersByReplica, &[Contention], &[]),
    (Bug::RefusedVoteCounts, &[], &[CutOff, CutPair]),
    (Bug::RestartReusesId, &[], &[Crash]),
    (Bug::EndedReplicaBeginsAgain, &[], &[Absence]),
    (Bug::SnapshotMissesPreImage, &[], &[Crash]),
    (Bug::SnapshotOfAnotherInstant, &[], &[Crash]),
    (Bug::SnapshotWithoutClock, &[Expiry, LowLoad], &[Crash, Transfer, ClockJump]),
    (Bug::FollowerEvicts, &[MemoryLimit, Contention], &[]),
    (Bug::EvictionIgnoresBlessing, &[Protection, LowLoad], &[Slow]),
    (Bug::MigrationDropsBlessing, &[Protection, Migrations, LowLoad], &[Join]),
    (Bug::SnapshotDropsProtection, &[Protection, Contention], &[Transfer]),
    (Bug::DeadlineByOwnClock, &[Expiry, ClockSkew], &[]),
    (Bug::ExpiredIsVisible, &[Expiry], &[]),
    (Bug::FastClockIsFollowed, &[LowLoad], &[ClockJump]),
    (Bug::ReservedMemoryLeaks, &[MemoryLimit], &[]),
    (Bug::WorkingMemoryEvicts, &[LowLoad], &[FullCache]),
    (Bug::StaleItemsCount, &[LowLoad], &[FullCache]),
    (Bug::AbsentLimitIsForgotten, &[LowLoad], &[FullCache]),
    (Bug::AbsentLogIsDropped, &[LowLoad], &[FullCache]),
    (Bug::ReaderIsNeverRevoked, &[LowLoad], &[FullCache]),
    (Bug::ItemsAreHeldTwice, &[LowLoad], &[FullCache]),
    (Bug::DiscardWithoutMajority, &[LowLoad], &[InterruptedResync]),
    (Bug::DiscardedReplicaSurvives, &[LowLoad], &[InterruptedResync]),
    (Bug::DiscardedReplicaIsSaved, &[Checkpoints, LowLoad], &[InterruptedResync]),
    (Bug::RefusedIsRetriedAtOnce, &[Expiry], &[Pause, CutOff]),
    (Bug::ReadDoesNotTouch, &[MemoryLimit], &[]),
    (Bug::UnreachableIsDead, &[LowLoad], &[CutOff, CutPair]),
    (Bug::SealIsForgotten, &[], &[Crash, CrashTwo, Join]),
    (Bug::LaggardSurvives, &[], &[Crash, CrashTwo, Join]),
    (Bug::EpochStandsStill, &[], &[]),
    (Bug::LostScriptStays, &[Scripts], &[CutLeader]),
    (Bug::RollbackKeepsChanges, &[Scripts], &[]),
    (Bug::ScriptIsOvertaken, &[Scripts, LongPipelines, Sharded], &[]),
    (Bug::SecondStopPermit, &[], &[Stop]),
    (Bug::AwayAtOnce, &[], &[CutOff, Crash]),
    (Bug::PlanIsForgotten, &[], &[Crash, CrashTwo, Join]),
    (Bug::LogCountsTooEarly, &[Contention], &[PowerCut]),
    (Bug::UnsavedReplicasVote, &[LostMarkers], &[SecondPowerCut]),
    (Bug::DisksAreNotAsked, &[LostMarkers], &[KillBesideLaggard]),
    (Bug::LateDiskIsMissed, &[LostMarkers], &[LateDisk]),
    (Bug::OlderDiskWins, &[LostMarkers], &[BadDisk]),
    (Bug::MovedKeysAreDropped, &[Migrations, LowLoad], &[SavedKeys]),
    (Bug::MovedKeysAreNotRestored, &[Migrations, LowLoad], &[SavedKeys]),
    (Bug::SavedKeysAreReleasedEarly, &[LowLoad], &[SavedKeys]),
    (Bug::SoleSurvivorAcknowledges, &[], &[CrashTwo]),
    (Bug::ShutdownMarkerStays, &[Checkpoints], &[KillAfterFullStop]),
    (Bug::TailIsNotStored, &[Checkpoints], &[FullStop]),
    (Bug::TailIsApplied, &[Wal], &[KillLeader]),
    (Bug::UnsyncedLogIsTrusted, &[Wal], &[Reboot]),
    (Bug::WitnessesAreIgnored, &[], &[Rollback]),
    (Bug::MissedChangesAreIgnored, &[ClientCaches], &[CutOff]),
    (Bug::LostLinkIsIgnored, &[ClientCaches], &[]),
    (Bug::ExpiryInvalidatesNothing, &[ClientCaches], &[]),
    (Bug::EvictionInvalidatesNothing, &[ClientCaches, MemoryLimit], &[]),
    (Bug::MissHidesWrite, &[ClientCaches], &[]),
    (Bug::OwnChangeHidesTheNext, &[ClientCaches], &[]),
    (Bug::SubscriptionsAreNotSent, &[ClientCaches], &[]),
    (Bug::ResolveSetsNoFence, &[Lists, LowLoad], &[PauseCoordinator]),
    (Bug::LocksTimeOut, &[Lists, LowLoad], &[PauseCoordinator]),
    (Bug::DecisionIsForgottenEarly, &[LowLoad], &[NodeOutage]),
    (Bug::OnlyLeaderKnowsOutcomes, &[LowLoad], &[OutageAfterRestart]),
    (Bug::ReadSetIsNotValidated, &[LowLoad], &[NodeOutage]),
    (Bug::UnansweredCommitIsAborted, &[LowLoad], &[NodeOutage]),
    (Bug::OutcomesNeedReplica, &[LowLoad], &[NodeOutage]),
    (Bug::CommitPartitionIsNotProbed, &[], &[MajorityOutage]),
    (Bug::LocksAwaitLeader, &[], &[MajorityOutage]),
    (Bug::RestartDropsTransactions, &[Checkpoints], &[PlannedOutage]),
    (Bug::CheckpointsIgnoreTransactions, &[], &[TotalOutage]),
    (Bug::TokenIgnoresTags, &[Tags], &[]),
    (Bug::ValueIsSharedWithLateReaders, &[Tags], &[]),
    (Bug::InputsAreIgnored, &[Tags], &[]),
    (Bug::WriteKeepsLease, &[Tags], &[]),
    (Bug::SweepMissesItems, &[Tags], &[]),
    (Bug::InvalidationHasOnePhase, &[Sharded, Tags, LowLoad], &[Slow, CutPair]),
    (Bug::ReadsPassLocks, &[Sharded, Lists, LowLoad], &[]),
    (Bug::MgetIsOnlyFannedOut, &[Sharded, StringGroups], &[]),
    (Bug::AnticipatedKeysAreNotLocked, &[LowLoad], &[NodeOutage]),
    (Bug::EarlierReadsAreNotValidated, &[LowLoad], &[NodeOutage]),
    (Bug::PushOvertakes, &[Sharded, Lists, LowLoad], &[]),
    (Bug::StringOvertakes, &[Sharded, Lists, LowLoad], &[]),
    (Bug::UnsharedWritesOvertake, &[Sharded, Lists, LowLoad], &[]),
    (Bug::SnapshotDropsTransactions, &[Lists, LowLoad], &[PauseCoordinator, Crash]),
    (Bug::WatchIgnoresLocks, &[Sharded, Lists, LowLoad], &[]),
    (Bug::ApplyNeedsMemory, &[Sharded, StringGroups], &[FullMemory]),
    (Bug::MigrationPassesLocks, &[Migrations, Lists, LowLoad], &[PauseCoordinator]),
    (Bug::FormerOwnerAnswers, &[Migrations], &[]),
    (Bug::ScriptIgnoresKeyMap, &[Migrations, Lists, LowLoad], &[]),
    (Bug::ChangeGapIsIgnored, &[Mirror, LowLoad], &[Crash, Transfer]),
    (Bug::CursorResumesAtLatestMark, &[Mirror, LowLoad], &[Transfer]),
    (Bug::ChangesPassLocks, &[Mirror, Sharded, LowLoad], &[PauseCoordinator]),
    (Bug::MirrorDropsFailedWrites, &[Mirror, LowLoad], &[]),
    (Bug::MirrorKeepsExtraKeys, &[Mirror, LowLoad], &[]),
    (Bug::MirrorIgnoresLoss, &[Mirror, OneReplica, LowLoad], &[Crash]),
    (Bug::SearchSkipsDirtyKeys, &[Search, LowLoad], &[]),
    (Bug::SearchIgnoresExpiry, &[Search, LowLoad], &[]),
    (Bug::SearchPassesLocks, &[Search, Sharded, LowLoad], &[]),
    (Bug::SearchIgnoresMigration, &[Search, Migrations, LowLoad], &[Slow]),
    (Bug::SearchReadsLaterRows, &[Search, LowLoad], &[]),
    (Bug::SearchIsPartial, &[Search, Sharded, LowLoad], &[CutOff]),
    (Bug::PanicIsNotQuarantined, &[], &[Panic]),
    (Bug::QuarantinedRepliesAreSent, &[], &[Panic]),
    (Bug::VerdictIgnoresSoundReplicas, &[], &[FollowersPanic]),
    (Bug::MergeDropsPanicMark, &[LowLoad], &[MergePanic]),
    (Bug::AvoidedNodeLeads, &[LowLoad], &[SlowNode]),
    (Bug::AvoidedNodeKeepsReadLease, &[LowLoad], &[SlowNode]),
    (Bug::ProbeSkipsDisk, &[Wal, LowLoad], &[SlowNode]),
    (Bug::SlowNodeNeverRecovers, &[LowLoad], &[SlowNode]),
    (Bug::DelaysAreNotCompared, &[LowLoad], &[EvenDelays]),
    (Bug::DistanceIsDelay, &[LowLoad], &[EvenDelays]),
    (Bug::OutageIsIgnored, &[LowLoad], &[LostMajority]),
    (Bug::OwnPauseIsOutage, &[LowLoad], &[LostMajority]),
    (Bug::WriteFollowsFailure, &[Sharded, LowLoad], &[LostMajority]),
    (Bug::FormerMasterRedirects, &[LowLoad], &[PlannedChanges]),
    (Bug::ServedOvertakesRedirected, &[LowLoad], &[PlannedChanges]),
    (Bug::SlotsFollowLeaders, &[LowLoad], &[PlannedChanges]),
    (Bug::LeadersStayAway, &[LowLoad], &[PlannedChanges]),
    (Bug::ScanNeverRestarts, &[Migrations, LowLoad], &[MetadataElection]),
];

/// Bugs that take longer. The soak test searches for them.
pub const RARE: &[Row] = &[
    (Bug::ReplicaBeginsUnderItsOldId, &[], &[Absence]),
    (Bug::EmptiedAnswers, &[Contention], &[Merge, Slow]),
    (Bug::OldItemsAreTaken, &[Scripts], &[CutLeader]),
    (Bug::DivergedSurvivorGoesOn, &[Scripts, LongPipelines, Checkpoints], &[KillBesideScript]),
];

/// The runs in which a bug is searched for.
pub fn focus(bug: Bug) -> Option<Focus<'static>> {
    COMMON.iter().chain(RARE).find(|row| row.0 == bug).map(|(_, features, faults)| Focus::on(features, faults))
}

/// Searches for a bug on this thread. Returns the first seed that shows it, or `None` at the deadline.
///
/// # Errors
/// If no seed within the limit shows it, or if the one that fails also fails without it.
pub fn find(bug: Bug, first_seed: u64, deadline: Option<Instant>) -> Result<Option<(u64, Violation)>, String> {
    let (name, seeds) = (bug.name(), first_seed..first_seed + SEEDS_MAX);
    let focus = focus(bug).ok_or_else(|| format!("{name} has no row"))?;
    let mut report = Search { bug: Some(bug), threads: 1, deadline, ..Search::new(seeds.clone(), focus) }.run();
    match report.failed.pop() {
        None if report.seeds < SEEDS_MAX => Ok(None),
        None => Err(format!("{name} is not found in the seeds {seeds:?}")),
        Some((seed, violation)) => match Search::new(seed..seed + 1, focus).run().failed.pop() {
            None => Ok(Some((seed, violation))),
            Some((_, violation)) => {
                Err(format!("seed {seed} fails without {name}: {violation}\nreplay: {}", focus.replay_command(seed)))
            }
        },
    }
}
