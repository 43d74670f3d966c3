//! Makes a mirror's target a primary. The source and the mirror need not be reachable.

use super::Marker;
use super::fence::{is_sharded, kill_other_writers};
use crate::endpoint::Endpoint;
use crate::endpoint::link::command;
use crate::endpoint::markers::MARKER_KEY;
use crate::endpoint::model::{Error, Key, Result};
use crate::replies::retry;

/// Deletes the marker, and returns it. No mirror writes afterwards. The mirror lease is left to expire: it tells a
/// running mirror that the target was not merely flushed.
pub async fn promote(target: &mut Endpoint) -> Result<Option<Marker>> {
    if target.instance().is_replica() {
        return Err(Error::Fatal(format!("{target} is a replica. Give its primary")));
    }
    let key = Key::new(0, MARKER_KEY.as_bytes());
    let mut ask = async |verb: &str| {
        retry(async || {
            let reply = target.pipeline(&[(key.clone(), command![verb, MARKER_KEY])]).await?.remove(0);
            target.require(reply)
        })
        .await
    };
    let Some(found) = ask("GET").await?.as_bytes().cloned() else { return Ok(None) };
    ask("DEL").await?;
    retry(async || if is_sharded(target).await? { kill_other_writers(target).await } else { Ok(()) }).await?;
    Ok(Some(serde_json::from_slice(&found).unwrap_or_default()))
}
