//! Finds the saved keys that a partition has lost with its part in a migration (decision 0050).
//!
//! The partition continues from a state before these keys arrived, while the key map says that they have. They are in
//! the checkpoints of the partitions that they came from, on any node.

use super::{Disks, Request};
use larder_base::byte_reader::ByteReader;
use larder_base::ids::{NodeNo, PartitionId};
use larder_keyspace::key_map::{KeyMap, Ownership};
use larder_keyspace::{Keyspace, SnapshotLoader, filter_items};
use larder_metadata::MetadataState;
use larder_persist::checkpoint::Holding;
use std::time::Duration;

/// How long a repair waits for nodes, and for the checkpoints of those that answer.
const NODES_WAIT: Duration = Duration::from_secs(30);
const FILES_WAIT: Duration = Duration::from_secs(60);

/// A node has not answered, or cannot read its checkpoint.
#[derive(Debug)]
pub struct Unavailable;

/// Whether keys may have gone from one of the partitions `from` under `earlier` to the owner of `later`.
fn may_have_moved(earlier: &KeyMap, from: impl Fn(PartitionId) -> bool, later: &Ownership) -> bool {
    let pairs = earlier.layouts().flat_map(|layout| later.map.layouts().flat_map(|next| layout.transfers_to(next)));
    pairs.into_iter().any(|(source, target)| from(source) && target == later.partition)
        || earlier.pins.values().any(|source| from(*source))
        || later.map.pins.values().any(|target| *target == later.partition)
}

impl Disks {
    /// Passes the keys that the partition owns under `later`, but not under its `own` map, to `restore`, a few at a
    /// time. Tagged items are left out. Once it has `waited` long, it does without unavailable nodes and files.
    ///
    /// # Errors
    /// If it has to be repeated, also because `restore` has returned false.
    pub async fn read_moved_keys<F: Future<Output = bool>>(
        &self,
        state: &MetadataState,
        own: &KeyMap,
        later: &Ownership,
        waited: Duration,
        restore: impl Fn(Keyspace) -> F,
    ) -> Result<(), Unavailable> {
        if !may_have_moved(own, |_| true, later) {
            return Ok(());
        }
        let members = || state.nodes.values().filter(|node| !node.state.is_gone()).map(|node| node.no);
        let reports = self.survey(members()).await;
        let has_checkpoints = reports.values().any(|report| report.saves || !report.holdings.is_empty());
        if waited < NODES_WAIT && has_checkpoints && reports.len() < members().count() {
            return Err(Unavailable);
        }
        let is_source = |it: &Holding| {
            let id = it.partition();
            let may_have = |map| id == later.partition || may_have_moved(map, |source| source == id, later);
            state.partition(id).is_some_and(|record| Some(it.section.position.generation) >= record.emptied)
                && (it.is_single_partition() || !it.is_emptied() && it.map.as_ref().is_some_and(may_have))
        };
        let mut sources = Vec::new();
        for (no, report) in &reports {
            sources.extend(report.holdings.iter().filter(|it| is_source(it)).map(|it| (*no, report.checksum, it)));
        }
        sources.sort_by_key(|(no, _, it)| std::cmp::Reverse((it.rank(), *no == self.me)));
        let (mut read, mut unread) = (Vec::<Holding>::new(), Vec::<&Holding>::new());
        for (no, checksum, holding) in sources {
            if read.iter().any(|it| it.has_keys_of(holding)) {
                continue;
            }
            // A section that cannot be read may have deleted a key. Another copy of it will do.
            let hiding = unread.iter().filter(|it| !holding.has_keys_of(it)).copied();
            let hiding: Vec<Holding> = read.iter().chain(hiding).cloned().collect();
            let is_wanted = |key: &[u8]| {
                later.owns(key) && own.partition_of(key) != later.partition && holding.is_latest(key, &hiding)
            };
            match self.read_section(no, checksum, holding, is_wanted, &restore).await {
                Some(true) => read.push(holding.clone()),
                None if waited >= FILES_WAIT => {
                    tracing::warn!(peer = no.0, "a checkpoint cannot be read: it may have lost keys");
                    unread.push(holding);
                }
                _ => return Err(Unavailable),
            }
        }
        Ok(())
    }

    /// Returns whether `restore` has taken all items. `None` if the section cannot be read.
    async fn read_section<F: Future<Output = bool>>(
        &self,
        no: NodeNo,
        checksum: u64,
        holding: &Holding,
        is_wanted: impl Fn(&[u8]) -> bool,
        restore: &impl Fn(Keyspace) -> F,
    ) -> Option<bool> {
        let (mut section, mut loader) =
            (holding.section.clone(), SnapshotLoader::of_items(Keyspace::new(Default::default())));
        while section.bytes > 0 {
            let answer = self.ask(no, &Request::Read { checksum, section: section.clone() }).await;
            let answer = answer.filter(|answer| !answer.is_empty())?;
            let mut frames = ByteReader::new(&answer);
            while !frames.is_empty() {
                let frame = frames.bytes()?;
                section.skip_frame(frame.len());
                if let Some(part) = filter_items(frame, &is_wanted).ok()? {
                    loader.load(&part, (self.env.tick)()).ok()?;
                }
                // This core has clients, too.
                tokio::task::yield_now().await;
            }
            let items = loader.take_complete();
            if items.total_len() > 0 && !restore(items).await {
                return Some(false);
            }
        }
        Some(true)
    }
}
