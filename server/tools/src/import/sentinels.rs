//! Finds out whether Sentinel would take the pause of a switch-over for a failure.
//!
//! CLIENT PAUSE WRITE blocks a Sentinel's PUBLISH, and the PINGs queued behind it. Sentinel then promotes a replica
//! that is not paused, and whose writes the import does not copy.

use crate::endpoint::origin::Primary;
use crate::endpoint::server::Server;
use futures::future::join_all;
use larder_client::{Address, Value};
use std::time::Duration;
use tokio::time::timeout;

/// A `down-after-milliseconds` that outlasts any switch-over.
const PATIENT_MS: i64 = 600_000;
const TIMEOUT: Duration = Duration::from_secs(2);
const CHANNEL: &str = "__sentinel__:hello";

async fn ask(server: &Server, words: &[&str]) -> Option<Value> {
    let words: Vec<&[u8]> = words.iter().map(|word| word.as_bytes()).collect();
    timeout(TIMEOUT, async { server.connect_plainly().await?.call(&words).await }).await.ok()?.ok()
}

/// A warning, unless the primary has no Sentinels or they all wait for long enough.
pub async fn pause_warning(primary: &Primary) -> Option<String> {
    let remedy =
        |name| format!("Before CLIENT PAUSE, send each Sentinel SENTINEL SET {name} down-after-milliseconds 3600000");
    let Some((sentinel, name)) = primary.sentinel() else {
        let server = primary.server();
        let watchers = ask(&server, &["PUBSUB", "NUMSUB", CHANNEL]).await?.get(CHANNEL)?.as_i64()?;
        let address = server.address;
        return (watchers > 0).then(|| {
            format!(
                "Sentinel monitors {address}. Give a Sentinel's URL, so that a failover is noticed. {}",
                remedy("NAME")
            )
        });
    };
    let others = ask(sentinel, &["SENTINEL", "SENTINELS", name]).await.unwrap_or(Value::Null);
    let other = |entry: &Value| {
        let port = entry.get("port")?.as_i64()?.try_into().ok()?;
        Some(sentinel.at(Address::new(entry.get("ip")?.as_str()?, port)))
    };
    let mut all = vec![sentinel.clone()];
    all.extend(others.as_slice().unwrap_or_default().iter().filter_map(other));
    let question = ["SENTINEL", "MASTER", name];
    let answers = join_all(all.iter().map(|sentinel| ask(sentinel, &question))).await;
    let waits = answers.into_iter().map(|answer| answer?.get("down-after-milliseconds")?.as_i64());
    let (wait_ms, Server { address, .. }) = waits.zip(all).min_by_key(|(wait_ms, _)| *wait_ms)?;
    let finding = match wait_ms {
        Some(PATIENT_MS..) => return None,
        Some(ms) => format!("the Sentinel {address} fails over if writes are paused for {ms} ms"),
        None => format!("the Sentinel {address} does not say when it fails over"),
    };
    Some(format!("{finding}, and nothing would copy the new primary's writes. {}", remedy(name)))
}
