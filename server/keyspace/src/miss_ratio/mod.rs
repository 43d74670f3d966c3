//! Estimates the hit ratio that the traffic would have with other amounts of memory, under LRU and `allkeys-auto`.
//!
//! A keyspace that leads passes the events of a sample of keys, chosen by hash, to the node's shadow caches. These are
//! as much smaller than the real cache as the sample is. Reads at followers arrive through the access log,
//! those of other keys also as mere counts.

pub(crate) mod shadow;
#[cfg(test)]
mod tests;

pub use shadow::{Curve, SCALES, ShadowCaches};

use crate::storage::arena::Ref;
use crate::store::Region;
use larder_base::clock::UnixMs;
use parking_lot::Mutex;
use shadow::Value;
use std::sync::Arc;

/// Counts reads.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Lookups {
    pub reads: u64,
    pub hits: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    Read(UnixMs),
    /// A follower's miss that is reported after the key was stored.
    LateMiss,
    Write,
    Delete,
}

/// A keyspace's connection to the shadow caches.
#[derive(Default)]
pub(crate) struct Tap {
    /// Keys are sampled if the lower half of their hash is below this.
    pub(crate) threshold: u32,
    pub(crate) caches: Option<Arc<Mutex<ShadowCaches>>>,
}

impl Tap {
    #[inline]
    pub fn samples(&self, hash: u64) -> bool {
        (hash as u32) < self.threshold
    }

    pub fn send(&self, event: Event, hash: u64, region: &Region, at: Option<Ref>) {
        let Some(mut caches) = self.caches.as_ref().map(|caches| caches.lock()) else { return };
        let (heap, key) = (&region.items.heap, (hash as u32, region.database));
        if at.is_some_and(|at| heap.is_protected(at)) {
            // It is a hit at every size.
            return caches.delete(key);
        }
        let value = at.map(|at| Value { bytes: region.bytes_at(at), deadline: heap.deadline(at) });
        match (event, value) {
            (Event::Read(now), value) => {
                caches.read(key, value.filter(|value| value.deadline.is_none_or(|at| at > now)), now)
            }
            (Event::LateMiss, _) => caches.late_miss(key),
            (Event::Write, Some(value)) => caches.write(key, value),
            (Event::Write | Event::Delete, _) => caches.delete(key),
        }
    }

    /// Must be called when a database is flushed.
    pub fn clear(&self, database: Option<larder_base::ids::DatabaseNo>) {
        self.caches.iter().for_each(|caches| caches.lock().flush(database));
    }
}
