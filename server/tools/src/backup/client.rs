//! A cluster connection that survives failovers and the loss of its initial node.

use crate::import::Server;
use crate::indexes::Channel;
use crate::replies::{self, Command, Reply, is_transient};
use crate::{ExitError, Failure, failed, unreachable};
use futures::future::join_all;
use larder_base::feature_level::FeatureLevel;
use larder_client::{Connection, Error, Value};
use larder_commands::cluster::larder::Status;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long commands are retried, and the pause between attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a node has to report a statistic.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// All commands sent through it must be idempotent.
pub struct ClusterClient {
    connection: Connection,
    database: u64,
    /// The members by their ids. The client reconnects only if there are several: a single node that comes back may
    /// have other data.
    members: Vec<(String, Server)>,
    next_member: usize,
    /// The cluster-wide settings that were given, if the cluster keeps them all.
    settings: Option<BTreeMap<String, String>>,
}

impl ClusterClient {
    /// Connects to one node, and stays with it.
    pub async fn connect(server: &Server) -> Result<Self, Error> {
        Ok(Self { connection: open(server).await?, database: 0, members: Vec::new(), next_member: 0, settings: None })
    }

    /// Connects to the node that has reported `status`, and fails over to another member if that node is lost.
    pub async fn connect_to_cluster(server: &Server, status: &Status) -> Result<Self, ExitError> {
        let mut client = Self::connect(server).await.map_err(unreachable)?;
        for node in status.nodes.iter().filter(|node| !matches!(node.state.as_str(), "down" | "left")) {
            let address = if node.id == status.me { Ok(server.address.clone()) } else { node.client.parse() };
            client.members.extend(address.map(|address| (node.id.clone(), Server { address, ..server.clone() })));
        }
        client.settings = (status.level >= FeatureLevel::CLUSTER_SETTINGS.0).then(|| status.settings.values.clone());
        // On the cluster port, a node serves only the keys that it leads.
        let is_cluster_port = match client.try_call(&[b"CONFIG", b"GET", b"cluster-enabled"]).await? {
            Ok(reply) => reply.get("cluster-enabled").and_then(Value::as_str) == Some("yes"),
            Err(_) => client
                .call(&[b"INFO", b"cluster"])
                .await?
                .as_str()
                .is_some_and(|info| info.contains("cluster_enabled:1")),
        };
        if is_cluster_port {
            let me = status.nodes.iter().find(|node| node.id == status.me).map_or("", |node| &node.client);
            return Err(failed(format!("{} is a cluster port. Give the client port: --node {me}", server.address)));
        }
        Ok(client)
    }

