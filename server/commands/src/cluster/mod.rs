//! Redis Cluster's commands, and Larder's own for operators.
//!
//! Everything that is shown derives from one [`Topology`](larder_base::topology::Topology), so that SLOTS, SHARDS,
//! NODES and MOVED never disagree.
//!
//! # How replicas are shown
//! Clients expect one role for each address: redis-py keeps the last that it has read, and CLUSTER NODES has one line
//! for each. A node leads some partitions and follows in others. So its cluster port is shown as a master, and only its
//! optional replica port as a replica. [`larder_base::shards`] has the roles.

mod info;
mod keys;
pub mod larder;
mod links;
pub(super) mod membership;
pub mod modes;
mod nodes;
mod shape;
mod slot_stats;
mod slots;

pub(crate) use nodes::my_name;

use crate::help;
use larder_engine::{CommandSpec, Family, Handler};
use larder_protocol::{Arity, Flags};

/// What rows of this family have in common.
const CLUSTER_ROW: CommandSpec = CommandSpec {
    family: Family::Cluster,
    flags: QUERY,
    since: "3.0.0",
    is_discovery: true,
    ..CommandSpec::CONNECTION
};
const QUERY: Flags = Flags::STALE;
const ADMIN: Flags = QUERY.union(Flags::ADMIN);

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] =
    &[&modes::ASKING, &CLUSTER, &larder::LARDER, &modes::READONLY, &modes::READWRITE];

static HELP: CommandSpec = CommandSpec { is_discovery: true, ..help::row(Family::Cluster, "5.0.0") };

pub static CLUSTER: CommandSpec = CommandSpec {
    name: "cluster",
    arity: Arity::AtLeast(2),
    flags: Flags::NONE,
    summary: "Inspect the cluster in the terms of Redis Cluster.",
    handler: Handler::Container(&[
        &keys::COUNTKEYSINSLOT,
        &membership::FORGET,
        &keys::GETKEYSINSLOT,
        &HELP,
        &info::INFO,
        &keys::KEYSLOT,
        &links::LINKS,
        &membership::MEET,
        &nodes::MYID,
        &nodes::MYSHARDID,
        &nodes::NODES,
        &nodes::REPLICAS,
        &slots::SHARDS,
        &slot_stats::SLOT_STATS,
        &slots::SLOTS,
    ]),
    ..CLUSTER_ROW
};
