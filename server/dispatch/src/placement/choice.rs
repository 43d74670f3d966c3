//! LARDER KEYS: an operator's choice between one partition and several.

use super::KeyPlacement;
use super::mode::{PLACEMENT_PAUSE, PLACEMENT_TIMEOUT};
use larder_base::map_epoch::KeyOrder;
use larder_cluster::placement::layout::has_outgrown_one_partition;
use larder_engine::node::MergeError;
use larder_metadata::{MetadataState, Refused};
use larder_protocol::ReplyBuffer;
use std::sync::Arc;

impl KeyPlacement {
    /// Executes LARDER KEYS.
    pub async fn place_keys(self: &Arc<Self>, word: &[u8], out: &mut ReplyBuffer) {
        let is = |name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        let single = match word {
            _ if is("auto") => None,
            _ if is("spread") => Some(false),
            _ if is("together") => Some(true),
            _ => return out.error("ERR syntax error"),
        };
        let result = match self.state_without_switch() {
            Some(state) => self.migrate_to(&state, single).await,
            None => self.switch_to(single).await,
        };
        match result {
            Ok(()) => out.ok(),
            Err(unmoved) => out.error(&format!("ERR keys stay where they are: {}", unmoved.reason)),
        }
    }

    /// The metadata state, if keys get into one partition only by migration.
    pub(super) fn state_without_switch(&self) -> Option<Arc<MetadataState>> {
        self.router.routes.metadata().map(|metadata| metadata.state()).filter(|state| !state.uses_switch())
    }

    /// Records the choice, which the planner then follows. Waits briefly, so that a few keys have moved by the reply.
    async fn migrate_to(&self, state: &MetadataState, single: Option<bool>) -> Result<(), MergeError> {
        let node = &self.router.node;
        if single == Some(true) && state.prepares_for_loss() {
            return Err(MergeError { refused: true, reason: Refused::FixedLayout.to_string() });
        }
        if single == Some(true) && has_outgrown_one_partition(state) && !state.is_single_partition() {
            node.colocate_partitions().await?;
        }
        node.request_key_plan(KeyOrder::StaySpread(single == Some(false))).await?;
        node.request_key_plan(KeyOrder::StayMerged(single == Some(true))).await?;
        let Some(single) = single else { return node.request_key_plan(KeyOrder::Colocate(Vec::new())).await.map(drop) };
        let has_arrived = || {
            let map = self.router.routes.sharded_map();
            let is_split = map.layout.slots.count() > 1 && !self.router.may_be_migrating();
            if single { self.router.routes.is_single_partition() } else { is_split }
        };
        self.wait_briefly(has_arrived).await;
        Ok(())
    }

    /// Waits some seconds for the keys to arrive somewhere, and returns whether they have.
    pub(super) async fn wait_briefly(&self, has_arrived: impl Fn() -> bool) -> bool {
        let give_up_ns = self.router.now().boot_ns + PLACEMENT_TIMEOUT.as_nanos() as u64;
        while !has_arrived() && self.router.now().boot_ns < give_up_ns {
            (self.router.env.sleep)(PLACEMENT_PAUSE).await;
        }
        has_arrived()
    }
}
