//! Bugs that are planted on purpose must be found: a test that cannot fail proves nothing.
#![allow(clippy::print_stdout)]

use cluster_tests::simulation::Fault::{
    self, BadDisk, ClockJump, Crash, CrashTwo, CutOff, CutOneWay, CutPair, FullDisk, FullMemory, FullStop, Join, Kill,
    KillBesideScript, MajorityOutage, NodeOutage, Pause, PlannedOutage, PowerCut, Reboot, Rollback, Slow, Stop,
    SuddenPowerCut, Suspend, TotalOutage, Transfer,
};
use cluster_tests::simulation::{Kind, runner};
use larder_base::planted::Bug;

/// A search ends at its first finding, so a high limit costs nothing. Every change of the server changes the runs.
const SEEDS_MAX: u64 = 4_500;

/// Each bug, the kinds of faults that are used to find it (none means all), and the seed at which the search begins.
/// Where a search has become slow, enter the seed that it prints.
const TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::LeaseIgnoresSuspension, &[Suspend], 5),
    (Bug::LeaseDuringTransfer, &[Transfer, CutOneWay, CutOff], 105),
    (Bug::LeaseTooLong, &[CutOff], 20),
    (Bug::FollowerReads, &[], 0),
    (Bug::CommitIgnoresReadLeases, &[], 0),
    (Bug::UnappliedWritesAreIgnored, &[], 0),
    (Bug::ReadLeaseBeforeCatchUp, &[], 11),
    (Bug::ReadLeaseCountsFromGrant, &[Pause, Slow, CutOff], 25),
    (Bug::NewLeaderIgnoresReadLeases, &[Transfer, CutOff, CutOneWay], 2),
    (Bug::NodeLeaseIsIgnored, &[Fault::OneReplica, CutOff, Pause], 0),
    (Bug::LostPartitionIsLoaded, &[Fault::OneReplica, Reboot], 0),
    (Bug::ReadIndexIsNotAwaited, &[], 298),
    (Bug::FollowerAccessesAreLost, &[], 9),
    (Bug::ApplyBeforeCommit, &[CutOff, CutOneWay], 0),
    (Bug::AnswerBeforeQuorum, &[], 111),
    (Bug::LostIsAnsweredOk, &[CutOff], 82),
    (Bug::UncertainIsSentAgain, &[], 8),
    (Bug::OutcomeIsGuessed, &[Crash, CutOff], 2),
    (Bug::FenceIsForgotten, &[CutPair], 104),
    (Bug::ReroutedOvertakes, &[], 40),
    (Bug::PopBeforeQuorum, &[Crash, CutOff], 368),
    (Bug::WatchIsCheckedTooEarly, &[], 12),
    (Bug::WatchesDoNotFollow, &[Transfer], 26),
    (Bug::ExecInParts, &[], 16),
    (Bug::ReadsGoAhead, &[], 54),
    (Bug::LastWaiterFirst, &[], 12),
    (Bug::TimedOutWaiterIsServed, &[], 12),
    (Bug::NullOvertakesAttempt, &[Slow], 13),
    (Bug::EntryDiffersByReplica, &[], 0),
    (Bug::RefusedVoteCounts, &[], 68),
    (Bug::RestartReusesId, &[Crash], 0),
    (Bug::SnapshotMissesPreImage, &[], 2),
    (Bug::SnapshotOfAnotherInstant, &[], 2),
    (Bug::SnapshotWithoutClock, &[Crash, ClockJump], 384),
    (Bug::FollowerEvicts, &[], 52),
    (Bug::DeadlineByOwnClock, &[], 0),
    (Bug::ExpiredIsVisible, &[], 34),
    (Bug::FastClockIsFollowed, &[ClockJump], 0),
    (Bug::ReservedMemoryLeaks, &[], 3),
    (Bug::RefusedIsRetriedAtOnce, &[Pause, CutOff], 0),
    (Bug::ReadDoesNotTouch, &[], 3),
    (Bug::UnreachableIsDead, &[], 104),
    (Bug::SealIsForgotten, &[Crash, CrashTwo, Join], 2),
    (Bug::LaggardSurvives, &[Crash, CrashTwo, Join], 5),
    (Bug::EpochStandsStill, &[], 0),
    (Bug::LostScriptStays, &[CutOff], 216),
    (Bug::RollbackKeepsChanges, &[], 7),
    (Bug::ScriptIsOvertaken, &[], 7),
    (Bug::SecondStopPermit, &[Stop], 0),
    (Bug::AwayAtOnce, &[CutOff, Crash], 2),
    (Bug::PlanIsForgotten, &[Crash, CrashTwo, Join], 0),
    (Bug::LogCountsTooEarly, &[PowerCut], 29),
    (Bug::DisksAreNotAsked, &[PowerCut, CrashTwo, CutOff], 47),
    (Bug::LateDiskIsMissed, &[SuddenPowerCut], 428),
    (Bug::OlderDiskWins, &[BadDisk], 0),
    (Bug::SavedItemsAreTrusted, &[Crash, CutOff, FullDisk], 9),
    (Bug::SoleSurvivorAcknowledges, &[CrashTwo], 0),
    (Bug::ShutdownMarkerStays, &[FullStop, Reboot], 547),
    (Bug::TailIsNotStored, &[FullStop], 0),
    (Bug::TailIsApplied, &[Kill, CutOff], 17),
    (Bug::UnsyncedLogIsTrusted, &[Reboot], 7),
    (Bug::WitnessesAreIgnored, &[Rollback], 0),
    (Bug::MissedChangesAreIgnored, &[], 26),
    (Bug::LostLinkIsIgnored, &[], 29),
    (Bug::ExpiryInvalidatesNothing, &[], 1),
    (Bug::EvictionInvalidatesNothing, &[], 227),
    (Bug::MissHidesWrite, &[], 33),
    (Bug::OwnChangeHidesTheNext, &[], 0),
    (Bug::SubscriptionsAreNotSent, &[], 0),
];

