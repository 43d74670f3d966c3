//! The client of all tools that read or write keys: a server or cluster of Redis, Valkey or Larder, in any topology.
//!
//! An exchange takes the connections out of the endpoint, and puts them back once all replies have come. So a call that
//! fails or is cancelled closes them, and the next call finds the servers anew. Between calls, database 0 is selected.

mod databases;
mod discovery;
pub(crate) mod evidence;
pub(crate) mod held_times;
pub mod info;
pub(crate) mod link;
pub mod markers;
pub mod model;
pub mod origin;
pub mod server;
mod slices;
mod store;
pub mod tls;
pub mod wire;

use self::discovery::{Directory, Session};
use self::link::{Command, Instance, Link, Reply, command, is_unavailable, refusal};
use crate::Failure;
use model::{Error, Identity, Key, Result, Scope};
use origin::{Origin, Primary};
use server::Server;

use bytes::Bytes;
use futures::future::try_join_all;
use larder_client::{Address, Value};
use larder_protocol::slot_of;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use store::{Cursor, View};

/// How long a reply may take before the server is probed. Each recent timeout adds as much again.
const PATIENCE: Duration = Duration::from_secs(1);
/// Replaces `PATIENCE` for a direct endpoint, whose callers may be unable to repeat their work.
const DIRECT_PATIENCE: Duration = Duration::from_secs(10);
const TIMEOUT_MEMORY: Duration = Duration::from_secs(60);

pub struct Endpoint {
    directory: Arc<Directory>,
    session: Option<Session>,
    /// The primaries of the latest session. Never empty.
    instances: Vec<Instance>,
    accepts_replica: bool,
    pin: Option<Identity>,
    pub view: View,
    /// How many sessions were opened.
    pub(crate) sessions: u64,
    /// Counts the restarts, failovers and losses that were noticed.
    pub(crate) generation: u64,
    reported_generation: u64,
    /// Which databases exist, as far as this session has asked.
    databases: BTreeMap<u16, bool>,
    /// End times of the recent exchanges that timed out.
    timeouts: Vec<Instant>,
    /// When FT._LIST was last found to be unknown.
    lacked_search: Option<Instant>,
    /// Whether PEXPIRETIME was refused.
    lacks_expiry_times: bool,
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.directory.given.address)
    }
}

impl Endpoint {
    pub async fn connect(origin: Origin) -> Result<Self> {
        let primary = origin.first_primary().await.map_err(|error| match error.failure {
            Failure::Unreachable => Error::Transient(error.reason),
            _ => Error::Fatal(error.reason),
        })?;
        let link = Link::open(primary.server()).await?;
        let first = link.instance.clone();
        if !first.is_larder() && first.major_version("redis_version").is_none() {
            return Err(Error::Fatal(format!("{}: the user needs the permission for INFO", first.server.address)));
        }
        let accepts_replica =
            first.is_replica() && !first.is_cluster() && !primary.is_shard() && !primary.has_sentinel();
        let directory =
            Arc::new(Directory { given: origin.server, primary, members: Mutex::default(), discovers: true });
        let session = directory.session(link).await?;
        if first.is_larder() {
            directory.learn_members(&first).await;
        }
        let instances = session.links.iter().map(|link| link.instance.clone()).collect();
        Ok(Self { session: Some(session), sessions: 1, ..Self::new(directory, instances, accepts_replica) })
    }

    /// Connects to one server, without discovering its cluster or Sentinel. The user needs permission only for the
    /// commands that are sent.
    pub async fn direct(server: Server) -> Result<Self> {
        let (primary, members) = (Primary::fixed(server.clone()), Mutex::default());
        let directory = Arc::new(Directory { given: server.clone(), primary, members, discovers: false });
        let session = directory.session(Link::open(server).await?).await?;
        let instances = vec![session.links[0].instance.clone()];
        Ok(Self { session: Some(session), sessions: 1, ..Self::new(directory, instances, true) })
    }

