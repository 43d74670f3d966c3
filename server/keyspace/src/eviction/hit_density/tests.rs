use crate::eviction::look_aside::{LookAside, zipf};
use crate::{Deadline, EvictionPolicy, HashSeed, Keyspace};
use larder_base::random::{SplitMix, mix};

/// The hit ratios under LRU and `allkeys-auto`. `request` gives the key and size of the nth request.
fn lru_and_auto(request: impl Fn(u64) -> (u64, usize)) -> [f64; 2] {
    [EvictionPolicy::AllKeysLru, EvictionPolicy::AllKeysAuto]
        .map(|policy| LookAside::new(policy, 2 << 20).replay((0..150_000).map(&request)))
}

#[test]
fn auto_resists_scans() {
    let [lru, auto] = lru_and_auto(|time| (if time % 10_000 < 5000 { mix(time) % 3000 } else { time }, 500));
    assert!(auto > lru + 0.15, "{auto} and {lru}");
}

#[test]
fn auto_prefers_small_items() {
    let [lru, auto] = lru_and_auto(|time| (zipf(time, 20_000), 50 << (mix(zipf(time, 20_000)) % 10)));
    assert!(auto > lru + 0.15, "{auto} and {lru}");
}

#[test]
fn auto_forgets_keys_that_are_no_longer_popular() {
    let [lru, auto] = lru_and_auto(|time| (time / 25_000 * 100_000 + zipf(time, 20_000), 500));
    assert!(auto > lru - 0.015, "{auto} and {lru}");
}

#[test]
fn lrm_evicts_in_the_order_of_writes() {
    for seed in 0..20 {
        let (mut random, mut keyspace, mut written) =
            (SplitMix::new(seed), Keyspace::new(HashSeed::default()), Vec::new());
        let policy = [EvictionPolicy::AllKeysLrm, EvictionPolicy::VolatileLrm][seed as usize % 2];
        keyspace.set_policy(policy);
        for tick in 1..1000 {
            let (key, has_ttl) = ([random.below(100) as u8], random.below(2) == 0);
            keyspace.get(&[random.below(100) as u8], 0, Some(tick));
            keyspace.set_string(&key, b"v", if has_ttl { Deadline::At(9) } else { Deadline::Clear }, Some(tick));
            written.retain(|other| *other != key[0]);
            written.extend((has_ttl || !policy.is_volatile()).then_some(key[0]));
        }
        let mut victims = Vec::new();
        keyspace.victims(&mut |victim| {
            victims.push(victim.key[0]);
            true
        });
        assert_eq!(victims, written, "seed {seed}");
    }
}
