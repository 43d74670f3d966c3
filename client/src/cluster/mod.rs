//! A cluster-aware client that routes commands by slot.

mod everywhere;
mod refresh;
mod round;
mod scan;
mod single;
mod successor;

use std::collections::HashMap;

use tokio::time::Instant;

use self::everywhere::Merge;
use self::round::Pending;
pub use self::scan::ClusterScan;
use crate::backoff::Backoff;
use crate::kind::units;
use crate::url::Seeds;
use crate::{
    Address, Client, Command, CommandTable, Connection, Error, FromValue, Options, Tls, ToArgs, Topology, Value,
};

/// This many rounds of redirections are followed without a pause. After that, the client waits between rounds, since
/// the nodes seem to disagree about who serves the slot.
const REDIRECTS_AT_ONCE: usize = 4;
/// The error for a transaction on a cluster of several nodes.
const TRANSACTION: &str = "a transaction needs a connection to one node: use Larder::transaction, or Client::pipeline";

/// A client of a Larder or Redis cluster.
///
/// Each command goes to the node that serves the slot of its first key, according to CLUSTER SLOTS and COMMAND. A
/// command without keys goes to one node, each time to another one. MOVED and ASK are followed. A command that
/// certainly did not take effect (it could not be sent, or was refused with TRYAGAIN, CLUSTERDOWN, LOADING or READONLY)
/// is retried until the deadline. A command that was sent and not answered is retried only if it is read-only;
/// otherwise the result is [`Error::Uncertain`].
///
/// A seed may be the client port of a Larder node: the client finds its cluster port.
///
/// The client abandons a node that has been silent for half a second once another node has taken over its slots.
///
/// DBSIZE, KEYS, RANDOMKEY, FLUSHDB and FLUSHALL cover the keys of all nodes, and [`ClusterClient::scan`] iterates over
/// them. Commands that change the state of a connection (MULTI, WATCH, SUBSCRIBE and the like) are refused with
/// [`Error::Invalid`] where there are several nodes: they need a [`Connection`] to the right one, or
/// [`Larder`](crate::Larder). With a single server they work as on a [`Client`].
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{ClusterClient, Options};
///
/// let mut cluster = ClusterClient::connect(&["127.0.0.1:6379", "127.0.0.1:6380"], Options::default()).await?;
/// cluster.call(&[b"SET", b"key", b"value"]).await?;
/// let replies = cluster.pipeline(&[["GET", "key"], ["STRLEN", "other"]]).await;
/// assert_eq!(replies.len(), 2);
/// # Ok(())
/// # }
/// ```
///
/// User and password come from the [`Options`] or from the addresses. For TLS, `rediss://` is enough if the system
/// trusts the CA of the servers' certificates:
///
/// ```no_run
/// # async fn example() -> Result<(), larder_client::Error> {
/// use larder_client::{ClusterClient, Options, Tls};
///
/// let nodes = ["rediss://shop:secret@cache1.example.org", "rediss://shop:secret@cache2.example.org"];
/// let mut cluster = ClusterClient::connect(&nodes, Options::default()).await?;
///
/// // With an authority of one's own, and a certificate to show.
/// let tls = Tls::new(Some("ca.pem".as_ref()), Some(("me.pem".as_ref(), "me.key".as_ref())))?;
/// let mut cluster = ClusterClient::connect_tls(&nodes, Options::default(), tls).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct ClusterClient {
    options: Options,
    tls: Option<Tls>,
    seeds: Vec<Address>,
    topology: Topology,
    table: CommandTable,
    connections: HashMap<Address, Connection>,
    /// Set when the topology may have changed.
    refresh_wanted: bool,
    refreshed_at: Instant,
    /// Round-robin counter for choosing nodes.
    turn: usize,
    /// The client for transactions and other stateful commands, if there is only one node.
    single: Option<Box<Client>>,
}

impl ClusterClient {
    /// Reads the topology and the command table from the first of `seeds` that answers. Retries until the deadline.
    ///
    /// A seed is `HOST:PORT` or a [`Url`](crate::Url). The URL's user and password apply if `options` has neither. With
    /// `rediss://` the client uses TLS to all nodes and trusts the system's root certificates; use
    /// [`ClusterClient::connect_tls`] for other CAs.
    ///
    /// # Errors
    /// If a seed is invalid, if the cluster refuses the user, or if no node answers until the deadline.
    pub async fn connect<S: AsRef<str>>(seeds: &[S], options: Options) -> Result<Self, Error> {
        Self::begin(seeds, options, None).await
    }

    /// [`ClusterClient::connect`], with TLS to all nodes, whatever the seeds say.
    ///
    /// # Errors
    /// As for [`ClusterClient::connect`].
    pub async fn connect_tls<S: AsRef<str>>(seeds: &[S], options: Options, tls: Tls) -> Result<Self, Error> {
        Self::begin(seeds, options, Some(tls)).await
    }

