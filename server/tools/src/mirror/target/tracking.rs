//! Finds the mirror's keys that clients have *touched* at a target whose counters prove nothing, such as a shared one.
//!
//! Client tracking names the keys that other connections change. For a *gap*, in which no mirror has listened, the next
//! full scan goes by the keys' idle times. Neither proves a write: tracking also names expired keys and those of other
//! databases, and a read resets the idle time. So the copier compares each touched key with the source.

use super::MirrorTarget;
use crate::endpoint::link::{HANDSHAKE_TIMEOUT, command, text_of};
use crate::endpoint::model::{Error, Key, Result, Scope, Store};
use crate::endpoint::server::Server;
use crate::endpoint::{Cursor, info};
use bytes::Bytes;
use larder_base::clock;
use larder_client::{Connection, ProtocolVersion, Value};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The error of an idle time, which servers count in whole seconds, and the delay of a write.
const IDLE_ERROR_MS: u64 = 1500;

/// The part of the marker that says how far the target has been tracked.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Coverage {
    /// A key whose idle time ends before this was touched by nobody but the mirror, or has been compared since.
    pub until_ms: u64,
    pub has_gap: bool,
}

impl Coverage {
    pub fn after_write_at(at_ms: u64) -> Self {
        Self { until_ms: at_ms + IDLE_ERROR_MS, has_gap: false }
    }

    pub fn extend(&mut self, until_ms: u64) {
        if !self.has_gap {
            self.until_ms = self.until_ms.max(until_ms);
        }
    }
}

#[derive(Default)]
pub struct Tracking {
    /// The writer's session, and for each primary the connection that gets its invalidation messages.
    session: Option<u64>,
    listeners: Vec<Connection>,
    /// How often tracking has been started, and that count when the last complete scan began.
    starts: u64,
    scanned: u64,
    /// When the listeners were last read, and when the touched keys were last taken.
    heard_ms: u64,
    taken_ms: u64,
    names: BTreeSet<Bytes>,
    /// Keys that count as touched if they exist, unless they have been idle since the time beside them.
    candidates: Vec<(Key, Option<u64>)>,
    touched: BTreeSet<Key>,
}

#[derive(Default)]
pub struct TrackedCursor {
    position: Cursor,
    /// [`Tracking::starts`] at the first page.
    begun: Option<u64>,
}

fn lost(server: &Server, error: &larder_client::Error) -> Error {
    Error::Transient(format!("{}: {error}", server.address))
}

/// A connection for the invalidation messages of a server, and its client id. `None` if the server refuses that.
async fn listen(mut server: Server, run_id: Option<String>) -> Result<Option<(Connection, String)>> {
    (server.options.protocol, server.options.reply_timeout) = (ProtocolVersion::Resp3, Some(HANDSHAKE_TIMEOUT));
    let opened = async {
        let mut connection = server.connect().await?;
        let id = connection.call(&[b"CLIENT", b"ID"]).await?.as_i64();
        let general = text_of(&connection.call(&[b"INFO", b"server"]).await?);
        // Behind a load balancer, the id may be that of another client of the writer's server.
        let is_same = run_id.is_none() || info::field(&general, "run_id") == run_id;
        let is_usable = is_same && connection.protocol() == ProtocolVersion::Resp3;
        Ok(id.filter(|_| is_usable).map(|id| (connection, id.to_string())))
    };
    match opened.await {
        Err(larder_client::Error::Reply(text)) if !crate::replies::is_transient(&text) => Ok(None),
        opened => opened.map_err(|error| lost(&server, &error)),
    }
}

impl MirrorTarget {
    /// Starts tracking for the writer's session, if the target needs it. Returns whether that has left a gap to scan.
    pub(super) async fn track(&mut self) -> Result<bool> {
        let session = self.fence.endpoint.sessions;
        if self.fence.marker.coverage.is_none() || self.tracking.session == Some(session) {
            return Ok(false);
        }
        self.tracking.listeners = Box::pin(self.start_tracking()).await?;
        self.tracking.starts += 1;
        self.tracking.heard_ms = clock::unix_ms();
        let was_interrupted = self.tracking.session.replace(session).is_some();
        if let Some(coverage) = &mut self.fence.marker.coverage {
            coverage.has_gap |= was_interrupted || self.tracking.listeners.is_empty();
        }
        Ok(was_interrupted && !self.tracking.listeners.is_empty())
    }

