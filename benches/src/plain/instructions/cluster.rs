//! The instruction counts of a cluster: of replication, forwarding, LRU order, and of doing nothing.

use super::counted::{CountedCluster, Keys, Load};
use crate::generator::Mix;
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::time::Duration;

const SETS: Load =
    Load { mix: Mix::Set, keys: Keys::Led, connections: 1, pipeline: 1, operations: 1000, pause: Duration::ZERO };
/// Replicas take a second or two to notice that they are busy, so this lasts many times as long.
const GETS: Load = Load {
    mix: Mix::Get,
    keys: Keys::All,
    connections: 50,
    pipeline: 16,
    operations: 256_000,
    pause: Duration::from_millis(10),
};
/// With this limit, the nodes maintain the LRU order and evict nothing.
const MAXMEMORY: &[&str] = &["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"];
/// Replicas report every read of a partition that has under 1,000 a second, as each of twelve would under callgrind.
const FEW_PARTITIONS: &[&str] = &["--partitions", "3"];

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Case {
    /// A log entry of one SET, on three nodes
    Entry,
    /// A local and a forwarded GET at pipeline 16, on five nodes
    Forwarding,
    /// A GET at pipeline 16 without and with maxmemory, on three nodes
    Maxmemory,
    /// A second of three idle nodes
    Idle,
}

/// Counts `cases`, and leaves the profiles in `directory`.
pub fn table(cases: &[Case], directory: &Path) -> io::Result<String> {
    let mut table = format!("{:<20}{:>6}{:>14}{:>7}", "cluster", "nodes", "instructions", "ratio");
    for case in cases {
        let nodes = if matches!(case, Case::Forwarding) { 5 } else { 3 };
        // While keys change, leaders scan them every few seconds. With few keys, that delays them little.
        // Replicas report a key once in a period. Callgrind slows reads some fifty times, so each of 10,000 keys is
        // read as often as one of half a million at full speed.
        let keys = if matches!(case, Case::Entry) { 100 } else { 10_000 };
        let rows = case.count(|flags| CountedCluster::start(nodes, keys, flags, directory))?;
        for (number, (name, count)) in rows.iter().enumerate() {
            let _ = write!(table, "\n{name:<20}{nodes:>6}{count:>14.0}");
            if number > 0 {
                let _ = write!(table, "{:>7.2}", count / rows[0].1);
            }
        }
    }
    Ok(table)
}

impl Case {
    /// The names and counts of its rows. A second row is compared with the first.
    fn count(self, start: impl Fn(&[&str]) -> io::Result<CountedCluster>) -> io::Result<Vec<(&'static str, f64)>> {
        let get = |cluster: &CountedCluster, name, keys| -> io::Result<_> {
            Ok((name, cluster.count(name, Load { keys, ..GETS })?.instructions / GETS.operations as f64))
        };
        Ok(match self {
            Self::Entry => {
                let count = start(&[])?.count("log entry", SETS)?;
                if count.entries == 0.0 {
                    return Err(io::Error::other("this build's metrics lack the applied indexes"));
                }
                vec![("log entry", count.instructions / count.entries)]
            }
            Self::Forwarding => {
                let cluster = start(&[])?;
                vec![get(&cluster, "local GET", Keys::Led)?, get(&cluster, "forwarded GET", Keys::Absent)?]
            }
            Self::Maxmemory => {
                let without = get(&start(FEW_PARTITIONS)?, "GET", Keys::All)?;
                vec![without, get(&start(&[FEW_PARTITIONS, MAXMEMORY].concat())?, "GET with maxmemory", Keys::All)?]
            }
            Self::Idle => vec![("idle second", start(&[])?.idle_rate("idle second")?)],
        })
    }
}
