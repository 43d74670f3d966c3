//! Says what `--replace` deletes at a mirror's target, before it does.

use super::Progress;
use crate::endpoint::Endpoint;
use crate::endpoint::model::{Key, Read, Result, Scope, Store};
use crate::replies::retry;
use crate::{report_warning, say};
use serde_json::json;

/// The keys of a target, and how many of them are deleted rather than overwritten.
pub(super) struct Losses {
    pub keys: u64,
    pub deleted: u64,
}

impl Losses {
    /// Counts the target's keys, and those that `--replace` would delete. Writes nothing.
    pub async fn count(
        source: &mut Endpoint,
        target: &mut Endpoint,
        scope: &Scope,
        progress: &Progress,
    ) -> Result<Self> {
        let (mut losses, total) = (Self { keys: 0, deleted: 0 }, retry(async || target.key_count(scope).await).await?);
        let (mut cursor, mut has_more) = (Default::default(), true);
        while has_more {
            let keys;
            (keys, has_more) = retry(async || target.scan(scope, &mut cursor).await).await?;
            losses.keys += keys.len() as u64;
            losses.deleted += count_uncopied(source, keys).await?;
            progress.show_bar("counting", losses.keys, total, format_args!("{} keys", losses.keys));
        }
        progress.end();
        Ok(losses)
    }

    pub fn announce(&self, target: impl std::fmt::Display, is_dry_run: bool, json: bool) {
        let Self { keys, deleted } = self;
        let verb = if is_dry_run { "would delete" } else { "deletes" };
        let text = format!("--replace {verb} {deleted} of the {keys} keys at {target}");
        let text = if keys > deleted {
            format!("{text}, and overwrite{} the others", if is_dry_run { "" } else { "s" })
        } else {
            text
        };
        match (is_dry_run, json) {
            (true, true) => say(json!({ "keys": keys, "deleted": deleted })),
            (true, false) => say(text),
            (false, _) if *keys > 0 => report_warning(text),
            (false, _) => {}
        }
    }
}

async fn count_uncopied(source: &mut Endpoint, mut keys: Vec<Key>) -> Result<u64> {
    if !source.view.omits_unprotected {
        return Ok(retry(async || source.has(&keys).await).await?.into_iter().filter(|exists| !exists).count() as u64);
    }
    let mut count = 0;
    while !keys.is_empty() {
        count += source.read_some(&mut keys).await?.values().filter(|read| !matches!(read, Read::Present(_))).count();
    }
    Ok(count as u64)
}
