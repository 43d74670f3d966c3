//! Counts the keys that a target evicts.

use crate::endpoint::Endpoint;
use crate::endpoint::info;
use crate::endpoint::link::{command, text_of};
use crate::import::Server;
use crate::mirror::model::Result;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const MEMBERS_PERIOD: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Evictions {
    /// The latest counter of each process, by its run id.
    counters: BTreeMap<String, u64>,
    total: u64,
    /// Each node of a Larder counts by itself. The others are asked in the background, since they may be down.
    queries: JoinSet<Option<String>>,
    queried: Option<Instant>,
}

impl Evictions {
    /// How many there were since the first call.
    pub async fn count(&mut self, endpoint: &mut Endpoint) -> Result<u64> {
        endpoint.open().await?;
        let replies = endpoint.everywhere(command!["INFO", "server", "stats"]).await?;
        let mut texts: Vec<String> = replies.iter().flatten().map(text_of).collect();
        texts.extend(std::iter::from_fn(|| self.queries.try_join_next()).flatten().flatten());
        for text in texts {
            if let Some((id, count)) = info::field(&text, "run_id").zip(info::field::<u64>(&text, "evicted_keys")) {
                let known = self.counters.entry(id).or_insert(count);
                self.total += count.saturating_sub(*known);
                *known = count.max(*known);
            }
        }
        if endpoint.is_larder() && self.queried.is_none_or(|at| at.elapsed() > MEMBERS_PERIOD) {
            (self.queries, self.queried) = (endpoint.members().into_iter().map(query).collect(), Some(Instant::now()));
        }
        Ok(self.total)
    }
}

async fn query(server: Server) -> Option<String> {
    Some(text_of(&server.connect_plainly().await.ok()?.call(&[b"INFO", b"server", b"stats"]).await.ok()?))
}
