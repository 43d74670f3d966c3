//! The instruction counts of a cluster: of replication, forwarding, LRU order, and of doing nothing.

use super::counted::{CountedNodes, Layout, VALUE_BYTES};
use super::{MAXMEMORY, Row};
use crate::generator::{Mix, Plan, Requests, key_name};
use crate::leaders::replica_ranges;
use cluster_harness::process::SlotRange;
use larder_protocol::slot_of;
use std::io;
use std::path::Path;
use std::time::Duration;

const SHARDED: &[&str] = &["--keys", "spread"];
const SINGLE_PARTITION: &[&str] = &["--keys", "together"];
const WARM_UP: Duration = Duration::from_secs(2);
/// Nodes become idle three seconds after their last command.
const UNTIL_IDLE: Duration = Duration::from_secs(5);

/// Commands for the client port of one node.
#[derive(Clone, Copy)]
struct Load {
    mix: Mix,
    role: Role,
    connections: usize,
    pipeline: usize,
    operations: u64,
    /// The time that passes for each operation.
    each: Duration,
}

/// What the node that receives a load is to the partitions of its keys.
#[derive(Clone, Copy)]
enum Role {
    Any,
    Leader,
    Follower,
    /// It has no replica.
    Absent,
}

/// Each is a log entry, and follows the reply to the last one.
const SETS: Load = Load {
    mix: Mix::Set,
    role: Role::Leader,
    connections: 1,
    pipeline: 1,
    operations: 4000,
    each: Duration::from_micros(100),
};
const GETS: Load = Load {
    mix: Mix::Get,
    role: Role::Any,
    connections: 50,
    pipeline: 16,
    operations: 160_000,
    each: Duration::from_micros(5),
};
const MIX: Load = Load { mix: Mix::NineToOne, role: Role::Follower, operations: 80_000, ..GETS };

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Case {
    /// A log entry of one SET, on three nodes
    Entry,
    /// SETs and the 90:10 mix at a follower of three nodes, with maxmemory
    Follower,
    /// A local and a forwarded GET at pipeline 16, on five nodes
    Forwarding,
    /// A GET at pipeline 16 without and with maxmemory, on three nodes
    Maxmemory,
    /// A second of three idle nodes
    Idle,
}

impl Case {
    /// Counts its rows, and leaves the profiles in `directory`.
    pub fn count(self, directory: &Path) -> io::Result<Vec<Row>> {
        let count = |nodes, keys, flags: &[&str], loads: &[(&str, Load)]| -> io::Result<Vec<Row>> {
            let cluster = CountedNodes::start(Layout { nodes, keys, flags, program: None }, directory)?;
            let row = |(name, load): &(&str, Load)| {
                let name = format!("{nodes} nodes, {name}");
                let each = cluster.count(&name, &load.plan(&cluster, keys)?, load.each, WARM_UP)?;
                Ok(Row { name, each: each as u64 })
            };
            loads.iter().map(row).collect()
        };
        match self {
            Self::Entry => count(3, 100, SINGLE_PARTITION, &[("log entry", SETS)]),
            Self::Follower => {
                let set = Load { role: Role::Follower, connections: 50, each: Duration::from_micros(20), ..SETS };
                let set = Load { operations: 20_000, ..set };
                let loads = [("forwarded SET", set), ("mix at a follower, pipeline 16", MIX)];
                count(3, 50_000, &[SINGLE_PARTITION, MAXMEMORY].concat(), &loads)
            }
            Self::Forwarding => {
                let local = ("local GET, pipeline 16", Load { role: Role::Leader, ..GETS });
                let forwarded = ("forwarded GET, pipeline 16", Load { role: Role::Absent, ..GETS });
                count(5, 10_000, SHARDED, &[local, forwarded])
            }
            // Replicas report a key once in a period, so it matters how often each is read: four times a second.
            Self::Maxmemory => {
                let mut rows = count(3, 50_000, SHARDED, &[("GET, pipeline 16", GETS)])?;
                let loads = [("GET with maxmemory, pipeline 16", GETS)];
                rows.extend(count(3, 50_000, &[SHARDED, MAXMEMORY].concat(), &loads)?);
                Ok(rows)
            }
            Self::Idle => {
                let layout = Layout { nodes: 3, keys: 10_000, flags: SHARDED, program: None };
                let name = "3 nodes, idle second".to_owned();
                let rate = CountedNodes::start(layout, directory)?.idle_rate(&name, UNTIL_IDLE, UNTIL_IDLE)?;
                Ok(vec![Row { name, each: rate as u64 }])
            }
        }
    }
}

impl Load {
    /// The plan for the first node that has keys in the load's role.
    fn plan(self, cluster: &CountedNodes, keys: u32) -> io::Result<Plan> {
        let ranges = replica_ranges(cluster.target.address)?;
        let shard = cluster.target.nodes().into_iter().find_map(|node| {
            let is_wanted = |range: &&SlotRange| {
                let position = range.ports.iter().position(|port| *port == node.ports().cluster);
                matches!(
                    (self.role, position),
                    (Role::Any, _) | (Role::Leader, Some(0)) | (Role::Follower, Some(1..)) | (Role::Absent, None)
                )
            };
            let slots: Vec<_> = ranges.iter().filter(is_wanted).map(|range| range.start..=range.end).collect();
            let has_slot = |slot: u16| slots.iter().any(|slots| slots.contains(&slot));
            let own: Vec<u32> = (0..keys).filter(|key| has_slot(slot_of(key_name(*key).as_bytes()))).collect();
            (!own.is_empty()).then(|| (node.address(), Some(own)))
        });
        let shard = shard.ok_or_else(|| io::Error::other(format!("no node has keys for the load: {ranges:?}")))?;
        let Self { mix, connections, pipeline, operations, .. } = self;
        let requests = Requests::new(mix, keys, VALUE_BYTES);
        Ok(Plan { shards: vec![shard], connections, pipeline, operations, requests, security: None })
    }
}
