//! Writes keys and function libraries through the fence.

use super::MirrorTarget;
use super::payload;
use crate::endpoint::link::{Command, Reply, command, is_unavailable};
use crate::endpoint::model::{Error, Item, Key, Result, Scope};
use crate::mirror::sink::Written;
use crate::parts::OVERHEAD_BYTES;
use bytes::Bytes;

/// Payload size limits of successive attempts. A full target refuses a transaction as a whole, so it is retried with
/// only the small values, and then with only the deletes.
const SIZE_LIMITS: [usize; 3] = [usize::MAX, 64 << 10, 0];

struct Write<'a> {
    position: usize,
    key: &'a Key,
    commands: Vec<Command>,
    payload_bytes: usize,
}

impl MirrorTarget {
    pub(super) async fn write_items(&mut self, items: &[(Key, Option<Item>)]) -> Result<Vec<Written>> {
        let (mut results, mut batch, mut bytes) = (vec![Written::Done; items.len()], Vec::new(), 0);
        for (position, (key, item)) in items.iter().enumerate() {
            let payload = item.as_ref().map(|item| self.dialect.payload(&item.payload)).unwrap_or_default();
            let payload_bytes = payload.len();
            let commands = match (item, self.fence.endpoint.has_database(key.database).await?) {
                (None, false) => continue,
                (None, true) => vec![command!["DEL", key.name]],
                (Some(_), false) => {
                    results[position] = Written::Refused(format!("the target has no database {}", key.database));
                    continue;
                }
                (Some(item), true) if payload_bytes > self.dialect.argument_bytes => {
                    results[position] = self.write_in_parts(key, item).await?;
                    continue;
                }
                (Some(item), true) => self.dialect.restore(key, item, payload),
            };
            let size: usize = commands.iter().flatten().map(|word| word.len() + OVERHEAD_BYTES).sum();
            if bytes + size > self.dialect.batch_bytes {
                self.write_batch(std::mem::take(&mut batch), &mut results).await?;
                bytes = 0;
            }
            bytes += size;
            batch.push(Write { position, key, commands, payload_bytes });
        }
        self.write_batch(batch, &mut results).await?;
        self.delete_refused(items, &mut results).await?;
        Ok(results)
    }

    async fn write_batch(&mut self, mut batch: Vec<Write<'_>>, results: &mut [Written]) -> Result<()> {
        let mut offered = 0;
        for limit in SIZE_LIMITS {
            batch.retain(|write| write.payload_bytes <= limit);
            if std::mem::replace(&mut offered, batch.len()) == batch.len() {
                continue;
            }
            let groups = batch.iter().map(|write| (write.key, write.commands.clone())).collect();
            let replies = self.send(groups).await?;
            for (write, replies) in batch.iter().zip(replies) {
                results[write.position] = match self.outcome(&replies[..1])? {
                    Written::Refused(error) => {
                        Written::Refused(payload::explain(write.commands[0].get(3).map_or(&[], |it| it), &error))
                    }
                    outcome => outcome,
                };
            }
            batch.retain(|write| matches!(&results[write.position], Written::Deferred(why) if why.starts_with("OOM")));
        }
        Ok(())
    }

    /// Deletes refused keys at the target, where their old values would otherwise look current.
    async fn delete_refused(&mut self, items: &[(Key, Option<Item>)], results: &mut [Written]) -> Result<()> {
        let refused: Vec<usize> = (0..items.len()).filter(|at| matches!(results[*at], Written::Refused(_))).collect();
        let deletes = refused.iter().map(|at| (&items[*at].0, vec![command!["DEL", items[*at].0.name]])).collect();
        let replies = self.send(deletes).await?;
        for (position, replies) in refused.into_iter().zip(replies) {
            if let deferred @ Written::Deferred(_) = self.outcome(&replies)? {
                results[position] = deferred;
            }
        }
        Ok(())
    }

    pub(super) async fn send(&mut self, groups: Vec<(&Key, Vec<Command>)>) -> Result<Vec<Vec<Reply>>> {
        let (pipelines, places) = self.fence.endpoint.route(groups);
        Ok(places.gather(&self.fence.write(pipelines).await?))
    }

    pub(super) fn outcome(&self, replies: &[Reply]) -> Result<Written> {
        match replies.iter().find_map(|reply| reply.as_ref().err()) {
            None => Ok(Written::Done),
            Some(error) if is_unavailable(error) || error.starts_with("OOM") => Ok(Written::Deferred(error.clone())),
            Some(error) if error.starts_with("NOPERM") => Err(self.reader.refusal(error)),
            Some(error) => Ok(Written::Refused(error.clone())),
        }
    }

    pub(super) async fn write_libraries(&mut self, code: &[Bytes]) -> Result<Vec<String>> {
        let (mut pipelines, mut refusals) = (Vec::new(), Vec::new());
        for mut present in self.fence.endpoint.shard_libraries().await? {
            let missing: Vec<&Bytes> = code.iter().filter(|code| !present.values().any(|had| had == *code)).collect();
            present.retain(|name, had| {
                let is_replaced = missing.iter().any(|code| library_name(code) == Some(name.as_bytes()));
                let is_ours = is_replaced || self.claim.scope == Scope::default();
                is_ours && !code.contains(had) && !self.fence.marker.foreign_libraries.contains(name)
            });
            // Deletes come first, since a function may have moved to another library.
            let deletes = present.keys().map(|name| command!["FUNCTION", "DELETE", name]);
            pipelines.push(deletes.chain(missing.iter().map(|code| command!["FUNCTION", "LOAD", code])).collect());
        }
        for error in self.fence.write(pipelines).await?.into_iter().flatten().filter_map(Reply::err) {
            match self.reader.refusal(&error) {
                Error::Fatal(_) => refusals.push(error),
                transient => return Err(transient),
            }
        }
        refusals.sort_unstable();
        refusals.dedup();
        Ok(refusals)
    }
}

fn library_name(code: &[u8]) -> Option<&[u8]> {
    code.split(u8::is_ascii_whitespace).find_map(|word| word.strip_prefix(b"name="))
}
