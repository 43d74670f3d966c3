//! Checks on a settled cluster that blocked clients are served in order of arrival, and that a disconnected client
//! loses its position.
//!
//! While faults happen, only the leader knows in which order commands began to wait. At rest the order can be enforced:
//! each client comes only once the leader counts the one before, and has found nothing for it.

use super::cluster::Cluster;
use super::extras::ask;
use super::node::{Connection, Node};
use super::runtime::{Sim, ms, sleep};
use crate::process::{Value, encode, read_value};
use larder_base::ids::NodeNo;
use larder_keyspace::key_map::KeyMap;
use larder_replication::partition::{Partition, Role};
use openraft::AsyncRuntime;
use std::collections::BTreeSet;
use std::sync::Arc;

/// How many clients wait.
const CLIENTS: usize = 5;
/// The elements of each RPUSH: all together, one for each client.
const PUSHES: [&[&[u8]]; 3] = [&[b"e0", b"e1", b"e2"], &[b"e3"], &[b"e4"]];
/// The timeout of BLPOP in seconds, and the longest wait for any reply in milliseconds.
const WAIT_SECONDS: &[u8] = b"60";
const REPLY_TIMEOUT_MS: u64 = 8_000;
/// How often the leader's count of waiting clients is polled, and the milliseconds in between.
const POLLS: (u64, u64) = (1_000, 5);
/// Maximum attempts, each with another queue. A retry is needed after a lost message, and after a leader change or
/// a key migration, which make clients queue up again.
const TRIES: u32 = 5;

/// Fails if clients are served in another order than that of their arrival.
pub async fn check(cluster: &Cluster) -> Result<(), String> {
    for number in 0..TRIES {
        let queue = format!("line{number}");
        await_one_key_map(cluster).await;
        let Some(led) = QueueLeader::find(cluster, queue.as_bytes()) else {
            sleep(ms(POLLS.1)).await;
            continue;
        };
        // The clients that waited before have disconnected or timed out.
        if number == 0 && !led.await_blocked(0).await && led.is_undisturbed() {
            return Err(format!(
                "{} wait at node {} though no client is blocked",
                led.partition.waiting().0,
                led.leader
            ));
        }
        let served = led.serve(cluster, queue.as_bytes()).await;
        match led.is_undisturbed() {
            true if served? => {
                cluster.network.counters.line.add(CLIENTS as u64);
                return Ok(());
            }
            _ => {}
        }
    }
    Ok(())
}

/// Waits until all nodes have the same key map. The client of a node that has yet to learn of a migration waits through
/// a coordinator, which others may overtake.
async fn await_one_key_map(cluster: &Cluster) {
    for _ in 0..POLLS.0 {
        let nodes = cluster.network.nodes();
        if BTreeSet::from_iter(nodes.iter().map(|node| node.member.routes.key_map_version())).len() <= 1 {
            return;
        }
        sleep(ms(POLLS.1)).await;
    }
}

/// The leader's replica of a queue's partition.
struct QueueLeader {
    partition: Arc<Partition>,
    leader: NodeNo,
    term: u64,
    node: Arc<Node>,
    map: Arc<KeyMap>,
}

impl QueueLeader {
    fn find(cluster: &Cluster, queue: &[u8]) -> Option<Self> {
        cluster.network.nodes().into_iter().find_map(|node| {
            let routes = &node.member.routes;
            let map = routes.key_map();
            let partition = Arc::clone(routes.partitions().by_id(map.partition_of(queue)));
            let (role, term) = {
                let state = partition.lock();
                (state.role, state.term)
            };
            (role == Role::Leader).then_some(Self { partition, leader: node.member.me.node, term, node, map })
        })
    }

    /// Whether the replica still leads in the same term, and no keys have migrated.
    fn is_undisturbed(&self) -> bool {
        let is_current = self.node.member.routes.is_current(&self.map);
        let state = self.partition.lock();
        is_current && (state.role, state.term) == (Role::Leader, self.term)
    }

    /// Waits until `count` clients are waiting; false if that takes too long.
    async fn await_blocked(&self, count: usize) -> bool {
        for _ in 0..POLLS.0 {
            if self.partition.waiting().0 == count && !self.partition.has_attempts() {
                return true;
            }
            sleep(ms(POLLS.1)).await;
        }
        false
    }

    /// True if the clients were served in order, false if that could not be determined; an error if they were not.
    async fn serve(&self, cluster: &Cluster, queue: &[u8]) -> Result<bool, String> {
        let before = self.partition.waiting().0;
        let mut line: Vec<Connection> = Vec::new();
        for number in 1..=CLIENTS {
            let open = cluster.connect().ok_or("no node runs at rest")?;
            let mut request = Vec::new();
            encode(&[b"BLPOP", queue, WAIT_SECONDS], &mut request);
            let _ = open.requests.send(request);
            line.push(open);
            if !self.await_blocked(before + number).await {
                return Ok(false);
            }
        }
        for elements in PUSHES {
            let mut open = cluster.connect().ok_or("no node runs at rest")?;
            let push: Vec<&[u8]> = [&b"RPUSH"[..], queue].into_iter().chain(elements.iter().copied()).collect();
            let (replies, ..) = ask(cluster, &mut open, &[&push], REPLY_TIMEOUT_MS).await;
            if !matches!(replies.as_deref(), Some([Value::Integer(_)])) {
                return Ok(false);
            }
        }
        for (place, (open, element)) in line.iter_mut().zip(PUSHES.concat()).enumerate() {
            let reply = match Sim::timeout(ms(REPLY_TIMEOUT_MS), open.replies.recv()).await {
                Ok(Some(bytes)) => Some(read_value(&mut &bytes[..]).expect("a reply")),
                // The client's own node stopped: a rolling restart may go on at rest.
                Ok(None) => return Ok(false),
                Err(_) => None,
            };
            let expected =
                Value::Array(Some([queue, element].map(|bulk| Value::Bulk(Some(bulk.to_vec().into()))).into()));
            match reply {
                Some(reply) if reply == expected => {}
                Some(Value::Error(_)) => return Ok(false),
                other => return Err(format!("number {place} in line is answered {other:?} and not {expected:?}")),
            }
        }
        Ok(true)
    }
}
