//! Finds the databases of an endpoint that have keys. A server counts as empty only if it has said so.

use super::info::{self, Database};
use super::link::{command, is_unavailable, text_of};
use super::markers::{LEASE_KEY, MARKER_KEY};
use super::model::{Result, Scope};
use super::{Endpoint, select};
use larder_client::Value;

/// Databases probed per round trip: one more than the default 16, so that one round trip usually suffices.
const DATABASES_STEP: u16 = 17;
/// The words by which a server says that it has no database with a number.
const BEYOND_LAST: [&str; 3] = ["out of range", "invalid DB index", "not allowed in cluster mode"];
/// Marks a refusal of DBSIZE, after which not even database 0 is known.
const NO_SIZE: &str = "DBSIZE";

#[derive(Default)]
struct Listing {
    used: Vec<Database>,
    /// The refusal that has kept the other databases from being counted.
    refusal: Option<String>,
}

impl Endpoint {
    /// The databases that have keys, at each primary. Of a server that refuses SELECT and lists none, that is only
    /// database 0; see [`Self::unlisted_databases`].
    pub async fn databases(&mut self) -> Result<Vec<Database>> {
        Ok(self.list_databases().await?.used)
    }

    /// Why databases of `scope` may have keys although they are not listed.
    pub async fn unlisted_databases(&mut self, scope: &Scope) -> Result<Option<String>> {
        if scope.database.is_some() {
            return Ok(None);
        }
        Ok(self.list_databases().await?.refusal.map(|reason| {
            format!(
                "{self} does not show which databases have keys ({}). Permit INFO or SELECT, or end the URL in /0 if \
                 that is the only one",
                reason.trim()
            )
        }))
    }

    async fn list_databases(&mut self) -> Result<Listing> {
        self.open().await?;
        let mut all = Listing::default();
        for (shard, reply) in self.everywhere(command!["INFO", "keyspace"]).await?.into_iter().enumerate() {
            let listed = reply.ok().and_then(|text| info::databases(&text_of(&text)));
            // Larder's INFO omits partitions that are slow to answer, and that of a proxy may omit everything.
            let found = match listed {
                Some(listed) if !listed.is_empty() && !self.is_larder() => listed,
                listed => {
                    let Listing { used, refusal } = self.count_databases(shard).await?;
                    match refusal {
                        Some(error) if self.is_larder() || is_unavailable(&error) => return Err(self.refusal(&error)),
                        Some(_) if listed.is_some() && used.is_empty() => {}
                        Some(error) if error.starts_with("ERR") && !error.contains(NO_SIZE) => {
                            all.refusal = Some(error)
                        }
                        Some(error) => return Err(self.refusal(&error)),
                        None => {}
                    }
                    with_expiring(used, &listed.unwrap_or_default())
                }
            };
            all.used.extend(found.into_iter().map(|database| Database { shard, ..database }));
        }
        Ok(all)
    }

    /// Like [`Self::databases()`], without counting a mirror's marker and lease keys.
    pub async fn databases_without_markers(&mut self) -> Result<Vec<Database>> {
        let mut all = self.databases().await?;
        let shard = self.shard_of(MARKER_KEY.as_bytes());
        if let Some(first) = all.iter_mut().find(|it| (it.shard, it.number) == (shard, 0)) {
            let reply = self.exchange_at(shard, vec![command!["EXISTS", MARKER_KEY, LEASE_KEY]]).await?.remove(0);
            first.keys = first.keys.saturating_sub(reply.ok().and_then(|it| it.as_i64()).unwrap_or(0).unsigned_abs());
        }
        all.retain(|database| database.keys > 0);
        Ok(all)
    }

    /// Number of keys in the databases of `scope`, ignoring its prefix.
    pub async fn key_count(&mut self, scope: &Scope) -> Result<u64> {
        let all = self.databases_without_markers().await?;
        Ok(all.iter().filter(|it| scope.database.is_none_or(|only| only == it.number)).map(|it| it.keys).sum())
    }

    /// The shards and databases that may have keys of a scope.
    pub async fn used_databases(&mut self, scope: &Scope) -> Result<Vec<(usize, u16)>> {
        Ok(match scope.database {
            Some(only) if self.has_database(only).await? => (0..self.instances.len()).map(|at| (at, only)).collect(),
            Some(_) => Vec::new(),
            None => self.databases().await?.iter().map(|database| (database.shard, database.number)).collect(),
        })
    }

    /// Asks each database for its size, up to the last one or the first refusal.
    async fn count_databases(&mut self, shard: usize) -> Result<Listing> {
        let mut used = Vec::new();
        for first in (0..u16::MAX).step_by(DATABASES_STEP.into()) {
            let sizes = (first..first + DATABASES_STEP).flat_map(|number| [select(number), command!["DBSIZE"]]);
            let replies = self.exchange_at(shard, sizes.chain([select(0)]).collect()).await?;
            for ([selected, size], number) in replies.as_chunks::<2>().0.iter().zip(first..=u16::MAX) {
                let refusal = match (selected, size.as_ref().map(Value::as_i64)) {
                    (Err(error), _) if number > 0 => {
                        Some(error.clone()).filter(|error| !BEYOND_LAST.iter().any(|words| error.contains(words)))
                    }
                    (_, Ok(Some(keys))) => {
                        let keys = keys.unsigned_abs();
                        used.extend((keys > 0).then_some(Database { shard, number, keys, expiring: 0 }));
                        continue;
                    }
                    (_, Ok(None)) => Some(format!("{NO_SIZE} has no number")),
                    (_, Err(error)) => Some(format!("{error} ({NO_SIZE})")),
                };
                return Ok(Listing { used, refusal });
            }
        }
        Ok(Listing { used, refusal: None })
    }
}

fn with_expiring(mut counted: Vec<Database>, listed: &[Database]) -> Vec<Database> {
    for database in &mut counted {
        database.expiring = listed.iter().find(|it| it.number == database.number).map_or(0, |it| it.expiring);
    }
    counted
}
