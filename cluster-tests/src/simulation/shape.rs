//! The parameters of a run, which its seed draws to fit its factors.

use super::client::{KINDS, KeyKind, Load, Scripts};
use super::disk::Persistence;
use super::faults::{DELAYS, FULL_CACHES, Fault, OUTAGES, PANICS, Plan, RESTART_FAULTS, SCENARIOS};
use super::network::{NetworkConditions, below, chance};
use super::node::NodeSettings;
use super::runtime::MachineClock;
use super::swarm::{Factors, Feature};
use larder_base::feature_level::FeatureLevel;
use larder_base::layout::SHARDED_RANGES;
use larder_keyspace::EvictionPolicy;

/// Memory limit of each node in runs that have one: a fixed part, and a part for each partition, whose log needs it.
const MEMORY_BYTES: (usize, usize) = (120_000, 80_000);
/// How far wall clocks may be off without a jump, either way.
const SKEW_MS: u64 = 400;
/// The most machines of a run without zones.
const MACHINES_MAX: usize = 7;

#[derive(Debug, Clone)]
pub struct Shape {
    pub factors: Factors,
    /// Machines at the beginning.
    pub machines: usize,
    pub partitions: u16,
    /// The number of zones, if the run is about the loss of one.
    pub zones: u16,
    pub load: Load,
    /// For how long the clients go on after the last fault, in milliseconds.
    pub load_ms: u64,
    pub plan: Plan,
}

impl Shape {
    pub fn draw(factors: Factors, are_faults_chosen: bool, zoned_nodes: Option<usize>) -> Self {
        let (machines, partitions) = match zoned_nodes {
            Some(nodes) => (nodes, 12),
            None => draw_size(factors),
        };
        let judge_service =
            [Fault::Failover, Fault::FullCache, Fault::PlannedChanges, Fault::WrongClocks, Fault::Resize];
        let is_quiet = [OUTAGES, DELAYS, &judge_service].iter().any(|it| factors.has_any(it));
        let conditions = match below(3) {
            _ if is_quiet => NetworkConditions::FAIR,
            0 => NetworkConditions::FAIR,
            1 => NetworkConditions { delay_us_max: 3_000, late_permille: 5, lost_permille: 5, doubled_permille: 5 },
            _ => NetworkConditions { delay_us_max: 1_000, late_permille: 20, lost_permille: 0, doubled_permille: 30 },
        };
        // A restart takes a second or two, and clients have to get writes in between.
        let is_slow = factors.has(Feature::OneReplica) || factors.has_any(RESTART_FAULTS) && chance(400);
        let plan = Plan {
            faults: draw_faults(factors, are_faults_chosen),
            pause_ms_max: if is_slow { 3000 } else { 900 },
            machines_max: MACHINES_MAX.min(machines + 2),
            migrates: factors.has(Feature::Migrations),
            conditions,
        };
        let zones = if zoned_nodes.is_some() { 5 } else { 0 };
        let load = draw_load(factors, zones > 0 || factors.has_any(SCENARIOS));
        let load_ms = if factors.has_any(SCENARIOS) { 300 } else { 1_500 };
        Self { factors, machines, partitions, zones, load, load_ms, plan }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.factors.has(feature)
    }

    pub fn level(&self) -> FeatureLevel {
        if self.has(Feature::PreviousLevel) { FeatureLevel::OLDEST_LIVE } else { FeatureLevel::NEWEST }
    }

    /// After how many seconds the replicas of a node are rebuilt on others.
    pub fn repair_after(&self) -> u64 {
        match self.zones {
            0 if self.has(Feature::EarlyRepair) => 1,
            0 => 300,
            _ => 5,
        }
    }