    /// Returns no listeners unless all primaries track.
    async fn start_tracking(&mut self) -> Result<Vec<Connection>> {
        let (endpoint, prefix) = (&mut self.fence.endpoint, &self.claim.scope.prefix);
        let (off, mut listeners, mut pipelines) = (command!["CLIENT", "TRACKING", "OFF"], Vec::new(), Vec::new());
        for (shard, server) in endpoint.servers().into_iter().enumerate() {
            // Larder's client ids are valid at all of its nodes.
            let run_id = endpoint.run_id_of(shard).filter(|_| !endpoint.is_larder());
            let Some((listener, id)) = listen(server, run_id).await? else { return Ok(Vec::new()) };
            let on = command!["CLIENT", "TRACKING", "ON", "REDIRECT", id, "BCAST", "NOLOOP", "PREFIX", prefix];
            pipelines.push(vec![off.clone(), on]);
            listeners.push(listener);
        }
        let replies = endpoint.exchange(pipelines).await?;
        match replies.into_iter().flatten().try_for_each(|reply| endpoint.require(reply).map(drop)) {
            Err(Error::Fatal(_)) => endpoint.everywhere(off).await.map(|_| Vec::new()),
            started => started.map(|()| listeners),
        }
    }

    /// Scans, and during a gap makes each key a candidate.
    pub(super) async fn scan_tracked(&mut self, scope: &Scope, cursor: &mut TrackedCursor) -> Result<(Vec<Key>, bool)> {
        let begun = *cursor.begun.get_or_insert(self.tracking.starts);
        let (keys, more) = self.reader.scan(scope, &mut cursor.position).await?;
        let is_complete = !more && *scope == self.claim.scope && begun == self.tracking.starts;
        if is_complete {
            self.tracking.scanned = begun;
        }
        if let Some(coverage) = self.fence.marker.coverage.as_mut().filter(|coverage| coverage.has_gap) {
            self.tracking.candidates.extend(keys.iter().map(|key| (key.clone(), Some(coverage.until_ms))));
            if is_complete && !self.tracking.listeners.is_empty() {
                *coverage = Coverage::after_write_at(clock::unix_ms());
            }
        }
        Ok((keys, more))
    }

    /// Keeps the candidates that exist, and are not known to have been idle. It must precede a read of their values,
    /// which resets the idle time before Redis 7.2.
    pub(super) async fn sift_candidates(&mut self) -> Result<()> {
        let Tracking { candidates, touched, .. } = &mut self.tracking;
        if candidates.is_empty() {
            return Ok(());
        }
        let questions = candidates.iter().map(|(key, _)| (key.clone(), command!["OBJECT", "IDLETIME", key.name]));
        let now_ms = clock::unix_ms();
        let replies = self.reader.pipeline(&Vec::from_iter(questions)).await?;
        touched.extend(candidates.drain(..).zip(replies).filter_map(|((key, since_ms), reply)| match reply {
            Ok(Value::Null) => None,
            Ok(Value::Integer(idle)) if Some(now_ms.saturating_sub(idle.unsigned_abs() * 1000)) <= since_ms => None,
            _ => Some(key),
        }));
        Ok(())
    }

    /// Reads the listeners. That must go on while the source is down, or their messages would fill the target's memory.
    pub(super) async fn hear(&mut self) -> Result<()> {
        let (now_ms, tracking) = (clock::unix_ms(), &mut self.tracking);
        for (listener, server) in tracking.listeners.iter_mut().zip(self.fence.endpoint.servers()) {
            // The reply follows the messages about earlier writes.
            if let Err(error) = listener.call(&[b"PING"]).await {
                self.fence.endpoint.close();
                return Err(lost(&server, &error));
            }
            while let Some(message) = listener.take_push() {
                let keys = message.as_slice().and_then(|parts| parts.get(1)?.as_slice()).unwrap_or_default();
                tracking.names.extend(keys.iter().filter_map(Value::as_bytes).cloned());
            }
        }
        if !tracking.names.is_empty() {
            let scope = &self.claim.scope;
            let databases = BTreeSet::from_iter(self.reader.used_databases(scope).await?.into_iter().map(|it| it.1));
            // Until a scan has ended, many keys differ anyway, and a namesake in another database must not stop the
            // mirror. Later no idle time is trusted, since Redis does not update it while it saves.
            let since_ms = (tracking.scanned != tracking.starts).then(|| tracking.heard_ms - IDLE_ERROR_MS);
            let names = std::mem::take(&mut tracking.names);
            let keys = names.iter().flat_map(|name| databases.iter().map(|database| Key::new(*database, name)));
            tracking.candidates.extend(keys.filter(|key| scope.contains(key)).map(|key| (key, since_ms)));
        }
        tracking.heard_ms = now_ms;
        self.sift_candidates().await
    }

    /// The keys that have been touched since the last call.
    pub(super) async fn take_touched(&mut self) -> Result<Vec<Key>> {
        self.hear().await?;
        // The keys of this call are not compared yet.
        let compared_ms = std::mem::replace(&mut self.tracking.taken_ms, self.tracking.heard_ms);
        if let Some(coverage) = &mut self.fence.marker.coverage {
            coverage.extend(compared_ms.saturating_sub(IDLE_ERROR_MS));
        }
        Ok(Vec::from_iter(std::mem::take(&mut self.tracking.touched)))
    }
}