    /// Sets the Larder nodes, with their ids, to which the endpoint may fail over.
    pub(crate) fn set_members(&self, members: Vec<(Address, String)>) {
        *self.directory.members.lock() = members;
    }

    fn new(directory: Arc<Directory>, instances: Vec<Instance>, accepts_replica: bool) -> Self {
        Self {
            directory,
            session: None,
            instances,
            accepts_replica,
            pin: None,
            view: View::default(),
            sessions: 0,
            generation: 0,
            reported_generation: 0,
            databases: BTreeMap::new(),
            timeouts: Vec::new(),
            lacked_search: None,
            lacks_expiry_times: false,
        }
    }

    /// A new endpoint for the same servers and pinned identity, with its own connections.
    pub fn another(&self) -> Self {
        let unpinned = Self::new(Arc::clone(&self.directory), self.instances.clone(), self.accepts_replica);
        Self { pin: self.pin.clone(), view: self.view, ..unpinned }
    }

    pub fn is_larder(&self) -> bool {
        self.instance().is_larder()
    }

    /// The primaries as of the last call; of a Larder, the node in use.
    pub fn servers(&self) -> Vec<Server> {
        self.instances.iter().map(|instance| instance.server.clone()).collect()
    }

    /// Pins the identity of a source: from now on, a call fails if the servers may have lost keys. Redis counts no
    /// losses, so its identity is the run ids of its processes.
    pub async fn pin(&mut self) -> Result<Identity> {
        let identity = if self.is_larder() {
            let reply = self.call(&wire::read_request(&[])).await.map_err(|error| match error {
                Error::Fatal(reason) => Error::Fatal(format!("{reason}. A source needs a user who may read all keys")),
                error => error,
            })?;
            wire::read_reply(&reply, 0)?.0
        } else {
            let ids: Option<Vec<String>> = self.instances.iter().map(Instance::run_id).collect();
            let unknown = || Error::Fatal(format!("{self} reports no run_id, so its restart would go unnoticed"));
            let mut ids = ids.ok_or_else(unknown)?;
            ids.sort_unstable();
            Identity { id: ids.join("+"), losses: 0 }
        };
        Ok(self.pin.get_or_insert(identity).clone())
    }

    /// Sends a command without keys to one of the servers.
    pub async fn call(&mut self, words: &[impl AsRef<[u8]>]) -> Result<Value> {
        let command = words.iter().map(|word| Bytes::copy_from_slice(word.as_ref())).collect();
        self.open().await?;
        let reply = self.exchange_at(0, vec![command]).await?.remove(0);
        self.require(reply)
    }

    /// Sends commands to a database of one of the servers. If the database does not exist, each reply is an error.
    pub async fn send_to(&mut self, database: u16, commands: Vec<Command>) -> Result<Vec<Reply>> {
        let (count, place) = (commands.len(), Key::new(database, b""));
        let mut replies = self.by_key(vec![(&place, commands)]).await?.remove(0);
        replies.resize(count, Err(NO_DATABASE.into()));
        Ok(replies)
    }

    /// Why the endpoint's keys may be stale, as of the last call.
    pub(super) fn staleness(&self) -> Option<String> {
        self.instances.iter().find_map(|it| Some(format!("{}: {}", it.server.address, it.staleness()?)))
    }

    /// Why a scan of `scope` may not show the present state of all its keys.
    pub async fn doubt(&mut self, scope: &Scope) -> Result<Option<String>> {
        for server in if self.is_larder() { Vec::new() } else { self.servers() } {
            let asked = async { evidence::ask_staleness(&mut server.connect_plainly().await?).await };
            if let Some(reason) = asked.await.map_err(|error| Error::Transient(error.to_string()))? {
                return Ok(Some(format!("{}: {reason}", server.address)));
            }
        }
        self.unlisted_databases(scope).await
    }

    /// Sends each command to the server and database of its key.
    pub async fn pipeline(&mut self, commands: &[(Key, Command)]) -> Result<Vec<Reply>> {
        let groups = commands.iter().map(|(key, command)| (key, vec![command.clone()])).collect();
        let replies: Vec<Reply> = self.by_key(groups).await?.into_iter().flatten().collect();
        match replies.iter().filter_map(|reply| reply.as_ref().err()).find(|error| is_unavailable(error)) {
            Some(error) => Err(self.refusal(error)),
            None => Ok(replies),
        }
    }

