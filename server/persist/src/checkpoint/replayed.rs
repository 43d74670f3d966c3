//! Replicas rebuilt in memory by WAL replay. A partition starts with such a replica directly, so a killed node restarts
//! sooner, and even on a full disk.

use bytes::BytesMut;
use larder_base::ids::PartitionId;
use larder_keyspace::Keyspace;
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeMap;
use std::{fmt, io};

/// Bytes of a replica that are encoded at once.
const PART_BYTES: usize = 64 * 1024;

/// The replayed replicas that no partition has started with yet.
pub struct ReplayedReplicas {
    /// `None` stands for one that is lent: a partition is about to begin with it.
    replicas: Mutex<BTreeMap<PartitionId, Option<Box<Keyspace>>>>,
    returned: Condvar,
}

impl ReplayedReplicas {
    pub fn new(replicas: impl Iterator<Item = (PartitionId, Keyspace)>) -> Self {
        let replicas = replicas.map(|(id, keyspace)| (id, Some(Box::new(keyspace)))).collect();
        Self { replicas: Mutex::new(replicas), returned: Condvar::new() }
    }

    /// Lends a replica. Waits if it is already lent: the borrower may start from another source after all.
    pub fn lend(&self, id: PartitionId) -> Option<Keyspace> {
        let mut replicas = self.replicas.lock();
        while let Some(place) = replicas.get_mut(&id) {
            match place.take() {
                Some(keyspace) => return Some(*keyspace),
                None => self.returned.wait(&mut replicas),
            }
        }
        None
    }

    /// Takes a replica back that was not needed.
    pub fn give_back(&self, id: PartitionId, keyspace: Keyspace) {
        if let Some(place @ None) = self.replicas.lock().get_mut(&id) {
            *place = Some(Box::new(keyspace));
        }
        self.returned.notify_all();
    }

    /// The partition has begun with the replica that was lent to it. Returns whether no other replica is left.
    pub fn end(&self, id: PartitionId) -> bool {
        let mut replicas = self.replicas.lock();
        // Partitions that have begun with parts of replicas leave these to the others.
        if replicas.get(&id).is_some_and(Option::is_none) {
            replicas.remove(&id);
        }
        self.returned.notify_all();
        replicas.is_empty()
    }

    /// Whether a partition is about to begin with its replica.
    pub fn is_lent(&self, id: PartitionId) -> bool {
        matches!(self.replicas.lock().get(&id), Some(None))
    }

    /// The content of a replica, encoded as in a file.
    ///
    /// # Errors
    /// If a partition has begun with the replica, or is about to.
    pub fn parts(&self, id: PartitionId) -> io::Result<Vec<Vec<u8>>> {
        let mut replicas = self.replicas.lock();
        let Some(Some(keyspace)) = replicas.get_mut(&id) else {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a partition begins with these items"));
        };
        keyspace.open_snapshot();
        let (mut parts, mut more) = (Vec::new(), true);
        while more {
            let mut part = BytesMut::with_capacity(PART_BYTES + 4096);
            more = keyspace.read_snapshot_part(PART_BYTES, &mut part);
            parts.push(part.into());
        }
        drop(keyspace.close_snapshot());
        Ok(parts)
    }
}

impl fmt::Debug for ReplayedReplicas {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Repeated").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CheckpointFile, Loader, Position, Section, StartupCheckpoint};
    use super::*;
    use larder_keyspace::{Deadline, HashSeed, KeyspaceShape};
    use std::path::Path;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    const SEED: HashSeed = HashSeed([4; 16]);

    fn replicas(count: u16) -> Vec<(Section, Keyspace)> {
        let replica = |id| {
            let mut keyspace = Keyspace::of_shape(SEED, KeyspaceShape::FIRST);
            let map = larder_keyspace::key_map::KeyMap::initial(count, SEED);
            let key = (0..=u8::MAX).find(|key| map.partition_of(&[*key]).0 == id).unwrap();
            keyspace.set_string(&[key], b"value", Deadline::Clear, None);
            (Section::new(PartitionId(id), Position::default(), 7, KeyspaceShape::FIRST), keyspace)
        };
        (0..count).map(replica).collect()
    }