    pub fn node_settings(&self) -> NodeSettings {
        let upgrades = self.factors.has_any(&[Fault::FinishUpgrade]);
        // The shown ranges follow the nodes, and the partitions have to follow, too.
        let plans = upgrades || self.factors.has_any(&[Fault::PlannedChanges]) && !self.has(Feature::PreviousLevel);
        let (migrates, is_limited) = (self.has(Feature::Migrations) || plans, self.has(Feature::MemoryLimit));
        // One partition splits as soon as a fourth node joins.
        let ranges = if self.partitions == 1 && (upgrades || self.level() >= FeatureLevel::ONE_PARTITION) {
            SHARDED_RANGES
        } else {
            self.partitions
        };
        let partitions = usize::from(ranges) + if migrates { 12 } else { 0 };
        NodeSettings {
            level: self.level(),
            memory_bytes: match is_limited {
                true if self.factors.has_any(FULL_CACHES) => super::full_cache::LIMIT_BYTES,
                true => MEMORY_BYTES.0 + MEMORY_BYTES.1 * partitions,
                false => 0,
            },
            policy: if is_limited { EvictionPolicy::VolatileLru } else { EvictionPolicy::NoEviction },
            has_mirror: self.has(Feature::Mirror),
            has_indexes: self.has(Feature::Search),
            protected: if self.has(Feature::Protection) { super::protected::PATTERN } else { "" },
            sends_invalidations: self.has(Feature::ClientCaches),
            migrates,
            zones: self.zones,
            compresses: self.has(Feature::Compression),
            uses_read_index: self.has(Feature::ReadIndex),
            cuts_replies: self.has(Feature::ShortReplies),
            loses_markers: self.has(Feature::LostMarkers),
        }
    }

    pub fn persistence(&self) -> Option<Persistence> {
        let modes = [
            (Feature::Checkpoints, Persistence::Checkpoints),
            (Feature::Wal, Persistence::Log),
            (Feature::SyncedWal, Persistence::SyncedLog),
        ];
        modes.into_iter().find(|(feature, _)| self.has(*feature)).map(|(_, mode)| mode)
    }

    /// Whether the WAL survives all faults of the run, so that none excuses a lost write.
    pub fn has_wal(&self) -> bool {
        !self.factors.has_any(&[Fault::LoseDisk])
            && !self.has(Feature::OneReplica)
            && (self.has(Feature::SyncedWal) || self.has(Feature::Wal) && !self.factors.has_any(&[Fault::Reboot]))
    }

    /// By how much the clocks of two nodes may differ.
    pub fn skew_ms(&self) -> u64 {
        match (self.has(Feature::ClockSkew), self.factors.has_any(&[Fault::ClockJump])) {
            _ if self.factors.has_any(&[Fault::WrongClocks]) => 2 * super::clocks::OFF_MS_MAX,
            (false, _) => 0,
            // Twice what each clock may be off, plus drift, plus how far a node follows a clock that jumps ahead.
            (true, false) => 2 * SKEW_MS + 300,
            (true, true) => 2 * SKEW_MS + 1300,
        }
    }

    pub fn clock(&self) -> MachineClock {
        let mut clock = MachineClock::default();
        if self.has(Feature::ClockSkew) {
            clock.wall_offset_ms = below(2 * SKEW_MS) as i64 - SKEW_MS as i64;
        }
        clock
    }
}