    pub(crate) fn instance(&self) -> &Instance {
        &self.instances[0]
    }

    pub(crate) fn run_id_of(&self, shard: usize) -> Option<String> {
        self.instances.get(shard)?.run_id()
    }

    pub(crate) fn members(&self) -> Vec<Server> {
        self.directory.members.lock().iter().map(|member| self.directory.given.at(member.0.clone())).collect()
    }

    pub(crate) fn refusal(&self, error: &str) -> Error {
        refusal(&self.directory.given.address, error)
    }

    pub(crate) fn require(&self, reply: Reply) -> Result<Value> {
        reply.map_err(|error| self.refusal(&error))
    }

    pub(crate) fn close(&mut self) {
        self.session = None;
    }

    /// Opens a session, unless there is a usable one.
    pub(crate) async fn open(&mut self) -> Result<()> {
        if self.session.as_mut().is_none_or(Session::is_outdated) {
            self.close();
            let session = Box::pin(self.directory.open(&self.instances[0], self.sessions > 0)).await?;
            self.sessions += 1;
            self.databases.clear();
            self.adopt(session)?;
        }
        Ok(())
    }

    /// Installs a session, unless its servers cannot replace the previous ones. A failover raises `generation`.
    fn adopt(&mut self, session: Session) -> Result<()> {
        let mut now: Vec<Instance> = session.links.iter().map(|link| link.instance.clone()).collect();
        let before = &self.instances;
        if let Some(replica) = now.iter().find(|new| new.is_replica() && !new.is_larder() && !self.accepts_replica) {
            let error = Error::Transient(format!("{} has become a replica", replica.server.address));
            self.generation += 1;
            return Err(error);
        }
        if let Some((pin, seen)) = self.pin.as_ref().zip(now[0].identity.as_ref()) {
            pin.check(seen)?;
        } else if now.len() != before.len() || !now.iter().zip(before).all(|(new, old)| new.is_same(old)) {
            // Resharding adds or removes primaries. A restart does both.
            let has_left = before.iter().any(|old| !now.iter().any(|new| new.succeeds(old)));
            let has_come = now.iter().any(|new| !before.iter().any(|old| new.succeeds(old)));
            if self.pin.is_some() && has_left && has_come {
                return Err(Error::Fatal(format!(
                    "{self} has restarted or was replaced, and may have lost keys. To copy it as it is, give --accept-loss"
                )));
            }
            self.generation += 1;
        } else if let Some((seen, known)) = now[0].identity.as_mut().zip(before[0].identity.as_ref()) {
            // Keep the known loss count, since a lagging node reports a lower one.
            seen.losses = known.losses;
        }
        (self.instances, self.session) = (now, Some(session));
        Ok(())
    }

    /// Sends a pipeline to each primary, concurrently. It never reconnects, since a write relies on its session.
    pub(crate) async fn exchange(&mut self, pipelines: Vec<Vec<Command>>) -> Result<Vec<Vec<Reply>>> {
        let mut session = self.session.take().ok_or_else(|| Error::Transient(format!("{self} is unavailable")))?;
        if self.timeouts.last().is_some_and(|last| last.elapsed() > TIMEOUT_MEMORY) {
            self.timeouts.clear();
        }
        let begun = Instant::now();
        let patience =
            if self.directory.discovers { PATIENCE * (1 + self.timeouts.len() as u32) } else { DIRECT_PATIENCE };
        let mut exchanges = Vec::new();
        for (link, commands) in session.links.iter_mut().zip(pipelines) {
            exchanges.push(link.exchange(commands, patience, self.directory.discovers));
        }
        let replies = try_join_all(exchanges).await;
        self.timeouts.extend((replies.is_err() && begun.elapsed() > patience).then(Instant::now));
        let replies = replies?;
        self.adopt(session)?;
        let mut errors = replies.iter().flatten().filter_map(|reply| reply.as_ref().err());
        if self.directory.discovers && errors.any(|error| is_unavailable(error) && !error.starts_with("ASK ")) {
            self.close();
        }
        Ok(replies)
    }

