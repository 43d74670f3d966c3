//! Swarm testing: each seed draws its features and its kinds of faults independently of each other.
//!
//! Features and kinds of faults are the *factors* of a run. A run has few of them, so that each gets much of its time,
//! and many runs together have every pair that [`CONFLICTS`] allows.

use super::extras::Stream;
use super::faults::{DELAYS, DISK_FAULTS, FULL_CACHES, Fault, OUTAGES, RESTART_FAULTS, SCENARIOS};
use std::fmt;

/// Defines an enum of factors. Each has its name on a command line, and how many seeds of a thousand draw it.
macro_rules! factors {
    ($(#[$about:meta])* $kind:ident { $($(#[$doc:meta])* $factor:ident: $name:literal, $permille:literal;)* }) => {
        $(#[$about])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $kind {
            $($(#[$doc])* $factor,)*
        }

        impl $kind {
            pub const ALL: &[Self] = &[$(Self::$factor,)*];

            /// Its name on a command line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$factor => $name,)*
                }
            }

            pub(super) fn permille(self) -> u64 {
                match self {
                    $(Self::$factor => $permille,)*
                }
            }
        }
    };
}
pub(super) use factors;

factors! {
    /// A setting or a workload, which holds for a whole run.
    Feature {
        /// Three to seven nodes that stay in sharded mode, unless an operator ends it.
        Sharded: "sharded", 150;
        /// Partitions split and merge with the nodes, and affinity rules come and go.
        Migrations: "migrations", 250;
        /// Partitions have one replica, and restart empty when that is lost.
        OneReplica: "one-replica", 150;
        /// Memory is so limited that keys are evicted.
        MemoryLimit: "memory-limit", 420;
        /// Nodes compress their values in two starts of three.
        Compression: "compression", 250;
        Checkpoints: "checkpoints", 120;
        Wal: "wal", 80;
        SyncedWal: "synced-wal", 80;
        /// A node's restart marker is lost when it ends, so its replicas start from its disk under new ids.
        LostMarkers: "lost-markers", 120;
        /// The cluster has the feature level of the last release, as during a rolling upgrade.
        PreviousLevel: "previous-level", 200;
        /// The wall clocks are off.
        ClockSkew: "clock-skew", 120;
        /// `repair-after` is a second, so that replicas are rebuilt during a fault.
        EarlyRepair: "early-repair", 330;
        /// All followers read by the read index. Otherwise one in four does.
        ReadIndex: "read-index", 150;
        /// The ordinary clients use one key of each kind, with short pauses.
        Contention: "contention", 120;
        /// They send so little that leaders are often idle.
        LowLoad: "low-load", 250;
        /// They send pipelines of up to 16 commands.
        LongPipelines: "long-pipelines", 150;
        /// Connections have so little room for replies that most reads are cut.
        ShortReplies: "short-replies", 250;
        /// Scripts call every fourth command of the ordinary clients.
        Scripts: "scripts", 330;
        /// Keys with short TTLs.
        Expiry: "expiry", 500;
        Json: "json", 300;
        Bloom: "bloom", 300;
        /// Items with memcached's flags and versions.
        Memcached: "memcached", 300;
        /// MULTI and WATCH on pairs of keys.
        Pairs: "pairs", 180;
        /// Transactions and scripts on lists in several partitions.
        Lists: "lists", 220;
        /// RPUSH, LPOP and BLPOP.
        Queues: "queues", 180;
        /// Commands on several strings.
        StringGroups: "string-groups", 220;
        /// Commands on several queues.
        QueueGroups: "queue-groups", 150;
        /// Client-side caching, and pub/sub.
        ClientCaches: "client-caches", 180;
        /// Clients compute values under cache leases, and invalidate them by tag, prefix and key.
        Tags: "tags", 160;
        /// Keys that `maxmemory-protect` or BLESS keep from being evicted.
        Protection: "protection", 80;
        /// A mirror copies all keys to a target.
        Mirror: "mirror", 80;
        /// Clients write documents, and search them.
        Search: "search", 80;
    }
}

/// A set of factors.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Factors(u128);

impl Factors {
    pub const COUNT: usize = Feature::ALL.len() + Fault::ALL.len();
    const ALL_FAULTS: Self = Self::of(&[], Fault::ALL);

    pub const fn of(features: &[Feature], faults: &[Fault]) -> Self {
        let (mut bits, mut at) = (0, 0);
        while at < features.len() + faults.len() {
            let is_feature = at < features.len();
            bits |= 1
                << if is_feature {
                    features[at] as usize
                } else {
                    Feature::ALL.len() + faults[at - features.len()] as usize
                };
            at += 1;
        }
        Self(bits)
    }

    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    const fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    pub fn intersects(self, other: Self) -> bool {
        self.0 & other.0 != 0
    }

    pub fn has(self, feature: Feature) -> bool {
        self.intersects(features(&[feature]))
    }

    pub fn has_any(self, kinds: &[Fault]) -> bool {
        self.intersects(faults(kinds))
    }

    pub fn faults(self) -> impl Iterator<Item = Fault> {
        Fault::ALL.iter().copied().filter(move |fault| self.has_any(&[*fault]))
    }

    /// The same features without any fault.
    pub fn features(self) -> Self {
        self.without(Self::ALL_FAULTS)
    }

    /// The set that has only the factor with this number. Features come first.
    pub(super) fn single(number: usize) -> Self {
        Self(1 << number)
    }

    pub(super) fn numbers(self) -> impl Iterator<Item = usize> + Clone {
        (0..Self::COUNT).filter(move |number| self.intersects(Self::single(*number)))
    }

    /// Why the factors cannot go together, if they cannot.
    pub fn conflict(self) -> Option<&'static str> {
        let applies = |(one, other, _): &&(Self, Self, &str)| {
            let ones = Self(self.0 & one.0).numbers();
            ones.into_iter().any(|number| self.intersects(other.without(Self::single(number))))
        };
        CONFLICTS.iter().find(applies).map(|(.., reason)| *reason)
    }

    /// Adds the features that the factors need. Where there is a choice, `first` says which is tried first.
    fn completed(mut self, first: usize) -> Self {
        for (users, choices) in NEEDS {
            if self.intersects(*users) && !self.intersects(features(choices)) {
                let mut sets =
                    (0..choices.len()).map(|at| self.union(features(&[choices[(first + at) % choices.len()]])));
                self = sets.clone().find(|set| set.conflict().is_none()).or(sets.next()).unwrap_or(self);
            }
        }
        self
    }

    /// Why no run has all these factors, if none has.
    pub fn obstacle(self) -> Option<&'static str> {
        self.conflict().or(self.completed(0).conflict())
    }
}