/// The numbers of machines and of partitions.
fn draw_size(factors: Factors) -> (usize, u16) {
    let is_sharded = factors.has(Feature::Sharded);
    let (machines, partitions) = match () {
        () if factors.has_any(&[Fault::Failover]) => (3, 12),
        () if factors.has_any(&[Fault::Resize]) || factors.has_any(&[Fault::HeldScript]) && !is_sharded => (3, 1),
        () if factors.has_any(&[Fault::FullCache]) && is_sharded && chance(500) => (5, 5),
        () if factors.has_any(DELAYS) && is_sharded && chance(700) => (5, 5),
        () if factors.has_any(DELAYS) || factors.has_any(&[Fault::PlannedChanges]) => (3, 3),
        () if factors.has_any(FULL_CACHES) => (3, 1 + u64::from(is_sharded) + below(2)),
        () if factors.has_any(&[Fault::Absence]) => (3 + u64::from(chance(300)), 3 + below(2)),
        () if factors.has_any(OUTAGES) => ([3, 4, 4, 5, 5, 7][below(6) as usize], 4 + below(5)),
        () if factors.has(Feature::OneReplica) => (3 + below(2), 4),
        // A single node writes its WAL without a Raft group.
        () if !is_sharded && factors.faults().eq([Fault::PowerCut]) && chance(300) => (1, 1 + below(3)),
        () if factors.has_any(&[Fault::WrongClocks]) && !factors.has(Feature::Migrations) => {
            (1 + below(5), 1 + below(3))
        }
        // Partitions split with the nodes, and each costs CPU time.
        () if factors.has(Feature::Migrations) => (3 + below(2) + below(2) * below(3), 1 + below(3)),
        () if is_sharded => (3 + below(5), 1 + below(4)),
        () => (3 + below(2), 1 + below(3)),
    };
    // Three nodes must stay after a drain.
    let least = if factors.has_any(&[Fault::Drain]) { 4 } else { 1 };
    (machines.max(least) as usize, partitions as u16)
}

/// Every kind strikes once, and some again, in any order.
fn draw_faults(factors: Factors, are_chosen: bool) -> Vec<Fault> {
    let kinds: Vec<Fault> = factors.faults().collect();
    let count = match kinds[..] {
        [] => 0,
        // Each takes seconds.
        [Fault::Failover | Fault::BadDisk | Fault::Rollback | Fault::SecondPowerCut] => 3,
        [Fault::FullMemory | Fault::LateDisk | Fault::MergePanic] => 1,
        _ if factors.has_any(SCENARIOS) => 1,
        _ if are_chosen => 8,
        _ => kinds.len() + 1 + below(4) as usize,
    };
    let mut faults = kinds.clone();
    faults.extend((kinds.len()..count).map(|_| kinds[below(kinds.len() as u64) as usize]));
    for at in (1..faults.len()).rev() {
        faults.swap(at, below(at as u64 + 1) as usize);
    }
    faults
}

/// The ordinary clients. They send less in a run that `is_long`, and leave most of the time to those of transactions.
fn draw_load(factors: Factors, is_long: bool) -> Load {
    let is_contended = factors.has(Feature::Contention);
    let has_long_pipelines = factors.has(Feature::LongPipelines);
    let one = below(4) as usize;
    let is_used = |kind| match kind {
        KeyKind::Expiring => factors.has(Feature::Expiry),
        KeyKind::Json => factors.has(Feature::Json),
        KeyKind::Bloom => factors.has(Feature::Bloom),
        KeyKind::Memcached => factors.has(Feature::Memcached),
        KeyKind::Bulky => factors.has(Feature::MemoryLimit) || factors.has(Feature::Compression) || chance(300),
        KeyKind::Register if factors.has(Feature::OneReplica) || factors.has_any(PANICS) => true,
        KeyKind::Log if has_long_pipelines => true,
        _ => kind == KINDS[one] || chance(500),
    };
    let (clients, pause_ms_max) = match () {
        () if is_contended => (4, if is_long { 60 } else { 10 + below(15) }),
        () if factors.has(Feature::LowLoad) => (2, 400),
        () if is_long => (3, 150),
        () if factors.has(Feature::Sharded) => (2 + below(2), 10 + below(60)),
        () => (2 + below(4), 10 + below(60)),
    };
    let keys = match () {
        () if is_contended => 1,
        () if factors.has(Feature::OneReplica) => 12,
        () => 1 + below(4),
    };
    Load {
        scripts: if factors.has(Feature::Scripts) { Scripts::AnyKeys } else { Scripts::None },
        clients: clients as u32,
        keys,
        pipeline_max: if has_long_pipelines { 16 } else { 1 + below(if is_contended { 3 } else { 5 }) },
        pause_ms_max: if has_long_pipelines { 3 * pause_ms_max } else { pause_ms_max },
        kinds: KINDS.map(is_used),
    }
}
