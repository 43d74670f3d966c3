//! Cluster bootstrap: how new nodes with the same `join` list form one cluster.
//!
//! If all nodes are new, none can admit another. So the first node of the list founds the cluster, once every address
//! of the list has reported that it has none. Within one name, the node with the lowest id is the first.
//!
//! A name may have more addresses for one node than for another, so two nodes can take themselves for the first. A node
//! therefore says that it is the first before it asks, and also asks every node that has asked it. Of two such nodes,
//! at least one then learns of the other, and waits.

use crate::rpc::control::{ControlReply, ControlRequest};
use crate::rpc::service;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::ids::NodeName;
use larder_base::topology::HostPort;
use larder_peer::{NO_CLUSTER_YET, PeerIdentity, PeerService};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How long a caller is remembered after its last request. One that still waits calls again much sooner.
const CALLER_LIFETIME: Duration = Duration::from_secs(30);

/// A node without a cluster that has asked this one.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// The peer address that it advertises.
    pub peer: HostPort,
    /// The address from which it has called.
    pub origin: Option<IpAddr>,
    called: Instant,
}

/// The peer service of a node that has no cluster yet.
#[derive(Default)]
pub(crate) struct ClusterlessService {
    /// Whether the node is the first in its own list.
    pub is_first: AtomicBool,
    callers: Mutex<BTreeMap<NodeName, Caller>>,
}

impl ClusterlessService {
    /// The nodes that have asked lately, by id.
    pub fn callers(&self) -> BTreeMap<NodeName, Caller> {
        let mut callers = self.callers.lock();
        callers.retain(|_, caller| caller.called.elapsed() < CALLER_LIFETIME);
        callers.clone()
    }
}

impl PeerService for ClusterlessService {
    fn call(&self, from: &Arc<PeerIdentity>, number: u8, body: Bytes) -> BoxFuture<'static, Bytes> {
        let none = ControlReply::None { is_first: self.is_first.load(Ordering::Relaxed) };
        let reply = match serde_json::from_slice(&body).ok().filter(|_| number == service::CONTROL) {
            Some(ControlRequest::Introduce(peer)) => {
                let caller = Caller { peer, origin: from.route.map(|route| route.remote), called: Instant::now() };
                self.callers.lock().insert(from.name, caller);
                none
            }
            Some(ControlRequest::HasNoCluster) => none,
            _ => ControlReply::Later("it has no cluster yet".into()),
        };
        Box::pin(async move { serde_json::to_vec(&reply).unwrap_or_default().into() })
    }

    fn admit(&self, other: &PeerIdentity) -> Result<(), String> {
        if other.is_guest() { Ok(()) } else { Err(NO_CLUSTER_YET.into()) }
    }
}

/// What a new node has found at an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Finding {
    Myself,
    /// Another node without a cluster.
    Clusterless {
        id: NodeName,
        is_first: bool,
    },
    /// A node that has a cluster or may have one, but has not admitted this one yet.
    Later(String),
    /// It was not reached.
    Absent(String),
    /// It will never admit this node, but another seed may.
    Hopeless(String),
    /// It has another secret. Either of the two may be the wrong one.
    OtherSecret(String),
}

/// The finding at one address.
#[derive(Debug, Clone)]
pub(crate) struct Report {
    /// The position of its seed in the list; `None` for a caller that the list does not name.
    pub position: Option<usize>,
    /// The address, as the log names it.
    pub label: String,
    pub finding: Finding,
}

impl Report {
    /// The id of the node, if it has answered that it has no cluster.
    pub fn clusterless(&self) -> Option<NodeName> {
        match self.finding {
            Finding::Clusterless { id, .. } => Some(id),
            _ => None,
        }
    }

    fn is_silent(&self) -> bool {
        matches!(self.finding, Finding::Absent(_) | Finding::OtherSecret(_) | Finding::Hopeless(_))
    }
}

/// The conditions for founding a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Quorum {
    /// Whether all addresses must answer, and not just a majority.
    pub needs_all: bool,
    /// The fewest nodes, this one included.
    pub nodes_min: usize,
}

/// Whether the node `me` is the first of its list.
pub(crate) fn is_first(me: NodeName, reports: &[Report]) -> bool {
    let of_first_seed = || reports.iter().filter(|report| report.position == Some(0));
    of_first_seed().any(|report| report.finding == Finding::Myself)
        && of_first_seed().filter_map(Report::clusterless).all(|id| me < id)
}