impl fmt::Debug for Factors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.numbers().map(name_of).collect::<Vec<_>>().join(","))
    }
}

pub(super) fn name_of(number: usize) -> &'static str {
    Feature::ALL.get(number).map_or_else(|| Fault::ALL[number - Feature::ALL.len()].name(), |feature| feature.name())
}

const fn features(features: &[Feature]) -> Factors {
    Factors::of(features, &[])
}

const fn faults(faults: &[Fault]) -> Factors {
    Factors::of(&[], faults)
}

const COORDINATOR_FAULTS: Factors = faults(&[Fault::PauseCoordinator, Fault::CrashCoordinator]);
const PERSISTENCE: &[Feature] = &[Feature::Checkpoints, Feature::Wal, Feature::SyncedWal];

/// Factors, and the features of which each of them needs one.
const NEEDS: &[(Factors, &[Feature])] = &[
    (faults(&[Fault::Resize]), &[Feature::Migrations]),
    (faults(&[Fault::FinishUpgrade, Fault::MergePanic]), &[Feature::PreviousLevel]),
    (faults(&[Fault::Merge]), &[Feature::PreviousLevel, Feature::Migrations]),
    (Factors::of(&[Feature::Migrations, Feature::OneReplica], &[Fault::Merge, Fault::MergePanic]), &[Feature::Sharded]),
    (COORDINATOR_FAULTS, &[Feature::Sharded]),
    (COORDINATOR_FAULTS, &[Feature::Lists, Feature::StringGroups, Feature::Scripts]),
    (faults(OUTAGES).union(faults(&[Fault::SavedKeys])), &[Feature::Sharded]),
    (faults(&[Fault::TotalOutage, Fault::SavedKeys]), &[Feature::Checkpoints]),
    (Factors::of(&[Feature::LostMarkers], DISK_FAULTS), &[Feature::Wal, Feature::SyncedWal]),
    (
        faults(&[Fault::Rollback, Fault::ReplayPanic, Fault::FatalPanic, Fault::HeldScript]),
        &[Feature::Wal, Feature::SyncedWal],
    ),
    (faults(RESTART_FAULTS).union(faults(&[Fault::PlannedOutage])), PERSISTENCE),
    (Factors::of(&[Feature::Protection], &[Fault::FullMemory]).union(faults(FULL_CACHES)), &[Feature::MemoryLimit]),
    (faults(&[Fault::ClockJump, Fault::ClockDrift]), &[Feature::ClockSkew]),
    (faults(&[Fault::LongSilence]), &[Feature::ClientCaches]),
];

