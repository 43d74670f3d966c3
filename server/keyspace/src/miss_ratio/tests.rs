use super::*;
use crate::EvictionPolicy::{AllKeysAuto, AllKeysLru};
use crate::eviction::look_aside::{LookAside, zipf};
use crate::{Access, AccessKind, Deadline};
use larder_base::ids::DatabaseNo;
use larder_base::random::mix;

const LIMIT: usize = 6 << 20;

/// A cache with as many shadow entries as a node of 64 MiB has.
fn observed() -> (LookAside, Arc<Mutex<ShadowCaches>>) {
    let (mut cache, caches) = (LookAside::new(AllKeysLru, LIMIT), Arc::new(Mutex::new(ShadowCaches::new(64 << 20))));
    assert!(caches.lock().memory_bytes() <= (64 << 20) / 1000);
    caches.lock().set_capacity(LIMIT as f64, 0.0);
    cache.keyspace.feed_shadow_caches(Some(&caches));
    (cache, caches)
}

#[test]
fn predictions_are_within_two_points_of_replays() {
    let requests = || (0..400_000).map(|time| zipf(time, 200_000)).map(|key| (key, 100 << (mix(key) % 5)));
    let (mut cache, caches) = observed();
    let hit_ratio = cache.replay(requests());
    cache.keyspace.feed_shadow_caches(None);
    let curve = caches.lock().curve(AllKeysLru).unwrap();
    assert!((curve.hit_ratio - hit_ratio).abs() < 1e-9);
    for (policy, predicted) in [(AllKeysLru, curve.lru), (AllKeysAuto, curve.auto)] {
        for (scale, predicted) in SCALES.into_iter().zip(predicted).step_by(2) {
            let replayed = LookAside::new(policy, (LIMIT as f64 * scale) as usize).replay(requests());
            assert!((predicted - replayed).abs() < 0.02, "{policy:?} at {scale}: {predicted} instead of {replayed}");
        }
    }
}

#[test]
fn a_miss_at_a_follower_counts_although_the_write_overtakes_its_report() {
    let (mut cache, caches) = observed();
    // A loop over keys that need 1.7 times the memory.
    for key in (0..100_000u64).map(|time| (time % 10_000).to_le_bytes()) {
        cache.keyspace.set_string(&key, &[0; 1000], Deadline::Clear, None);
        let hash = cache.keyspace.hash(&key);
        cache.keyspace.apply_accesses([Access {
            hash,
            tick: 0,
            database: DatabaseNo::FIRST,
            region: 0,
            kind: AccessKind::Miss,
        }]);
    }
    cache.keyspace.feed_shadow_caches(None);
    let curve = caches.lock().curve(AllKeysLru).unwrap();
    assert!(curve.hit_ratio == 0.0 && curve.lru[1] == 0.0 && (curve.lru[4] - 0.9).abs() < 0.01, "{curve:?}");
}
