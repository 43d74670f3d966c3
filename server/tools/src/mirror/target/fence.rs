//! Write fencing: keeps an abandoned write from taking effect after a later one.
//!
//! Writes are transactions under a WATCH of the marker key, and each of them changes that key. The WATCH for a
//! transaction ends the pipeline of the previous one, so it costs no round trip. A *sharded* target, such as a Redis
//! Cluster, has no transactions across slots: there, a new session kills the connections of all earlier ones.

use super::counters::{count_writes, process_of};
use super::marker::Marker;
use super::tracking::Coverage;
use crate::endpoint::Endpoint;
use crate::endpoint::link::{Command, Reply, command, reply_of, text_of};
use crate::endpoint::markers::{LEASE_KEY, MARKER_KEY, PART_PREFIX};
use crate::endpoint::model::{Error, Result};
use bytes::Bytes;
use larder_base::clock;
use larder_client::Value;
use std::time::Duration;

const LEASE_MS: &str = "10000";
const LEASE_POLL_PERIOD: Duration = Duration::from_millis(100);
const UNFENCED: &str =
    "Without transactions across slots, only CLIENT SETNAME, LIST and KILL can fence a delayed write";
const CONNECTION_NAME: &str = "larder-mirror-writer";
/// Lua script that runs the commands in `ARGV`, each preceded by its word count, if the marker equals `ARGV[1]`.
const RUN_DESPITE_OOM: &str = "if (redis.call('GET', KEYS[1]) or '') ~= ARGV[1] then return false end
local replies, at = {}, 2
while ARGV[at] do
  replies[#replies + 1] = redis.call(unpack(ARGV, at + 1, at + ARGV[at]))
  at = at + ARGV[at] + 1
end
return replies";

pub struct Fence {
    /// The endpoint for writes. It must not read values, since the EXEC of a read would end the WATCH.
    pub endpoint: Endpoint,
    /// The marker that this mirror writes.
    pub marker: Marker,
    /// The marker as it was last read or written. Empty if there is none.
    value: Bytes,
    /// The session that has fenced all others.
    session: Option<u64>,
    pub is_sharded: bool,
    /// Whether a script has run since the counters were read. Larder counts its writes at the node that runs it.
    pub has_run_script: bool,
}

/// Whether an endpoint refuses transactions across slots. A proxy may do so without saying that it is a cluster.
pub async fn is_sharded(endpoint: &mut Endpoint) -> Result<bool> {
    endpoint.open().await?;
    if endpoint.is_larder() || endpoint.instance().is_cluster() {
        return Ok(!endpoint.is_larder());
    }
    let reads = ["a", "b"].map(|tag| command!["EXISTS", format!("{PART_PREFIX}{tag}}}")]);
    let replies = endpoint.send_to(0, [vec![command!["MULTI"]], reads.into(), vec![command!["EXEC"]]].concat()).await?;
    Ok(replies.iter().any(|reply| reply.as_ref().is_err_and(|error| error.contains("CROSSSLOT"))))
}

/// Names the connections of a session, and returns for each server the commands that kill others of that name.
pub async fn other_writers(endpoint: &mut Endpoint) -> Result<Vec<Vec<Command>>> {
    let (name, nobody, mut kills) = (format!(" name={CONNECTION_NAME} "), i64::MAX.to_string(), Vec::new());
    // CLIENT KILL spares the connection that sends it.
    let kill = |id: &str| command!["CLIENT", "KILL", "ID", id];
    let commands = vec![command!["CLIENT", "SETNAME", CONNECTION_NAME], kill(&nobody), command!["CLIENT", "LIST"]];
    for replies in endpoint.exchange(vec![commands; endpoint.servers().len()]).await? {
        let list = replies.into_iter().try_fold(Value::Null, |_, reply| endpoint.require(reply));
        let list = list.map(|list| text_of(&list)).and_then(|list| match list.contains(&name) {
            true => Ok(list),
            false => Err(Error::Fatal(format!("{endpoint}: CLIENT LIST does not show this connection"))),
        });
        let list = list.map_err(|error| match error {
            Error::Fatal(reason) => Error::Fatal(format!("{reason}. {UNFENCED}")),
            error => error,
        })?;
        let writers = list.lines().filter(|line| line.contains(&name));
        kills.push(writers.filter_map(|line| line.strip_prefix("id=")?.split(' ').next()).map(kill).collect());
    }
    Ok(kills)
}

/// Kills the connections of other sessions to a sharded target.
pub async fn kill_other_writers(endpoint: &mut Endpoint) -> Result<()> {
    let kills = other_writers(endpoint).await?;
    endpoint.exchange(kills).await?.into_iter().flatten().try_for_each(|reply| endpoint.require(reply).map(drop))
}

impl Fence {
    pub fn new(endpoint: Endpoint, holder: String) -> Self {
        let marker = Marker { holder, ..Marker::default() };
        Self { endpoint, marker, value: Bytes::new(), session: None, is_sharded: false, has_run_script: false }
    }

    pub fn is_held(&self) -> bool {
        self.session == Some(self.endpoint.sessions)
    }

    async fn at_marker(&mut self, commands: Vec<Command>) -> Result<Vec<Reply>> {
        self.endpoint.exchange_at(self.endpoint.shard_of(MARKER_KEY.as_bytes()), commands).await
    }

    /// Sends commands to the marker's server. Returns the last reply, if all succeed.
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

    /// Milliseconds until the mirror lease expires; `None` if there is none.
    pub async fn lease(&mut self) -> Result<Option<i64>> {
        Ok(self.ask(vec![command!["PTTL", LEASE_KEY]]).await?.as_i64().filter(|ms| *ms >= 0))
    }

    /// Waits until another mirror's lease has expired. Fails if it is renewed.
    pub async fn outwait_lease(&mut self) -> Result<()> {
        let mut before = i64::MAX;
        while let Some(left) = self.lease().await? {
            if left > std::mem::replace(&mut before, left) {
                return Err(Error::Fatal(format!("another mirror is writing to {}. Stop it first", self.endpoint)));
            }
            tokio::time::sleep(LEASE_POLL_PERIOD).await;
        }
        Ok(())
    }

    /// Replaces the marker that [`Fence::watch`] has read, and takes the mirror lease.
    pub async fn take(&mut self) -> Result<()> {
        self.marker.fences += 1;
        if self.is_sharded {
            // Name the connections first, so that the next session to change the marker can find and kill them.
            other_writers(&mut self.endpoint).await?;
        }
        self.renew().await?;
        if self.is_sharded {
            kill_other_writers(&mut self.endpoint).await?;
        }
        self.session = Some(self.endpoint.sessions);
        Ok(())
    }

    pub async fn renew(&mut self) -> Result<()> {
        self.marker.renewed_ms = clock::unix_ms();
        self.control(vec![command!["SET", LEASE_KEY, "1", "PX", LEASE_MS]], Some(self.marker.clone())).await
    }

    async fn control(&mut self, commands: Vec<Command>, marker: Option<Marker>) -> Result<()> {
        let error = self.transact(commands, marker).await?.into_iter().find_map(Reply::err);
        error.map_or(Ok(()), |error| Err(self.endpoint.refusal(&error)))
    }

    /// Adds `writes` to the ledger in `marker`, for the server process of `shard`.
    fn announce(&self, marker: &mut Marker, shard: usize, writes: u64) {
        if let Some(run_id) = self.endpoint.run_id_of(shard) {
            marker.writes.add(process_of(&run_id), writes as i64);
        }
    }

    /// Replaces or deletes the marker and runs `commands` in one transaction, unless the marker has changed. The first
    /// reply is that of the marker's write. After an OOM or unknown-command error, every reply is that error.
    async fn transact(&mut self, commands: Vec<Command>, mut marker: Option<Marker>) -> Result<Vec<Reply>> {
        // Before Redis 7, a script that has written once may go on at a full server.
        let deletes = marker.is_none() || self.endpoint.instance().is_before_redis_7();
        let mut all = Vec::from_iter(deletes.then(|| command!["DEL", MARKER_KEY]));
        let mut next_value = Bytes::new();
        if let Some(marker) = &mut marker {
            let writes = all.len() as u64 + 1 + count_writes(&commands);
            self.announce(marker, self.endpoint.shard_of(MARKER_KEY.as_bytes()), writes);
            next_value = serde_json::json!(marker).to_string().into();
            all.push(command!["SET", MARKER_KEY, next_value]);
        }
        let skipped = all.len() - 1;
        all.extend(commands);
        let (count, session, script) = (all.len(), self.session.take(), self.script(&all));
        let mut replies = self.at_marker(transaction(all)).await?;
        let mut result = replies.remove(count + 1).map_err(|error| {
            let cause = replies.iter().find_map(|reply| reply.as_ref().err()).unwrap_or(&error);
            cause.trim_start_matches("EXECABORT Transaction discarded because of: ").to_owned()
        });
        if let Some(script) = script.filter(|_| result.as_ref().is_err_and(|error| error.starts_with("OOM"))) {
            replies = self.at_marker([vec![script], transaction(Vec::new())].concat()).await?;
            (result, self.has_run_script) = (replies.remove(0).or(result), true);
        }
        if matches!(result, Ok(Value::Array(_))) {
            self.value = next_value;
            self.marker = marker.unwrap_or_else(|| self.marker.clone());
        }
        let is_watched = matches!(replies.as_slice(), [.., Ok(_), marker] if self.is_own(marker));
        let mut results = match result {
            Ok(Value::Array(all)) if is_watched && all.len() == count => all.into_iter().map(reply_of).collect(),
            Err(error) if is_watched && (error.starts_with("OOM") || error.starts_with("ERR unknown command")) => {
                vec![Err(error); count]
            }
            Err(error) => return Err(self.endpoint.refusal(&error)),
            Ok(_) => return Err(self.interrupted()),
        };
        self.session = session;
        Ok(results.split_off(skipped))
    }

    /// The transaction as an EVAL, if the commands only delete keys or set the mirror's own. Such writes must succeed
    /// at a full target to make room, but a full Redis 7.0 or Larder refuses every command after MULTI.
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
        let flags = if self.endpoint.instance().is_before_redis_7() { "" } else { "#!lua flags=allow-oom\n" };
        Some([command!["EVAL", [flags, RUN_DESPITE_OOM].concat(), keys.len().to_string()], keys, arguments].concat())
    }

    /// Runs a pipeline at each primary. That takes one round trip, and two if the target is sharded.
    pub async fn write(&mut self, mut pipelines: Vec<Vec<Command>>) -> Result<Vec<Vec<Reply>>> {
        if !self.is_held() {
            return Err(self.interrupted());
        }
        if pipelines.iter().all(Vec::is_empty) {
            return Ok(Vec::new());
        }
        if let Some(coverage) = &mut self.marker.coverage {
            coverage.extend(Coverage::after_write_at(clock::unix_ms()).until_ms);
        }
        let mut marker = self.marker.clone();
        if !self.is_sharded {
            return Ok(vec![self.transact(pipelines.remove(0), Some(marker)).await?.split_off(1)]);
        }
        for (shard, commands) in pipelines.iter().enumerate() {
            self.announce(&mut marker, shard, count_writes(commands));
        }
        self.control(Vec::new(), Some(marker)).await?;
        self.endpoint.exchange(pipelines).await
    }

    /// Deletes the mirror lease, and the marker unless `keeps_marker`.
    pub async fn release(&mut self, keeps_marker: bool) -> Result<()> {
        self.session = None;
        self.control(vec![command!["DEL", LEASE_KEY]], keeps_marker.then(|| self.marker.clone())).await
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