    async fn begin<S: AsRef<str>>(seeds: &[S], options: Options, tls: Option<Tls>) -> Result<Self, Error> {
        let Seeds { addresses: seeds, options, is_secure, database } = Seeds::read(seeds, options)?;
        if database != 0 {
            return Err(Error::Invalid("a client of a cluster uses database 0 alone".into()));
        }
        let tls = if is_secure && tls.is_none() { Some(Tls::new(None, None)?) } else { tls };
        let first = seeds.first().ok_or_else(|| Error::Invalid("no seeds".into()))?.clone();
        let mut client = Self {
            topology: Topology::single(first),
            table: CommandTable::default(),
            connections: HashMap::new(),
            refresh_wanted: true,
            refreshed_at: Instant::now(),
            turn: 0,
            single: None,
            seeds,
            options,
            tls,
        };
        let mut backoff = Backoff::new(&client.options);
        loop {
            match client.load_topology().await {
                Ok(()) => return Ok(client),
                Err(error) if error.is_refusal() && backoff.wait().await => {}
                Err(error) if error.is_refusal() => return Err(Error::Deadline(Box::new(error))),
                Err(error) => return Err(error),
            }
        }
    }

    /// The topology as last known.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// The cluster's command table.
    pub fn commands(&self) -> &CommandTable {
        &self.table
    }

    /// Sends one command and waits for its reply. An error reply is [`Error::Reply`].
    pub async fn call(&mut self, command: &[&[u8]]) -> Result<Value, Error> {
        let mut results = self.pipeline(&[command]).await;
        results.pop().unwrap_or_else(|| Err(Error::Invalid("a command needs a name".into())))
    }

    /// Like [`ClusterClient::call`], with typed arguments and a typed reply: `cluster.query(("INCRBY", "visits", 2))`.
    pub async fn query<T: FromValue>(&mut self, command: impl ToArgs) -> Result<T, Error> {
        let command = Command::new(command);
        self.call(&command.words().collect::<Vec<_>>()).await?.to()
    }

    /// Sends one command to the given node, whatever its keys are. There are no retries.
    pub async fn call_on(&mut self, node: &Address, command: &[&[u8]]) -> Result<Value, Error> {
        self.connection(node).await?.call(command).await
    }

    /// Sends several commands, each to its node, to all nodes at the same time. Returns the replies in the order of
    /// `commands`.
    ///
    /// Commands for the same node take effect in order, but one that has to be retried takes effect after those that
    /// were sent with it.
    pub async fn pipeline<C, A>(&mut self, commands: &[C]) -> Vec<Result<Value, Error>>
    where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        if self.needs_single(commands) {
            return self.pipeline_single(commands).await;
        }
        let mut results: Vec<Option<Result<Value, Error>>> = commands.iter().map(|_| None).collect();
        let mut pending = Vec::with_capacity(commands.len());
        for unit in units(commands, false) {
            let index = unit.commands.start;
            let command = commands[index].as_ref();
            let refusal = match unit.refusal {
                None if command.is_empty() => Some("a command needs a name"),
                None if unit.commands.len() > 1 => Some(TRANSACTION),
                refusal => refusal,
            };
            if let Some(reason) = refusal {
                results[unit.commands].fill_with(|| Some(Err(Error::Invalid(reason.into()))));
            } else if let Some(merge) = Merge::of(command).filter(|_| self.topology.nodes().len() > 1) {
                self.send_all(commands, std::mem::take(&mut pending), &mut results).await;
                results[index] = Some(self.call_everywhere(command, merge).await);
            } else {
                pending.push(Pending { index, redirect: None, refusal: None });
            }
        }
        self.send_all(commands, pending, &mut results).await;
        results.into_iter().map(|result| result.unwrap_or_else(|| Err(Error::Unsent("not tried".into())))).collect()
    }

    /// Sends commands, each to its node, until all have a result.
    async fn send_all<C, A>(
        &mut self,
        commands: &[C],
        mut pending: Vec<Pending>,
        results: &mut [Option<Result<Value, Error>>],
    ) where
        C: AsRef<[A]>,
        A: AsRef<[u8]>,
    {
        let mut backoff = Backoff::new(&self.options);
        let (mut rounds, mut has_lost) = (0, false);
        while !pending.is_empty() {
            self.refresh_if_wanted().await;
            pending = self.round(commands, pending, results).await;
            rounds += 1;
            let is_lost = pending.iter().any(|command| matches!(command.refusal, Some(Error::Unsent(_))));
            if is_lost && !std::mem::replace(&mut has_lost, true) {
                // The first retry is immediate, even if the deadline passed while waiting for a reply.
                continue;
            }
            let refused = pending.iter().any(|command| command.refusal.is_some());
            if (refused || (rounds > REDIRECTS_AT_ONCE && !pending.is_empty())) && !backoff.wait().await {
                for command in pending.drain(..) {
                    let last = command.refusal.unwrap_or_else(|| Error::Topology("redirected without end".into()));
                    results[command.index] = Some(Err(Error::Deadline(Box::new(last))));
                }
            }
        }
    }

    /// Takes the connection to a node out of the map, if there is one.
    fn take(&mut self, node: &Address) -> Option<Connection> {
        let mut connection = self.connections.remove(node)?;
        (!connection.has_failed()).then_some(connection)
    }

    /// Takes the connection to a node out of the map, or opens a new one.
    async fn open(&mut self, node: &Address) -> Result<Connection, Error> {
        match self.take(node) {
            Some(connection) => Ok(connection),
            None => Connection::open(node, &self.options, self.tls.as_ref()).await,
        }
    }

    /// The connection to a node, which stays in the map. Opens it if necessary.
    async fn connection(&mut self, node: &Address) -> Result<&mut Connection, Error> {
        let connection = self.open(node).await?;
        Ok(self.connections.entry(node.clone()).insert_entry(connection).into_mut())
    }
}
