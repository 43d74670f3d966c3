//! Tests whole nodes in one process, over loopback: they join, move replicas, lose a node and take it back.

use super::node::{ClusterConfig, ClusterNode};
use crate::membership::identity::DataDir;
use crate::replicas::orders::{Order, OrderKind};
use bytes::BytesMut;
use larder_base::ids::{ClientId, NodeNo, PartitionId};
use larder_base::topology::{HostPort, NodeState};
use larder_engine::exec::encoded_batch;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::spec::table;
use larder_peer::ClusterSecret;
use larder_protocol::Args;
use larder_replication::partition::{ANY_TERM, Partition, Role, SubBatch, SubBatchOutcome};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

const PARTITIONS: u16 = 4;

async fn start(dir: &Path, join: &[HostPort]) -> Arc<ClusterNode> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peer = HostPort { host: "127.0.0.1".into(), port: listener.local_addr().unwrap().port() };
    let config = ClusterConfig {
        limit_bytes: 0,
        compression: Default::default(),
        waiting: Arc::default(),
        data_dir: DataDir::open(dir).unwrap(),
        client: HostPort { host: "127.0.0.1".into(), port: 1 },
        cluster: HostPort { host: "127.0.0.1".into(), port: 2 },
        peer,
        listening: Default::default(),
        join: join.to_vec(),
        partitions: PARTITIONS,
        replicas: 3,
        weight: 1,
        zone: None,
        secret: ClusterSecret::new("secret"),
        settings: Arc::default(),
        initial_settings: Default::default(),
        before_founding: None,
        machine_bytes: 0,
        tls: Default::default(),
        log: None,
        cores: vec![Handle::current()],
    };
    ClusterNode::start(config, vec![listener]).await.unwrap()
}

