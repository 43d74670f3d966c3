//! Stores the keys that workloads read. It needs only SET, and follows a target's shards, so it also works through a
//! proxy and on a Redis Cluster.

use crate::generator::{self, Mix, Plan, Requests, key_name};
use crate::leaders::Shards;
use crate::target::Target;
use cluster_harness::process::{Client, Value};
use std::io;
use std::time::Duration;

/// The number of keys that share a hash tag.
const KEYS_PER_TAG: u32 = 10;
/// A pipeline has so many keys, or fewer if their values exceed [`PIPELINE_BYTES`].
const PIPELINE: usize = 1000;
const PIPELINE_BYTES: usize = 1 << 20;

/// The keys with this hash tag. A tag is the name of an ordinary key, so they are in that key's shard.
pub fn tagged(tag: &str) -> Vec<String> {
    (0..KEYS_PER_TAG).map(|number| format!("{{{tag}}}{number}")).collect()
}

/// How many hash tags make `keys` keys.
pub fn tags(keys: u32) -> u32 {
    keys.div_ceil(KEYS_PER_TAG)
}

/// The shards with only their keys below `end`, without those that have none.
pub fn below(shards: &Shards, end: u32) -> Shards {
    let mut shards = shards.clone();
    shards.iter_mut().filter_map(|(_, keys)| keys.as_mut()).for_each(|keys| keys.retain(|key| *key < end));
    shards.retain(|(_, keys)| keys.as_ref().is_none_or(|keys| !keys.is_empty()));
    shards
}

/// Stores `keys` ordinary keys.
pub fn store(target: &Target, keys: u32, value_bytes: usize) -> io::Result<()> {
    if target.is_memcached() {
        let (shards, requests) =
            (target.shards.clone(), Requests::new(Mix::Fill, keys, value_bytes).for_memcached(true));
        let plan = Plan { shards, connections: 1, pipeline: 16, operations: keys.into(), requests, security: None };
        return generator::run(&plan).map(drop);
    }
    store_as(target, keys, value_bytes, |key| vec![key_name(key)])
}

/// Stores `keys` keys with hash tags.
pub fn store_tagged(target: &Target, keys: u32, value_bytes: usize) -> io::Result<()> {
    store_as(target, tags(keys), value_bytes, |tag| tagged(&key_name(tag)))
}

fn store_as(target: &Target, count: u32, value_bytes: usize, names: fn(u32) -> Vec<String>) -> io::Result<()> {
    let value = vec![b'v'; value_bytes];
    for (address, numbers) in below(&target.shards, count) {
        let mut client = Client::connect_by(address, Duration::from_secs(30), target.security.as_ref())?;
        let keys: Vec<_> = numbers.unwrap_or_else(|| (0..count).collect()).into_iter().flat_map(names).collect();
        for pipeline in keys.chunks((PIPELINE_BYTES / value_bytes.max(1)).clamp(1, PIPELINE)) {
            pipeline.iter().for_each(|key| client.queue(&[b"SET", key.as_bytes(), &value]));
            client.flush()?;
            for _ in pipeline {
                if let Value::Error(error) = client.read()? {
                    return Err(io::Error::other(format!("{}: {error}", target.name)));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_protocol::slot_of;

    #[test]
    fn tagged_keys_are_in_the_slot_of_their_tag() {
        let tag = key_name(7);
        assert!(tagged(&tag).iter().all(|key| slot_of(key.as_bytes()) == slot_of(tag.as_bytes())));
    }

    #[test]
    fn a_shard_without_keys_is_left_out() {
        let address = ([127, 0, 0, 1], 1).into();
        let shards = vec![(address, Some(vec![1, 5])), (address, Some(vec![6])), (address, None)];
        assert_eq!(below(&shards, 5), [(address, Some(vec![1])), (address, None)]);
    }
}
