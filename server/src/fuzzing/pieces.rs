//! Snapshot parts: any input is either refused, or loads into a consistent keyspace that survives another snapshot
//! unchanged.

use bytes::BytesMut;
use larder_keyspace::{HashSeed, Keyspace, SnapshotLoader};

const SEED: HashSeed = HashSeed([3; 16]);

pub(super) fn run(snapshot_part: &[u8]) {
    let memory_bytes = Keyspace::new(SEED).memory_bytes();
    let mut arriving = SnapshotLoader::new(SEED);
    let Ok(mut keyspace) = arriving.load(snapshot_part, 1000).and_then(|()| arriving.finish()) else { return };
    keyspace.check_invariants();
    assert!(
        keyspace.memory_bytes() <= memory_bytes + (4 << 20) + 512 * snapshot_part.len(),
        "{}",
        keyspace.memory_bytes()
    );
    let mut copy = snapshot_round_trip(&mut keyspace);
    assert_eq!((keyspace.len(), keyspace.digest()), (copy.len(), copy.digest()));
    copy.check_invariants();
}

/// Takes a snapshot of a keyspace and loads it into a new one.
pub(super) fn snapshot_round_trip(keyspace: &mut Keyspace) -> Keyspace {
    let mut copy = SnapshotLoader::new(keyspace.seed());
    keyspace.open_snapshot();
    loop {
        let mut snapshot_part = BytesMut::new();
        let more = keyspace.read_snapshot_part(4096, &mut snapshot_part);
        copy.load(&snapshot_part, 1000).expect("what is written is read");
        if !more {
            break;
        }
    }
    drop(keyspace.close_snapshot());
    copy.finish().expect("all parts were written")
}
