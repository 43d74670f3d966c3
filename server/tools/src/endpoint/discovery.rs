//! Finds the servers that have the keys now, and connects to them.

use super::link::{HANDSHAKE_TIMEOUT, Instance, Link, command, refusal};
use super::model::{Error, Result};
use super::origin::Primary;
use super::server::Server;
use futures::future::{select_ok, try_join_all};
use larder_client::{Address, Topology, Value};
use larder_commands::cluster::larder::Status;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The head start of each node over the next one, when all are tried.
const STAGGER: Duration = Duration::from_millis(50);
const SENTINEL_PERIOD: Duration = Duration::from_secs(1);
const MEMBERS_PERIOD: Duration = Duration::from_secs(5);

/// Connections to all primaries. They are opened and closed together.
pub struct Session {
    pub links: Vec<Link>,
    /// The slot map, if the endpoint is a Redis Cluster. Its nodes are in the order of `links`.
    pub topology: Option<Topology>,
    /// A background task that ends when the session should move to another server.
    watcher: JoinSet<()>,
}

impl Session {
    pub fn is_outdated(&mut self) -> bool {
        self.watcher.try_join_next().is_some() || self.links.iter_mut().any(Link::has_failed)
    }
}

/// The known addresses of a server or cluster.
pub struct Directory {
    pub given: Server,
    pub primary: Arc<Primary>,
    /// The nodes of a cluster, with their ids.
    pub members: Mutex<Vec<(Address, String)>>,
    /// Whether to discover and watch other primaries and nodes. False for a direct endpoint.
    pub discovers: bool,
}

impl Directory {
    /// Connects. `last` is a server of the previous session, which is tried last if `avoids_last`.
    pub async fn open(self: &Arc<Self>, last: &Instance, avoids_last: bool) -> Result<Session> {
        let mut addresses: Vec<Address> = self.members.lock().iter().map(|member| member.0.clone()).collect();
        if addresses.is_empty() {
            return self.session(Link::open(self.entry().await).await?).await;
        }
        let entry = if self.primary.has_sentinel() { self.primary.server() } else { self.given.clone() }.address;
        addresses.retain(|address| *address != entry);
        addresses.insert(0, entry);
        let position = addresses.iter().position(|address| *address == last.server.address);
        addresses.rotate_left(position.map_or(0, |position| position + usize::from(avoids_last)));
        let mut attempts = Vec::new();
        for (address, turn) in addresses.into_iter().zip(0..) {
            attempts.push(Box::pin(self.open_member(address, last, STAGGER * turn)));
        }
        let link = match select_ok(attempts).await.map(|first| first.0) {
            Ok(link) => link,
            // No known member answers. Only the address that the operator gave may lead to a different cluster.
            Err(_) => Link::open(self.entry().await).await?,
        };
        self.session(link).await
    }

    async fn entry(&self) -> Server {
        if !self.primary.has_sentinel() {
            return self.given.clone();
        }
        timeout(HANDSHAKE_TIMEOUT, self.primary.locate()).await.unwrap_or_else(|_| self.primary.server())
    }

    async fn open_member(&self, address: Address, last: &Instance, delay: Duration) -> Result<Link> {
        sleep(delay).await;
        let link = Link::open(self.given.at(address)).await?;
        let found = &link.instance;
        let belongs = match &last.identity {
            Some(known) => found.identity.as_ref().is_some_and(|identity| identity.id == known.id),
            None => self.members.lock().iter().any(|member| member.1 == found.node_id),
        };
        if belongs { Ok(link) } else { Err(Error::Transient(format!("{} is no member", found.server.address))) }
    }

    /// Completes a session that begins with a link to any node.
    pub async fn session(self: &Arc<Self>, link: Link) -> Result<Session> {
        let (found, mut watcher) = (&link.instance, JoinSet::new());
        match (found.is_larder(), found.is_cluster() || self.primary.is_shard()) {
            _ if !self.discovers => {}
            (true, true) => {
                let address = &self.given.address;
                return Err(Error::Fatal(format!("{address} is a cluster port of Larder. Give the client port")));
            }
            (false, true) => return self.shards(link).await,
            (true, false) => drop(watcher.spawn(Arc::clone(self).watch_members(found.clone()))),
            (false, false) => drop(watcher.spawn(Arc::clone(self).watch_sentinel(found.server.address.clone()))),
        }
        Ok(Session { links: vec![link], topology: None, watcher })
    }

    async fn shards(&self, mut link: Link) -> Result<Session> {
        let asked = link.instance.server.address.clone();
        let slots = link.exchange(vec![command!["CLUSTER", "SLOTS"]], SENTINEL_PERIOD, false).await?.remove(0);
        let slots = slots.map_err(|error| refusal(&asked, &error))?;
        let topology = Topology::parse(&slots, &asked).ok().filter(|topology| topology.slots_uncovered() == 0);
        let topology = topology.ok_or_else(|| Error::Transient(format!("{asked} knows no primary for some slots")))?;
        let ranges = slots.as_slice().unwrap_or_default().iter().filter_map(|range| range.as_slice()?.get(2..));
        let mut members: Vec<_> = ranges.flatten().filter_map(|node| member_of(node, &asked)).collect();
        members.sort_unstable();
        members.dedup();
        let mut opening = Vec::new();
        for address in topology.nodes() {
            // The address that the asked node announces may not be reachable from here.
            let is_asked = members.contains(&(address.clone(), link.instance.node_id.clone()));
            let address = if is_asked && topology.nodes().len() == 1 { &asked } else { address };
            opening.push(Link::open(self.given.at(address.clone())));
        }
        *self.members.lock() = members;
        let mut links = try_join_all(opening).await?;
        links.iter_mut().for_each(|link| link.instance.is_shard = true);
        Ok(Session { links, topology: Some(topology), watcher: JoinSet::new() })
    }

    /// Returns once Sentinel names another primary. Errors would not reveal a failover: a deposed primary accepts
    /// writes until it is reconfigured.
    async fn watch_sentinel(self: Arc<Self>, address: Address) {
        while self.entry().await.address == address {
            sleep(SENTINEL_PERIOD).await;
        }
    }

    async fn watch_members(self: Arc<Self>, node: Instance) {
        loop {
            sleep(MEMBERS_PERIOD).await;
            if self.learn_members(&node).await == Some(false) {
                return;
            }
        }
    }

    /// Refreshes `members` from a Larder node. Returns whether that node is ready; `None` if it cannot be asked.
    pub async fn learn_members(&self, node: &Instance) -> Option<bool> {
        let mut link = Link::open(node.server.clone()).await.ok().filter(|link| link.instance.is_same(node))?;
        let reply =
            link.exchange(vec![command!["LARDER", "STATUS", "JSON"]], MEMBERS_PERIOD, false).await.ok()?.pop()?.ok()?;
        let status: Status = serde_json::from_slice(reply.as_bytes()?).ok()?;
        let nodes = status.nodes.into_iter().filter(|node| node.state != "left");
        *self.members.lock() = nodes.filter_map(|node| Some((node.client.parse().ok()?, node.id))).collect();
        Some(status.ready)
    }
}

/// The address and id of a node in CLUSTER SLOTS.
fn member_of(node: &Value, asked: &Address) -> Option<(Address, String)> {
    let [host, port, id, ..] = node.as_slice()? else { return None };
    let host = host.as_str().filter(|host| !host.is_empty()).unwrap_or(&asked.host);
    Some((Address::new(host, u16::try_from(port.as_i64()?).ok()?), id.as_str()?.to_owned()))
}
