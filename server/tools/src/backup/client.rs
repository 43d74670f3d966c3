//! An endpoint for backups: it repeats commands through failovers, and the loss of its initial node.

use crate::endpoint::server::Server;
use crate::endpoint::{Endpoint, info, wire};
use crate::indexes::Channel;
use crate::parts::LargeValue;
use crate::replies::{self, Command, Error, Reply, is_transient};
use crate::{ExitError, failed, unreachable};
use bytes::Bytes;
use futures::future::join_all;
use larder_client::Value;
use larder_commands::cluster::larder::Status;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long commands are retried, and the pause between attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a node has to report a statistic.
const STATS_TIMEOUT: Duration = Duration::from_secs(2);

/// A client that retries through failovers, so all commands sent through it must be idempotent.
pub struct ClusterClient {
    endpoint: Endpoint,
    database: u16,
    /// The members by their ids. The client reconnects only if there are several: a single node that comes back may
    /// have other data.
    members: Vec<(String, Server)>,
    /// The explicitly set cluster-wide settings, used if CONFIG is disabled. `None` if the status is not known.
    settings: Option<BTreeMap<String, String>>,
}

impl ClusterClient {
    /// Connects to one node, and stays with it.
    pub async fn connect(server: &Server) -> Result<Self, ExitError> {
        Ok(Self { endpoint: Endpoint::direct(server.clone()).await?, database: 0, members: Vec::new(), settings: None })
    }

    /// Connects to the node that has reported `status`, and fails over to another member if that node is lost.
    pub async fn connect_to_cluster(server: &Server, status: &Status) -> Result<Self, ExitError> {
        let mut client = Self::connect(server).await?;
        for node in status.nodes.iter().filter(|node| !matches!(node.state.as_str(), "down" | "left")) {
            let address = if node.id == status.me { Ok(server.address.clone()) } else { node.client.parse() };
            client.members.extend(address.map(|address| (node.id.clone(), server.at(address))));
        }
        client.endpoint.set_members(client.members.iter().map(|(id, at)| (at.address.clone(), id.clone())).collect());
        client.settings = Some(status.settings.values.clone());
        // On the cluster port, a node serves only the keys that it leads.
        let setting = client.try_call(&[b"CONFIG", b"GET", b"cluster-enabled"]).await?.unwrap_or(Value::Null);
        if client.endpoint.instance().is_cluster()
            || setting.get("cluster-enabled").and_then(Value::as_str) == Some("yes")
        {
            let me = status.nodes.iter().find(|node| node.id == status.me).map_or("", |node| &node.client);
            return Err(failed(format!("{} is a cluster port. Give the client port: --node {me}", server.address)));
        }
        Ok(client)
    }

    /// Repeats a call while it fails for a transient reason.
    async fn insist<T>(&mut self, call: impl AsyncFn(&mut Endpoint) -> replies::Result<T>) -> Result<T, ExitError> {
        let (mut failed_at, mut failure) = (None, None);
        loop {
            let sessions = self.endpoint.sessions;
            let reason = match self.endpoint.open().await {
                Ok(()) if sessions != self.endpoint.sessions && !self.is_at_member() => None,
                Ok(()) => match call(&mut self.endpoint).await {
                    Err(Error::Transient(reason)) => Some(reason),
                    result => return Ok(result?),
                },
                Err(_) => None,
            };
            let is_lost = reason.is_none() && self.members.len() < 2;
            failure = reason.or(failure);
            if is_lost || failed_at.get_or_insert_with(Instant::now).elapsed() > RETRY_TIMEOUT {
                let reason = failure.unwrap_or_else(|| format!("the connection to {} is lost", self.endpoint));
                return Err(unreachable(format!("the cluster does not answer: {reason}")));
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Whether the new session is with a known member of a multi-node cluster; closes it if not. The address may now
    /// belong to a node of another cluster.
    fn is_at_member(&mut self) -> bool {
        let is_member =
            self.members.len() > 1 && self.members.iter().any(|it| it.0 == self.endpoint.instance().node_id);
        if !is_member {
            self.endpoint.close();
        }
        is_member
    }

    /// Sends the commands, and sends all of them again while one fails for a transient reason.
    pub(super) async fn pipeline<C: AsRef<[A]>, A: AsRef<[u8]>>(
        &mut self,
        commands: &[C],
    ) -> Result<Vec<Reply>, ExitError> {
        let copy = |command: &C| command.as_ref().iter().map(|word| Bytes::copy_from_slice(word.as_ref())).collect();
        self.send_to(self.database, commands.iter().map(copy).collect()).await
    }

    async fn send_to(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>, ExitError> {
        self.insist(async |endpoint| {
            let replies = endpoint.send_to(database, commands.clone()).await?;
            match replies.iter().filter_map(|reply| reply.as_ref().err()).find(|error| is_transient(error)) {
                Some(error) => Err(Error::Transient(error.clone())),
                None => Ok(replies),
            }
        })
        .await
    }

    /// Stores a large value, from its start again after a failover. See [`LargeValue::store`].
    pub(super) async fn store_large(
        &mut self,
        value: &LargeValue<'_>,
    ) -> Result<Option<Result<(), String>>, ExitError> {
        self.insist(async |endpoint| value.store(endpoint).await).await
    }

    /// Names the cluster and its count of possible losses. `None` if the user may not read all keys.
    pub async fn history(&mut self) -> Option<String> {
        let reply = self.send_to(0, vec![wire::read_request(&[])]).await.ok()?.pop()?.ok()?;
        let identity = wire::read_reply(&reply, 0).ok()?.0;
        Some(format!("{}-{}", identity.id, identity.losses))
    }

    pub(super) async fn try_call(&mut self, command: &[&[u8]]) -> Result<Reply, ExitError> {
        Ok(self.pipeline(&[command]).await?.pop().unwrap_or(Ok(Value::Null)))
    }

    /// Sends a command for which an error reply is a failure.
    pub async fn call(&mut self, command: &[&[u8]]) -> Result<Value, ExitError> {
        self.try_call(command).await?.map_err(|reason| failed(format!("{}: {reason}", command[0].escape_ascii())))
    }

    /// Chooses the database of the next commands.
    pub(super) fn select(&mut self, database: u64) {
        self.database = database.try_into().unwrap_or(u16::MAX);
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

    /// The databases that have keys, with their key counts.
    pub async fn sizes(&mut self) -> Result<Vec<(u64, u64)>, ExitError> {
        let databases = self.insist(async |endpoint| endpoint.databases().await).await?;
        Ok(databases.iter().map(|database| (database.number.into(), database.keys)).collect())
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
            info::field(&info::section(&mut server.connect().await.ok()?, "stats").await.ok()?, "evicted_keys")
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
        self.send_to(database, commands).await.map_err(|error| Error::Transient(error.reason))
    }
}
