//! Finds the servers that have the data behind an address: itself, the primary that a Sentinel names, or all primaries
//! of a Redis Cluster.

use super::evidence::{self, Mode};
use super::server::{LinkError, Server};
use crate::replies::is_transient;
use crate::{ExitError, Outcome, failed};
use larder_client::{Address, Connection, Error, Options, Topology};
use larder_protocol::SLOTS;
use parking_lot::Mutex;
use std::sync::Arc;

/// The address that an operator has given.
#[derive(Clone)]
pub struct Origin {
    pub server: Server,
    /// The name of the monitored primary, if `server` is a Sentinel.
    pub master_name: Option<String>,
}

/// The servers that together have all the data.
#[derive(Clone)]
pub struct Primaries {
    pub all: Vec<Arc<Primary>>,
    /// For a Redis Cluster: its nodes, and each slot's index into `all`.
    cluster: Option<(Arc<[Server]>, Vec<usize>)>,
}

/// One primary. A failover replaces its server.
pub struct Primary {
    server: Mutex<Server>,
    lookup: Lookup,
}

/// How the present primary is found.
enum Lookup {
    Fixed,
    Sentinel { sentinel: Box<Server>, name: String },
    Cluster { nodes: Arc<[Server]>, slot: u16 },
}

impl Origin {
    /// Finds the primaries.
    ///
    /// # Errors
    /// If the server cannot be queried, or the primaries that it names do not cover all data.
    pub async fn primaries(&self) -> Result<Primaries, ExitError> {
        self.find().await.map_err(|error| error.explain(&self.server))
    }

    /// Finds one of the primaries, even while slots migrate.
    pub(crate) async fn first_primary(&self) -> Result<Arc<Primary>, ExitError> {
        match self.discover().await {
            Ok(primaries) => Ok(Arc::clone(&primaries.all[0])),
            Err(error) => Err(error.explain(&self.server)),
        }
    }

    pub(crate) async fn find(&self) -> Result<Primaries, LinkError> {
        let primaries = self.discover().await?;
        if primaries.cluster.is_some() && primaries.is_migrating().await? {
            return Err(LinkError::NotNow("its Redis Cluster is migrating slots".into()));
        }
        Ok(primaries)
    }

    async fn discover(&self) -> Result<Primaries, LinkError> {
        let (asked, mut connection, mode) = match identify(&self.server).await {
            Ok((connection, mode)) => (self.server.clone(), connection, mode),
            // The password is that of the primary, and a Sentinel often has none.
            Err(refused @ Error::Reply(_)) if self.server.options.password.is_some() => {
                let options = Options { user: None, password: None, ..self.server.options.clone() };
                let anonymous = Server { options, ..self.server.clone() };
                match identify(&anonymous).await {
                    Ok((connection, mode)) if mode == Some(Mode::Sentinel) => (anonymous, connection, mode),
                    _ => return Err(refused.into()),
                }
            }
            Err(error) => return Err(error.into()),
        };
        match mode {
            Some(Mode::Sentinel) => {
                let name = self.monitored(&mut connection).await?;
                let server = self.server.at(named_primary(&mut connection, &name).await?);
                Ok(Primaries::one(server, Lookup::Sentinel { sentinel: Box::new(asked), name }))
            }
            _ if self.master_name.is_some() => {
                Err(LinkError::Denied("it is no Sentinel: leave --master-name out".into()))
            }
            Some(Mode::Cluster) => self.shards(&mut connection).await,
            Some(Mode::Standalone) => Ok(Primaries::one(asked, Lookup::Fixed)),
            None => Err(LinkError::Denied(
                "it does not show whether it is a shard of a cluster. Permit INFO, CLUSTER SLOTS or EXISTS".into(),
            )),
        }
    }

