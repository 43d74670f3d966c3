//! Bugs that are planted on purpose must be found: a test that cannot fail proves nothing.
#![allow(clippy::print_stdout)]

use cluster_tests::simulation::Fault::{
    self, BadDisk, ClockJump, Crash, CrashTwo, CutOff, CutOneWay, CutPair, FullDisk, FullMemory, FullStop, Join, Kill,
    KillBesideScript, MajorityOutage, NodeOutage, Pause, PlannedOutage, PowerCut, Reboot, Rollback, Slow, Stop,
    SuddenPowerCut, Suspend, TotalOutage, Transfer, UnfinishedUpgrade,
};
use cluster_tests::simulation::{Kind, runner};
use larder_base::planted::Bug;

/// Each bug, the kinds of faults that are used to find it (none means all), and the number of seeds within which it
/// must be found.
const TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::LeaseIgnoresSuspension, &[Suspend], 300),
    (Bug::LeaseDuringTransfer, &[Transfer, CutOneWay, CutOff], 900),
    (Bug::LeaseTooLong, &[CutOff], 900),
    (Bug::FollowerReads, &[], 300),
    (Bug::ApplyBeforeCommit, &[CutOff, CutOneWay], 300),
    (Bug::AnswerBeforeQuorum, &[], 600),
    (Bug::LostIsAnsweredOk, &[CutOff], 900),
    (Bug::UncertainIsSentAgain, &[], 300),
    (Bug::OutcomeIsGuessed, &[Crash, CutOff], 300),
    (Bug::FenceIsForgotten, &[CutPair], 300),
    (Bug::ReroutedOvertakes, &[], 300),
    (Bug::PopBeforeQuorum, &[Crash, CutOff], 300),
    (Bug::WatchIsCheckedTooEarly, &[], 300),
    (Bug::WatchesDoNotFollow, &[Transfer], 900),
    (Bug::ExecInParts, &[], 300),
    (Bug::ReadsGoAhead, &[], 300),
    (Bug::LastWaiterFirst, &[], 300),
    (Bug::TimedOutWaiterIsServed, &[], 300),
    (Bug::NullOvertakesAttempt, &[Slow], 300),
    (Bug::EntryDiffersByReplica, &[], 300),
    (Bug::RefusedVoteCounts, &[], 300),
    (Bug::RestartReusesId, &[Crash], 300),
    (Bug::SnapshotMissesPreImage, &[], 600),
    (Bug::SnapshotOfAnotherInstant, &[], 600),
    (Bug::SnapshotWithoutClock, &[Crash, ClockJump], 600),
    (Bug::FollowerEvicts, &[], 300),
    (Bug::DeadlineByOwnClock, &[], 300),
    (Bug::ExpiredIsVisible, &[], 300),
    (Bug::FastClockIsFollowed, &[ClockJump], 300),
    (Bug::ReservedMemoryLeaks, &[], 300),
    (Bug::RefusedIsRetriedAtOnce, &[Pause, CutOff], 300),
    (Bug::ReadDoesNotTouch, &[], 300),
    (Bug::UnreachableIsDead, &[], 600),
    (Bug::SealIsForgotten, &[Crash, CrashTwo, Join], 300),
    (Bug::LaggardSurvives, &[Crash, CrashTwo, Join], 300),
    (Bug::EpochStandsStill, &[], 300),
    (Bug::LostScriptStays, &[CutOff], 900),
    (Bug::RollbackKeepsChanges, &[], 300),
    (Bug::ScriptIsOvertaken, &[], 300),
    (Bug::OldItemsAreTaken, &[CutOff, Pause], 2_400),
    (Bug::SecondStopPermit, &[Stop], 300),
    (Bug::AwayAtOnce, &[CutOff, Crash], 300),
    (Bug::PlanIsForgotten, &[Crash, CrashTwo, Join], 300),
    (Bug::LogCountsTooEarly, &[PowerCut], 300),
    (Bug::DisksAreNotAsked, &[PowerCut, CrashTwo, CutOff, UnfinishedUpgrade], 300),
    (Bug::LateDiskIsMissed, &[SuddenPowerCut, UnfinishedUpgrade], 300),
    (Bug::OlderDiskWins, &[BadDisk, UnfinishedUpgrade], 300),
    (Bug::SavedItemsAreTrusted, &[Crash, CutOff, FullDisk, UnfinishedUpgrade], 600),
    (Bug::SoleSurvivorAcknowledges, &[CrashTwo], 300),
    (Bug::ShutdownMarkerStays, &[FullStop, Reboot], 600),
    (Bug::TailIsNotStored, &[FullStop], 600),
    (Bug::TailIsApplied, &[Kill, CutOff], 600),
    (Bug::UnsyncedLogIsTrusted, &[Reboot], 300),
    (Bug::WitnessesAreIgnored, &[Rollback], 300),
    (Bug::MissedChangesAreIgnored, &[], 300),
    (Bug::LostLinkIsIgnored, &[], 300),
    (Bug::ExpiryInvalidatesNothing, &[], 300),
    (Bug::EvictionInvalidatesNothing, &[], 600),
    (Bug::MissHidesWrite, &[], 300),
    (Bug::OwnChangeHidesTheNext, &[], 300),
    (Bug::SubscriptionsAreNotSent, &[], 300),
];

