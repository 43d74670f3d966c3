//! Where keys are: the mode, the affinity rules and the planned layout.

use crate::apply::nodes_of;
use crate::{Applied, MetadataResponse, MetadataState, PartitionRecord, Refused};
use larder_base::clock::UnixMs;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId};
use larder_base::layout::{Layout, Pattern, RULES_MAX, SHARDED_RANGES, SlotMap};
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The keys of all rules with one group share a partition.
    pub group: String,
    /// `None` if an operator has added it.
    pub evidence: Option<Evidence>,
}

/// Why a rule was learned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    /// The distributed transactions with its keys in the minute before.
    pub transactions: u64,
    /// What they were most often used with.
    pub partner: Pattern,
    /// Whether scripts use its keys, which they need not declare.
    pub in_scripts: bool,
    /// Whether its keys seem to be strings, as those of a cache are.
    pub has_strings: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Affinity {
    pub version: u64,
    /// Sorted by pattern.
    pub rules: Vec<(Pattern, Rule)>,
    /// Dropped patterns, and the time until which they are not learned again.
    pub bans: Vec<(Pattern, UnixMs)>,
}

impl Affinity {
    pub(super) fn is_default(&self) -> bool {
        self.version == 0
    }

    /// Adds or replaces a rule.
    pub fn insert(&mut self, pattern: Pattern, rule: Rule) {
        match self.rules.binary_search_by(|(other, _)| other.cmp(&pattern)) {
            Ok(at) => self.rules[at].1 = rule,
            Err(at) => self.rules.insert(at, (pattern, rule)),
        }
    }

    /// Drops a rule, and keeps it from being learned for a day.
    pub fn ban(&mut self, pattern: &Pattern, now: UnixMs) {
        self.ban_for(pattern, now, Duration::from_secs(24 * 3600));
    }

