//! Gives [held] TTLs their true times once their follower has finished, or has lost its lease.

use super::Maintenance;
use crate::partition::Role;
use larder_base::feature_level::FeatureLevel;
use larder_engine::client::following::Following;
use larder_engine::internal::expire::RELEASE_TTLS;
use larder_keyspace::held;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

/// Items visited under one hold of a partition's lock.
const SLICE_ITEMS: usize = 512;

pub(super) struct Release {
    following: Arc<Following>,
    /// By the index of the partition.
    cursors: Mutex<HashMap<usize, held::Cursor>>,
}

impl Maintenance {
    /// From now on, held TTLs are released whenever `following` allows it.
    pub fn set_following(&self, following: &Arc<Following>) {
        let _ = self.release.set(Release { following: Arc::clone(following), cursors: Mutex::default() });
    }
}

/// Releases a slice of each partition that this node leads. Returns true if held TTLs remain.
pub(super) fn release_ttls(maintenance: &Maintenance) -> bool {
    let (env, mut more) = (maintenance.env, false);
    let Some(release) = maintenance.release.get().filter(|it| it.following.may_hold_ttls()) else { return false };
    for (index, partition) in maintenance.partitions.iter().enumerate() {
        if maintenance.is_busy(index) || partition.is_absent() {
            continue;
        }
        let Some(mut state) = partition.enter() else { continue };
        if !matches!(state.role, Role::Solo | Role::Leader)
            || state.level < FeatureLevel::FOLLOWER_LEASE
            || state.keyspace.held_expiries() == 0
            || !release.following.permits_release((env.boot_ns)())
        {
            continue;
        }
        more = true;
        let now = env.unix_ms().max(state.clock);
        let mut keys = release.cursors.lock().entry(index).or_default().next(&mut state.keyspace, SLICE_ITEMS, now);
        keys.retain(|(_, key)| !state.keyspace.transactions().is_locked(key, None));
        if !keys.is_empty() {
            maintenance.remove(index, state, &RELEASE_TTLS, held::release, keys, now);
        }
    }
    more
}