    /// The name under which a Sentinel monitors the primary that is meant.
    async fn monitored(&self, sentinel: &mut Connection) -> Result<String, LinkError> {
        let masters = sentinel.call(&[b"SENTINEL", b"MASTERS"]).await?;
        let masters = masters.as_slice().unwrap_or_default().iter();
        let names: Vec<&str> = masters.filter_map(|master| master.get("name")?.as_str()).collect();
        match (self.master_name.as_deref(), names.as_slice()) {
            (Some(name), _) if names.contains(&name) => Ok(name.to_owned()),
            (None, [name]) => Ok((*name).to_owned()),
            (_, []) => Err(LinkError::Denied("it is a Sentinel that monitors no primary".into())),
            _ => Err(LinkError::Denied(format!(
                "it is a Sentinel that monitors {}: name one with --master-name, or give the primary's address",
                names.join(", ")
            ))),
        }
    }

    async fn shards(&self, connection: &mut Connection) -> Result<Primaries, LinkError> {
        let topology = topology(connection, &self.server.address).await.map_err(|error| match error {
            Error::Reply(text) if !is_transient(&text) => {
                LinkError::Denied(format!("it is a node of a Redis Cluster, and does not name the others: {text}"))
            }
            error => error.into(),
        })?;
        let uncovered = topology.slots_uncovered();
        if uncovered > 0 {
            return Err(LinkError::Denied(format!("its Redis Cluster has no primary for {uncovered} slots")));
        }
        let (first_slots, shards) = shards(&topology);
        if first_slots.len() == 1 {
            // This node has everything, and the address that it announces may not be reachable from here.
            return Ok(Primaries::one(self.server.clone(), Lookup::Fixed));
        }
        let replicas = topology.ranges().iter().flat_map(|range| &range.replicas);
        let mut addresses: Vec<&Address> = topology.nodes().iter().chain(replicas).collect();
        addresses.sort_unstable();
        addresses.dedup();
        let nodes: Arc<[Server]> = addresses.into_iter().map(|address| self.server.at(address.clone())).collect();
        let primary = |(address, slot): (&Address, u16)| {
            let lookup = Lookup::Cluster { nodes: Arc::clone(&nodes), slot };
            Arc::new(Primary { server: Mutex::new(self.server.at(address.clone())), lookup })
        };
        let all = first_slots.into_iter().map(primary).collect();
        Ok(Primaries { all, cluster: Some((nodes, shards)) })
    }
}

impl Primaries {
    fn one(server: Server, lookup: Lookup) -> Self {
        Self { all: vec![Arc::new(Primary { server: Mutex::new(server), lookup })], cluster: None }
    }

    /// The current server of each primary.
    pub fn servers(&self) -> Vec<Server> {
        self.all.iter().map(|primary| primary.server()).collect()
    }

