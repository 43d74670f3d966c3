//! Makes a mirror's target a primary. The source and the mirror need not be reachable.

use super::Marker;
use super::fence::{is_sharded, kill_other_writers};
use crate::endpoint::link::command;
use crate::endpoint::markers::MARKER_KEY;
use crate::endpoint::model::{Error, Key, Result};
use crate::endpoint::server::Server;
use crate::endpoint::{Endpoint, info};
use crate::replies::retry;
use larder_client::{Connection, Options, Value};
use std::time::Duration;
use tokio::time::sleep;

const SAVE_POLL_PERIOD: Duration = Duration::from_millis(100);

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

/// Returns once a restart of the marker's server cannot bring the marker back.
pub async fn make_durable(target: &mut Endpoint) -> Result<()> {
    retry(async || target.open().await).await?;
    let server = target.servers().swap_remove(target.shard_of(MARKER_KEY.as_bytes()));
    // A checkpoint may take longer than any timeout.
    let server = Server { options: Options { reply_timeout: None, ..server.options.clone() }, ..server };
    let saving = async { save(&mut server.connect_plainly().await?, target.is_larder()).await };
    saving.await.map_err(|error| Error::Fatal(error.to_string()))
}

async fn save(connection: &mut Connection, is_larder: bool) -> std::result::Result<(), larder_client::Error> {
    let is_set = |text: &str, name: &str| info::field::<u64>(text, name) > Some(0);
    let before = info::section(connection, "persistence").await?;
    let save_points = connection.call(&[b"CONFIG", b"GET", b"save"]).await;
    let has_files = save_points.ok().is_none_or(|reply| reply.get("save").and_then(Value::as_str) != Some(""))
        || ["aof_enabled", "rdb_saves", "rdb_last_load_keys_loaded"].iter().any(|name| is_set(&before, name));
    if !has_files {
        // A restart would load the file that a save creates.
        return Ok(());
    }
    // Larder's SAVE covers all nodes while they serve their clients. That of Redis would block them.
    let (command, status) = match is_set(&before, "aof_enabled") {
        _ if is_larder => ("SAVE", None),
        true => ("BGREWRITEAOF", Some("aof_last_bgrewrite_status")),
        false => ("BGSAVE", Some("rdb_last_bgsave_status")),
    };
    loop {
        // A save that is running may have begun before the promotion.
        match connection.call(&[command.as_bytes()]).await {
            Err(larder_client::Error::Reply(text)) if text.contains("in progress") || text.contains("is active") => {}
            begun => break drop(begun?),
        }
        sleep(SAVE_POLL_PERIOD).await;
    }
    let Some(status) = status else { return Ok(()) };
    loop {
        let text = info::section(connection, "persistence").await?;
        if !["rdb_bgsave_in_progress", "aof_rewrite_in_progress", "aof_rewrite_scheduled"]
            .iter()
            .any(|it| is_set(&text, it))
        {
            let is_saved = info::field::<String>(&text, status).is_some_and(|status| status == "ok");
            return is_saved.ok_or_else(|| larder_client::Error::Reply(format!("{command} has failed")));
        }
        sleep(SAVE_POLL_PERIOD).await;
    }
}
