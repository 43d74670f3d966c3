//! The rules for merging, splitting and co-locating keys.

use super::apply::nodes_of;
use super::command::{Applied, MetadataResponse, Refused};
use super::state::{MetadataState, PartitionRecord};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::map_epoch::{KeyOrder, KeyPlan, PartitionMapEpoch};
use std::collections::BTreeSet;

impl MetadataState {
    pub(super) fn change_keys(&mut self, order: KeyOrder) -> MetadataResponse {
        self.require(FeatureLevel::MERGED_KEYS)?;
        match order {
            KeyOrder::Arrange { together, from } => return self.arrange_keys(together, from),
            KeyOrder::Arranged(layout) if layout >= self.keys.layout => {
                let gathering = self.keys.gathering && !layout.is_merged();
                self.keys = KeyPlan { layout, under_way: false, gathering, ..self.keys };
            }
            // A stale report of an earlier epoch.
            KeyOrder::Arranged(_) => {}
            KeyOrder::StaySpread(stay_spread) => {
                self.keys.stay_spread = stay_spread;
                self.keys.gathering &= !stay_spread;
            }
            KeyOrder::Gather(_) if self.keys.layout.is_merged() || self.keys.under_way => {}
            KeyOrder::Gather(homes) => {
                if !homes.is_empty() {
                    self.set_target(self.target_epoch, vec![homes.clone(); self.partitions.len()])?;
                }
                self.keys.gathering = !homes.is_empty();
            }
        }
        Ok(Applied::Done)
    }

    pub(super) fn arrange_keys(&mut self, together: bool, from: PartitionMapEpoch) -> MetadataResponse {
        if together && self.keys.stay_spread {
            return Err(Refused::KeysStaySpread);
        }
        let layout = self.keys.layout.max(from).towards(together);
        if layout == self.keys.layout {
            return Ok(Applied::Arranging(layout));
        }
        let Some(first) = self.partitions.first().map(nodes_of) else { return Err(Refused::NoCluster) };
        let is_settled = |record: &PartitionRecord| {
            let target: BTreeSet<NodeNo> = record.target.iter().copied().collect();
            record.planned.is_none() && nodes_of(record) == first && target == first
        };
        if !self.partitions.iter().all(is_settled) {
            return Err(Refused::KeysSpread);
        }
        self.keys = KeyPlan { layout, under_way: true, ..self.keys };
        Ok(Applied::Arranging(layout))
    }
}