    /// Whether a primary reports a migrating or importing slot.
    async fn is_migrating(&self) -> Result<bool, LinkError> {
        for server in self.servers() {
            let nodes = async { server.connect_plainly().await?.call(&[b"CLUSTER", b"NODES"]).await }.await;
            let nodes = nodes.map_err(|error| match error {
                Error::Reply(text) if !is_transient(&text) => {
                    LinkError::Denied(format!("only CLUSTER NODES shows whether its slots are migrating: {text}"))
                }
                error => error.into(),
            })?;
            if nodes.as_str().is_some_and(|nodes| nodes.contains("->-") || nodes.contains("-<-")) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether slots have moved between shards since the primaries were found, or are moving. A key that moves may be
    /// missed at both of its primaries, or its deletion at one may arrive after its creation at the other. `None` if a
    /// primary does not tell.
    pub(crate) async fn have_resharded(&self) -> Option<bool> {
        let Some((nodes, before)) = &self.cluster else { return Some(false) };
        Some(shards(&any_topology(nodes).await?).1 != *before || self.is_migrating().await.ok()?)
    }

    /// Fails if slots have moved since the primaries were found.
    ///
    /// # Errors
    /// Also if that cannot be known.
    pub async fn check_slots(&self) -> Outcome {
        match self.have_resharded().await {
            Some(false) => Ok(()),
            Some(true) => Err(failed(format!("{RESHARDED}: keys may be missing. Import again with --replace"))),
            None => Err(failed("the Redis Cluster does not report whether slots have moved meanwhile")),
        }
    }
}

pub(crate) const RESHARDED: &str = "slots have moved within the Redis Cluster";

impl Primary {
    pub(crate) fn fixed(server: Server) -> Arc<Self> {
        Arc::new(Self { server: Mutex::new(server), lookup: Lookup::Fixed })
    }

    pub fn server(&self) -> Server {
        self.server.lock().clone()
    }

    pub(crate) fn has_sentinel(&self) -> bool {
        matches!(self.lookup, Lookup::Sentinel { .. })
    }

    /// Whether it is one of several primaries of a cluster.
    pub(crate) fn is_shard(&self) -> bool {
        matches!(self.lookup, Lookup::Cluster { .. })
    }

    /// Asks whether there was a failover. Without an answer the server stays the same.
    pub async fn locate(&self) -> Server {
        self.confirm().await.unwrap_or_else(|| self.server())
    }

    /// The present primary; `None` if its Sentinel or cluster does not answer.
    pub(crate) async fn confirm(&self) -> Option<Server> {
        let address = match &self.lookup {
            Lookup::Fixed => return Some(self.server()),
            Lookup::Sentinel { sentinel, name } => {
                async { named_primary(&mut sentinel.connect_plainly().await?, name).await }.await.ok()?
            }
            Lookup::Cluster { nodes, slot } => any_topology(nodes).await?.leader(*slot)?.clone(),
        };
        self.server.lock().address = address;
        Some(self.server())
    }

    /// The Sentinel that monitors this primary, and the primary's name there.
    pub(crate) fn sentinel(&self) -> Option<(&Server, &str)> {
        if let Lookup::Sentinel { sentinel, name } = &self.lookup { Some((sentinel, name)) } else { None }
    }
}

/// Connects, and finds the server's mode.
async fn identify(server: &Server) -> Result<(Connection, Option<Mode>), Error> {
    let mut connection = server.connect_plainly().await?;
    let mode = evidence::mode(&mut connection).await?;
    Ok((connection, mode))
}

async fn named_primary(sentinel: &mut Connection, name: &str) -> Result<Address, Error> {
    let reply = sentinel.call(&[b"SENTINEL", b"GET-MASTER-ADDR-BY-NAME", name.as_bytes()]).await?;
    let address = || {
        let [host, port] = reply.as_slice()? else { return None };
        Some(Address::new(host.as_str()?, u16::try_from(port.as_i64()?).ok()?))
    };
    address().ok_or_else(|| Error::Reply(format!("the Sentinel knows no primary of {name}")))
}

async fn topology(connection: &mut Connection, asked: &Address) -> Result<Topology, Error> {
    Topology::parse(&connection.call(&[b"CLUSTER", b"SLOTS"]).await?, asked)
}

/// The topology from the first node that knows a primary for each slot.
async fn any_topology(nodes: &[Server]) -> Option<Topology> {
    for node in nodes {
        let asked = async { topology(&mut node.connect_plainly().await?, &node.address).await }.await;
        if let Some(topology) = asked.ok().filter(|topology| topology.slots_uncovered() == 0) {
            return Some(topology);
        }
    }
    None
}

/// Each primary with its first slot, and for each slot the position of its primary in that list. A failover changes no
/// position.
fn shards(topology: &Topology) -> (Vec<(&Address, u16)>, Vec<usize>) {
    let (mut primaries, mut shards) = (Vec::<(&Address, u16)>::new(), Vec::new());
    for (slot, leader) in (0..SLOTS).filter_map(|slot| Some((slot, topology.leader(slot)?))) {
        let position = primaries.iter().rposition(|(known, _)| *known == leader).unwrap_or(primaries.len());
        if position == primaries.len() {
            primaries.push((leader, slot));
        }
        shards.push(position);
    }
    (primaries, shards)
}
