//! An operator who merges the keys of all partitions, and splits them again, while transactions run.

use super::cluster::Cluster;
use super::extras::ask;
use super::faults::record_fault;
use super::network::below;
use super::runtime::{ms, sleep};
use crate::process::Value;
use larder_base::map_epoch::KeyOrder;
use larder_metadata::MetadataCommand;
use std::sync::Arc;

/// Longer than a node waits for partitions to be co-located.
const REPLY_TIMEOUT_MS: u64 = 8_000;
const TRIES_MAX: u32 = 20;

/// Keeps the keys spread on a cluster of any size, as `larder keys spread` does.
pub(super) async fn keep_spread(cluster: &Cluster) {
    while !order(cluster, KeyOrder::StaySpread(true)).await {
        sleep(ms(20)).await;
    }
}

pub(super) async fn merge_and_split(cluster: Arc<Cluster>) {
    record_fault(&cluster, "an operator merges the keys");
    // A simulated node cannot plan the co-location itself.
    let homes = cluster.metadata.latest_state().partitions[0].target.clone();
    order(&cluster, KeyOrder::StaySpread(false)).await;
    order(&cluster, KeyOrder::Colocate(homes)).await;
    place_keys(&cluster, b"TOGETHER").await;
    sleep(ms(below(1500))).await;
    record_fault(&cluster, "an operator splits the keys");
    place_keys(&cluster, b"SPREAD").await;
}

async fn order(cluster: &Cluster, order: KeyOrder) -> bool {
    cluster.metadata.propose(None, MetadataCommand::Keys(order)).await.is_ok()
}

/// Sends LARDER KEYS until it succeeds or the workload ends.
async fn place_keys(cluster: &Cluster, word: &[u8]) {
    for _ in 0..TRIES_MAX {
        let Some(mut open) = cluster.connect().filter(|_| !cluster.load_is_over()) else { return };
        let (replies, ..) = ask(cluster, &mut open, &[&[b"LARDER", b"KEYS", word]], REPLY_TIMEOUT_MS).await;
        if matches!(replies.as_deref(), Some([Value::Simple(_)])) {
            return;
        }
        sleep(ms(100)).await;
    }
}
