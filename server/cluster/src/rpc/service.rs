//! Numbers of the services that nodes offer each other over peer links. Number 9 is reserved: version 0.3 uses it.

/// Messages of the partitions' Raft groups.
pub const GROUP: u8 = 1;
/// Messages of the metadata group.
pub const METADATA: u8 = larder_metadata::SERVICE;
/// Forwarded commands.
pub const FORWARD: u8 = 3;
/// One-way announcements of partition leaders.
pub const LEADERS: u8 = 4;
/// Orders of the metadata leader to nodes that hold replicas.
pub const ORDER: u8 = 5;
/// Reads a node's clock, and which nodes it does not reach.
pub const CLOCK: u8 = 7;
/// Blocking commands. Their requests keep the order in which they were sent, and their replies may take long.
pub const WAIT: u8 = 8;
/// The cluster bus: pub/sub messages and subscriptions.
pub const MESSAGES: u8 = 10;
/// One-way reports by which nodes agree on the node that Sentinel clients are given.
pub const SENTINEL: u8 = 11;
/// Renewals of node leases, and reports of nodes that do not renew.
pub const NODE_LEASE: u8 = 12;
/// One-way reports of partitions whose replicas have stalled.
pub const STALLS: u8 = 13;
/// Reports, releases and reads the sections of a node's checkpoint.
pub const CHECKPOINT: u8 = 14;
/// Measures a node's delay, and tells it how late its answers have been.
pub const PROBE: u8 = 15;
/// One-way announcements of nodes that are judged slow.
pub const SLOWNESS: u8 = 16;
/// Joining, and other requests of nodes that are not members yet.
pub const CONTROL: u8 = 6;
