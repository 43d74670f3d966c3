//! Finds the databases of an endpoint that have keys. A server counts as empty only if it has said so.

use super::info::{self, Database};
use super::link::{command, is_unavailable, text_of};
use super::markers::{LEASE_KEY, MARKER_KEY};
use super::model::{Result, Scope};
use super::{Endpoint, NO_DATABASE, select};

/// Databases probed per round trip: one more than the default 16, so that one round trip usually suffices.
const DATABASES_STEP: u16 = 17;

impl Endpoint {
    /// The databases that have keys, at each primary.
    pub async fn databases(&mut self) -> Result<Vec<Database>> {
        self.open().await?;
        let mut all = Vec::new();
        for (shard, reply) in self.everywhere(command!["INFO", "keyspace"]).await?.into_iter().enumerate() {
            let listed = reply.ok().and_then(|text| info::databases(&text_of(&text)));
            // Larder's INFO omits partitions that are slow to answer, and that of a proxy may omit everything.
            let found = match listed {
                Some(listed) if !listed.is_empty() && !self.is_larder() => listed,
                listed => match (self.count_databases(shard).await?, listed) {
                    (Ok(counted), listed) => with_expiring(counted, &listed.unwrap_or_default()),
                    (Err(error), Some(listed)) if !is_unavailable(&error) && !self.is_larder() => listed,
                    (Err(error), _) => return Err(self.refusal(&error)),
                },
            };
            all.extend(found.into_iter().map(|database| Database { shard, ..database }));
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

    /// Asks each database for its size. The inner error is a refusal.
    async fn count_databases(&mut self, shard: usize) -> Result<std::result::Result<Vec<Database>, String>> {
        let (mut used, may_lack_select) = (Vec::new(), !self.is_larder() || self.instance().is_cluster());
        // A cluster or a proxy may refuse SELECT altogether.
        let is_end = |error: &str| error == NO_DATABASE || may_lack_select && error.starts_with("ERR");
        for first in (0..u16::MAX).step_by(DATABASES_STEP.into()) {
            let sizes = (first..first + DATABASES_STEP).flat_map(|number| [select(number), command!["DBSIZE"]]);
            let replies = self.exchange_at(shard, sizes.chain([select(0)]).collect()).await?;
            for ([selected, size], number) in replies.as_chunks::<2>().0.iter().zip(first..=u16::MAX) {
                match (selected, size) {
                    (Err(error), _) if number > 0 && is_end(error) => return Ok(Ok(used)),
                    (Err(error), _) if number > 0 => return Ok(Err(error.clone())),
                    (_, Err(error)) => return Ok(Err(error.clone())),
                    (_, Ok(size)) => match size.as_i64() {
                        None => return Ok(Err("DBSIZE has no number".into())),
                        Some(0) => {}
                        Some(keys) => used.push(Database { shard, number, keys: keys.unsigned_abs(), expiring: 0 }),
                    },
                }
            }
        }
        Ok(Ok(used))
    }
}

fn with_expiring(mut counted: Vec<Database>, listed: &[Database]) -> Vec<Database> {
    for database in &mut counted {
        database.expiring = listed.iter().find(|it| it.number == database.number).map_or(0, |it| it.expiring);
    }
    counted
}
