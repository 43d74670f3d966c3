//! Builds a large collection at the target in [`Parts`], and then renames it.

use super::MirrorTarget;
use super::payload;
use crate::endpoint::link::command;
use crate::endpoint::model::{Item, Key, Result};
use crate::mirror::sink::Written;
use crate::parts::{Parts, expiry};
use larder_client::Value;

impl MirrorTarget {
    /// A step of [`Sink::write_part`](crate::mirror::sink::Sink::write_part). If a chunk fails, the value is sent whole
    /// by RESTORE, which needs neither other commands nor the memory for two versions.
    pub(super) async fn write_next_part(
        &mut self,
        key: &Key,
        item: &Item,
        parts: Option<Parts>,
    ) -> Result<Option<Written>> {
        let parts = parts.or_else(|| Parts::of(&key.name, &item.payload, 0).ok());
        if let (Some(mut parts), true) = (parts, self.fence.endpoint.has_database(key.database).await?) {
            match self.add_part(key, item, &mut parts).await? {
                None => {
                    self.parts = Some(parts);
                    return Ok(None);
                }
                Some(Written::Done) => return Ok(Some(Written::Done)),
                Some(_) => {}
            }
        }
        Ok(self.write_items(&[(key.clone(), Some(item.clone()))]).await?.pop())
    }

    /// Writes a value that the target does not take in one argument.
    pub(super) async fn write_in_parts(&mut self, key: &Key, item: &Item) -> Result<Written> {
        let Ok(mut parts) = Parts::of(&key.name, &item.payload, 0) else { return Ok(self.too_long()) };
        // Another value that is being assembled may have the same temporary name.
        self.parts.take_if(|other| other.name == parts.name);
        loop {
            if let Some(written) = self.add_part(key, item, &mut parts).await? {
                return Ok(written);
            }
            self.fence.renew().await?;
        }
    }

    fn too_long(&self) -> Written {
        Written::Refused(format!(
            "it exceeds {} bytes: raise the target's proto-max-bulk-len and client-query-buffer-limit, and restart the \
             mirror",
            self.dialect.argument_bytes
        ))
    }

    /// Writes the next chunk, or renames the complete value. Returns `None` while there is more to do.
    async fn add_part(&mut self, key: &Key, item: &Item, parts: &mut Parts) -> Result<Option<Written>> {
        let (name, is_last, is_begun) = (parts.name.clone(), parts.is_done(), parts.is_begun);
        let mut commands;
        if is_last {
            commands = vec![parts.renewal(), expiry(name.as_bytes(), item.deadline_ms)];
            // UNLINK first, since RENAME would block all clients while it frees the old value. Not at a sharded target,
            // where no transaction hides the missing key.
            commands.extend((!self.fence.is_sharded).then(|| command!["UNLINK", key.name]));
            commands.push(command!["RENAME", name, key.name]);
            commands.extend(self.dialect.blessing(key, item));
        } else {
            let Ok(part) = parts.next(self.dialect.argument_bytes) else { return Ok(Some(self.too_long())) };
            commands = part;
        }
        let replies = self.send(vec![(key, commands)]).await?.remove(0);
        let failure = match self.outcome(&replies)? {
            _ if is_begun && replies[0] == Ok(Value::Integer(0)) => Written::Deferred("its parts were evicted".into()),
            Written::Done => return Ok(is_last.then_some(Written::Done)),
            Written::Refused(error) => Written::Refused(payload::explain(&item.payload, &error)),
            deferred => deferred,
        };
        self.send(vec![(key, vec![command!["DEL", name]])]).await?;
        Ok(Some(failure))
    }
}
