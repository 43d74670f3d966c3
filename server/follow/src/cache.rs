//! Commands to Larder. All of them may be repeated, so each is retried after an error, at the next node.

use crate::Error;
use crate::tags::{BATCH_SIZE, TAG_BYTES_MAX};
use larder_client::{Address, Command, Connection, Options, Tls, ToArgs, Value};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The timeout of a command's first attempt. It doubles each time it is reached.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a command is retried. Then the feed releases the slot, since a standby may still reach Larder.
const RETRY_MAX: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// How often the list of nodes is read, and how often while it is refused, which ACL LOG records.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(1);
const DISCOVERY_PERIOD_REFUSED: Duration = Duration::from_secs(30);

/// How to reach Larder.
pub struct Nodes {
    /// Client addresses of one cluster.
    pub addresses: Vec<Address>,
    pub options: Options,
    pub tls: Option<Tls>,
    pub database: u64,
}

/// The part of `LARDER STATUS JSON` that lists the nodes.
#[derive(Deserialize)]
struct Status {
    nodes: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    id: String,
    client: String,
}

pub(crate) struct Cache {
    nodes: Nodes,
    /// The addresses and ids that the cluster has reported, and when it was asked.
    members: Vec<(Address, String)>,
    discovered: Option<Instant>,
    /// Counts through the given addresses, and then through the members.
    turn: usize,
    connection: Option<Connection>,
}

impl Cache {
    pub fn new(nodes: Nodes) -> Self {
        Self { nodes, members: Vec::new(), discovered: None, turn: 0, connection: None }
    }

    /// Larder's time, in Unix milliseconds.
    pub async fn time_ms(&mut self) -> Result<u64, Error> {
        let time = self.call("TIME").await?.to::<(u64, u64)>();
        let (seconds, micros) = time.map_err(|error| Error::Refused(format!("Larder's TIME: {error}")))?;
        Ok(seconds.saturating_mul(1000).saturating_add(micros / 1000))
    }

    pub async fn invalidate_tags(&mut self, tags: &[Vec<u8>]) -> Result<(), Error> {
        for tags in tags.chunks(BATCH_SIZE) {
            let mut command = Command::new("CACHE.INVALIDATE");
            push_list(&mut command, "TAGS", tags);
            self.call(command).await?;
        }
        Ok(())
    }

    pub async fn invalidate_tables(&mut self, names: &BTreeSet<String>) -> Result<(), Error> {
        for names in Vec::from_iter(names).chunks(BATCH_SIZE) {
            let mut command = Command::new("CACHE.INVALIDATE");
            push_list(&mut command, "TABLES", names);
            self.call(command).await?;
        }
        Ok(())
    }