/// The same for bugs of distributed transactions, which runs with spread keys find.
const SPREAD_TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::ResolveSetsNoFence, &[Pause], 4),
    (Bug::LocksTimeOut, &[Pause], 4),
    (Bug::DecisionIsForgottenEarly, &[NodeOutage], 6),
    (Bug::OnlyLeaderKnowsOutcomes, &[NodeOutage], 23),
    (Bug::ReadSetIsNotValidated, &[NodeOutage], 2),
    (Bug::UnansweredCommitIsAborted, &[NodeOutage], 2),
    (Bug::OutcomesNeedReplica, &[NodeOutage], 4),
    (Bug::CommitPartitionIsNotProbed, &[MajorityOutage], 6),
    (Bug::LocksAwaitLeader, &[MajorityOutage], 0),
    (Bug::RestartDropsTransactions, &[PlannedOutage], 0),
    (Bug::CheckpointsIgnoreTransactions, &[TotalOutage], 0),
    (Bug::TokenIgnoresTags, &[Fault::Leases], 0),
    (Bug::WriteKeepsLease, &[Fault::Leases], 0),
    (Bug::SweepMissesItems, &[Fault::Leases], 0),
    (Bug::InvalidationHasOnePhase, &[Fault::Leases, Pause, Slow, Transfer], 0),
    (Bug::ReadsPassLocks, &[], 0),
    (Bug::MgetIsOnlyFannedOut, &[], 0),
    (Bug::SnapshotDropsTransactions, &[], 0),
    (Bug::WatchIgnoresLocks, &[], 3),
    (Bug::ApplyNeedsMemory, &[FullMemory], 0),
    (Bug::MigrationPassesLocks, &[Fault::Migrations], 5),
    (Bug::FormerOwnerAnswers, &[Fault::Migrations], 0),
    (Bug::ScriptIgnoresKeyMap, &[Fault::Migrations], 0),
    (Bug::ScanNeverRestarts, &[Fault::Migrations], 8),
];

/// Bugs that many seeds do not show.
const RARE_TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::LeaseByCachedClock, &[Pause], 0),
    (Bug::DecisionIsTrusted, &[Fault::OneReplica, CutOff, Pause], 0),
    (Bug::LeaseBeforeOwnEntry, &[Transfer, CutOff, Crash], 0),
    (Bug::RemovedVoterKeepsReadLease, &[Join, Fault::Drain, Kill], 0),
    (Bug::EmptiedAnswers, &[Pause], 0),
    (Bug::OldItemsAreTaken, &[CutOff, Pause], 4252),
    (Bug::DivergedSurvivorGoesOn, &[KillBesideScript], 0),
    (Bug::UnsavedReplicasVote, &[SuddenPowerCut, FullDisk], 0),
];

/// Bugs that only long histories show, and the seed at which each search begins.
const LONG_TABLE: &[(Bug, u64)] = &[(Bug::ReplicaBeginsUnderItsOldId, 0), (Bug::EndedReplicaBeginsAgain, 0)];

type Row = (Bug, Kind<'static>, u64);

fn short(table: &'static [(Bug, &[Fault], u64)]) -> impl Iterator<Item = Row> {
    table.iter().map(|&(bug, faults, first_seed)| (bug, Kind::Short(faults), first_seed))
}

fn common() -> impl Iterator<Item = Row> {
    short(TABLE).chain(SPREAD_TABLE.iter().map(|&(bug, faults, first_seed)| (bug, Kind::Spread(faults), first_seed)))
}

fn rare() -> impl Iterator<Item = Row> {
    short(RARE_TABLE).chain(LONG_TABLE.iter().map(|&(bug, first_seed)| (bug, Kind::Long, first_seed)))
}

fn find(rows: impl Iterator<Item = Row>) {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let mut missed = Vec::new();
    for (bug, kind, first_seed) in rows {
        let search = |from: u64| runner::run(from..first_seed + SEEDS_MAX, kind, threads, Some(bug), 1);
        let mut report = search(first_seed);
        // A seed that fails anyway says nothing about the bug.
        while let Some(&(seed, _)) = report.failed.first()
            && !runner::run(seed..seed + 1, kind, 1, None, 1).failed.is_empty()
        {
            println!("{:>28}: seed {seed} also fails without it", bug.name());
            report = search(seed + 1);
        }
        match report.failed.first() {
            Some((seed, run)) => {
                let violation = run.violation.as_ref().expect("it failed").to_string();
                let short: String = violation.chars().take(120).collect();
                println!(
                    "{:>28}: {} seeds, {:.1} s; {seed}: {short}",
                    bug.name(),
                    report.seeds,
                    report.took.as_secs_f64()
                );
            }
            None => missed.push(bug.name()),
        }
    }
    assert!(missed.is_empty(), "not found: {missed:?}");
}

#[test]
fn planted_bugs_are_found() {
    let has_row = |bug: &Bug| common().chain(rare()).any(|(other, ..)| other == *bug);
    assert!(Bug::ALL.iter().all(has_row), "a row for every bug");
    find(common());
}

#[test]
#[ignore = "takes minutes: cargo test -p cluster-tests --test planted -- --ignored"]
fn rare_planted_bugs_are_found() {
    find(rare());
}
