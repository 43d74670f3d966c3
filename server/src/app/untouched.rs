//! Evidence that no client has changed a cluster since its founder loaded Redis's files. `larder import --follow` and
//! `larder restore` may then replace its data.
//!
//! A change is counted on the node that acknowledges it. So the evidence is complete if every node that was ever a
//! member has counted none since its first start. Only the founder carries that over a restart, in a file that a clean
//! shutdown writes and the next start removes. Everything else counts as changed.

use super::node::Node;
use super::waiting::WaitingNode;
use larder_base::disk::{replace_file, sync_directory};
use larder_cluster::disks::redis_files::checksum_of;
use larder_engine::node::Untouched;
use larder_metadata::MetadataState;
use larder_persist::checkpoint::FILE_NAME;
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::fs;
use std::path::{Path, PathBuf};

const MARKER: &str = "items.untouched";

/// What a node had when it began to count changes.
#[derive(Clone, Copy)]
pub(super) struct Baseline {
    kind: Untouched,
    /// The digest of the functions and search indexes, whose changes are not counted.
    definitions: u64,
}

#[derive(Serialize, Deserialize)]
struct Marker {
    checkpoint: Option<u64>,
    definitions: u64,
}

fn definitions(state: &MetadataState) -> u64 {
    SipHasher13::new().hash(&serde_json::to_vec(&(&state.libraries, &state.search_catalog)).unwrap_or_default())
}

impl Baseline {
    /// The baseline of a first start. A checkpoint from elsewhere may be the only copy of its data, so it gives none.
    pub fn of_first_start(node: &WaitingNode, state: &MetadataState) -> Option<Self> {
        let kind = if node.waiting.has_first_load() { Untouched::Loaded } else { Untouched::Empty };
        (!node.has_data).then(|| Self { kind, definitions: definitions(state) })
    }

    /// The baseline that a clean shutdown has left. It is removed from the disk, since a crash would lose the count.
    pub fn take(data_dir: &Path) -> std::io::Result<Option<Self>> {
        let path = data_dir.join(MARKER);
        let Ok(bytes) = fs::read(&path) else { return Ok(None) };
        fs::remove_file(path)?;
        sync_directory(data_dir)?;
        let marker = serde_json::from_slice::<Marker>(&bytes).ok();
        let marker = marker.filter(|marker| marker.checkpoint == checksum_of(&data_dir.join(FILE_NAME)));
        Ok(marker.map(|marker| Self { kind: Untouched::Loaded, definitions: marker.definitions }))
    }
}

/// What the node holds, if it knows of no change.
pub(super) fn evidence(node: &Node) -> Option<Untouched> {
    let (baseline, state) = (node.baseline.filter(|_| node.stats.changes.get() == 0)?, node.cluster.state());
    let members = state.nodes.values().filter(|member| !member.state.is_gone()).count();
    (members == state.last_node.0 as usize && definitions(&state) == baseline.definitions).then_some(baseline.kind)
}

/// Keeps the evidence for the next start. The replicas must have stopped.
pub(super) fn keep(node: &Node) {
    let Some(baseline) = node.baseline.filter(|_| evidence(node) == Some(Untouched::Loaded)) else { return };
    let data_dir = PathBuf::from(node.settings.get(larder_config::setting!("data-dir")));
    let marker = Marker { checkpoint: checksum_of(&data_dir.join(FILE_NAME)), definitions: baseline.definitions };
    // Without the file, the tools ask for their flags.
    let _ = replace_file(&data_dir.join(MARKER), &serde_json::to_vec(&marker).unwrap_or_default());
}