    /// Returns the reply, which is null if Larder has no memory for a SET.
    pub async fn call(&mut self, command: impl ToArgs) -> Result<Value, Error> {
        let command = Command::new(command);
        let words: Vec<&[u8]> = command.words().collect();
        let (start, mut limit) = (Instant::now(), ATTEMPT_TIMEOUT);
        loop {
            let reason = match timeout(limit, self.attempt(&words)).await {
                Ok(Ok(reply)) => return Ok(reply),
                Ok(Err(error)) if error.prefix() == Some("OOM") && words[0] == b"SET" => return Ok(Value::Null),
                Ok(Err(error)) => match advice(&error) {
                    Some(advice) => {
                        self.move_on();
                        return Err(Error::Refused(format!(
                            "Larder: {}. {advice}",
                            error.to_string().trim_end_matches('.')
                        )));
                    }
                    None => error.to_string(),
                },
                Err(_) => {
                    limit *= 2;
                    "no answer".to_owned()
                }
            };
            self.move_on();
            // Addresses that have never worked are probably wrong.
            if start.elapsed() > RETRY_MAX || self.discovered.is_none() && self.turn >= self.nodes.addresses.len() {
                return Err(Error::Unreachable(format!("Larder: {reason}")));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one attempt, and returns whether it has succeeded within `limit`.
    pub async fn try_call(&mut self, command: impl ToArgs, limit: Duration) -> bool {
        let command = Command::new(command);
        let words: Vec<&[u8]> = command.words().collect();
        let reply = timeout(limit, self.attempt(&words)).await;
        if reply.is_err() {
            self.connection = None;
        }
        matches!(reply, Ok(Ok(_)))
    }

    fn move_on(&mut self) {
        (self.connection, self.turn) = (None, self.turn + 1);
    }

    async fn attempt(&mut self, words: &[&[u8]]) -> Result<Value, larder_client::Error> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };
        let period = if self.members.is_empty() { DISCOVERY_PERIOD_REFUSED } else { DISCOVERY_PERIOD };
        if self.discovered.is_none_or(|at| at.elapsed() > period) {
            self.discovered = Some(Instant::now());
            // A user without the permission has only the given addresses.
            let text = connection.query::<String>(("LARDER", "STATUS", "JSON")).await.unwrap_or_default();
            if let Ok(Status { nodes }) = serde_json::from_str(&text) {
                let known = self.members.len();
                self.members = nodes.into_iter().filter_map(|it| Some((it.client.parse().ok()?, it.id))).collect();
                if self.members.len() != known {
                    tracing::info!("known nodes of Larder: {}", self.members.len());
                }
            }
        }
        self.connection.insert(connection).call(words).await
    }

    async fn connect(&self) -> Result<Connection, larder_client::Error> {
        let Nodes { addresses, options, tls, database } = &self.nodes;
        let given = addresses.iter().map(|address| (address, None));
        let all: Vec<_> = given.chain(self.members.iter().map(|(address, id)| (address, Some(id)))).collect();
        let unsent = |reason: &str| larder_client::Error::Unsent(reason.into());
        let (address, id) = *all.get(self.turn % all.len().max(1)).ok_or_else(|| unsent("no address"))?;
        let mut connection = match tls {
            Some(tls) => Connection::connect_tls(address, options, tls).await?,
            None => Connection::connect(address, options).await?,
        };
        // From this machine, a member's address may lead to another cluster, whose acknowledgements mean nothing.
        if let Some(id) = id
            && connection.query::<String>(("CLUSTER", "MYID")).await.ok().as_ref() != Some(id)
            // Under `cluster-discovery no`, only INFO has the id.
            && !connection.query::<String>(("INFO", "server")).await.is_ok_and(|it| it.contains(&format!("node_id:{id}")))
        {
            return Err(unsent(&format!("{address} is not the node {id}")));
        }
        if *database != 0 {
            connection.query::<()>(("SELECT", *database)).await?;
        }
        Ok(connection)
    }
}

/// Appends an option with a counted list of tags or names.
pub(crate) fn push_list(command: &mut Command, option: &str, items: &[impl AsRef<[u8]>]) {
    command.arg((option, items.len()));
    items.iter().map(AsRef::as_ref).for_each(|item| command.push(&item[..item.len().min(TAG_BYTES_MAX)]));
}

/// What to do about an error that a retry does not cure.
fn advice(error: &larder_client::Error) -> Option<&'static str> {
    let larder_client::Error::Reply(text) = error else { return None };
    Some(match error.prefix()? {
        "NOAUTH" | "WRONGPASS" => "Give --user, and --password or LARDER_PASSWORD",
        "NOPERM" => "The user needs: ~* +cache.invalidate +cache.feed +time +get +set +del +select",
        "DENIED" => "Check --tls and --password",
        "MOVED" => "Give a client port as --node, not a cluster port",
        "ERR" if text.contains("unknown command") => "Give a Larder node as --node",
        "ERR" if text.contains("syntax error") => "Use the program of the cluster's version",
        "ERR" if text.contains("DB index") => "Check --database",
        _ => return None,
    })
}
