//! A connection to one server, and what that server says about itself.

use super::model::{Error, Identity, Result};
use super::server::Server;
use super::{evidence, info, wire};
use bytes::Bytes;
use larder_client::{Address, Connection, Options, Value};
use std::str::FromStr;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

pub(crate) use crate::replies::{Command, Reply, command, is_unavailable, text_of};

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// After this many probes, and one more for each megabyte sent, a connection to a live server counts as broken.
const PROBES_MAX: usize = 30;

/// Classifies an error reply.
pub fn refusal(address: &Address, error: &str) -> Error {
    let message = format!("{address}: {error}");
    if is_unavailable(error) || error.starts_with("OOM") { Error::Transient(message) } else { Error::Fatal(message) }
}

pub fn reply_of(value: Value) -> Reply {
    match value {
        Value::Error(text) => Err(String::from_utf8_lossy(&text).into_owned()),
        value => Ok(value),
    }
}

/// A server process, as it was last seen.
#[derive(Clone)]
pub struct Instance {
    pub server: Server,
    /// Two sections of INFO; empty if the user may not read them.
    general: String,
    replication: String,
    pub node_id: String,
    /// Whether it was found as a shard of a cluster, whatever its INFO says.
    pub(super) is_shard: bool,
    /// The cluster's identity, if the server is a Larder node that answers LARDER CHANGES.
    pub identity: Option<Identity>,
    /// Send time of the last request that the server answered.
    seen: Instant,
}

impl Instance {
    pub fn field<T: FromStr>(&self, name: &str) -> Option<T> {
        info::field(&self.general, name).or_else(|| info::field(&self.replication, name))
    }

    pub fn run_id(&self) -> Option<String> {
        self.field("run_id")
    }

    pub fn major_version(&self, field: &str) -> Option<u32> {
        self.field::<String>(field)?.split('.').next()?.parse().ok()
    }

    /// Whether the server is older than Redis 7, or reports no version.
    pub fn is_before_redis_7(&self) -> bool {
        self.major_version("redis_version") < Some(7)
    }

    pub fn is_larder(&self) -> bool {
        self.identity.is_some() || self.general.contains("larder_version:")
    }

    pub fn is_cluster(&self) -> bool {
        self.is_shard || self.general.contains("_mode:cluster")
    }

    /// Whether it is a Larder node in which an import or REPLICAOF is the only writer.
    pub fn is_following(&self) -> bool {
        info::is_following(&self.replication)
    }

    /// Why it may lack writes of its primary.
    pub(super) fn staleness(&self) -> Option<&'static str> {
        evidence::staleness(&self.replication).filter(|_| !self.is_larder())
    }

    /// Whether it follows another server. A Larder node that reports the role only for Sentinel clients does not.
    pub fn is_replica(&self) -> bool {
        let follows = !self.is_larder() || self.replication.contains("slave_read_repl_offset:");
        self.replication.contains("role:slave") && follows
    }

    /// Whether this is the same process (for Larder, cluster) as `earlier`, and has lost none of its writes.
    pub fn is_same(&self, earlier: &Self) -> bool {
        match self.identity.as_ref().zip(earlier.identity.as_ref()) {
            Some((now, before)) => before.check(now).is_ok(),
            None if self.run_id() != earlier.run_id() => false,
            None if self.is_replica() || earlier.is_replica() => self.shares_history(earlier),
            // A changed `master_replid2` shows that the server was a replica in between.
            None => self
                .field::<String>("master_replid2")
                .is_none_or(|id| id.bytes().all(|digit| digit == b'0') || Some(id) == earlier.field("master_replid2")),
        }
    }

    /// Whether this server is `earlier`, or was its replica. A shared replication id does not suffice, since a server
    /// that restarts from a file keeps it, too.
    pub fn succeeds(&self, earlier: &Self) -> bool {
        let ran_before = self.field::<u64>("uptime_in_seconds") > Some(earlier.seen.elapsed().as_secs() + 1);
        let is_another = ran_before || self.server.address != earlier.server.address && self.has_another_id(earlier);
        self.is_same(earlier) || is_another && self.shares_history(earlier)
    }

    fn has_another_id(&self, earlier: &Self) -> bool {
        self.node_id.is_empty() || self.node_id != earlier.node_id
    }

    fn shares_history(&self, earlier: &Self) -> bool {
        let history = earlier.field::<String>("master_replid");
        history.is_some() && [self.field("master_replid"), self.field("master_replid2")].contains(&history)
    }
}

pub struct Link {
    pub instance: Instance,
    connection: Connection,
}

