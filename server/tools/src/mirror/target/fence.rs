//! Keeps a write that was given up from taking effect after a later one.
//!
//! Writes are transactions under a WATCH of the marker key, and each new session first changes that key. The WATCH for
//! a transaction ends the pipeline of the previous one, so it costs no round trip. A Redis Cluster has no transactions
//! across slots: there, a new session kills the connections of all earlier ones.

use super::marker::Marker;
use crate::endpoint::Endpoint;
use crate::endpoint::link::{Command, Reply, command, reply_of, text_of};
use crate::mirror::model::{Error, LEASE_KEY, MARKER_KEY, Result};
use bytes::Bytes;
use larder_client::Value;
use std::time::{Duration, Instant};

const LEASE_MS: &str = "10000";
const LEASE_POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long a Redis Cluster is written to without a look at the marker.
const TRUST_PERIOD: Duration = Duration::from_secs(2);
const CONNECTION_NAME: &str = "larder-mirror-writer";
/// Runs commands, each preceded by its length, if the marker has the value of the first argument.
const RUN_DESPITE_OOM: &str = "#!lua flags=allow-oom
if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return false end
local replies, at = {}, 2
while ARGV[at] do
  replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + ARGV[at]))
  at = at + ARGV[at] + 1
end
return replies";

pub struct Fence {
    /// Not for reading values: their EXEC would end the WATCH.
    pub endpoint: Endpoint,
    /// The marker as it was last read or written. Empty if there is none.
    value: Bytes,
    /// The session that has fenced all others.
    session: Option<u64>,
    /// When the pipeline was sent that last found the marker unchanged.
    confirmed: Instant,
}

impl Fence {
    pub fn new(endpoint: Endpoint) -> Self {
        Self { endpoint, value: Bytes::new(), session: None, confirmed: Instant::now() }
    }

    pub fn is_held(&self) -> bool {
        self.session == Some(self.endpoint.sessions)
    }

    async fn at_marker(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.endpoint.exchange_at(self.endpoint.shard_of(MARKER_KEY.as_bytes()), commands).await
    }

    /// The reply to the last command, if all succeed.
    pub async fn ask(&mut self, commands: Vec<Command>) -> Result<Value> {
        self.at_marker(commands).await?.into_iter().try_fold(Value::Null, |_, reply| self.endpoint.require(reply))
    }

    /// Watches and reads the marker. An invalid one counts as that of another source.
    pub async fn watch(&mut self) -> Result<Option<Marker>> {
        self.session = None;
        // The empty transaction ends an earlier WATCH, and proves that MULTI is permitted.
        let found = self.ask(transaction(Vec::new())).await?;
        self.value = found.as_bytes().cloned().unwrap_or_default();
        Ok(found.as_bytes().map(|text| serde_json::from_slice(text).unwrap_or_default()))
    }

    /// When the lease expires, if there is one.
    pub async fn lease(&mut self) -> Result<Option<i64>> {
        Ok(self.ask(vec![command!["PEXPIRETIME", LEASE_KEY]]).await?.as_i64().filter(|at| *at >= 0))
    }

    /// Waits until the lease of another mirror has lapsed. Fails if it is renewed.
    pub async fn outwait_lease(&mut self) -> Result<()> {
        let first = self.lease().await?;
        while let Some(expiry) = self.lease().await? {
            if Some(expiry) != first {
                return Err(Error::Fatal(format!("another mirror is writing to {}. Stop it first", self.endpoint)));
            }
            tokio::time::sleep(LEASE_POLL_PERIOD).await;
        }
        Ok(())
    }

    /// Replaces the marker that [`Fence::watch`] has read, and takes the lease.
    pub async fn take(&mut self, marker: &Marker) -> Result<()> {
        let value = Bytes::from(serde_json::json!(marker).to_string());
        // The connections get their name first, so that the next session to change the marker finds them.
        self.other_writers().await?;
        self.control(vec![command!["SET", MARKER_KEY, value], renewal()], value).await?;
        let kills = self.other_writers().await?;
        for reply in self.endpoint.exchange(kills).await?.into_iter().flatten() {
            self.endpoint.require(reply)?;
        }
        self.session = Some(self.endpoint.sessions);
        Ok(())
    }

    /// Names this session's connections to a Redis Cluster, and returns the commands that kill others of that name.
    async fn other_writers(&mut self) -> Result<Vec<Vec<Command>>> {
        let mut kills = Vec::new();
        if !self.endpoint.instance().is_cluster() {
            return Ok(kills);
        }
        let (name, nobody) = (format!(" name={CONNECTION_NAME} "), i64::MAX.to_string());
        // CLIENT KILL spares the connection that sends it.
        let kill = |id: &str| command!["CLIENT", "KILL", "ID", id];
        let commands = vec![command!["CLIENT", "SETNAME", CONNECTION_NAME], kill(&nobody), command!["CLIENT", "LIST"]];
        for replies in self.endpoint.exchange(vec![commands; self.endpoint.servers().len()]).await? {
            let list = text_of(&replies.into_iter().try_fold(Value::Null, |_, reply| self.endpoint.require(reply))?);
            let writers = list.lines().filter(|line| line.contains(&name));
            kills.push(writers.filter_map(|line| line.strip_prefix("id=")?.split(' ').next()).map(kill).collect());
        }
        Ok(kills)
    }

