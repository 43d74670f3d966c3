//! `larder promote`, and what `larder status` says of a cluster that is a mirror's target.

use super::Remote;
use super::url::origin_of;
use crate::endpoint::markers::MARKER_KEY;
use crate::endpoint::model::{Key, Read};
use crate::endpoint::origin::Origin;
use crate::endpoint::server::Server;
use crate::endpoint::{Endpoint, info, wire};
use crate::mirror::target::Marker;
use crate::mirror::target::promotion::{make_durable, promote};
use crate::replies::{retry, text_of};
use crate::{ExitError, Outcome, failed, say, with_notice};
use clap::ArgMatches;
use larder_base::clock;
use larder_engine::node::plan::time;
use serde::Serialize;
use serde_json::json;
use std::time::Duration;

/// Timeout for reading the marker: `larder status` must not wait for a partition that has no leader.
const MARKER_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_PERIOD: Duration = Duration::from_millis(50);
/// Marker age at which its mirror counts as not running. A mirror renews its marker each second.
const SILENT_AFTER: Duration = Duration::from_secs(5);

/// A standby's state, from its marker. The times compare this machine's clock with the mirror's.
#[derive(Serialize)]
pub(super) struct Standby {
    source: String,
    /// `None` before the first scan has ended.
    lag_ms: Option<u64>,
    is_mirror_running: bool,
    /// Which keys the standby lacks regardless of lag.
    lacks: Option<&'static str>,
}

impl Standby {
    fn of(marker: &Marker) -> Self {
        let lag_ms = marker.synced_ms.map(|at_ms| clock::unix_ms().saturating_sub(at_ms));
        let lacks = match marker.scope() {
            _ if marker.is_incomplete => Some("keys that it could not hold, or that have changed there"),
            _ if marker.is_protected_only => Some("keys that are not protected"),
            scope if scope.database.is_some() || !scope.prefix.is_empty() => Some("other databases or prefixes"),
            _ => None,
        };
        Self { source: marker.source.clone(), lag_ms, lacks, is_mirror_running: marker.age() < SILENT_AFTER }
    }

    /// Reads the cluster's marker. `None` if it is absent or unreadable, as for a user who may not read all keys.
    pub async fn find(remote: &mut Remote) -> Option<Self> {
        let (mut connection, request) =
            (remote.connection.take()?, wire::read_request(&[Key::new(0, MARKER_KEY.as_bytes())]));
        let reply = tokio::time::timeout(MARKER_TIMEOUT, connection.pipeline(&[request])).await.ok()?.pop();
        remote.connection = Some(connection);
        let Read::Present(item) = wire::read_reply(&reply?.ok()?, 1).ok()?.1.pop()? else { return None };
        let value = larder_rdb::Reader::new(item.payload.get(1..)?).string().ok()?;
        Some(Self::of(&serde_json::from_slice(&value).unwrap_or_default()))
    }

    fn currency(&self) -> String {
        let except = self.lacks.map_or(String::new(), |keys| format!(", except for {keys}"));
        match self.lag_ms {
            Some(ms) => format!("It has the writes of the source until {} ago{except}", time(ms.div_ceil(1000))),
            None => "It may lack any write of the source".to_owned(),
        }
    }

    pub fn describe(&self) -> String {
        let source: String = self.source.chars().take(8).collect();
        let mirror = if self.is_mirror_running { "a mirror writes here" } else { "its mirror is silent" };
        format!("standby of {source}: {mirror}. {}. `larder promote` makes it the primary", self.currency())
    }
}

/// Waits until an import has noticed the promotion, and has ended its hold.
async fn until_writable(target: &mut Endpoint) -> Outcome {
    while info::is_following(&text_of(&retry(async || target.call(&["INFO", "replication"]).await).await?)) {
        tokio::time::sleep(POLL_PERIOD).await;
    }
    Ok(())
}

/// Promotes the server at the URL, or else the cluster of the node.
pub(super) async fn run(remote: &mut Remote, matches: &ArgMatches) -> Outcome {
    let origin = match matches.get_one::<String>("URL") {
        Some(url) => origin_of(matches, url)?,
        None => {
            // PING first: the errors of `Remote` name the flags for the node's password and TLS.
            remote.call(&["PING"]).await?;
            Origin { server: remote.server(), master_name: None }
        }
    };
    let target = &mut Endpoint::connect(origin.clone()).await?;
    // An import without PSYNC is a mirror that keeps other clients from writing.
    let is_import = target.instance().is_following();
    if is_import {
        let server = Server { is_follower: true, ..origin.server };
        *target = Endpoint::connect(Origin { server, ..origin }).await?;
    }
    let notice = format!("waiting for {target}: if its writes are paused, send it CLIENT UNPAUSE");
    let Some(marker) = with_notice(promote(target), notice).await? else {
        return Err(failed(format!("{target} is no mirror's target, or was promoted already")));
    };
    if is_import {
        with_notice(until_writable(target), "waiting for the import to stop: end it if it does not".into()).await?;
    }
    let standby = Standby::of(&marker);
    let notice = format!("{target} is the primary now: waiting until it has saved that");
    with_notice(make_durable(target), notice).await.map_err(|error| {
        failed(format!(
            "{target} is the primary now, but a crash would undo that, since it cannot be saved: {}. Save it by other \
             means, and disable the mirror's service. {}",
            ExitError::from(error),
            standby.currency()
        ))
    })?;
    match remote.json {
        true => say(json!({ "promoted": target.to_string(), "lag_ms": standby.lag_ms, "lacks": standby.lacks })),
        false => say(format_args!(
            "{target} is the primary now, and no mirror writes to it. {}. Keep clients away from the former source",
            standby.currency()
        )),
    }
    Ok(())
}
