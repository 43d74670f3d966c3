//! Decides on splits and merges from the load reports of all nodes. No clock and no I/O are used here.
//!
//! It makes one change at a time. A merge needs a much lower load than a split, and for ten times as long.

use super::ROUND;
use crate::placement::layout::{self, LOAD_SPLITS_MAX, has_outgrown_one_partition};
use larder_base::ids::PartitionId;
use larder_engine::node::load::{Cause, HotSpot, LoadReports, Obstacle};
use larder_metadata::{LayoutPlan, MetadataState};
use larder_telemetry::Traffic;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Multiples of `split-after`: the calm before a merge, and the pause after keys were spread in vain.
const MERGE_DELAY: u64 = 10;
const RETRY_DELAY: u64 = 120;
/// Keys neither merge nor spread by choice for so many seconds after a SCAN on the cluster port, which could miss some.
const SCAN_SECONDS: u64 = 60;
/// A split is undone if its parts have at most this load together.
const IDLE_PERCENT: u64 = 30;
/// The most load of all partitions for which a small cluster changes to one log.
const ONE_LOG_PERCENT: u64 = 50;
/// A node with at most this CPU utilization can take more.
const SPARE_PERCENT: u64 = 70;
/// Fewer commands are not worth another number of logs.
const COMMANDS_MIN: u64 = 1000;
/// One in so many commands may use several slots when merged keys are spread, and be a distributed transaction later.
const CROSS_SLOT_RATIO: u64 = 50;
const DISTRIBUTED_RATIO: u64 = 10;

/// What the balancer needs to know besides the metadata and the load.
#[derive(Debug, Clone, Copy, Default)]
pub struct Facts {
    /// The setting `split-after`.
    pub split_seconds: u64,
    /// Whether an operator has ruled out single-partition mode.
    pub stay_spread: bool,
    /// Whether keys are moving. Those that are too large to move do not count.
    pub is_migrating: bool,
    /// Whether that migration lacks memory, so that only a merge may follow.
    pub is_stalled: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Split(PartitionId, LayoutPlan),
    Merge(PartitionId, LayoutPlan),
    /// Record whether a small cluster has more load than one partition can serve.
    SetBusy(bool),
    /// Merge all keys into one partition, whose log entries are fuller.
    MergeKeys,
    /// Change to sharded mode, so that cluster-aware clients reach their leaders directly.
    SpreadKeys,
}

/// The saturated partitions, the busiest first.
pub fn hot_spots(state: &MetadataState, reports: &LoadReports, split_seconds: u64) -> Vec<HotSpot> {
    let traffic: Traffic = reports.values().map(|report| report.traffic).sum();
    let needs_single_partition =
        state.is_single_partition() && CROSS_SLOT_RATIO * traffic.cross_slot > traffic.commands();
    let loads = reports.iter().flat_map(|(no, report)| report.partitions.iter().map(move |load| (no, report, load)));
    let mut loads = Vec::from_iter(loads);
    loads.sort_by_key(|(_, _, (_, load))| Reverse(load.percent));
    let spots = loads.into_iter().filter_map(|(no, report, (partition, load))| {
        let cause = load.cause.clone()?;
        let obstacles = [
            (
                reports.values().all(|other| other.cpu_percent > SPARE_PERCENT)
                    && (load.is_cpu_bound || reports.len() > 1),
                Obstacle::NoSpareCpu,
            ),
            (load.is_cpu_bound && 2 * report.traffic.client_port > traffic.commands(), Obstacle::Connections),
            (state.stays_single_partition(), Obstacle::KeysStayMerged),
            (split_seconds == 0, Obstacle::Disabled),
            (needs_single_partition && !matches!(cause, Cause::Groups(_)), Obstacle::CrossSlotCommands),
            (
                state.plan.as_ref().is_some_and(|plan| plan.load_splits.len() >= LOAD_SPLITS_MAX),
                Obstacle::TooManySplits,
            ),
            (load.saturated_seconds > 3 * split_seconds, Obstacle::Postponed),
        ];
        let obstacle = obstacles.into_iter().find_map(|(holds, obstacle)| holds.then_some(obstacle));
        Some(HotSpot {
            partition: PartitionId(*partition),
            leader: *no,
            seconds: load.saturated_seconds,
            cause,
            obstacle,
        })
    });
    spots.collect()
}

