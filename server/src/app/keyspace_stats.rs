//! Key counts for INFO. On the client port these are the items of the whole cluster, as for DBSIZE. On the cluster port
//! they are those of the slots shown there, so that a client that adds up the stats of all nodes counts each item once.

use bytes::BytesMut;
use futures::FutureExt;
use futures::future::{BoxFuture, join_all, ready};
use larder_base::clock;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::topology::Topology;
use larder_cluster::routing::routes::{Forward, ForwardKind, Routes};
use larder_commands::generic::dbsize::DBSIZE;
use larder_engine::client::PortKind;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::node::KeyspaceStats;
use larder_keyspace::DatabaseStats;
use larder_protocol::Args;
use larder_replication::partition::{Replies, Role, SubBatchOutcome};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long other nodes may take to report their numbers of keys. INFO is answered even while partitions have no
/// leader.
const TIMEOUT: Duration = Duration::from_millis(250);

type Databases = BTreeMap<DatabaseNo, DatabaseStats>;

/// A partition that another node leads.
#[derive(Default)]
struct RemotePartition {
    /// The stats of the local replica, if there is one.
    replica: Option<Databases>,
    /// How many keys its leader reports for each database, if it has answered.
    keys: Option<BTreeMap<DatabaseNo, u64>>,
}

/// Whether the keys of a partition count for a client of `port`.
pub(super) fn is_counted(topology: &Topology, port: PortKind, partition: PartitionId) -> bool {
    !port.is_cluster() || topology.answers_for(port.endpoint(topology.me), partition)
}

/// The stats for a client of `port`.
pub(super) fn stats(routes: &Arc<Routes>, port: PortKind, databases: u16) -> BoxFuture<'static, KeyspaceStats> {
    let (now, topology) = (clock::unix_ms(), routes.topology());
    let mut sum = KeyspaceStats::default();
    let (mut elsewhere, mut asked) = (Vec::new(), Vec::new());
    for partition in routes.partitions().iter().filter(|partition| is_counted(&topology, port, partition.id())) {
        let (role, here): (Role, Databases) = partition.read_or_summary(
            |state| (state.role, state.database_stats(now).into_iter().collect()),
            |summary| (summary.role, summary.databases.iter().cloned().collect()),
        );
        let leads = matches!(role, Role::Solo | Role::Leader);
        sum.bytes += partition.memory_bytes() as u64;
        if leads {
            add(&mut sum.databases, &here);
            continue;
        }
        elsewhere.push(RemotePartition { replica: (role != Role::Absent).then_some(here), keys: None });
        asked.push(partition.id());
    }
    if elsewhere.is_empty() {
        return ready(sum).boxed();
    }
    let mut answers = Vec::new();
    let batch = sizes_of(databases);
    for (place, id) in asked.into_iter().enumerate() {
        let leader = routes.leader(id).or_else(|| topology.owners.get(id.index())?.leader);
        if let Some(leader) = leader.filter(|leader| *leader != topology.me) {
            let request = Forward::new(id, ForwardKind::Run, batch.clone(), u32::from(databases));
            answers.push((place, routes.forward(leader, request)));
        }
    }
    async move {
        let deadline = Instant::now() + TIMEOUT;
        let answers = answers.into_iter().map(async |(place, answer)| (place, timeout_at(deadline, answer).await));
        for (place, answer) in join_all(answers).await {
            if let Ok(SubBatchOutcome::Applied(replies)) = answer {
                elsewhere[place].keys = keys_of(&replies);
            }
        }
        complete(&mut sum.databases, &elsewhere);
        sum
    }
    .boxed()
}

/// Encodes a DBSIZE for each database.
fn sizes_of(databases: u16) -> bytes::Bytes {
    let mut out = BytesMut::new();
    for database in (0..databases).map(DatabaseNo) {
        let options = CommandOptions { database, ..CommandOptions::default() };
        encoded_batch::encode(&mut out, &DBSIZE, options, Args::new(b"DBSIZE", &[(0, 6)]));
    }
    out.freeze()
}

