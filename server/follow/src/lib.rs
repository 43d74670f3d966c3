//! `larder follow`: reads a publication of Postgres by logical replication, and invalidates the tags of changed rows.
//!
//! | Module | Subject |
//! |-|-|
//! | [`postgres`] | connections to Postgres |
//! | [`verification`] | servers' certificates, which the other tools check in the same way |
//! | `pgoutput` | the messages of the replication stream |
//! | `server`, `catalog` | the settings of Postgres, and its description of the published tables |
//! | `plan`, `mapping` | the rules for the tags of each table, and the names that these cover |
//! | `advice` | what keeps a table from being followed, and remedies that keep it writable |
//! | `monitor`, `warnings` | repeating these checks, and logging their findings |
//! | `coverage`, `snapshot` | which names are covered now, and the open transactions that others wait for |
//! | `tags`, `forms` | the tags of a change, of a transaction, and of a batch |
//! | `cache`, `registration` | commands to Larder, with failover, and the feed's entry there |
//! | `slot`, `leftovers` | the replication slot, on the primary and on former ones |
//! | `progress` | the record in Larder that shows whether changes were missed |
//! | `feed` | the loop: invalidations, heartbeats and confirmations |

mod advice;
mod cache;
mod catalog;
mod coverage;
mod error;
mod feed;
mod forms;
mod leftovers;
mod mapping;
mod monitor;
mod pgoutput;
mod plan;
pub mod postgres;
mod progress;
mod reader;
mod registration;
mod server;
mod slot;
mod snapshot;
mod tags;
pub mod verification;
mod warnings;

pub use cache::Nodes;
pub use error::Error;
pub use mapping::Mapping;

use cache::Cache;
use feed::Feed;
use registration::Registration;
use slot::Slot;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use warnings::Warnings;

/// The first and the longest pause before a new attempt.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// What to follow.
pub struct Settings {
    pub source: postgres::Source,
    pub publication: String,
    /// The name of the replication slot, and of the feed in Larder.
    pub slot: String,
    /// The longest time for which Larder may serve a value after the commit that has changed it.
    pub lag_max: Duration,
    pub mappings: Vec<Mapping>,
    /// The tables and prefixes whose keys Larder serves even if the feed does not cover them.
    pub ignored: Vec<String>,
}

/// Follows until the future is dropped, which is safe at any time.
///
/// Returns only an error of the start. Once it follows or stands by, it logs errors and starts again.
pub async fn follow(settings: &Settings, nodes: Nodes) -> Error {
    let mut cache = Cache::new(nodes);
    let mut slot = Slot::new(settings);
    let (mut pause, mut warnings) = (PAUSE_MIN, Warnings::default());
    loop {
        let start = Instant::now();
        let error = match slot.acquire(&mut cache).await {
            Ok(session) => tokio::select! {
                error = Feed::new(&mut slot, &mut cache, session).run() => error,
                never = leftovers::watch(settings) => match never {},
            },
            Err(error) => error,
        };
        if !slot.survives(&error) {
            return error;
        }
        if start.elapsed() > PAUSE_MAX {
            pause = PAUSE_MIN;
        }
        warnings.set([format!("starting again: {error}")]);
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
    let mut queries = postgres::Connection::open(&settings.source, &server::QUERY_SETTINGS).await?;
    let existed = Slot::new(settings).remove(&mut queries).await?;
    Warnings::default().set(leftovers::find(settings).await);
    let removed = async { Registration::identify(&mut queries, settings).await?.remove(&mut Cache::new(nodes)).await };
    let explain = |error: Error| error.after("the slot is gone, but Larder still has the feed; run --drop again");
    removed.await.map(|()| existed).map_err(explain)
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

/// Reads the name of a table, or a prefix of `--tag`, and returns it as tags begin with it.
///
/// # Errors
/// If it is empty or too long.
pub fn parse_table(text: &str) -> Result<String, &'static str> {
    let name = plan::name_of(text.strip_prefix("public.").unwrap_or(text));
    let is_valid = (1..=tags::TAG_BYTES_MAX).contains(&name.len());
    is_valid.then(|| name.to_owned()).ok_or("give a table as its tags name it, such as users or sales.orders")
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
