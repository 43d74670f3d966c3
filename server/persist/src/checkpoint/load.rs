//! The loader: builds the keyspace of one partition from a checkpoint, in the shape that the partition has now.

use super::{CheckpointError, CheckpointFile, CheckpointLoadProgress, Holding, Section};
use larder_base::clock::{Tick, UnixMs};
use larder_base::ids::PartitionId;
use larder_keyspace::compression::Compressor;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::{Extent, HashSeed, Keyspace, KeyspaceShape, SnapshotLoader};
use std::sync::Arc;

/// What is the same for all partitions that a node loads.
#[derive(Clone, Default)]
pub struct Loader {
    /// The number of partitions that the cluster was founded with.
    pub partitions: u16,
    pub seed: HashSeed,
    /// Set if the items must be compressed while they are loaded.
    pub compressor: Option<Arc<Compressor>>,
    pub progress: Arc<CheckpointLoadProgress>,
}

/// Items, and the clock by which their deadlines are judged.
pub type Items = (Keyspace, UnixMs);

impl Loader {
    /// Loads the items of a partition of this shape. `None` if the file has none for it.
    ///
    /// A section with the same keys is loaded whole. Otherwise the mode changed since, or the file is a
    /// backup: the items are then collected from all sections, without transactions and tagged items.
    pub fn load(
        &self,
        file: &CheckpointFile,
        partition: PartitionId,
        shape: KeyspaceShape,
        tick: Tick,
    ) -> Result<Option<Items>, CheckpointError> {
        let fits = |section: &&Section| {
            let is_own = |extent: Extent| extent.is_in_transit() && shape.extent == Extent::Own;
            !file.is_adopted() && section.extent().is_some_and(|extent| extent == shape.extent || is_own(extent))
        };
        if let Some(section) = file.section(partition).filter(fits) {
            return self.load_whole(file, section, shape, tick).map(Some);
        }
        if partition.0 >= self.partitions || shape.extent.is_elsewhere() {
            return Ok(None);
        }
        let (is_part, map) = (shape.extent == Extent::Own, KeyMap::initial(self.partitions, self.seed));
        let initial = (!file.is_adopted()).then_some(self.partitions);
        let may_have = |section: &Section| match section.extent() {
            Some(Extent::All) => true,
            Some(Extent::Nothing) => false,
            _ => !is_part || file.is_adopted(),
        };
        let mut sources: Vec<Holding> = file.read_holdings(initial, may_have).collect::<Result<_, _>>()?;
        if is_part && sources.len() == usize::from(self.partitions) && sources.iter().all(|it| it.map.is_none()) {
            // A backup of a cluster with the same partitions.
            sources.retain(|source| source.partition() == partition);
        }
        let Some(clock) = sources.iter().map(|source| source.section.clock).max() else { return Ok(None) };
        let progress = self.progress.begin(sources.iter().map(|source| source.section.bytes).sum());
        let mut loader = SnapshotLoader::of_items(Keyspace::of_shape(self.seed, shape));
        for (at, source) in sources.iter().enumerate().rev() {
            let is_wanted =
                |key: &[u8]| (!is_part || map.partition_of(key) == partition) && source.is_latest(key, &sources[..at]);
            for frame in file.frames(&source.section)? {
                let frame = frame?;
                file.filter(&frame, is_wanted)?.map(|part| self.add(file, &mut loader, &part, tick)).transpose()?;
                progress.add(frame.len() as u64);
            }
        }
        Ok(Some((loader.finish().map_err(|error| file.damage(&error))?, clock)))
    }

    /// Loads a section with its transactions into a keyspace of this shape.
    pub fn load_whole(
        &self,
        file: &CheckpointFile,
        section: &Section,
        shape: KeyspaceShape,
        tick: Tick,
    ) -> Result<Items, CheckpointError> {
        if let Some(replicas) = file.replayed().filter(|_| section.shape() == Some(shape)) {
            let keyspace = replicas.lend(section.partition);
            return Ok((keyspace.ok_or_else(|| file.damage(&"a partition has begun with its items"))?, section.clock));
        }
        let progress = self.progress.begin(section.bytes);
        let mut loader = SnapshotLoader::into(Keyspace::of_shape(self.seed, shape));
        for frame in file.frames(section)? {
            let frame = frame?;
            self.add(file, &mut loader, &frame, tick)?;
            progress.add(frame.len() as u64);
        }
        Ok((loader.finish().map_err(|error| file.damage(&error))?, section.clock))
    }

    fn add(
        &self,
        file: &CheckpointFile,
        loader: &mut SnapshotLoader,
        part: &[u8],
        tick: Tick,
    ) -> Result<(), CheckpointError> {
        loader.load(part, tick).map_err(|error| file.damage(&error))?;
        self.compressor.iter().for_each(|compressor| loader.compress(compressor, part.len(), tick));
        Ok(())
    }
}
