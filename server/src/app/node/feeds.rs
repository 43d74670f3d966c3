//! The change feeds that this node's replicas know of.

use super::Node;
use larder_base::clock;
use larder_base::ids::DatabaseNo;
use std::collections::BTreeMap;

/// A feed's lag in the replica that has heard least of it, and the lag from which tagged keys are misses.
#[derive(Clone, Copy)]
pub(in crate::app) struct FeedLag {
    pub ms: u64,
    pub max_ms: u64,
}

impl Node {
    /// By database and name.
    pub(in crate::app) fn feed_lags(&self) -> BTreeMap<(DatabaseNo, String), FeedLag> {
        let (routes, now, mut lags) = (self.cluster.routes(), clock::ms_of(clock::tick()), BTreeMap::new());
        let in_use = routes.partitions().iter().take(routes.sharded_map().partition_count().into());
        for state in in_use.filter(|partition| !partition.is_absent()).filter_map(|partition| partition.enter()) {
            for (database, name, feed) in state.keyspace.feeds() {
                let name = (database, String::from_utf8_lossy(name).into_owned());
                let lag = lags.entry(name).or_insert(FeedLag { ms: 0, max_ms: feed.lag_max_ms });
                lag.ms = lag.ms.max(now.saturating_sub(feed.position));
            }
        }
        lags
    }

    pub(super) fn feed_trouble(&self) -> Option<String> {
        let ((DatabaseNo(database), name), _) = self.feed_lags().into_iter().find(|(_, lag)| lag.ms >= lag.max_ms)?;
        Some(format!(
            "the tagged keys of database {database} are misses, since the feed {name} lags or is down: check `larder \
             follow`, or remove the feed with its --drop"
        ))
    }
}