    pub fn ban_for(&mut self, pattern: &Pattern, now: UnixMs, time: Duration) {
        self.rules.retain(|(other, _)| other != pattern);
        self.bans.retain(|(other, until)| other != pattern && now < *until);
        self.bans.drain(..self.bans.len().saturating_sub(RULES_MAX - 1));
        self.bans.push((pattern.clone(), now + time.as_millis() as u64));
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutPlan {
    pub version: u64,
    /// Whether all keys have migrated.
    pub is_reached: bool,
    pub layout: Layout,
    /// The partition of each affinity group.
    pub groups: BTreeMap<String, PartitionId>,
    /// The partitions that were split off for their load, oldest first, each with the one that it would merge into.
    #[serde(default)]
    pub load_splits: Vec<(PartitionId, PartitionId)>,
}

impl MetadataState {
    /// The number of partitions that the cluster was founded with.
    pub fn initial_partitions(&self) -> u16 {
        self.cluster.as_ref().map_or(0, |cluster| cluster.settings.partitions)
    }

    /// Whether single-partition mode begins by the switch of decision 0027. Otherwise keys migrate into one partition.
    pub fn uses_switch(&self) -> bool {
        self.level < FeatureLevel::ONE_PARTITION
    }

    /// Whether the switch back to sharded mode may begin. Once the upgrade is finished, it must divide no keys.
    pub fn may_leave_switch(&self) -> bool {
        if self.uses_switch() { !self.keys.stay_merged } else { self.has_one_partition() || self.tolerates_loss() }
    }

    /// The number of equal ranges with which sharded mode begins.
    pub fn base_ranges(&self) -> u16 {
        match self.initial_partitions() {
            1 if !self.uses_switch() => SHARDED_RANGES,
            initial => initial,
        }
    }

    /// The slot ranges that the partitions have, or will have after the migration.
    pub fn planned_slots(&self) -> SlotMap {
        self.plan.as_ref().map_or_else(|| SlotMap::new(self.initial_partitions()), |plan| plan.layout.slots.clone())
    }

    /// Whether the first partition has all keys, or all partitions are kept on its nodes for that.
    pub fn is_single_partition(&self) -> bool {
        self.keys.is_bound() || !self.uses_switch() && self.has_one_partition()
    }

    /// Whether a partition was just added, and keys wait for it to get its replicas.
    pub fn is_new_partition(&self, id: PartitionId) -> bool {
        let is_alone =
            |record: &PartitionRecord| record.generation == 1 && record.voters.len() == 1 && record.target.len() > 1;
        id.0 >= self.initial_partitions()
            && self.plan.as_ref().is_some_and(|plan| !plan.is_reached)
            && self.partition(id).is_some_and(is_alone)
    }

    /// Whether all keys are in the partitions of their initial slot ranges, and are to stay there.
    pub fn has_initial_layout(&self) -> bool {
        self.plan.as_ref().is_none_or(|plan| plan.is_reached && plan.layout.is_initial())
    }

    /// Whether all keys are in the first partition by the layout, and are to stay there.
    pub fn has_one_partition(&self) -> bool {
        let is_reached = |plan: &LayoutPlan| plan.is_reached && plan.layout.has_one_partition();
        self.plan.as_ref().map_or(self.initial_partitions() == 1, is_reached)
    }

    pub(super) fn set_affinity(&mut self, affinity: Affinity) -> MetadataResponse {
        self.require(FeatureLevel::KEY_MAP)?;
        if self.prepares_for_loss() && !affinity.rules.is_empty() {
            return Err(Refused::FixedLayout);
        }
        if affinity.rules.len() > RULES_MAX {
            return Err(Refused::TooManyRules(RULES_MAX));
        }
        if affinity.version != self.affinity.version + 1 && affinity != self.affinity {
            return Err(Refused::Outdated);
        }
        self.affinity = affinity;
        Ok(Applied::Done)
    }

    /// Also creates the partitions that the layout needs.
    pub(super) fn plan_layout(&mut self, plan: LayoutPlan) -> MetadataResponse {
        self.require(FeatureLevel::KEY_MAP)?;
        if self.tolerates_loss() {
            return Err(Refused::FixedLayout);
        }
        let is_conversion = plan.layout.slots.initial != self.planned_slots().initial;
        if !plan.layout.is_valid() || is_conversion && (self.uses_switch() || !plan.layout.has_one_partition()) {
            return Err(Refused::BadSetting("the layout".to_owned()));
        }
        let is_next = plan.version == self.plan.as_ref().map_or(0, |plan| plan.version) + 1;
        if !is_next || self.keys.is_bound() && !plan.layout.is_initial() || self.keys.under_way && is_conversion {
            return Err(Refused::Outdated);
        }
        if !plan.layout.is_initial() && self.is_single_partition() && self.is_set("notify-keyspace-stream") {
            return Err(Refused::EventStream);
        }
        let count = plan.layout.partitions().fold(self.partitions.len(), |count, id| count.max(id.index() + 1));
        self.partitions.resize(count, PartitionRecord::first());
        self.plan = Some(plan);
        self.epoch += 1;
        Ok(Applied::Done)
    }

    pub(super) fn note_layout_reached(&mut self, version: u64) -> MetadataResponse {
        let plan = self.plan.as_mut().filter(|plan| plan.version == version).ok_or(Refused::Outdated)?;
        self.epoch += u64::from(!std::mem::replace(&mut plan.is_reached, true));
        self.keys.colocating &= self.uses_switch() || !self.has_one_partition();
        Ok(Applied::Done)
    }

    /// Whether the keys are merged or about to be, and would stay so if nodes were added.
    pub fn stays_single_partition(&self) -> bool {
        self.is_single_partition()
            && (self.level < FeatureLevel::KEY_MAP
                || self.keys.stay_merged
                || self.keys.colocating
                || self.settings_merge_keys())
    }

    /// Whether a setting asks for single-partition mode.
    pub fn settings_merge_keys(&self) -> bool {
        let setting = |name: &str| self.shared_settings.get(name).map_or("", String::as_str);
        setting("keys") == "together" || !setting("notify-keyspace-stream").is_empty()
    }

    pub(super) fn change_keys(&mut self, order: KeyOrder) -> MetadataResponse {
        self.require(FeatureLevel::MERGED_KEYS)?;
        match order {
            KeyOrder::MergeOrSplit { merged, from } => return self.begin_merge_or_split(merged, from),
            KeyOrder::EpochReached(map_epoch) if map_epoch >= self.keys.map_epoch => {
                let colocating = self.keys.colocating && !map_epoch.is_single_partition();
                self.keys = KeyPlan { map_epoch, under_way: false, colocating, ..self.keys };
            }
            // A stale report of an earlier epoch.
            KeyOrder::EpochReached(_) => {}
            KeyOrder::StaySpread(true)
                if self.level >= FeatureLevel::COMPLETE_EVENT_STREAM && self.is_set("notify-keyspace-stream") =>
            {
                return Err(Refused::EventStream);
            }
            KeyOrder::StaySpread(stay_spread) => {
                self.keys.stay_spread = stay_spread;
                self.keys.colocating &= !stay_spread;
            }
            KeyOrder::StayMerged(stay_merged) => {
                self.require(FeatureLevel::KEY_MAP)?;
                self.keys.stay_merged = stay_merged;
                self.keys.is_busy &= !stay_merged;
            }
            KeyOrder::Busy(is_busy) => {
                self.require(FeatureLevel::KEY_MAP)?;
                self.keys.is_busy = is_busy;
            }
            KeyOrder::Colocate(_) if self.keys.map_epoch.is_single_partition() || self.keys.under_way => {}
            KeyOrder::Colocate(_) if !self.uses_switch() && self.has_one_partition() => self.keys.colocating = false,
            KeyOrder::Colocate(homes) => {
                if !homes.is_empty() {
                    self.set_target(self.target_epoch, vec![homes.clone(); self.partitions.len()])?;
                }
                self.keys.colocating = !homes.is_empty();
            }
        }
        Ok(Applied::Done)
    }

    pub(super) fn begin_merge_or_split(&mut self, merged: bool, from: PartitionMapEpoch) -> MetadataResponse {
        if merged && self.keys.stay_spread {
            return Err(Refused::KeysStaySpread);
        }
        let map_epoch = self.keys.map_epoch.max(from).towards(merged);
        if map_epoch == self.keys.map_epoch {
            return Ok(Applied::MovingToEpoch(map_epoch));
        }
        // Partitions can skip no epoch, and a node completes only the one before its own.
        let is_early = self.keys.under_way && self.level >= FeatureLevel::SERIAL_MERGES;
        if is_early || !merged && !self.may_leave_switch() || merged && !self.uses_switch() {
            return Err(Refused::Outdated);
        }
        if merged && !self.has_initial_layout() {
            return Err(Refused::Migrating);
        }
        let Some(first) = self.partitions.first().map(nodes_of) else { return Err(Refused::NoCluster) };
        let is_settled = |record: &PartitionRecord| {
            let target: BTreeSet<NodeNo> = record.target.iter().copied().collect();
            record.planned.is_none() && nodes_of(record) == first && target == first
        };
        if !self.partitions.iter().all(is_settled) {
            return Err(Refused::KeysSpread);
        }
        self.keys = KeyPlan { map_epoch, under_way: true, ..self.keys };
        Ok(Applied::MovingToEpoch(map_epoch))
    }
}
