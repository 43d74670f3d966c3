//! Redis Cluster's commands, and Larder's own for operators.
//!
//! Everything that is shown derives from one [`Topology`](larder_base::topology::Topology), so that SLOTS, SHARDS,
//! NODES and MOVED never disagree.
//!
//! # How replicas are shown
//! Redis Cluster has masters with slots of their own, and replicas of a whole master. Larder replicates partitions, and
//! each node leads some and follows in others, which those replies cannot express. So **every node is shown as a master
//! of the slots that it leads, and none that leads anything as a replica**:
//! - redis-py keeps one role for each node, the last that it read in CLUSTER SLOTS: a node listed as leader of one
//!   range and as replica of another would at times drop out of `get_primaries()`, and FLUSHALL or SCAN would miss it.
//! - Lettuce and StackExchange.Redis read CLUSTER NODES, which has one line and one role for each node.
//! - ioredis, node-redis and go-redis cope with both roles, but use replicas only to distribute reads, for which
//!   followers ask the leader.
//!
//! A node that leads nothing is shown as a master without slots, like a node that has just joined a Redis Cluster.
//! SLOTS names it as a replica where it has replicas: redis-py forgets every node that SLOTS does not name. While keys
//! are merged, the slots are divided among the replicas of the one partition, which forward commands to its leader.
//!
//! A partition whose leader is not known is shown with its first replica, so that every slot is always covered:
//! redis-py refuses a map with holes, and Jedis forgets what it knew. The node that is shown answers MOVED or
//! CLUSTERDOWN until it knows the leader.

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

use crate::help;
use larder_engine::{CommandSpec, Family, Handler};
use larder_protocol::{Arity, Flags};

/// What rows of this family have in common.
const CLUSTER_ROW: CommandSpec =
    CommandSpec { family: Family::Cluster, flags: QUERY, since: "3.0.0", ..CommandSpec::CONNECTION };
const QUERY: Flags = Flags::STALE;
const ADMIN: Flags = QUERY.union(Flags::ADMIN);

/// The family's commands.
pub static COMMANDS: &[&CommandSpec] =
    &[&modes::ASKING, &CLUSTER, &larder::LARDER, &modes::READONLY, &modes::READWRITE];

static HELP: CommandSpec = help::row(Family::Cluster, "5.0.0");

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
