//! Executes the decisions of the load balancer.

use super::KeyPlacement;
use larder_base::ids::PartitionId;
use larder_base::map_epoch::KeyOrder;
use larder_cluster::load::{Action, Balancer, Facts, ROUND};
use larder_config::setting;
use larder_metadata::MetadataCommand;
use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;

impl KeyPlacement {
    /// Splits and merges slot ranges by their load while this node is in charge of the key map, until it shuts down.
    pub(crate) async fn balance_load(this: Weak<Self>) {
        let mut balancer = Balancer::default();
        while let Some(env) = this.upgrade().map(|this| this.router.env) {
            env.next_timer_tick(ROUND).await;
            let Some(this) = this.upgrade() else { return };
            if !this.router.partition(PartitionId(0)).leads() {
                balancer.skip();
            }
            let Some(state) = this.state_if_in_charge() else { continue };
            let (status, split_seconds) =
                (this.router.node.status().await, this.router.node.settings().number(setting!("split-after")));
            let map = this.router.routes.sharded_map();
            let is_migrating =
                !map.migrations.is_empty() || state.plan.as_ref().is_some_and(|plan| plan.version > map.plan_version);
            let facts = Facts {
                split_seconds,
                is_migrating,
                is_stalled: this.migration_lacks_memory(),
                stay_spread: this.keys_stay_spread(),
            };
            let is_saturated = split_seconds > 0 && !state.stays_single_partition() && !status.hot_spots.is_empty();
            this.is_saturated.store(is_saturated, Relaxed);
            let commands: u64 = status.load_reports.values().map(|report| report.traffic.commands()).sum();
            this.command_rate.store(commands / ROUND.as_secs(), Relaxed);
            if let Some(action) = balancer.observe(&state, &status.load_reports, facts) {
                // If this fails, the balancer comes to the same result later.
                this.execute_action(action).await;
            }
        }
    }

    async fn execute_action(&self, action: Action) -> Option<()> {
        let metadata = self.router.routes.metadata()?;
        match action {
            Action::Split(partition, plan) => {
                metadata.propose(MetadataCommand::PlanLayout(plan)).await.ok()?;
                tracing::info!(%partition, "splitting a saturated partition");
            }
            Action::Merge(partition, plan) => {
                metadata.propose(MetadataCommand::PlanLayout(plan)).await.ok()?;
                tracing::info!(%partition, "merging an idle partition");
            }
            Action::SetBusy(is_busy) => {
                metadata.propose(MetadataCommand::Keys(KeyOrder::Busy(is_busy))).await.ok()?;
                tracing::info!("the load {} several partitions", if is_busy { "needs" } else { "no longer needs" });
            }
            Action::MergeKeys => {
                self.merge_or_split_keys(true).await.ok()?;
                tracing::info!("merged the keys: one log is enough for the load");
            }
            Action::SpreadKeys => {
                self.merge_or_split_keys(false).await.ok()?;
                tracing::info!("spread the keys: most commands come from cluster-aware clients");
            }
        }
        Some(())
    }
}