    pub(crate) async fn exchange_at(&mut self, shard: usize, commands: Vec<Command>) -> Result<Vec<Reply>> {
        let mut pipelines = vec![Vec::new(); shard];
        pipelines.push(commands);
        Ok(self.exchange(pipelines).await?.pop().unwrap_or_default())
    }

    /// The reply of each primary.
    pub(crate) async fn everywhere(&mut self, command: Command) -> Result<Vec<Reply>> {
        Ok(self.exchange(vec![vec![command]; self.instances.len()]).await?.into_iter().flatten().collect())
    }

    pub(crate) fn shard_of(&self, name: &[u8]) -> usize {
        let shard = self.session.as_ref().and_then(|session| {
            let topology = session.topology.as_ref()?;
            let leader = topology.leader(slot_of(name))?;
            topology.nodes().iter().position(|node| node == leader)
        });
        shard.unwrap_or(0)
    }

    /// Whether a database exists. Check before using it: commands after a refused SELECT would run in the wrong one.
    pub(crate) async fn has_database(&mut self, database: u16) -> Result<bool> {
        if let Some(exists) = self.databases.get(&database).copied().or((database == 0).then_some(true)) {
            return Ok(exists);
        }
        let mut exists = true;
        for mut replies in self.exchange(vec![vec![select(database), select(0)]; self.instances.len()]).await? {
            match replies.remove(0) {
                Err(error) if error.starts_with("ERR") => exists = false,
                reply => drop(self.require(reply)?),
            }
        }
        self.databases.insert(database, exists);
        Ok(exists)
    }

    /// Sends groups of commands, each to the server and database of its key, and returns the replies of each.
    async fn by_key(&mut self, groups: Vec<(&Key, Vec<Command>)>) -> Result<Vec<Vec<Reply>>> {
        self.open().await?;
        for group in &groups {
            self.has_database(group.0.database).await?;
        }
        let (pipelines, places) = self.route(groups);
        Ok(places.gather(&self.exchange(pipelines).await?))
    }

    /// Makes a pipeline for each primary. Omits the groups whose database is not known to exist.
    pub(crate) fn route(&self, groups: Vec<(&Key, Vec<Command>)>) -> (Vec<Vec<Command>>, Places) {
        let (mut pipelines, mut selected) = (vec![Vec::new(); self.instances.len()], vec![0; self.instances.len()]);
        let mut places = Vec::with_capacity(groups.len());
        for (key, commands) in groups {
            let exists = key.database == 0 || self.databases.get(&key.database) == Some(&true);
            places.push(exists.then(|| {
                let shard = self.shard_of(&key.name);
                if std::mem::replace(&mut selected[shard], key.database) != key.database {
                    pipelines[shard].push(select(key.database));
                }
                let start = pipelines[shard].len();
                pipelines[shard].extend(commands);
                (shard, start..pipelines[shard].len())
            }));
        }
        for (pipeline, database) in pipelines.iter_mut().zip(selected) {
            pipeline.extend((database != 0).then(|| select(0)));
        }
        (pipelines, Places(places))
    }
}

/// The only reply to a group of commands whose database does not exist.
pub(crate) const NO_DATABASE: &str = "ERR DB index is out of range";

/// For each group of commands, its pipeline and its positions there.
pub(crate) struct Places(Vec<Option<(usize, std::ops::Range<usize>)>>);

impl Places {
    pub fn gather(self, replies: &[Vec<Reply>]) -> Vec<Vec<Reply>> {
        let groups = self.0.into_iter().map(|place| match place {
            Some((shard, range)) => replies[shard][range].to_vec(),
            None => vec![Err(NO_DATABASE.into())],
        });
        groups.collect()
    }
}

fn select(database: u16) -> Command {
    command!["SELECT", database.to_string()]
}