    /// Sends the commands, and sends all of them again while one fails for a transient reason.
    pub(super) async fn pipeline<C: AsRef<[A]>, A: AsRef<[u8]>>(
        &mut self,
        commands: &[C],
    ) -> Result<Vec<Reply>, ExitError> {
        let begun = Instant::now();
        loop {
            let replies = self.connection.pipeline(commands).await.into_iter().map(|reply| match reply {
                Ok(value) => Ok(Ok(value)),
                Err(Error::Reply(text)) if !is_transient(&text) => Ok(Err(text)),
                Err(Error::Invalid(text)) => Ok(Err(text)),
                Err(error) => Err(error),
            });
            let error = match replies.collect() {
                Ok(replies) => return Ok(replies),
                Err(error) => error,
            };
            loop {
                if begun.elapsed() > RETRY_TIMEOUT || self.connection.has_failed() && self.members.len() < 2 {
                    return Err(unreachable(format!("the cluster does not answer: {error}")));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                if !self.connection.has_failed() || self.reconnect().await.is_some() {
                    break;
                }
            }
        }
    }

    /// Tries the next member.
    async fn reconnect(&mut self) -> Option<()> {
        self.next_member += 1;
        let (id, server) = self.members.get(self.next_member.checked_rem(self.members.len())?)?;
        let mut connection = open(server).await.ok()?;
        // The address may now belong to a node of another cluster, or resolve differently on this machine.
        let is_member = match connection.call(&[b"CLUSTER", b"MYID"]).await {
            Ok(found) => found.as_str() == Some(id),
            // Under `cluster-discovery no`, only INFO has the id.
            Err(_) => connection.call(&[b"INFO", b"server"]).await.ok()?.as_str()?.contains(&format!("node_id:{id}")),
        };
        if !is_member {
            return None;
        }
        connection.call(&[b"SELECT", self.database.to_string().as_bytes()]).await.ok()?;
        self.connection = connection;
        Some(())
    }

    pub(super) async fn try_call(&mut self, command: &[&[u8]]) -> Result<Reply, ExitError> {
        Ok(self.pipeline(&[command]).await?.pop().unwrap_or(Ok(Value::Null)))
    }

    /// Sends a command for which an error reply is a failure.
    pub async fn call(&mut self, command: &[&[u8]]) -> Result<Value, ExitError> {
        self.try_call(command).await?.map_err(|reason| failed(format!("{}: {reason}", command[0].escape_ascii())))
    }

    pub(super) async fn select(&mut self, database: u64) -> Result<(), ExitError> {
        if database != self.database {
            self.call(&[b"SELECT", database.to_string().as_bytes()]).await?;
            self.database = database;
        }
        Ok(())
    }

    /// The value of a cluster-wide setting. Empty if the node does not know it.
    pub(super) async fn setting(&mut self, name: &str) -> Result<String, ExitError> {
        match (self.try_call(&[b"CONFIG", b"GET", name.as_bytes()]).await?, &self.settings) {
            (Ok(reply), _) => Ok(reply.get(name).and_then(Value::as_str).unwrap_or_default().to_owned()),
            // `rename-command` has disabled CONFIG.
            (Err(reason), Some(given)) if reason.starts_with("ERR unknown command") => {
                let value = given.get(name).map_or(larder_config::default_of(name), String::as_str);
                if name == larder_config::protection::SETTING && larder_config::protection::parse(value).is_err() {
                    return Err(failed(format!("without CONFIG, only a user of all keys can read {name}")));
                }
                Ok(value.to_owned())
            }
            (Err(reason), _) => Err(failed(format!("CONFIG: {reason}"))),
        }
    }

    pub async fn number_setting(&mut self, name: &str) -> Result<u64, ExitError> {
        self.setting(name).await?.parse().map_err(|_| failed(format!("the node does not report its setting {name}")))
    }

    /// The non-empty databases among the first `databases`, with their key counts. INFO would omit partitions whose
    /// leaders are slow to answer.
    pub async fn sizes(&mut self, databases: u64) -> Result<Vec<(u64, u64)>, ExitError> {
        let mut sizes = Vec::new();
        for database in 0..databases {
            self.select(database).await?;
            let keys = self.call(&[b"DBSIZE"]).await?.as_i64().ok_or_else(|| failed("DBSIZE: no number"))?;
            sizes.extend((keys > 0).then_some((database, keys.unsigned_abs())));
        }
        Ok(sizes)
    }

    /// The cluster's clock in Unix milliseconds, by which keys expire.
    pub(super) async fn now_ms(&mut self) -> Result<u64, ExitError> {
        let reply = self.call(&[b"TIME"]).await?;
        let part = |at: usize| reply.as_slice()?.get(at)?.as_str()?.parse::<u64>().ok();
        let time = part(0).zip(part(1)).map(|(seconds, micros)| seconds.saturating_mul(1000) + micros / 1000);
        time.ok_or_else(|| failed("TIME: no time"))
    }

    /// How many keys each member that answers has evicted, by its id.
    pub async fn evictions(&self) -> BTreeMap<String, u64> {
        let ask = async |server: &Server| {
            let info = server.connect().await.ok()?.call(&[b"INFO", b"stats"]).await.ok()?;
            info.as_str()?.lines().find_map(|line| line.strip_prefix("evicted_keys:")?.trim().parse::<u64>().ok())
        };
        let asked = self.members.iter().map(async |(id, server)| {
            Some((id.clone(), tokio::time::timeout(STATS_TIMEOUT, ask(server)).await.ok()??))
        });
        join_all(asked).await.into_iter().flatten().collect()
    }
}

impl Channel for ClusterClient {
    fn is_larder(&self) -> bool {
        true
    }

    async fn send(&mut self, database: u16, commands: Vec<Command>) -> replies::Result<Vec<Reply>> {
        let replies = match self.select(database.into()).await {
            Ok(()) => self.pipeline(&commands).await,
            Err(ExitError { failure: Failure::Failed, reason }) => Ok(vec![Err(reason); commands.len()]),
            Err(lost) => Err(lost),
        };
        replies.map_err(|error| replies::Error::Transient(error.reason))
    }
}

async fn open(server: &Server) -> Result<Connection, Error> {
    let mut connection = server.connect().await?;
    // Reading all keys must not change their LRU order. The user may lack the permission for this, so errors are
    // ignored.
    let _ = connection.call(&[b"CLIENT", b"NO-TOUCH", b"ON"]).await;
    Ok(connection)
}