/// The seconds for which a condition has held.
#[derive(Debug, Default, Clone, Copy)]
struct Streak(u64);

impl Streak {
    fn extend_if(&mut self, holds: bool) -> u64 {
        self.0 = if holds { self.0 + ROUND.as_secs() } else { 0 };
        self.0
    }
}

/// What was seen since the last change of the cluster.
#[derive(Debug, Default)]
struct Streaks {
    steady: Streak,
    calm: Streak,
    distributed: Streak,
    cluster_aware: Streak,
    /// The commands since the load was last too high for one log, or mainly that of cluster-aware clients.
    traffic: Traffic,
}

#[derive(Debug, Default)]
pub struct Balancer {
    streaks: Streaks,
    /// By partition that was split off.
    idle: BTreeMap<PartitionId, Streak>,
    /// The seconds until sharded mode may be chosen for the load, and for cluster-aware clients.
    spread_pause: u64,
    cluster_aware_pause: u64,
    /// The seconds until single-partition mode may be chosen.
    merge_pause: u64,
}

impl Balancer {
    /// A round in which another node decides.
    pub fn skip(&mut self) {
        self.pass_time();
        (self.streaks, self.idle) = Default::default();
    }

    fn pass_time(&mut self) {
        for pause in [&mut self.cluster_aware_pause, &mut self.spread_pause, &mut self.merge_pause] {
            *pause = pause.saturating_sub(ROUND.as_secs());
        }
    }

    /// Takes the reports of a round.
    pub fn observe(&mut self, state: &MetadataState, reports: &LoadReports, facts: Facts) -> Option<Action> {
        self.pass_time();
        let is_small = !facts.stay_spread && !has_outgrown_one_partition(state);
        let is_off =
            facts.split_seconds == 0 || state.stays_single_partition() || is_small && state.settings_merge_keys();
        if is_off || facts.is_migrating && !facts.is_stalled || !is_steady(state, reports) {
            self.streaks = Streaks::default();
            return (is_off && state.keys.is_busy).then_some(Action::SetBusy(false));
        }
        let (seconds, merge) = (self.streaks.steady.extend_if(true), self.merge(state, reports, facts));
        let spots = hot_spots(state, reports, facts.split_seconds);
        let mut due = spots.iter().filter(|spot| {
            // Single-partition mode has no distributed transactions, and its expiry and eviction can be divided.
            let is_divisible = matches!(spot.cause, Cause::Slots(_) | Cause::Groups(_))
                || spot.cause == Cause::Internal && state.is_single_partition();
            is_divisible
                && matches!(spot.obstacle, None | Some(Obstacle::Postponed))
                && !facts.is_migrating
                && spot.seconds.min(seconds) >= facts.split_seconds
        });
        let action = if is_small && !state.keys.is_busy {
            let is_busy = self.spread_pause == 0 && due.next().is_some();
            is_busy.then_some(Action::SetBusy(true)).or_else(|| self.choose_logs(state, reports, facts))
        } else {
            let split = |spot: &HotSpot| {
                Some(Action::Split(spot.partition, layout::split(state, spot.partition, &spot.cause)?))
            };
            let is_over = state.keys.is_busy && self.is_one_partition_better(reports, facts);
            is_over.then_some(Action::SetBusy(false)).or_else(|| due.find_map(split)).or(merge)
        };
        match action {
            // If a command merges them again, they stay so.
            Some(Action::SpreadKeys) => self.cluster_aware_pause = RETRY_DELAY * facts.split_seconds,
            Some(Action::MergeKeys) => self.cluster_aware_pause = 0,
            _ => {}
        }
        action.inspect(|_| self.streaks = Streaks::default())
    }

