//! Messages of the control service: the only service that also answers nodes that are not members, for instance to let them join.
//!
//! Requests that were renamed keep their earlier names on the wire, so that nodes of different versions understand each other.

use super::directory::{ClusterId, Generation, Registration, Settings};
use super::figures::Figures;
use super::member_addresses::Place;
use crate::ids::NodeNo;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    /// Registers a new node, or a new start of a known one.
    Register(Registration),
    /// Asks whether the node holds data, and which cluster it belongs to.
    Describe,
    /// Asks which entry of the directory's log the node `no` has confirmed to the receiver.
    Recall { no: NodeNo },
    /// Asks the receiver to join the cluster of the node at this peer address: the other half of CLUSTER MEET.
    Join(crate::topology::HostPort),
    /// Announces that a member has started again, with its current address, and asks for the addresses of all others. The
    /// handshake identifies the sender, except for its number, which is in here.
    #[serde(rename = "Back")]
    Returned(Place),
    /// Asks a member to save its items, and to answer when that is done if `wait` is set.
    Save { wait: bool },
    /// Asks a member for its figures. Known from [`Level::REPAIRS`](crate::level::Level::REPAIRS) on.
    Figures,
    /// Asks a member to answer once it has put this revision of the metadata in force. Known from level 3 on.
    AwaitRevision(u64),
    /// Asks a member whether it is about to stop.
    #[serde(rename = "DoYouStop")]
    IsStopping,
    /// Asks whether the receiver, too, has no cluster yet.
    #[serde(rename = "HaveYouNone")]
    HasNoCluster,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlReply {
    /// The node is a member now.
    Registered { cluster: ClusterId, no: NodeNo, settings: Settings },
    /// Answers `Describe`.
    Description {
        cluster: ClusterId,
        /// Number of nodes in that cluster.
        nodes: usize,
        has_data: bool,
        /// The generation of the directory that the node follows.
        #[serde(default)]
        generation: Generation,
        /// Term and index of the node's last entry of the directory's log.
        #[serde(default)]
        last_log: (u64, u64),
        /// The other nodes that it reaches.
        #[serde(default)]
        hears: BTreeSet<NodeNo>,
    },
    /// Answers `Recall`.
    Recalled {
        /// Index of the last committed entry of the directory's log that the node has confirmed; 0 if unknown.
        confirmed: u64,
    },
    /// Answers `Returned`: the addresses of all members that the node knows.
    Members {
        places: Vec<Place>,
        /// The other nodes that it reaches.
        hears: BTreeSet<NodeNo>,
    },
    /// Answers `Returned` if that member is already running at another address: one of the two has a copy of the other's data
    /// directory.
    Running { at: crate::topology::HostPort },
    /// Answers `Returned` if that node has left the cluster or was removed from it.
    Gone(String),
    /// Answers `HasNoCluster`: the node has no cluster.
    None {
        /// Whether the node is the first in its own list of nodes to join.
        is_first: bool,
    },
    /// Answers `Figures`.
    Figures(Box<Figures>),
    /// The request is being carried out.
    Accepted,
    /// Refused for good: asking again does not help.
    Refused(String),
    /// Not possible now: ask again later.
    Later(String),
}
