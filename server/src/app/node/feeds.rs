//! The change feeds that this node's replicas know of.

use super::Node;
use larder_base::clock;
use larder_base::ids::DatabaseNo;
use larder_engine::node::FeedCoverage;
use larder_keyspace::cache::Feed;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most tables that a warning names.
const NAMED_MAX: usize = 5;

/// The feeds of one name: the one that is closest to its limit, and the uncovered tables of all.
#[derive(Clone, Copy)]
pub(in crate::app) struct FeedHealth {
    pub lag_ms: u64,
    pub lag_max_ms: u64,
    pub uncovered: usize,
}

fn lag_ms(feed: &Feed) -> u64 {
    clock::ms_of(clock::tick()).saturating_sub(feed.progress.position)
}

fn trouble(DatabaseNo(database): DatabaseNo, feed: &Feed) -> Option<String> {
    let (name, source) = (String::from_utf8_lossy(&feed.name), String::from_utf8_lossy(&feed.source));
    let before_source = |word: &str| if source.is_empty() { String::new() } else { format!(" {word} {source}") };
    let (of, option) = (before_source("of"), before_source("SOURCE"));
    if lag_ms(feed) >= feed.progress.lag_max_ms {
        return Some(format!(
            "the feed {name}{of} lags or is down, so the keys of database {database} that depend on it are served for \
             at most {} ms: check `larder follow`, or remove the feed with its --drop. If its source is gone, send \
             `CACHE.INVALIDATE TAGGED` and `CACHE.FEED {name} OFF{option}`",
            feed.progress.lag_max_ms
        ));
    }
    let mut tables: Vec<_> =
        feed.uncovered().map(|it| String::from_utf8_lossy(it).escape_debug().to_string()).collect();
    tables.sort_unstable();
    let more = if tables.len() > NAMED_MAX { format!(" and {} more", tables.len() - NAMED_MAX) } else { String::new() };
    tables.truncate(NAMED_MAX);
    (!tables.is_empty()).then(|| {
        format!(
            "the keys of database {database} with tags of {}{more} are misses, since the feed {name}{of} does not \
             cover these tables: the log of `larder follow` has the remedy, and its --ignore TABLE stops following one",
            tables.join(", ")
        )
    })
}

impl Node {
    /// Each feed, from the replica that has heard least of it.
    fn feeds(&self) -> Vec<(DatabaseNo, Arc<Feed>)> {
        let (routes, mut all) = (self.cluster.routes(), Vec::new());
        let in_use = routes.partitions().iter().take(routes.sharded_map().partition_count().into());
        for state in in_use.filter(|partition| !partition.is_absent()).filter_map(|partition| partition.enter()) {
            all.extend(state.keyspace.feeds().map(|(database, feed)| (database, Arc::clone(feed))));
        }
        all.sort_by_cached_key(|(database, it)| (*database, it.name.clone(), it.source.clone(), it.progress.position));
        all.dedup_by(|(database, feed), (first, it)| {
            database == first && (&feed.name, &feed.source) == (&it.name, &it.source)
        });
        all
    }

    /// By database and name.
    pub(in crate::app) fn feed_health(&self) -> BTreeMap<(DatabaseNo, String), FeedHealth> {
        let mut all = BTreeMap::new();
        for (database, feed) in self.feeds() {
            let own = FeedHealth { lag_ms: lag_ms(&feed), lag_max_ms: feed.progress.lag_max_ms, uncovered: 0 };
            let worst = all.entry((database, String::from_utf8_lossy(&feed.name).into_owned())).or_insert(own);
            if own.lag_ms + worst.lag_max_ms > worst.lag_ms + own.lag_max_ms {
                *worst = FeedHealth { uncovered: worst.uncovered, ..own };
            }
            worst.uncovered += feed.uncovered().count();
        }
        all
    }

    pub(super) fn coverage_of_feeds(&self) -> FeedCoverage {
        let feeds = self.feeds();
        FeedCoverage {
            lags: feeds.iter().any(|(_, feed)| lag_ms(feed) >= feed.progress.lag_max_ms || feed.has_pending_table()),
            uncovered: feeds.iter().map(|(_, feed)| feed.uncovered().count()).sum(),
        }
    }

    pub(super) fn feed_trouble(&self) -> Option<String> {
        self.feeds().iter().find_map(|(database, feed)| trouble(*database, feed))
    }
}