impl Link {
    pub async fn open(server: Server) -> Result<Self> {
        let late = Error::Transient(format!("{} does not answer", server.address));
        timeout(HANDSHAKE_TIMEOUT, Self::greet(server)).await.unwrap_or(Err(late))
    }

    async fn greet(server: Server) -> Result<Self> {
        let patient = Server { options: Options { reply_timeout: None, ..server.options.clone() }, ..server.clone() };
        let mut connection = patient.connect_plainly().await.map_err(|error| match error {
            larder_client::Error::Reply(text) => refusal(&server.address, &text),
            error => Error::Transient(error.to_string()),
        })?;
        let greeting = [
            command!["INFO", "server"],
            command!["INFO", "replication"],
            command!["CLUSTER", "MYID"],
            command!["CLIENT", "NO-TOUCH", "ON"],
            wire::read_request(&[]),
        ];
        let seen = Instant::now();
        let replies = transfer(&mut connection, &server.address, &greeting).await?;
        if let Some(error) = replies.iter().filter_map(|reply| reply.as_ref().err()).find(|text| is_unavailable(text)) {
            return Err(refusal(&server.address, error));
        }
        if replies[0].as_ref().is_err_and(|error| error.starts_with("NOAUTH")) {
            return Err(Error::Fatal(format!(
                "{} wants a password: give --password, or put it in the URL",
                server.address
            )));
        }
        let [general, replication, node_id] = [0, 1, 2].map(|at| replies[at].as_ref().map(text_of).unwrap_or_default());
        // Under `cluster-discovery no`, only INFO has the id.
        let node_id = info::field(&general, "node_id").unwrap_or(node_id);
        let identity = replies[4].as_ref().ok().map(|reply| wire::read_reply(reply, 0)).transpose()?.map(|read| read.0);
        let instance = Instance { server, general, replication, node_id, is_shard: false, identity, seen };
        Ok(Self { instance, connection })
    }

    pub fn has_failed(&mut self) -> bool {
        self.connection.has_failed()
    }

    /// Sends a pipeline. With `refreshes`, a trailing command updates `instance`. The link is unusable after an error.
    pub async fn exchange(
        &mut self,
        mut commands: Vec<Command>,
        patience: Duration,
        refreshes: bool,
    ) -> Result<Vec<Reply>> {
        let Self { instance, connection } = self;
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let has_identity = instance.identity.is_some();
        if refreshes {
            commands.push(if has_identity { wire::read_request(&[]) } else { command!["INFO", "replication"] });
        }
        let megabytes = commands.iter().flatten().map(Bytes::len).sum::<usize>() >> 20;
        let (address, sent) = (&instance.server.address, Instant::now());
        let mut replies = tokio::select! {
            biased;
            replies = transfer(connection, address, &commands) => replies?,
            () = silence(instance, patience, PROBES_MAX + megabytes) => {
                return Err(Error::Transient(format!("{address} does not answer")));
            }
        };
        match replies.pop_if(|_| refreshes) {
            Some(Ok(reply)) if has_identity => instance.identity = Some(wire::read_reply(&reply, 0)?.0),
            Some(Ok(reply)) => instance.replication = text_of(&reply),
            Some(Err(error)) if has_identity => return Err(refusal(address, &error)),
            _ => {}
        }
        instance.seen = sent;
        Ok(replies)
    }
}

async fn transfer(connection: &mut Connection, address: &Address, commands: &[Command]) -> Result<Vec<Reply>> {
    let replies = connection.pipeline(commands).await.into_iter().map(|reply| match reply {
        Ok(value) => Ok(Ok(value)),
        Err(larder_client::Error::Reply(text)) if text.starts_with("ERR Protocol error") => {
            Err(Error::Fatal(format!("{address}: {text}. Raise its proto-max-bulk-len, or permit CONFIG GET")))
        }
        Err(larder_client::Error::Reply(text) | larder_client::Error::Invalid(text)) => Ok(Err(text)),
        Err(error) => Err(Error::Transient(format!("{address}: {error}"))),
    });
    replies.collect()
}

/// Returns once the server fails a probe on a second connection, or after `probes` probes. Probing distinguishes a
/// frozen server from the slow transfer of a large value.
async fn silence(instance: &Instance, patience: Duration, probes: usize) {
    // Redis answers nobody while it runs a long command.
    let patience = if instance.is_larder() { patience } else { patience * 3 };
    for _ in 0..probes {
        sleep(patience).await;
        match timeout(patience * 2, Link::greet(instance.server.clone())).await {
            Ok(Ok(probe)) if probe.instance.run_id() == instance.run_id() => {}
            _ => return,
        }
    }
}
