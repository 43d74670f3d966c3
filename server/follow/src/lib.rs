//! `larder follow`: reads a publication of Postgres by logical replication, and invalidates the tags of changed rows.
//!
//! | Module | Subject |
//! |-|-|
//! | [`postgres`] | connections to Postgres |
//! | `pgoutput` | the messages of the replication stream |
//! | `catalog` | the published tables, and whether they can be followed |
//! | `tags` | the tags of a change, of a transaction, and of a batch |
//! | `cache` | commands to Larder, with failover |
//! | `slot` | creating, acquiring and dropping the replication slot |
//! | `progress` | the record in Larder that shows whether changes were missed |
//! | `feed` | the loop: invalidations, heartbeats and confirmations |

mod cache;
mod catalog;
mod error;
mod feed;
mod pgoutput;
pub mod postgres;
mod progress;
mod reader;
mod slot;
mod tags;

pub use cache::Nodes;
pub use catalog::Mapping;
pub use error::Error;

use cache::Cache;
use feed::Feed;
use slot::Slot;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The first and the longest pause before a new attempt.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How often a problem that persists is logged.
const REMINDER_PERIOD: Duration = Duration::from_secs(60);

/// What to follow.
pub struct Settings {
    pub source: postgres::Source,
    pub publication: String,
    /// The name of the replication slot, and of the feed in Larder.
    pub slot: String,
    /// The lag from which tagged keys are misses.
    pub lag_max: Duration,
    pub mappings: Vec<Mapping>,
}

/// Follows until the future is dropped, which is safe at any time.
///
/// Returns only an error of the start. Once it follows or stands by, it logs errors and starts again.
pub async fn follow(settings: &Settings, nodes: Nodes) -> Error {
    let mut cache = Cache::new(nodes);
    let mut slot = Slot::new(settings);
    let (mut pause, mut logged) = (PAUSE_MIN, (String::new(), Instant::now()));
    loop {
        let start = Instant::now();
        let error = match slot.acquire(&mut cache).await {
            Ok(session) => Feed::new(&mut slot, &mut cache, session).run().await,
            Err(error) => error,
        };
        if !slot.survives(&error) {
            return error;
        }
        let text = error.to_string();
        if start.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        if text != logged.0 || logged.1.elapsed() > REMINDER_PERIOD {
            tracing::warn!("starting again: {text}");
            logged = (text, Instant::now());
        }
        sleep(pause).await;
        pause = PAUSE_MAX.min(pause * 2);
    }
}

/// Drops the slot, invalidates all tagged keys, and removes the feed. Returns whether there was a slot.
///
/// # Errors
/// If the slot is in use, or a server refuses or is unreachable. It may be called again.
pub async fn drop_slot(settings: &Settings, nodes: Nodes) -> Result<bool, Error> {
    // Postgres comes first: its disk must be freed even if Larder is gone.
    let existed = Slot::new(settings).remove().await?;
    let mut cache = Cache::new(nodes);
    let removed = async {
        cache.invalidate_tagged().await?;
        cache.call(("CACHE.FEED", &settings.slot, "OFF")).await?;
        cache.call(("DEL", progress::key(&settings.slot))).await
    };
    let explain = |error: Error| error.after("the slot is gone, but Larder still has the feed; run --drop again");
    removed.await.map(|_| existed).map_err(explain)
}

/// Checks a slot's name by the rules of Postgres.
///
/// # Errors
/// If it breaks them.
pub fn parse_slot(name: &str) -> Result<String, &'static str> {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    let is_valid = (1..=63).contains(&name.len()) && name.bytes().all(is_allowed);
    is_valid.then(|| name.to_owned()).ok_or("give 1 to 63 lower-case letters, digits and underscores")
}

/// Reads a lag such as `500ms` or `5s`.
///
/// # Errors
/// If it has no unit, or is out of range.
pub fn parse_lag(text: &str) -> Result<Duration, &'static str> {
    let lag = match text.strip_suffix("ms") {
        Some(number) => number.parse().ok().map(Duration::from_millis),
        None => text.strip_suffix('s').and_then(|number| number.parse().ok()).map(Duration::from_secs),
    };
    let range = Duration::from_millis(100)..=Duration::from_secs(3600);
    lag.filter(|lag| range.contains(lag)).ok_or("give a time from 100ms to 3600s, such as 500ms or 5s")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lags_need_a_unit_and_slots_a_plain_name() {
        assert_eq!(["500ms", "5s"].map(|text| parse_lag(text).unwrap().as_millis()), [500, 5000]);
        assert!(["5", "s", "99ms", "3601s", "-1s", "1m"].iter().all(|text| parse_lag(text).is_err()));
        assert!(parse_slot("shop_2").is_ok());
        assert!(["", "Shop", "a b", "a'", &"a".repeat(64)].iter().all(|name| parse_slot(name).is_err()));
    }
}
