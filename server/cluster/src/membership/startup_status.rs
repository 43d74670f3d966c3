//! The status of a node that is waiting to join or rejoin its cluster.
//!
//! The wait may be long: the addresses in `join` may not answer, or the metadata group may have lost its majority.
//! Meanwhile the node reports what it waits for. It also accepts the one command that recovers from a lost majority,
//! which starts a new generation of the metadata group.

use super::discovery::{Discovery, PeerReachability};
use super::removal::Removal;
use crate::routing::client_topology::{label, topology};
use futures::future::BoxFuture;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::topology::{HostPort, NodeInfo, Topology};
use larder_base::users::Users;
use larder_metadata::{MetadataGroup, MetadataState};
use larder_peer::{PeerTls, Peers};
use larder_persist::checkpoint::{CheckpointLoadProgress, Loading};
use parking_lot::Mutex;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

/// How long a node waits before it logs the reason. Most nodes join sooner.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// Shortest time between two log messages if the reason has changed.
const NEW_REASON_PERIOD: Duration = Duration::from_secs(10);
/// The same if the reason is still the same.
const REMINDER_PERIOD: Duration = Duration::from_secs(600);

/// The stage of startup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum Stage {
    #[default]
    Starting,
    /// It asks other nodes to admit it. Has each address with its last answer.
    Joining(Vec<String>),
    /// It is a member and registers its new start.
    Registering,
    /// It was admitted and waits for the metadata state, which the other nodes send to its peer address.
    Following,
    /// It has the metadata state, and opens its checkpoint and its write-ahead log.
    Opening,
}

/// What is known once the local metadata replica is open.
struct KnownMember {
    client: HostPort,
    returning: Arc<Discovery>,
}

/// The state of a node that has not joined or registered yet.
#[derive(Default)]
pub struct Waiting {
    stage: Mutex<Stage>,
    /// Progress of the recovery that a single node runs before it serves.
    pub loading: Arc<CheckpointLoadProgress>,
    /// How far the load of Redis's files is, once it has begun.
    first_load: Mutex<Option<String>>,
    /// The nodes that have refused this one's cluster secret or certificate since its start, with their answers.
    pub(crate) refusals: Mutex<Vec<String>>,
    /// When this node stops waiting for them.
    pub(crate) refusals_deadline: OnceLock<Instant>,
    peers: OnceLock<Weak<Peers>>,
    metadata: OnceLock<MetadataGroup>,
    member: OnceLock<KnownMember>,
}

impl Waiting {
    pub(crate) fn enter(&self, stage: Stage) {
        *self.stage.lock() = stage;
    }

    pub(crate) fn set_peers(&self, peers: &Arc<Peers>) {
        let _ = self.peers.set(Arc::downgrade(peers));
    }

    /// Sets what new peer links use, during startup and afterwards.
    pub fn set_tls(&self, tls: PeerTls) {
        if let Some(peers) = self.peers.get().and_then(Weak::upgrade) {
            peers.set_tls(tls);
        }
    }

    pub(crate) fn set_metadata(&self, metadata: &MetadataGroup) {
        let _ = self.metadata.set(metadata.clone());
    }

    pub(crate) fn set_member(&self, client: HostPort, returning: &Arc<Discovery>) {
        let _ = self.member.set(KnownMember { client, returning: Arc::clone(returning) });
    }

    /// Fails while a running node has not accepted this one's cluster secret or certificate. The Helm chart's preStop
    /// hook reads the text.
    pub fn check_accepted(&self) -> Result<(), String> {
        match &self.refusals.lock()[..] {
            [] => Ok(()),
            refusals => Err(format!("it waits until it has the same cluster secret and CA as {}", refusals.join("; "))),
        }
    }

    pub fn set_first_load(&self, progress: String) {
        *self.first_load.lock() = Some(progress);
    }

    /// Whether this start loads Redis's files, or has done so.
    pub fn has_first_load(&self) -> bool {
        self.first_load.lock().is_some()
    }