fn keys_of(replies: &Replies) -> Option<BTreeMap<DatabaseNo, u64>> {
    let number = |at: usize| std::str::from_utf8(replies.get(at).strip_prefix(b":")?).ok()?.trim_end().parse().ok();
    (0..replies.len()).map(|at| Some((DatabaseNo(at as u16), number(at)?))).collect()
}

fn add(sum: &mut Databases, databases: &Databases) {
    databases.iter().for_each(|(database, stats)| sum.entry(*database).or_default().add(stats));
}

/// Adds partitions that other nodes lead. The number of keys is what the leader reports. How many of them have a
/// deadline is taken from the local replica. Where it has none, the proportion is assumed to be that of the other
/// partitions.
fn complete(sum: &mut Databases, elsewhere: &[RemotePartition]) {
    for part in elsewhere {
        let Some(replica) = &part.replica else { continue };
        match &part.keys {
            None => add(sum, replica),
            Some(keys) => {
                for (database, keys) in keys.iter().filter(|(_, keys)| **keys > 0) {
                    let stats = replica.get(database).copied().unwrap_or_default();
                    sum.entry(*database).or_default().add(&DatabaseStats { keys: *keys, ..stats });
                }
            }
        }
    }
    let known = sum.clone();
    for (database, keys) in
        elsewhere.iter().filter(|part| part.replica.is_none()).flat_map(|part| part.keys.iter().flatten())
    {
        let known = known.get(database).copied().unwrap_or_default();
        let scaled = |part: u128| part * u128::from(*keys) / u128::from(known.keys.max(1));
        let stats = DatabaseStats {
            keys: *keys,
            expires: scaled(known.expires.into()) as u64,
            subexpiry: scaled(known.subexpiry.into()) as u64,
            blessed: scaled(known.blessed.into()) as u64,
            ttl_sum_ms: scaled(known.ttl_sum_ms),
        };
        if *keys > 0 {
            sum.entry(*database).or_default().add(&stats);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_engine::exec::encoded_batch::BatchReader;

    fn stats(keys: u64, expires: u64) -> DatabaseStats {
        DatabaseStats { keys, expires, subexpiry: 0, blessed: 0, ttl_sum_ms: u128::from(expires) * 1000 }
    }

    #[test]
    fn each_database_is_asked_for() {
        let batch = sizes_of(300);
        let mut reader = BatchReader::new(&batch);
        for database in 0..300 {
            let command = reader.next_command().unwrap().unwrap();
            assert_eq!((command.spec.name, command.options.database), ("dbsize", DatabaseNo(database)));
        }
        assert!(reader.is_at_end());
        let replies = Replies {
            bytes: bytes::Bytes::from_static(b":0\r\n:12\r\n"),
            ends: smallvec::SmallVec::from([4, 9]),
            ..Replies::default()
        };
        assert_eq!(keys_of(&replies), Some(BTreeMap::from([(DatabaseNo(0), 0), (DatabaseNo(1), 12)])));
    }

    #[test]
    fn leaders_supply_key_counts_and_replicas_the_other_stats() {
        let [zero, one, two] = [0, 1, 2].map(DatabaseNo);
        let mut sum = Databases::from([(zero, stats(10, 5))]);
        complete(
            &mut sum,
            &[
                // A replica that lags behind, and one whose leader does not answer.
                RemotePartition {
                    replica: Some(Databases::from([(zero, stats(8, 4))])),
                    keys: Some(BTreeMap::from([(zero, 10), (one, 0), (two, 3)])),
                },
                RemotePartition { replica: Some(Databases::from([(one, stats(2, 2))])), keys: None },
                // A partition without a local replica, and one without any stats.
                RemotePartition { replica: None, keys: Some(BTreeMap::from([(zero, 20), (one, 0)])) },
                RemotePartition::default(),
            ],
        );
        assert_eq!(sum, Databases::from([(zero, stats(40, 18)), (one, stats(2, 2)), (two, stats(3, 0))]));
    }
}