/// Whether the first node of the list may found the cluster. If not yet, the error says why.
pub(crate) fn may_found(reports: &[Report], quorum: Quorum) -> Result<(), String> {
    for Report { label, finding, .. } in reports {
        match finding {
            Finding::Clusterless { is_first: true, .. } => {
                return Err(format!("{label} is first in its own join list: all nodes need the same list"));
            }
            Finding::Later(_) => return Err(format!("{label} may know of a cluster")),
            _ => {}
        }
    }
    let count = |reports: &mut dyn Iterator<Item = &Report>| {
        1 + reports.filter_map(Report::clusterless).collect::<BTreeSet<_>>().len()
    };
    let listed = || reports.iter().filter(|report| report.position.is_some());
    let silent = reports.iter().filter(|report| report.is_silent());
    let silent = silent.map(|report| report.label.as_str()).collect::<Vec<_>>().join(", ");
    if quorum.needs_all && !silent.is_empty() {
        return Err(format!(
            "it founds a cluster once every address has said that it has none, and misses {silent}. Start what is \
             missing, or take it out of the list"
        ));
    }
    if count(&mut listed()) <= listed().filter(|report| report.is_silent()).count() {
        return Err(format!("it founds a cluster once a majority has said that it has none, and misses {silent}"));
    }
    match count(&mut reports.iter()) {
        nodes if nodes < quorum.nodes_min => Err(format!(
            "one name may not have the addresses of all nodes yet, so it founds a cluster once there are {} \
             (replicas), and has found {nodes}. Start more nodes, or give this one's IP address in place of the name",
            quorum.nodes_min
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: Quorum = Quorum { needs_all: true, nodes_min: 1 };
    const MAJORITY: Quorum = Quorum { needs_all: false, ..ALL };

    fn node(id: u8) -> Finding {
        Finding::Clusterless { id: NodeName([id; 20]), is_first: false }
    }

    fn absent() -> Finding {
        Finding::Absent(String::new())
    }

    /// The reports on the addresses of one name, of which the first is this node.
    fn name(others: &[Finding]) -> Vec<Report> {
        let findings = [Finding::Myself].into_iter().chain(others.iter().cloned()).enumerate();
        findings.map(|(n, finding)| Report { position: Some(0), label: format!("cache:{n}"), finding }).collect()
    }

    #[test]
    fn a_silent_address_prevents_founding_and_is_named() {
        assert_eq!((may_found(&name(&[]), ALL), may_found(&name(&[node(2), node(3)]), ALL)), (Ok(()), Ok(())));
        assert!(may_found(&name(&[node(2), absent()]), ALL).unwrap_err().contains("misses cache:2."));
    }

    #[test]
    fn nodes_are_counted_by_id() {
        assert_eq!(may_found(&name(&[node(2), absent()]), MAJORITY), Ok(()));
        assert!(may_found(&name(&[node(2), node(2), Finding::Myself, absent(), absent()]), MAJORITY).is_err());
        let three = Quorum { nodes_min: 3, ..ALL };
        let mut reports = name(&[node(2), node(2)]);
        assert!(may_found(&reports, three).unwrap_err().contains("has found 2"));
        reports.push(Report { position: None, label: String::new(), finding: node(3) });
        assert_eq!(may_found(&reports, three), Ok(()));
    }

    #[test]
    fn a_cluster_or_a_rival_prevents_founding() {
        let rival = Finding::Clusterless { id: NodeName([9; 20]), is_first: true };
        for (finding, reason) in [(rival, "cache:2 is first"), (Finding::Later(String::new()), "cache:2 may know")] {
            assert!(may_found(&name(&[node(2), finding]), MAJORITY).unwrap_err().contains(reason));
        }
    }

    #[test]
    fn the_lowest_id_of_the_first_seed_is_first() {
        let (me, mut reports) = (NodeName([5; 20]), name(&[node(7), node(3)]));
        assert!(!is_first(me, &reports));
        reports[2].position = Some(1);
        assert!(is_first(me, &reports));
        reports[0].position = Some(1);
        assert!(!is_first(me, &reports));
    }
}