    /// What the node waits for, in words.
    pub fn reason(&self) -> String {
        if let Some(progress) = self.first_load.lock().clone() {
            return progress;
        }
        if let Some(Loading { total_bytes, loaded_bytes, .. }) = self.loading.now() {
            let percent = (loaded_bytes * 100).checked_div(total_bytes).unwrap_or(0).min(100);
            return format!("it is replaying the write-ahead log: {percent} %");
        }
        if let Err(reason) = self.check_accepted() {
            return format!("it has no place in a cluster yet: {reason}");
        }
        let stage = self.stage.lock().clone();
        let what = match (stage, self.member.get()) {
            (Stage::Joining(asked), _) => format!("to be admitted by {}", asked.join(" or ")),
            (Stage::Registering, Some(member)) => member.missing(),
            (Stage::Following, Some(member)) => format!(
                "for the metadata state, which the other nodes send to the peer address that this one advertises, \
                 {}: can they reach it there?",
                member.returning.place.peer
            ),
            (Stage::Opening, _) => "for its data directory to be read".to_owned(),
            _ => "for its start to end".to_owned(),
        };
        format!("it has no place in a cluster yet: it waits {what}")
    }

    /// The cluster as far as this node knows it; only `me` if it knows nothing.
    pub fn topology(&self, me: &NodeInfo) -> Topology {
        let known = self.member.get().map(|KnownMember { returning, .. }| {
            let connected = |no| returning.peers.is_connected(no);
            topology(&returning.metadata.state(), returning.place.no, &|_| None, &connected, false)
        });
        match known {
            Some(known) if known.node(known.me).is_some() => known,
            _ => Topology { me: me.no, nodes: vec![me.clone()], ..Topology::default() },
        }
    }

    /// The cluster's users, as last known to this node.
    pub async fn users(&self) -> Users {
        match self.metadata.get() {
            Some(metadata) => metadata.latest_users().await,
            None => Users::default(),
        }
    }

    /// Whether the node is a member and reaches a majority of the metadata group, which will register it.
    pub fn has_majority(&self) -> bool {
        self.member.get().is_some_and(|member| member.unreachable_voters().1)
    }

    /// The nodes to which there is a link.
    pub fn connected(&self) -> Vec<NodeNo> {
        self.member.get().map(|member| member.returning.peers.connected()).unwrap_or_default()
    }

    /// Like [`ClusterNode::remove`](crate::node::ClusterNode::remove). If the metadata group has permanently lost its
    /// majority, this lets a restarted survivor register.
    ///
    /// # Errors
    /// If the node to remove is alive, no cluster is known, or the metadata group refuses.
    pub fn remove(&self, no: NodeNo, force_quorum: bool) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Some(KnownMember { returning, .. }) = self.member.get() else {
                return Err(format!("ERR this node cannot remove another: {}", self.reason()));
            };
            let Discovery { peers, metadata, addresses, place, .. } = &**returning;
            let is_responsive = |no| peers.is_connected(no);
            Removal { me: place.no, peers, metadata, addresses, is_responsive: &is_responsive }
                .remove(no, force_quorum)
                .await
        })
    }

    /// Logs what the node waits for, now and then, until this is dropped.
    pub(crate) async fn log_status(&self) {
        let begun = Instant::now();
        let mut last_logged: Option<(Instant, String)> = None;
        loop {
            clock::next_timer_tick(Duration::from_secs(1)).await;
            // A first load logs its own progress.
            if begun.elapsed() < QUIET_PERIOD || self.has_first_load() {
                continue;
            }
            let reason = self.reason();
            let silent = last_logged.as_ref().is_some_and(|(at, old)| {
                at.elapsed() < if *old == reason { REMINDER_PERIOD } else { NEW_REASON_PERIOD }
            });
            if !silent {
                tracing::warn!(reason, "this node does not serve clients");
                last_logged = Some((Instant::now(), reason));
            }
        }
    }
}

impl KnownMember {
    /// The metadata voters that this node does not reach, and whether the others are a majority.
    fn unreachable_voters(&self) -> (Vec<NodeNo>, bool) {
        let Discovery { peers, metadata, place, .. } = &*self.returning;
        let (voters, _) = metadata.members();
        let missing: Vec<NodeNo> =
            voters.iter().copied().filter(|no| *no != place.no && !peers.is_connected(*no)).collect();
        let have_majority = missing.is_empty() || 2 * missing.len() < voters.len();
        (missing, have_majority)
    }

