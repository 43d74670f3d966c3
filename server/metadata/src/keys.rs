//! The rules for merging, splitting and co-locating keys.

use super::apply::nodes_of;
use super::command::{Applied, MetadataResponse, Refused};
use super::state::{MetadataState, PartitionRecord};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use std::collections::BTreeSet;

impl MetadataState {
    /// Whether the keys are merged or about to be, and would stay so if nodes were added.
    pub fn keys_stay_merged(&self) -> bool {
        self.keys.is_bound()
            && (self.level < FeatureLevel::KEY_MAP
                || self.keys.stay_merged
                || self.keys.colocating
                || self.settings_merge_keys())
    }

    /// Whether a setting asks for merged keys.
    pub fn settings_merge_keys(&self) -> bool {
        let setting = |name: &str| self.shared_settings.get(name).map_or("", String::as_str);
        setting("keys") == "together" || !setting("notify-keyspace-stream").is_empty()
    }

    pub(super) fn change_keys(&mut self, order: KeyOrder) -> MetadataResponse {
        self.require(FeatureLevel::MERGED_KEYS)?;
        match order {
            KeyOrder::MergeOrSplit { merged, from } => return self.begin_merge_or_split(merged, from),
            KeyOrder::EpochReached(map_epoch) if map_epoch >= self.keys.map_epoch => {
                let colocating = self.keys.colocating && !map_epoch.is_merged();
                self.keys = KeyPlan { map_epoch, under_way: false, colocating, ..self.keys };
            }
            // A stale report of an earlier epoch.
            KeyOrder::EpochReached(_) => {}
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
            KeyOrder::Colocate(_) if self.keys.map_epoch.is_merged() || self.keys.under_way => {}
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
        if is_early || !merged && self.keys.stay_merged {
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