fn peer_address(node: &ClusterNode) -> HostPort {
    node.state().nodes[&node.no()].peer.clone()
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    let waited = tokio::time::timeout(Duration::from_secs(60), async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert!(waited.await.is_ok(), "still not: {what}");
}

async fn until_ready(nodes: &[&Arc<ClusterNode>]) {
    let readiness = || nodes.iter().map(|node| format!("{}: {:?}", node.no(), node.readiness())).collect::<Vec<_>>();
    let waited = tokio::time::timeout(Duration::from_secs(60), async {
        while !nodes.iter().all(|node| node.readiness().is_ok()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    assert!(waited.await.is_ok(), "not ready: {:?}", readiness());
}

/// Writes a key to each partition, on whichever node leads it.
async fn write_everywhere(nodes: &[&Arc<ClusterNode>], value: &str) {
    for index in 0..PARTITIONS {
        let id = PartitionId(index);
        let written = tokio::time::timeout(Duration::from_secs(20), async {
            loop {
                for node in nodes {
                    if write(node, id, value).await {
                        return;
                    }
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        assert!(written.await.is_ok(), "partition {id} takes no writes");
    }
}

async fn write(node: &ClusterNode, id: PartitionId, value: &str) -> bool {
    let partition = &node.routes().partitions()[id.index()];
    let role = partition.lock().role;
    match role {
        Role::Solo => {
            partition.lock().keyspace.set_string(b"key", value.as_bytes(), larder_keyspace::Deadline::Clear, Some(1));
            true
        }
        Role::Leader => {
            let text = format!("key{value}");
            let (key, end) = (3, text.len() as u32);
            let ranges = [(0, 0), (0, key), (key, end)];
            let spec = table::all().find(|spec| spec.name == "set").unwrap();
            let mut out = BytesMut::new();
            encoded_batch::encode(&mut out, spec, CommandOptions::default(), Args::new(text.as_bytes(), &ranges));
            let (done, outcome) = oneshot::channel();
            partition.propose(SubBatch {
                encoded: out.freeze(),
                count: 1,
                grows: true,
                scripts: false,
                watch: None,
                client: ClientId::NONE,
                reply_bytes_max: None,
                term_max: ANY_TERM,
                done,
            });
            matches!(outcome.await, Ok(SubBatchOutcome::Applied(_)))
        }
        _ => false,
    }
}

fn digests(node: &ClusterNode) -> Vec<u64> {
    node.routes().partitions().iter().map(|partition| partition.lock().keyspace.digest()).collect()
}

#[tokio::test]
async fn a_solo_node_grows_to_four_and_one_is_drained() {
    let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = start(dirs[0].path(), &[]).await;
    until_ready(&[&first]).await;
    assert!(first.routes().partitions().iter().all(|partition| partition.lock().role == Role::Solo));
    write_everywhere(&[&first], "1").await;
    let seed = [peer_address(&first)];
    let second = start(dirs[1].path(), &seed).await;
    let third = start(dirs[2].path(), &seed).await;
    until("three nodes are up", || first.state().nodes.values().filter(|n| n.state == NodeState::Up).count() == 3)
        .await;
    until_ready(&[&first, &second, &third]).await;
    write_everywhere(&[&first, &second, &third], "2").await;
    until("the replicas are alike", || digests(&first) == digests(&second) && digests(&second) == digests(&third))
        .await;
    let fourth = start(dirs[3].path(), &seed).await;
    until("the fourth holds its share", || {
        let state = first.state();
        state.nodes.values().filter(|n| n.state == NodeState::Up).count() == 4
            && state.partitions.iter().filter(|p| p.voters.iter().any(|replica| replica.node == fourth.no())).count()
                == 3
    })
    .await;
    until_ready(&[&first, &second, &third, &fourth]).await;
    first.drain(first.no()).await.unwrap();
    until("the first is empty", || {
        second.state().nodes.get(&first.no()).is_none_or(|node| node.state == NodeState::Left)
    })
    .await;
    until_ready(&[&second, &third, &fourth]).await;
    write_everywhere(&[&second, &third, &fourth], "3").await;
    let holds_nothing = || first.routes().partitions().iter().all(|partition| partition.lock().role == Role::Absent);
    until("the first has applied the metadata state", holds_nothing).await;
    for node in [first, second, third, fourth] {
        node.stop().await;
    }
}

/// The replicas whose number is later than that of their node's last start.
fn renewed(node: &ClusterNode) -> Vec<(NodeNo, PartitionId)> {
    let state = node.state();
    let ids = state.partitions.iter().zip(0..).flat_map(|(record, id)| {
        record.voters.iter().map(move |replica| (*replica, PartitionId(id))).collect::<Vec<_>>()
    });
    ids.filter(|(replica, _)| replica.incarnation > state.nodes[&replica.node].incarnation)
        .map(|(replica, id)| (replica.node, id))
        .collect()
}

#[tokio::test]
async fn a_replica_that_a_fault_has_ended_gives_way_to_another_one() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = start(dirs[0].path(), &[]).await;
    let seed = [peer_address(&first)];
    let second = start(dirs[1].path(), &seed).await;
    let third = start(dirs[2].path(), &seed).await;
    let nodes = [&first, &second, &third];
    let id = PartitionId(0);
    let leader = || nodes.into_iter().position(|node| node.routes().partitions()[0].lock().role == Role::Leader);
    until("three copies", || first.state().partitions[0].voters.len() == 3 && leader().is_some()).await;
    until_ready(&nodes).await;
    write_everywhere(&nodes, "1").await;
    let ended = nodes[leader().unwrap()];
    let group = ended.replicas().group(id).unwrap();
    // Stop openraft behind the replica's back, as happens when openraft ends by a fault.
    group.raft().shutdown().await.unwrap();
    until("another replica votes in its place", || renewed(ended) == [(ended.no(), id)]).await;
    assert!(!Arc::ptr_eq(&group, &ended.replicas().group(id).unwrap()));
    until_ready(&nodes).await;
    write_everywhere(&nodes, "2").await;
    until("the replicas are alike", || digests(&first) == digests(&second) && digests(&second) == digests(&third))
        .await;
    for node in nodes {
        node.stop().await;
    }
}

/// An id that was given up is never used again. Otherwise a replica whose log is gone could help to elect a candidate
/// that lacks entries which its predecessor had acknowledged.
#[tokio::test]
async fn a_partition_that_comes_back_to_a_node_gets_a_replica_under_another_id() {
    let dirs: Vec<_> = (0..4).map(|_| tempfile::tempdir().unwrap()).collect();
    let first = start(dirs[0].path(), &[]).await;
    let seed = [peer_address(&first)];
    let (second, third) = (start(dirs[1].path(), &seed).await, start(dirs[2].path(), &seed).await);
    let nodes = [&first, &second, &third];
    until("three nodes are up", || first.state().nodes.values().filter(|n| n.state == NodeState::Up).count() == 3)
        .await;
    until_ready(&nodes).await;
    assert_eq!(renewed(&first), []);
    let fourth = start(dirs[3].path(), &seed).await;
    let replicas_of =
        |no| first.state().partitions.iter().filter(|p| p.voters.iter().any(|replica| replica.node == no)).count();
    until("the fourth holds its share", || replicas_of(fourth.no()) == 3).await;
    let is_absent = |partition: &&Arc<Partition>| partition.lock().role == Role::Absent;
    let given_up =
        || nodes.iter().map(|node| node.routes().partitions().iter().filter(is_absent).count()).sum::<usize>();
    until("the others have given it up", || given_up() == 3).await;
    until_ready(&[&first, &second, &third, &fourth]).await;
    first.drain(fourth.no()).await.unwrap();
    until("the fourth is empty", || replicas_of(fourth.no()) == 0).await;
    until_ready(&nodes).await;
    assert_eq!(renewed(&first).len(), 3, "what the fourth held is held by those again that gave it up");
    write_everywhere(&nodes, "1").await;
    until("the replicas are alike", || digests(&first) == digests(&second) && digests(&second) == digests(&third))
        .await;
    for node in [first, second, third, fourth] {
        node.stop().await;
    }
}

/// The metadata leader stops waiting for an order when it learns that one of the replicas is lost.
#[tokio::test]
async fn an_abandoned_order_is_still_executed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), &[]).await;
    until_ready(&[&node]).await;
    let id = PartitionId(1);
    let record = node.state().partitions[id.index()].clone();
    let kind = OrderKind::Reshape { expected: record.membership, target: record.voters.clone(), force: false };
    let order = Order { partition: id, generation: record.generation, metadata_term: 1000, kind };
    let mut carried_out = Box::pin(Arc::clone(node.replicas()).order(order));
    assert!(futures::poll!(&mut carried_out).is_pending());
    drop(carried_out);
    until("the partition has a group", || node.replicas().group(id).is_some()).await;
    assert_eq!(node.routes().partitions()[id.index()].role(), Role::Leader);
    write_everywhere(&[&node], "1").await;
    node.stop().await;
}