    /// Describes which metadata voters are missing for this node to register.
    fn missing(&self) -> String {
        let (missing, have_majority) = self.unreachable_voters();
        if have_majority {
            return "for the metadata leader to register it".to_owned();
        }
        let metadata = &self.returning.metadata;
        let (voters, state) = (metadata.members().0, metadata.state());
        let names = |nos: &[NodeNo]| nos.iter().map(|no| label(&state, *no)).collect::<Vec<_>>().join(", ");
        let what = format!(
            "for a majority of the metadata group, of whose {} voters {} cannot be reached",
            voters.len(),
            names(&missing)
        );
        format!(
            "{what}. {}",
            advice(&missing, &self.returning.reachability(), &names, || self.removal(&state, &missing))
        )
    }

    fn removal(&self, state: &MetadataState, missing: &[NodeNo]) -> String {
        let first = missing.first().and_then(|no| state.nodes.get(no)).map(|node| node.client.to_string());
        format!("larder remove --force-quorum {} --node {}", first.unwrap_or_default(), self.client)
    }
}

/// Advice for an operator about unreachable nodes. Suggests removal only if another node cannot reach them either: a
/// single node cannot distinguish a live peer from a dead one.
fn advice(
    missing: &[NodeNo],
    reachability: &PeerReachability,
    names: &dyn Fn(&[NodeNo]) -> String,
    removal: impl Fn() -> String,
) -> String {
    let lives =
        |no: &&NodeNo| reachability.contains_key(no) || reachability.values().any(|reachable| reachable.contains(no));
    let living: Vec<NodeNo> = missing.iter().filter(lives).copied().collect();
    if !living.is_empty() {
        return format!(
            "They are running, or some are ({}): check the network between them and this node",
            names(&living)
        );
    }
    match reachability.is_empty() {
        true => {
            "Bring them back; give --join, if they have moved. Whether they are lost for good cannot be seen from this \
                 node alone: look at their machines before you read `larder remove --help`"
                .to_owned()
        }
        false => format!("Bring them back or, if they are lost for good: {}", removal()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use larder_commands::stub_node::node_info;

    #[test]
    fn the_status_names_the_seeds() {
        let waiting = Waiting::default();
        assert!(waiting.reason().ends_with("it waits for its start to end"));
        waiting.enter(Stage::Joining(vec!["cache:1 (no answer)".into(), "cache:2 (later)".into()]));
        let reason = waiting.reason();
        assert!(reason.ends_with("to be admitted by cache:1 (no answer) or cache:2 (later)"), "{reason}");
    }

    #[test]
    fn a_slow_disk_is_not_blamed_on_the_network() {
        let waiting = Waiting::default();
        waiting.enter(Stage::Opening);
        assert!(waiting.reason().ends_with("it waits for its data directory to be read"));
    }

    #[test]
    fn removal_is_advised_only_if_a_peer_confirms_the_loss() {
        let nos = |all: &[u32]| all.iter().map(|no| NodeNo(*no)).collect::<Vec<_>>();
        let names = |nos: &[NodeNo]| nos.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        let advised = |reachability: &[(u32, &[u32])]| {
            let reachability = reachability
                .iter()
                .map(|(no, reachable)| (NodeNo(*no), nos(reachable).into_iter().collect()))
                .collect();
            advice(&nos(&[2, 3]), &reachability, &names, || "larder remove 2".into())
        };
        assert!(!advised(&[]).contains("larder remove 2"));
        assert!(advised(&[(4, &[5])]).ends_with("larder remove 2"));
        assert!(advised(&[(4, &[3, 5])]).contains("some are (3)"));
        assert!(advised(&[(2, &[])]).contains("some are (2)"), "it answers questions, though there is no link to it");
    }

    #[tokio::test]
    async fn a_node_without_a_cluster_shows_itself_and_cannot_remove() {
        let waiting = Waiting::default();
        let me = node_info(1);
        let topology = waiting.topology(&me);
        assert_eq!((topology.nodes, topology.owners.len()), (vec![me], 0));
        assert!(waiting.remove(NodeNo(2), true).await.unwrap_err().contains("no place in a cluster"));
    }
}