/// Faults that leave every node reachable.
const GENTLE: &[Fault] = &[
    Fault::ClockJump,
    Fault::ClockDrift,
    Fault::Transfer,
    Fault::Join,
    Fault::Drain,
    Fault::MetadataElection,
    Fault::Merge,
    Fault::FullMemory,
];

/// No run has a factor of the first set together with another one of the second.
pub const CONFLICTS: &[(Factors, Factors, &str)] = &[
    (features(PERSISTENCE), features(PERSISTENCE), "a node has one persistence mode"),
    (features(&[Feature::Contention]), features(&[Feature::LowLoad]), "the load is either high or low"),
    (faults(SCENARIOS), Factors::ALL_FAULTS, "a scenario checks what is promised only if nothing else fails"),
    (features(&[Feature::OneReplica]), features(&[Feature::Migrations]), "with one replica, keys never migrate"),
    (features(&[Feature::OneReplica]), faults(SCENARIOS), "a scenario checks that other replicas take over"),
    (
        features(&[Feature::OneReplica]),
        faults(&[Fault::BadDisk, Fault::LateDisk, Fault::Rollback]),
        "only another replica can reveal that a disk is outdated",
    ),
    (
        faults(&[Fault::Rollback]),
        Factors::ALL_FAULTS.without(faults(GENTLE)),
        "a rollback is detected only while a witness is reachable",
    ),
    (
        features(&[Feature::OneReplica]),
        faults(&[Fault::FollowersPanic, Fault::ReplayPanic]),
        "only another replica can reveal that a panic is accidental",
    ),
    (
        faults(&[Fault::FollowersPanic]),
        Factors::ALL_FAULTS.without(faults(GENTLE)),
        "a majority that has panicked is repaired only while the sound replica is reachable",
    ),
    (
        faults(&[Fault::FullCache]),
        features(&[Feature::Migrations, Feature::EarlyRepair, Feature::Protection]),
        "the bounds of this scenario leave no room for keys that move, or for another client that fills the memory",
    ),
    (
        faults(&[Fault::Resize]),
        features(&[Feature::EarlyRepair, Feature::Protection]),
        "the bounds of this scenario leave no room for repairs, or for another client that fills the memory",
    ),
    (
        faults(&[Fault::PlannedChanges]),
        features(&[Feature::Migrations, Feature::MemoryLimit, Feature::EarlyRepair]),
        "this scenario checks that only its own changes move slots, and that no command fails",
    ),
    (
        faults(&[Fault::WrongClocks]),
        features(&[Feature::MemoryLimit, Feature::PreviousLevel]),
        "this scenario checks when keys vanish, and that clocks step back, which needs the newest level",
    ),
    (
        faults(&[Fault::HeldScript]),
        features(&[Feature::Migrations, Feature::EarlyRepair]),
        "this scenario follows one key in one partition with the same voters",
    ),
    (faults(DELAYS), features(&[Feature::Migrations]), "commands wait for keys that migrate"),
    (
        faults(&[Fault::SlowNode, Fault::LostMajority]),
        features(&[Feature::MemoryLimit]),
        "in so long a run, keys without a TTL fill the small memory",
    ),
];