/// The same for bugs of distributed transactions, which runs with spread keys find.
const SPREAD_TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::ResolveSetsNoFence, &[Pause], 300),
    (Bug::LocksTimeOut, &[Pause], 300),
    (Bug::DecisionIsForgottenEarly, &[Pause, CutOff], 300),
    (Bug::UnansweredCommitIsAborted, &[NodeOutage], 300),
    (Bug::OutcomesNeedReplica, &[NodeOutage], 300),
    (Bug::LocksAwaitLeader, &[MajorityOutage], 100),
    (Bug::RestartDropsTransactions, &[PlannedOutage], 100),
    (Bug::CheckpointsIgnoreTransactions, &[TotalOutage], 100),
    (Bug::ReadsPassLocks, &[], 100),
    (Bug::MgetIsOnlyFannedOut, &[], 100),
    (Bug::SnapshotDropsTransactions, &[], 100),
    (Bug::WatchIgnoresLocks, &[], 100),
    (Bug::ApplyNeedsMemory, &[FullMemory], 100),
];

/// Bugs that many seeds do not show.
const RARE_TABLE: &[(Bug, &[Fault], u64)] = &[
    (Bug::LeaseByCachedClock, &[Pause], 600),
    (Bug::LeaseBeforeOwnEntry, &[Transfer, CutOff, Crash], 4_500),
    (Bug::EmptiedAnswers, &[Pause], 600),
    (Bug::DivergedSurvivorGoesOn, &[KillBesideScript], 600),
    (Bug::UnsavedReplicasVote, &[SuddenPowerCut, FullDisk, UnfinishedUpgrade], 1_200),
];

/// Bugs that only long histories show, and the number of seeds within which each must be found.
const LONG_TABLE: &[(Bug, u64)] = &[(Bug::ReplicaBeginsUnderItsOldId, 300), (Bug::EndedReplicaBeginsAgain, 300)];

type Row = (Bug, Kind<'static>, u64);

fn short(table: &'static [(Bug, &[Fault], u64)]) -> impl Iterator<Item = Row> {
    table.iter().map(|&(bug, faults, seeds_max)| (bug, Kind::Short(faults), seeds_max))
}

fn common() -> impl Iterator<Item = Row> {
    short(TABLE).chain(SPREAD_TABLE.iter().map(|&(bug, faults, seeds_max)| (bug, Kind::Spread(faults), seeds_max)))
}

fn rare() -> impl Iterator<Item = Row> {
    short(RARE_TABLE).chain(LONG_TABLE.iter().map(|&(bug, seeds_max)| (bug, Kind::Long, seeds_max)))
}

fn find(rows: impl Iterator<Item = Row>) {
    let threads = std::thread::available_parallelism().map_or(2, usize::from);
    let mut missed = Vec::new();
    for (bug, kind, seeds_max) in rows {
        let report = runner::run(0..seeds_max, kind, threads, Some(bug), 1);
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