    /// Undoes the latest split whose parts have been idle for long.
    fn merge(&mut self, state: &MetadataState, reports: &LoadReports, facts: Facts) -> Option<Action> {
        let (plan, before) = (state.plan.as_ref()?, std::mem::take(&mut self.idle));
        let percent = |id: PartitionId| {
            reports.values().filter_map(|it| Some(it.partitions.get(&id.0)?.percent)).max().unwrap_or(0)
        };
        let mut due = None;
        for &(id, other) in &plan.load_splits {
            let streak = self.idle.entry(id).or_insert(before.get(&id).copied().unwrap_or_default());
            if streak.extend_if(percent(id) + percent(other) <= IDLE_PERCENT) >= MERGE_DELAY * facts.split_seconds {
                due = Some(id);
            }
        }
        // The reports must show the result of the last change.
        let id = due.filter(|_| self.streaks.steady.0 >= facts.split_seconds)?;
        Some(Action::Merge(id, layout::merge(state, id)?))
    }

    /// Whether the load of a busy small cluster has gone, or has turned into distributed transactions.
    fn is_one_partition_better(&mut self, reports: &LoadReports, facts: Facts) -> bool {
        let (percent, traffic) = totals(reports);
        let is_distributed = DISTRIBUTED_RATIO * traffic.distributed > traffic.commands();
        // The learner of affinity rules gets its time first.
        if self.streaks.distributed.extend_if(is_distributed) >= facts.split_seconds.max(20) {
            self.spread_pause = RETRY_DELAY * facts.split_seconds;
            return true;
        }
        self.streaks.calm.extend_if(percent <= IDLE_PERCENT) >= MERGE_DELAY * facts.split_seconds
    }

    /// Chooses between one log and the initial partitions, for a small cluster whose load allows both.
    fn choose_logs(&mut self, state: &MetadataState, reports: &LoadReports, facts: Facts) -> Option<Action> {
        let ((percent, now), streaks) = (totals(reports), &mut self.streaks);
        if reports.len() < 2 || !state.has_initial_layout() || !state.uses_switch() {
            return None;
        }
        let is_cluster_aware = now.cluster_port > now.client_port.max(COMMANDS_MIN);
        if is_cluster_aware {
            self.merge_pause = MERGE_DELAY * facts.split_seconds;
        }
        if now.node_by_node > 0 {
            self.merge_pause = self.merge_pause.max(SCAN_SECONDS);
            self.cluster_aware_pause = self.cluster_aware_pause.max(SCAN_SECONDS);
        }
        if state.keys.is_bound() {
            // The next cross-slot command would merge the keys again.
            let may_spread = is_cluster_aware
                && self.cluster_aware_pause == 0
                && reports.values().all(|report| !report.has_cross_slot_commands);
            return (streaks.cluster_aware.extend_if(may_spread) > ROUND.as_secs()).then_some(Action::SpreadKeys);
        }
        let fits = percent <= ONE_LOG_PERCENT && self.merge_pause == 0;
        // Loads are moving averages, so a round more shows whether these writes are too many for one log.
        let before = streaks.traffic;
        streaks.traffic = if fits { [before, now].into_iter().sum() } else { Traffic::default() };
        let is_plain = 10 * streaks.traffic.cluster_port < streaks.traffic.client_port;
        (is_plain && before.writes >= COMMANDS_MIN).then_some(Action::MergeKeys)
    }
}

/// The load of all partitions, and the commands of all nodes.
fn totals(reports: &LoadReports) -> (u64, Traffic) {
    let loads = reports.values().flat_map(|report| report.partitions.values());
    (loads.map(|load| load.percent).sum(), reports.values().map(|report| report.traffic).sum())
}

/// Whether all nodes with replicas report, and no replica is moving.
fn is_steady(state: &MetadataState, reports: &LoadReports) -> bool {
    !state.keys.under_way
        && state.stop_permit.is_none()
        && state.partitions.iter().all(|record| {
            record.planned.is_none()
                && record.voters.len() == record.target.len()
                && record.voters.iter().all(|voter| {
                    record.target.contains(&voter.node)
                        && reports.contains_key(&voter.node)
                        && !state.is_dead(record, *voter)
                })
        })
}