    pub async fn renew(&mut self) -> Result<()> {
        self.control(vec![renewal()], self.value.clone()).await
    }

    async fn control(&mut self, commands: Vec<Command>, next_value: Bytes) -> Result<()> {
        let error = self.transact(commands, next_value).await?.into_iter().find_map(Reply::err);
        error.map_or(Ok(()), |error| Err(self.endpoint.refusal(&error)))
    }

    /// Runs commands at the marker's server, unless the marker has changed. They leave it at `next_value`. If the
    /// server lacks the memory or a command for the transaction, that is the reply to each.
    async fn transact(&mut self, commands: Vec<Command>, next_value: Bytes) -> Result<Vec<Reply>> {
        let (count, sent, session) = (commands.len(), Instant::now(), self.session.take());
        let script = self.script(&commands);
        let mut replies = self.at_marker(transaction(commands)).await?;
        let mut result = replies.remove(count + 1).map_err(|error| {
            let cause = replies.iter().find_map(|reply| reply.as_ref().err()).unwrap_or(&error);
            cause.trim_start_matches("EXECABORT Transaction discarded because of: ").to_owned()
        });
        if let Some(script) = script.filter(|_| result.as_ref().is_err_and(|error| error.starts_with("OOM"))) {
            replies = self.at_marker([vec![script], transaction(Vec::new())].concat()).await?;
            result = replies.remove(0).or(result);
        }
        if matches!(result, Ok(Value::Array(_))) {
            self.value = next_value;
        }
        let is_watched = matches!(replies.as_slice(), [.., Ok(_), marker] if self.is_own(marker));
        let results = match result {
            Ok(Value::Array(all)) if is_watched && all.len() == count => all.into_iter().map(reply_of).collect(),
            Err(error) if is_watched && (error.starts_with("OOM") || error.starts_with("ERR unknown command")) => {
                vec![Err(error); count]
            }
            Err(error) => return Err(self.endpoint.refusal(&error)),
            Ok(_) => return Err(self.interrupted()),
        };
        (self.session, self.confirmed) = (session, sent);
        Ok(results)
    }

    /// The same as a script, if the commands only delete keys or set the mirror's own. These must pass at a full target
    /// to make room, but Redis 7.0 and Larder then refuse every command after MULTI.
    fn script(&self, commands: &[Command]) -> Option<Command> {
        let (mut keys, mut arguments) = (command![MARKER_KEY], vec![self.value.clone()]);
        for command in commands {
            match &command[0][..] {
                b"DEL" | b"SET" => keys.push(command[1].clone()),
                b"SELECT" => {}
                _ => return None,
            }
            arguments.push(command.len().to_string().into());
            arguments.extend_from_slice(command);
        }
        Some([command!["EVAL", RUN_DESPITE_OOM, keys.len().to_string()], keys, arguments].concat())
    }

    /// Runs a pipeline at each primary, in one round trip.
    pub async fn write(&mut self, mut pipelines: Vec<Vec<Command>>) -> Result<Vec<Vec<Reply>>> {
        if !self.is_held() {
            return Err(self.interrupted());
        }
        if pipelines.iter().all(Vec::is_empty) {
            return Ok(Vec::new());
        }
        if !self.endpoint.instance().is_cluster() {
            return Ok(vec![self.transact(pipelines.remove(0), self.value.clone()).await?]);
        }
        if self.confirmed.elapsed() > TRUST_PERIOD {
            self.renew().await?;
        }
        let (shard, sent) = (self.endpoint.shard_of(MARKER_KEY.as_bytes()), Instant::now());
        pipelines[shard].push(command!["GET", MARKER_KEY]);
        let mut replies = self.endpoint.exchange(pipelines).await?;
        if !replies[shard].pop().is_some_and(|marker| self.is_own(&marker)) {
            self.session = None;
            return Err(self.interrupted());
        }
        self.confirmed = sent;
        Ok(replies)
    }

    /// Deletes the lease, and the marker unless it is kept.
    pub async fn release(&mut self, keeps_marker: bool) -> Result<()> {
        self.session = None;
        match keeps_marker {
            true => self.control(vec![command!["DEL", LEASE_KEY]], self.value.clone()).await,
            false => self.control(vec![command!["DEL", LEASE_KEY, MARKER_KEY]], Bytes::new()).await,
        }
    }

    fn is_own(&self, marker: &Reply) -> bool {
        marker.as_ref().is_ok_and(|marker| marker.as_bytes().cloned().unwrap_or_default() == self.value)
    }

    fn interrupted(&self) -> Error {
        Error::Transient(format!("{} has not confirmed a write", self.endpoint))
    }
}

fn transaction(mut commands: Vec<Command>) -> Vec<Command> {
    commands.insert(0, command!["MULTI"]);
    commands.extend([command!["EXEC"], command!["WATCH", MARKER_KEY], command!["GET", MARKER_KEY]]);
    commands
}

fn renewal() -> Command {
    command!["SET", LEASE_KEY, "1", "PX", LEASE_MS]
}