/// What is chosen for runs. Their seeds draw the rest.
#[derive(Debug, Clone, Copy, Default)]
pub struct Focus<'a> {
    /// Only these features, and those that are needed.
    pub features: Option<&'a [Feature]>,
    /// Only these kinds of faults, and more of them.
    pub faults: Option<&'a [Fault]>,
    /// This many nodes in five zones, one of which fails and comes back.
    pub zoned_nodes: Option<usize>,
}

impl<'a> Focus<'a> {
    pub const fn on(features: &'a [Feature], faults: &'a [Fault]) -> Self {
        Self { features: Some(features), faults: Some(faults), zoned_nodes: None }
    }

    pub const fn zones(nodes: usize) -> Self {
        Self { zoned_nodes: Some(nodes), ..Self::on(&[Feature::Migrations, Feature::Scripts], &[]) }
    }

    pub fn chosen(self) -> Factors {
        Factors::of(self.features.unwrap_or_default(), self.faults.unwrap_or_default())
    }

    /// The factors of a seed. Each is drawn from a stream of its own, so a new one changes few runs.
    pub fn draw(self, seed: u64) -> Factors {
        let mut stream = Stream::new(seed, 30 << 8);
        // Some seeds have two or three times as many kinds of faults.
        let (times, first) = ([1, 1, 2, 3][stream.below(4) as usize], stream.below(6) as usize);
        let density = |fault: &Fault| if SCENARIOS.contains(fault) { 1 } else { times };
        let features = Feature::ALL.iter().filter(|_| self.features.is_none());
        let faults = Fault::ALL.iter().filter(|_| self.faults.is_none());
        let all = features
            .map(|feature| (feature.name(), feature.permille(), Factors::of(&[*feature], &[])))
            .chain(faults.map(|fault| (fault.name(), density(fault) * fault.permille(), Factors::of(&[], &[*fault]))));
        let mut drawn: Vec<(u64, Factors)> = Vec::new();
        for (name, permille, factor) in all {
            let mut own = Stream::named(seed, name);
            if own.below(1000) < permille {
                // Of two factors in conflict, the first stays. Those that exclude many would hardly ever stay.
                let is_exclusive =
                    factor.has_any(SCENARIOS) || factor.has_any(&[Fault::Rollback, Fault::FollowersPanic]);
                drawn.push((if is_exclusive { 0 } else { 1000 } + own.below(1000), factor));
            }
        }
        drawn.sort_by_key(|(rank, _)| *rank);
        let add = |set: Factors, (_, factor): (u64, Factors)| match set.union(factor) {
            more if more.completed(first).conflict().is_none() => more,
            _ => set,
        };
        drawn.into_iter().fold(self.chosen(), add).completed(first)
    }

    /// The command that replays a seed.
    pub fn replay_command(self, seed: u64) -> String {
        let option = |name: &str, set: Option<Factors>| set.map(|set| format!(" --{name} {set:?}")).unwrap_or_default();
        let options = match self.zoned_nodes {
            Some(nodes) => format!(" --zones {nodes}"),
            None => option("features", self.features.map(features)) + &option("faults", self.faults.map(faults)),
        };
        format!("cargo run -p cluster-tests -- simulate{options} --seeds {seed} --trace")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chosen_factors_get_the_features_that_they_need_and_no_others() {
        let factors = Focus::on(&[Feature::Migrations], &[Fault::FullMemory]).draw(0);
        assert_eq!(format!("{factors:?}"), "sharded,migrations,memory-limit,full-memory");
        let obstacle = Factors::of(&[Feature::Checkpoints], &[Fault::PowerCut]).obstacle();
        assert_eq!(obstacle, Some("a node has one persistence mode"));
    }
}