    fn replayed(file: CheckpointFile, data_dir: &Path, open: super::super::startup::Open) -> StartupCheckpoint {
        let loader = Loader { partitions: 2, seed: SEED, ..Loader::default() };
        StartupCheckpoint::of_replayed(file, data_dir, open).with_loader(loader)
    }

    fn len(checkpoint: &StartupCheckpoint, id: u16, shape: KeyspaceShape) -> usize {
        checkpoint.load(PartitionId(id), shape, 9).unwrap().map_or(0, |(keyspace, _)| keyspace.total_len())
    }

    /// After that, the WAL is replayed on demand, as for any member.
    #[test]
    fn each_partition_begins_with_its_replica_once() {
        let dir = tempfile::tempdir().unwrap();
        let (file, opened) =
            (CheckpointFile::of_replicas(dir.path(), [1; 20], replicas(2)), Arc::new(AtomicUsize::new(0)));
        let again = Arc::clone(&opened);
        let open = move || {
            again.fetch_add(1, Ordering::Relaxed);
            Ok(None)
        };
        let checkpoint = Arc::new(replayed(file, dir.path(), Box::new(open)));
        let (first, second) = (PartitionId(0), PartitionId(1));
        let (keyspace, clock) = checkpoint.load(first, KeyspaceShape::FIRST, 9).unwrap().unwrap();
        assert_eq!(
            (keyspace.total_len(), clock, checkpoint.is_lent(first), checkpoint.is_lent(second)),
            (1, 7, true, false)
        );
        // A checkpoint must not omit it, and another borrower waits.
        let (file, section) = checkpoint.section(first).unwrap().unwrap();
        assert!(file.frames(&section).is_err());
        let other = thread::spawn({
            let checkpoint = Arc::clone(&checkpoint);
            move || len(&checkpoint, 0, KeyspaceShape::FIRST)
        });
        checkpoint.give_back(first, keyspace);
        assert_eq!(other.join().unwrap(), 1);
        checkpoint.end(first);
        assert_eq!((len(&checkpoint, 1, KeyspaceShape::FIRST), opened.load(Ordering::Relaxed)), (1, 0));
        checkpoint.end(second);
        assert!(checkpoint.section(second).unwrap().is_none() && opened.load(Ordering::Relaxed) == 1);
    }

    /// Keys may be merged while partitions begin.
    #[test]
    fn replicas_are_read_like_a_file_where_keys_have_moved() {
        let dir = tempfile::tempdir().unwrap();
        let file = || CheckpointFile::of_replicas(dir.path(), [1; 20], replicas(2));
        let merged = KeyspaceShape::of(larder_base::map_epoch::PartitionMapEpoch(1), true, 2);
        let checkpoint = replayed(file(), dir.path(), Box::new(|| unreachable!("they are here")));
        assert_eq!((len(&checkpoint, 0, merged), len(&checkpoint, 0, merged)), (2, 2));
        // Partitions that begin with parts of a replica leave it to the others.
        checkpoint.end(PartitionId(0));
        assert_eq!(len(&checkpoint, 0, merged), 2);
    }

    /// Replaying the files yields the same items again.
    #[test]
    fn the_wal_is_replayed_again_if_another_partition_took_a_replica() {
        for (is_over, id, shape, expected) in [
            (false, 0, KeyspaceShape::of(larder_base::map_epoch::PartitionMapEpoch(1), true, 2), 2),
            (true, 0, KeyspaceShape::of(larder_base::map_epoch::PartitionMapEpoch(1), true, 2), 2),
            (true, 1, KeyspaceShape::FIRST, 1),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let file = CheckpointFile::of_replicas(dir.path(), [1; 20], replicas(2));
            let again = || Ok(Some(CheckpointFile::of_replicas(Path::new("again"), [1; 20], replicas(2))));
            let checkpoint = replayed(file, dir.path(), Box::new(again));
            assert_eq!(len(&checkpoint, 1, KeyspaceShape::FIRST), 1);
            if is_over {
                checkpoint.end(PartitionId(1));
            }
            assert_eq!(len(&checkpoint, id, shape), expected);
        }
    }
}
