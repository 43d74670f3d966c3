//! Deliberate faults that test the tests: a simulation that cannot find them proves nothing.
//!
//! Without the feature `planted-bugs`, [`planted`] is a constant `false`, and the faulty code is not compiled in.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident: $name:literal,)*) => {
        /// A realistic bug.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$bug,)*];

            /// Its name on a command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => $name,)*
                }
            }
        }
    };
}

bugs! {
    /// After a suspension the lease still rests on acknowledgements from before.
    LeaseIgnoresSuspension: "lease-ignores-suspension",
    /// The lease is sampled while leadership is being handed over.
    LeaseDuringTransfer: "lease-during-transfer",
    /// The lease is checked with the clock of an earlier batch.
    LeaseByCachedClock: "lease-by-cached-clock",
    /// A new leader answers before it has applied what its predecessors committed.
    LeaseBeforeOwnEntry: "lease-before-own-entry",
    /// A lease lasts much longer than followers wait before they elect.
    LeaseTooLong: "lease-too-long",
    /// A node redirects as soon as it learns that a slot has moved.
    FormerMasterRedirects: "former-master-redirects",
    /// The new master of a slot serves the rest of a pipeline whose beginning it has redirected.
    ServedOvertakesRedirected: "served-overtakes-redirected",
    /// Slots move to whichever node leads their partition.
    SlotsFollowLeaders: "slots-follow-leaders",
    /// Leaderships are balanced without regard to the masters.
    LeadersStayAway: "leaders-stay-away",
    /// Followers answer reads.
    FollowerReads: "follower-reads",
    /// A partition whose keys were merged into another answers from its emptied keyspace.
    EmptiedAnswers: "emptied-answers",
    /// A leader counts entries as acknowledged that a follower has not acknowledged, and applies them.
    ApplyBeforeCommit: "apply-before-commit",
    /// A SET is answered when it is proposed.
    AnswerBeforeQuorum: "answer-before-quorum",
    /// A write whose entry was truncated from the log is answered with OK.
    LostIsAnsweredOk: "lost-is-answered-ok",
    /// A write with an unknown outcome is sent again.
    UncertainIsSentAgain: "uncertain-is-sent-again",
    /// A write whose response was lost is assumed not to have been applied.
    OutcomeIsGuessed: "fate-is-guessed",
    /// A leader accepts sub-batches that it has fenced.
    FenceIsForgotten: "fence-is-forgotten",
    /// If a sub-batch is routed again, its last command goes first.
    ReroutedOvertakes: "rerouted-overtakes",
    /// A pop is answered when it is proposed.
    PopBeforeQuorum: "pop-before-quorum",
    /// Watched keys are checked when EXEC comes, not when it is executed.
    WatchIsCheckedTooEarly: "watch-is-checked-too-early",
    /// A replica that does not lead any more says at once that watched keys have not changed.
    WatchesDoNotFollow: "watches-do-not-follow",
    /// Each command of a transaction becomes an entry of its own.
    ExecInParts: "exec-in-parts",
    /// The reads at the beginning of a transaction are answered before it enters the log.
    ReadsGoAhead: "reads-go-ahead",
    /// Blocked commands are served newest first.
    LastWaiterFirst: "last-waiter-first",
    /// A blocked command that was answered because of its timeout keeps its place in the queues.
    TimedOutWaiterIsServed: "who-gave-up-is-served",
    /// A blocked command gets null at its timeout while an attempt for it is in progress.
    NullOvertakesAttempt: "null-overtakes-attempt",
    /// Some replicas get the sub-batches of an entry in another order.
    EntryDiffersByReplica: "entry-differs-by-copy",
    /// A vote that was refused is counted.
    RefusedVoteCounts: "refused-vote-counts",
    /// A node that has lost its memory comes back under the id that it had.
    RestartReusesId: "restart-reuses-id",
    /// A node that gave up its replica of a partition, and is to hold one again, reuses the old id.
    ReplicaBeginsUnderItsOldId: "copy-begins-under-its-old-id",
    /// A replica that an error has ended starts again, empty, under the same id.
    EndedReplicaBeginsAgain: "ended-copy-begins-again",
    /// Items that change while a snapshot is sent go into it as they are then.
    SnapshotMissesPreImage: "snapshot-misses-pre-image",
    /// A snapshot's content is from another moment than the log entry that it names.
    SnapshotOfAnotherInstant: "snapshot-of-another-instant",
    /// A snapshot comes without the partition's clock.
    SnapshotWithoutClock: "snapshot-without-clock",
    /// A follower evicts on its own.
    FollowerEvicts: "follower-evicts",
    /// A key is evicted although it was blessed after the leader chose it.
    EvictionIgnoresBlessing: "eviction-ignores-blessing",
    /// A key loses its blessing when it migrates.
    MigrationDropsBlessing: "migration-drops-blessing",
    /// A keyspace that was loaded from a snapshot ignores `maxmemory-protect`.
    SnapshotDropsProtection: "snapshot-drops-protection",
    /// Deadlines count from each replica's own clock.
    DeadlineByOwnClock: "deadline-by-own-clock",
    /// Expired items are visible until they are removed.
    ExpiredIsVisible: "due-is-shown",
    /// A wall clock that is far ahead is followed.
    FastClockIsFollowed: "fast-clock-is-followed",
    /// A partition's clock stays ahead after the wall clocks are corrected.
    ClockNeverStepsBack: "clock-never-steps-back",
    /// A partition's clock steps back, although keys that have expired are not removed yet.
    StepRevivesKeys: "step-revives-keys",
    /// Memory that was reserved for an entry is not given back.
    ReservedMemoryLeaks: "room-is-not-given-back",
    /// Keys are evicted for all working memory of any replica's node.
    WorkingMemoryEvicts: "working-memory-evicts",
    /// A leader goes by the size that a replica reports, however far behind it is.
    StaleItemsCount: "stale-items-count",
    /// A leader forgets the memory limit of a node that does not answer.
    AbsentLimitIsForgotten: "absent-limit-is-forgotten",
    /// No log is retained for an absent replica.
    AbsentLogIsDropped: "absent-log-is-dropped",
    /// A checkpoint that hangs collects pre-images without end.
    ReaderIsNeverRevoked: "reader-is-never-revoked",
    /// A full node keeps its stale items while a snapshot arrives.
    ItemsAreHeldTwice: "items-are-held-twice",
    /// A replica discards its items although the leader has no majority without it.
    DiscardWithoutMajority: "discard-without-majority",
    /// A new generation begins with a replica that has discarded its items.
    DiscardedReplicaSurvives: "discarded-replica-survives",
    /// A checkpoint stores a replica that has discarded its items, instead of its earlier section.
    DiscardedReplicaIsSaved: "discarded-replica-is-saved",
    /// Maintenance that was refused tries again at once, over and over.
    RefusedIsRetriedAtOnce: "refused-is-retried-at-once",
    /// A read does not count as a use of the item.
    ReadDoesNotTouch: "read-does-not-touch",
    /// A majority that cannot be reached counts as dead.
    UnreachableIsDead: "unreachable-is-dead",
    /// A sealed replica goes on taking part.
    SealIsForgotten: "seal-is-forgotten",
    /// A new generation begins with the living replica that lacks the most entries.
    LaggardSurvives: "laggard-survives",
    /// The epoch does not rise when the voters of a partition change.
    EpochStandsStill: "epoch-stands-still",
    /// A replica keeps a script's effects, although its entry was lost.
    LostScriptStays: "lost-script-stays",
    /// A script that has left its slot is run again, although its changes were kept.
    RollbackKeepsChanges: "rollback-keeps-changes",
    /// The commands behind a script that was rolled back are not skipped.
    ScriptIsOvertaken: "script-is-overtaken",
    /// RESOLVE answers that a transaction is aborted, but lets it commit later.
    ResolveSetsNoFence: "resolve-sets-no-fence",
    /// A lock whose coordinator is silent is released without asking the commit partition.
    LocksTimeOut: "locks-time-out",
    /// A decision is removed once it is applied, although its coordinator may not know it yet.
    DecisionIsForgottenEarly: "decision-is-forgotten-early",
    /// A COMMIT without a reply counts as aborted.
    UnansweredCommitIsAborted: "unanswered-commit-is-aborted",
    /// A transaction keeps its locks while it looks for the leader of another partition.
    LocksAwaitLeader: "locks-await-leader",
    /// A node without a replica does not recover the outcomes of its writes.
    OutcomesNeedReplica: "outcomes-need-replica",
    /// A node without a replica asks no follower for an outcome that the leader has not recorded.
    OnlyLeaderKnowsOutcomes: "only-leader-knows-outcomes",
    /// COMMIT is the first step that goes to a partition, even if that has long been silent.
    CommitPartitionIsNotProbed: "commit-partition-is-not-probed",
    /// COMMIT does not compare the values that were read without locks.
    ReadSetIsNotValidated: "read-set-is-not-validated",
    /// A checkpoint is loaded without its locks, decisions and fences.
    RestartDropsTransactions: "restart-drops-transactions",
    /// Transactions go on while the nodes open their replicas for a checkpoint.
    CheckpointsIgnoreTransactions: "checkpoints-ignore-transactions",
    /// Reads do not wait for locks.
    ReadsPassLocks: "reads-pass-locks",
    /// Reads of several partitions are not validated.
    MgetIsOnlyFannedOut: "mget-is-only-fanned-out",
    /// The keys that a script is expected to use next are fetched without locks.
    AnticipatedKeysAreNotLocked: "anticipated-keys-are-not-locked",
    /// A script that runs without locks does not check that the keys which it has read earlier are unchanged.
    EarlierReadsAreNotValidated: "earlier-reads-are-not-validated",
    /// A push to a list does not wait for the earlier writes of its pipeline.
    PushOvertakes: "push-overtakes",
    /// Reads and the writes of strings do not keep their place in a pipeline.
    StringOvertakes: "string-overtakes",
    /// Writes that have failed to share a transaction are then sent all at once.
    UnsharedWritesOvertake: "unshared-writes-overtake",
    /// A snapshot is loaded without its locks, decisions and fences.
    SnapshotDropsTransactions: "snapshot-drops-transactions",
    /// EXEC neither locks its watched keys nor waits for their locks.
    WatchIgnoresLocks: "watch-ignores-locks",
    /// APPLY is refused while memory is full.
    ApplyNeedsMemory: "apply-needs-memory",
    /// A resync accepts a snapshot that is too old.
    OldItemsAreTaken: "old-items-are-taken",
    /// A second node is permitted to stop while another one holds the permit.
    SecondStopPermit: "second-stop-permit",
    /// A node that was briefly unreachable counts as away for long.
    AwayAtOnce: "away-at-once",
    /// A change of voters that was begun is not completed.
    PlanIsForgotten: "plan-is-forgotten",
    /// Changes count as logged before they are written.
    LogCountsTooEarly: "log-counts-too-early",
    /// Replicas whose items are not on their disks yet may be most of the voters.
    UnsavedReplicasVote: "unsaved-copies-vote",
    /// A script commits after two seconds, although no disk has it.
    UnsavedScriptsCommit: "unsaved-scripts-commit",
    /// A new generation starts from a live replica, although the disks of the dead ones are further ahead.
    DisksAreNotAsked: "disks-are-not-asked",
    /// After a crash of all nodes, the others continue without a late one whose disk alone has acknowledged writes.
    LateDiskIsMissed: "late-disk-is-missed",
    /// A partition starts from any node's checkpoint, not from the latest.
    OlderDiskWins: "older-disk-wins",
    /// A checkpoint does not retain the saved keys that have moved away.
    MovedKeysAreDropped: "moved-keys-are-dropped",
    /// A partition that has lost a migration adopts the later key map without its saved keys.
    MovedKeysAreNotRestored: "moved-keys-are-not-restored",
    /// Saved keys are released before they are on the disks of their new nodes.
    SavedKeysAreReleasedEarly: "saved-keys-are-released-early",
    /// The only replica of a new generation acknowledges writes.
    SoleSurvivorAcknowledges: "sole-survivor-acknowledges",
    /// A replica with the effects of a lost script begins a generation, and applies the rest of its log to them.
    DivergedSurvivorGoesOn: "diverged-survivor-goes-on",
    /// The checkpoint of a clean shutdown counts as the replica's last state, although it has run since.
    ShutdownMarkerStays: "shutdown-marker-stays",
    /// A clean shutdown does not store the entries that are not applied yet.
    TailIsNotStored: "tail-is-not-stored",
    /// A replica resumes with entries applied that were not committed.
    TailIsApplied: "tail-is-applied",
    /// A replica resumes from a log that a power cut has left incomplete.
    UnsyncedLogIsTrusted: "unsynced-log-is-trusted",
    /// A replica resumes although another one knows that it has acknowledged more.
    WitnessesAreIgnored: "witnesses-are-ignored",
    /// A node that may have missed changes does not invalidate client-side caches.
    MissedChangesAreIgnored: "missed-changes-are-ignored",
    /// A batch of messages that was in flight when its link broke is not sent again.
    LostBatchIsNotResent: "lost-batch-is-not-resent",
    /// A node that drops messages from a send queue does not tell their receiver.
    GapIsNotReported: "gap-is-not-reported",
    /// Messages that wait for an unreachable node are acknowledged without witnesses.
    HeldMessagesHaveNoWitness: "held-messages-have-no-witness",
    /// Subscribers stay connected when a leader is lost with the messages of its last commits.
    LostLeaderIsIgnored: "lost-leader-is-ignored",
    /// A node relies on a peer's subscriptions although it may have missed a change of them.
    StaleSubscriptionsAreTrusted: "stale-subscriptions-are-trusted",
    /// A message for a caching client does not wait for the invalidations that are on their way.
    MessageOvertakesInvalidation: "message-overtakes-invalidation",
    /// Expiry does not invalidate client-side caches.
    ExpiryInvalidatesNothing: "expiry-invalidates-nothing",
    /// Eviction does not invalidate client-side caches.
    EvictionInvalidatesNothing: "eviction-invalidates-nothing",
    /// A write that follows a miss of its key invalidates nothing.
    MissHidesWrite: "miss-hides-write",
    /// A write that follows another client's write of its key is not reported, although that client has chosen NOLOOP.
    OwnChangeHidesTheNext: "own-change-hides-the-next",
    /// A node does not send its subscriptions when a link is established.
    SubscriptionsAreNotSent: "subscribers-are-not-told",
    /// A migration step moves keys that an earlier transaction has locked.
    MigrationPassesLocks: "migration-passes-locks",
    /// A partition answers reads of keys that have migrated.
    FormerOwnerAnswers: "former-owner-answers",
    /// A script uses undeclared keys wherever it runs.
    ScriptIgnoresKeyMap: "script-ignores-key-map",
    /// SCAN ends although keys have moved behind its cursor.
    ScanNeverRestarts: "scan-never-restarts",
    /// An entry is committed before the holders of read leases have it.
    CommitIgnoresReadLeases: "commit-ignores-read-leases",
    /// A follower reads a key although it has received a write to it that is not applied yet.
    UnappliedWritesAreIgnored: "unapplied-writes-are-ignored",
    /// A follower uses a read lease before it has applied the entries that preceded the grant.
    ReadLeaseBeforeCatchUp: "read-lease-before-catch-up",
    /// A read lease counts from the arrival of the grant instead of from the request.
    ReadLeaseCountsFromGrant: "read-lease-counts-from-grant",
    /// A node serves its sole replicas after its node lease has ended.
    NodeLeaseIsIgnored: "node-lease-is-ignored",
    /// CACHE.SET accepts a token although one of its tags was invalidated since.
    TokenIgnoresTags: "token-ignores-tags",
    /// A value is shared with readers who began to wait after its token was granted.
    ValueIsSharedWithLateReaders: "value-is-shared-with-late-readers",
    /// A value does not inherit the tags of its inputs.
    InputsAreIgnored: "inputs-are-ignored",
    /// A write or DEL leaves the tokens of its key valid.
    WriteKeepsLease: "write-keeps-lease",
    /// A sweep drops invalidations that it has not written into the items.
    SweepMissesItems: "sweep-misses-items",
    /// An invalidation of several partitions has no second phase.
    InvalidationHasOnePhase: "invalidation-has-one-phase",
    /// A lost partition restarts from a disk that may lack later writes, although misses are preferred.
    LostPartitionIsLoaded: "lost-partition-is-loaded",
    /// A transaction is acknowledged by its decision alone, although the commit partition may restart empty.
    DecisionIsTrusted: "decision-is-trusted",
    /// A new leader does not wait for the read leases of its predecessor.
    NewLeaderIgnoresReadLeases: "new-leader-ignores-read-leases",
    /// A membership change does not wait for the read lease of a voter that it removes.
    RemovedVoterKeepsReadLease: "removed-voter-keeps-read-lease",
    /// A follower reads before it has applied the read index.
    ReadIndexIsNotAwaited: "read-index-is-not-awaited",
    /// Reads at followers do not count for the LRU order.
    FollowerAccessesAreLost: "follower-accesses-are-lost",
    /// A replica in which a command has panicked goes on as if the others had, too.
    PanicIsNotQuarantined: "panic-is-not-quarantined",
    /// A leader that gives up its state after a panic sends the replies that came from it.
    QuarantinedRepliesAreSent: "quarantined-replies-are-sent",
    /// A leader in which a command has panicked makes its state win over replicas that have applied the command.
    VerdictIgnoresSoundReplicas: "verdict-ignores-sound-replicas",
    /// A partition that takes the keys of a quarantined one is not quarantined.
    MergeDropsPanicMark: "merge-drops-panic-mark",
    /// A request whose connection is lost counts as not sent.
    LostRequestCountsAsUnsent: "lost-request-counts-as-unsent",
    /// Request ids are used again, so that a late or repeated reply answers a later request.
    RequestIdIsReused: "request-id-is-reused",
    /// Replies are matched with requests by their order.
    RepliesMatchInOrder: "replies-match-in-order",
    /// A mirror's cursor that a replica cannot continue leads to no scan.
    ChangeGapIsIgnored: "change-gap-is-ignored",
    /// A new leader continues a mirror's cursor at its latest mark.
    CursorResumesAtLatestMark: "cursor-resumes-at-latest-mark",
    /// Changed keys are listed without waiting for transactions that may have committed.
    ChangesPassLocks: "changes-pass-locks",
    /// A mirror forgets the keys of a write that has failed.
    MirrorDropsFailedWrites: "mirror-drops-failed-writes",
    /// A mirror's scan leaves the keys that only the target has.
    MirrorKeepsExtraKeys: "mirror-keeps-extra-keys",
    /// A mirror goes on after its source has counted a loss.
    MirrorIgnoresLoss: "mirror-ignores-loss",
    /// A search does not index the dirty keys first.
    SearchSkipsDirtyKeys: "search-skips-dirty-keys",
    /// A search index keeps the documents and fields that have expired, until they are removed.
    SearchIgnoresExpiry: "search-ignores-expiry",
    /// A search does not wait for transactions that may have committed.
    SearchPassesLocks: "search-passes-locks",
    /// A search merges answers that were given under different key maps.
    SearchIgnoresMigration: "search-ignores-migration",
    /// A search leaves out a partition that does not answer.
    SearchIsPartial: "search-is-partial",
    /// A search that reads a partition in slices takes the rows as they are by then.
    SearchReadsLaterRows: "search-reads-later-rows",
    /// A slow or cordoned node keeps its leaderships.
    AvoidedNodeLeads: "avoided-node-leads",
    /// A slow or cordoned follower goes on renewing its read lease.
    AvoidedNodeKeepsReadLease: "avoided-node-keeps-read-lease",
    /// A node's delay is not compared with that of the others.
    DelaysAreNotCompared: "delays-are-not-compared",
    /// The distance of a node counts as delay.
    DistanceIsDelay: "distance-is-delay",
    /// A probe does not wait for the write-ahead log.
    ProbeSkipsDisk: "probe-skips-disk",
    /// A node that has recovered stays slow.
    SlowNodeNeverRecovers: "slow-node-never-recovers",
    /// Commands wait for a partition that is known to have no majority.
    OutageIsIgnored: "outage-is-ignored",
    /// The time in which a node was paused counts as an outage of the others.
    OwnPauseIsOutage: "own-pause-is-outage",
    /// Clients that watch or await a key do not follow it into the first region.
    ConsolidationDropsWaiters: "consolidation-drops-waiters",
    /// The partitions that a consolidation has emptied do not learn of it with their regions.
    SiblingsKeepTheirMaps: "siblings-keep-their-maps",
    /// A pipelined write runs although an earlier one has failed.
    WriteFollowsFailure: "write-follows-failure",
}

#[cfg(feature = "planted-bugs")]
mod switch {
    use super::Bug;
    use std::cell::Cell;

    thread_local! {
        static PLANTED: Cell<Option<Bug>> = const { Cell::new(None) };
    }

    /// Plants a fault on this thread, or none.
    pub fn plant(bug: Option<Bug>) {
        PLANTED.set(bug);
    }

    /// Whether the fault is in force.
    #[inline]
    pub fn planted(bug: Bug) -> bool {
        PLANTED.get() == Some(bug)
    }
}

#[cfg(feature = "planted-bugs")]
pub use switch::{plant, planted};

/// Whether the fault is in force: never.
#[cfg(not(feature = "planted-bugs"))]
#[inline(always)]
pub const fn planted(_: Bug) -> bool {
    false
}
