//! The links that are up, and which of a link's connections each core uses.
//!
//! A link has a main connection, which is on the first core at both ends and defines whether the link is up. Further
//! connections join the other cores, so that no message has to cross between cores. They end with the main one.

use super::connection::Connection;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::per_core::PerCore;
use parking_lot::{Mutex, RwLock};
use rustc_hash::FxHashMap;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of the main connection.
pub(super) const MAIN: u16 = 0;

/// Which connection of a link carries a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// The main connection. Nothing is delivered from it once another has replaced it.
    Main,
    /// That of the calling core. The request must be harmless if it arrives after later ones, even after its failure.
    OwnCore,
}

/// See [`PeerIdentity::start`](crate::PeerIdentity::start).
type Start = (Incarnation, u64);

struct Link {
    /// By number, each with whether it is without TLS.
    connections: BTreeMap<u16, (Arc<Connection>, bool)>,
    /// The start of the node at the other end.
    start: Start,
}

impl Link {
    fn is_plain(&self) -> bool {
        self.connections.values().any(|(_, is_plain)| *is_plain)
    }

    fn close(&self) {
        self.connections.values().for_each(|(connection, _)| connection.close());
    }
}

#[derive(Default)]
pub(super) struct Links {
    all: RwLock<BTreeMap<NodeNo, Link>>,
    by_core: PerCore<Mutex<FxHashMap<NodeNo, Arc<Connection>>>>,
}

impl Links {
    /// Adds a connection, and closes those that it replaces. Returns false if it lacks its main connection.
    pub fn add(&self, node: NodeNo, start: Start, number: u16, connection: &Arc<Connection>, is_plain: bool) -> bool {
        let mut all = self.all.write();
        if number == MAIN {
            all.insert(node, Link { connections: BTreeMap::new(), start }).inspect(Link::close);
        }
        let Some(link) = all.get_mut(&node).filter(|link| link.start == start) else { return false };
        link.connections.insert(number, (Arc::clone(connection), is_plain)).inspect(|(old, _)| old.close());
        self.publish(&all);
        true
    }

    /// Removes a connection that has ended. Returns whether the link has ended with it.
    pub fn remove(&self, node: NodeNo, number: u16, connection: &Arc<Connection>) -> bool {
        let mut all = self.all.write();
        let Some(link) = all.get_mut(&node) else { return false };
        if !link.connections.get(&number).is_some_and(|(now, _)| Arc::ptr_eq(now, connection)) {
            return false;
        }
        link.connections.remove(&number);
        if number == MAIN {
            all.remove(&node).inspect(Link::close);
        }
        self.publish(&all);
        number == MAIN
    }

    fn publish(&self, all: &BTreeMap<NodeNo, Link>) {
        for (core, own) in self.by_core.all().enumerate() {
            let choose = |(node, Link { connections, .. }): (&NodeNo, &Link)| {
                Some((*node, Arc::clone(&connections.values().nth(core % connections.len())?.0)))
            };
            *own.lock() = all.iter().filter_map(choose).collect();
        }
    }

    pub fn get(&self, node: NodeNo, path: Path) -> Option<Arc<Connection>> {
        match path {
            Path::Main => Some(Arc::clone(&self.all.read().get(&node)?.connections.get(&MAIN)?.0)),
            Path::OwnCore => self.by_core.here().lock().get(&node).cloned(),
        }
    }

    pub fn nodes(&self) -> Vec<NodeNo> {
        self.all.read().keys().copied().collect()
    }

    pub fn start_of(&self, node: NodeNo) -> Option<Start> {
        self.all.read().get(&node).map(|link| link.start)
    }

    /// Whether a connection of the link to `node` is without TLS.
    pub fn is_plain(&self, node: NodeNo) -> Option<bool> {
        self.all.read().get(&node).map(Link::is_plain)
    }

    /// The number of connections of all links.
    pub fn connections(&self) -> usize {
        self.all.read().values().map(|link| link.connections.len()).sum()
    }

    /// Closes the connections with this number or a higher one.
    pub fn close_from(&self, number: u16) {
        for link in self.all.read().values() {
            link.connections.range(number..).for_each(|(_, (connection, _))| connection.close());
        }
    }

    /// Closes the links that `is_meant`, given the node and whether a connection to it is without TLS.
    pub fn close(&self, is_meant: impl Fn(NodeNo, bool) -> bool) {
        for (node, link) in self.all.read().iter() {
            if is_meant(*node, link.is_plain()) {
                link.close();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_base::env::Env;

    const NODE: NodeNo = NodeNo(2);
    const START: Start = (Incarnation(1), 7);

    fn add(links: &Links, start: Start, number: u16) -> Option<Arc<Connection>> {
        let connection = Connection::new(Env::default(), Arc::default());
        links.add(NODE, start, number, &connection, true).then_some(connection)
    }

    #[test]
    fn further_connections_depend_on_the_main_one() {
        let links = Links::default();
        assert!(add(&links, START, 1).is_none());
        let (main, first) = (add(&links, START, MAIN).unwrap(), add(&links, START, 1).unwrap());
        assert!(add(&links, (Incarnation(2), 8), 1).is_none(), "that of another process");
        let second = add(&links, START, 1).unwrap();
        assert!(first.is_closed() && !links.remove(NODE, 1, &first));
        assert_eq!(links.connections(), 2);
        let next = add(&links, START, MAIN).unwrap();
        assert!(main.is_closed() && second.is_closed() && !links.remove(NODE, MAIN, &main));
        let third = add(&links, START, 1).unwrap();
        assert!(links.remove(NODE, MAIN, &next) && third.is_closed());
        assert!(links.get(NODE, Path::OwnCore).is_none());
    }
}
