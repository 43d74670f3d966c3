//! The interface of the metadata group: this node's Raft member, and the forwarding of proposals to the leader.

use super::command::{Applied, MetadataCommand, MetadataResponse, Refused};
use super::disk::{self, CloseSignal, Disk};
use super::generation::{self, Generation};
use super::member::{MemberContext, MetadataRaft, RaftMember};
use super::network::{
    self, Kind, PeerRpc, answer, get_append, get_snapshot, get_transfer, get_vote_request, open_answer, open_request,
    put_append_response, put_transfer_response, put_vote_response,
};
use super::state::{ClusterId, MetadataState, Settings};
use super::types::{EncodedCommand, MetadataTypes, put_vote};
use super::voters::{self, Candidate};
use crate::DataDirError;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::topology::NodeState;
use larder_base::users::Users;
use larder_replication::raft::messages::{AppendRange, AppendResponse, authorize_transfer};
use openraft::async_runtime::WatchReceiver;
use openraft::error::{ClientWriteError, InitializeError, RaftError};
use openraft::{ChangeMembers, Config, Precondition, RaftMetrics, ReadPolicy, SnapshotPolicy};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// Intervals and timeouts of the metadata group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MetadataTiming {
    /// Interval of a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest time without a heartbeat after which a follower stands for election.
    pub election_ms_min: u64,
    /// Longest such time.
    pub election_ms_max: u64,
    /// How long a proposal may take in all, the search for a leader included.
    pub propose_ms_max: u64,
}

impl Default for MetadataTiming {
    /// The times are generous, since each vote and entry waits for a disk, and no client waits for the metadata group.
    fn default() -> Self {
        Self { heartbeat_ms: 150, election_ms_min: 600, election_ms_max: 1200, propose_ms_max: 10_000 }
    }
}

/// Why a request to the metadata group failed.
#[derive(Debug, thiserror::Error)]
pub enum MetadataError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The metadata group has refused the command.
    #[error(transparent)]
    Refused(#[from] Refused),
    /// Only the leader can do this. Names it, if it is known.
    #[error("this node does not lead the metadata group")]
    NotLeader(Option<NodeNo>),
    /// It could not be done in time. A proposal may still be applied; proposing it again is safe.
    #[error("the metadata group did not answer in time: {0}")]
    TimedOut(String),
    /// This node's member of the group has stopped: its disk failed, or it was shut down.
    #[error("the metadata group has stopped on this node: {0}")]
    Stopped(String),
}

/// How long one node may take to answer a proposal, before it is sent again, perhaps to another node.
const ATTEMPT: Duration = Duration::from_secs(2);
const RETRY_FIRST: Duration = Duration::from_millis(20);
const RETRY_MAX: Duration = Duration::from_millis(500);
/// A learner may become a voter if it is no more entries than this behind the leader.
const LAG_MAX: u64 = 64;

type Metrics = RaftMetrics<MetadataTypes>;

/// This node's member of the metadata group. Clones share it.
#[derive(Clone)]
pub struct MetadataGroup(Arc<Inner>);

struct Inner {
    parts: MemberContext,
    member: RwLock<RaftMember>,
    /// Held while the generation changes, so that only one such change runs at a time.
    renewal: tokio::sync::Mutex<()>,
    states: watch::Receiver<Arc<MetadataState>>,
    data_dir: PathBuf,
    /// `None` once this member was shut down.
    disk: Mutex<Option<Disk>>,
    closed: Mutex<Option<CloseSignal>>,
}

/// A node's answer to a proposal that another one forwarded to it.
#[derive(serde::Serialize, serde::Deserialize)]
enum ProposalOutcome {
    Answered(MetadataResponse),
    NotLeader(Option<NodeNo>),
    Failed(String),
}

impl MetadataGroup {
    /// Whether a data directory has a member's state.
    pub fn is_in(data_dir: &Path) -> bool {
        disk::path(data_dir).exists()
    }

    /// Removes a member's state from a data directory.
    pub fn forget(data_dir: &Path) -> Result<(), MetadataError> {
        Ok(disk::remove(data_dir)?)
    }

    /// Opens this node's member, or creates a new one. A new one waits as a learner does, until a leader contacts it or
    /// [`bootstrap`](Self::bootstrap) is called.
    pub fn open(
        data_dir: &Path,
        me: NodeNo,
        peers: Arc<dyn PeerRpc>,
        timing: MetadataTiming,
    ) -> BoxFuture<'_, Result<Self, MetadataError>> {
        Box::pin(async move {
            let (disk, closed) = Disk::open(data_dir)?;
            let published = watch::Sender::new(Arc::new(MetadataState::default()));
            let states = published.subscribe();
            let parts = MemberContext { me, peers, timing, published };
            let member = RaftMember::open(&parts, &disk, data_dir).await?;
            let inner = Inner {
                parts,
                member: RwLock::new(member),
                renewal: tokio::sync::Mutex::default(),
                states,
                data_dir: data_dir.to_owned(),
                disk: Mutex::new(Some(disk)),
                closed: Mutex::new(Some(closed)),
            };
            Ok(Self(Arc::new(inner)))
        })
    }

    fn raft(&self) -> MetadataRaft {
        self.0.member.read().raft.clone()
    }

    /// The users as of the last entry in this member's log. [`MetadataGroup::state`] lacks that entry until a leader
    /// commits it, and a user that it revokes must not regain access meanwhile.
    pub fn latest_users(&self) -> BoxFuture<'_, Users> {
        Box::pin(async move {
            let disk = self.0.disk.lock().clone();
            let latest = match disk {
                Some(disk) => generation::latest(&disk).await.ok(),
                None => None,
            };
            latest.map_or_else(|| self.state().users.clone(), |state| state.users)
        })
    }

    /// The generation that this node's member belongs to.
    pub fn generation(&self) -> Generation {
        self.0.member.read().generation
    }

    /// Index of the last entry that this member's log had when it was opened.
    pub fn opened_at(&self) -> u64 {
        self.0.member.read().opened_at
    }

    /// Term and index of the last entry of this member's log.
    pub fn last_log(&self) -> (u64, u64) {
        let last = self.raft().data_metrics().borrow_watched().last_log;
        last.map_or((0, 0), |id| (id.leader_id.term, id.index))
    }

    /// Index of the last committed entry that another member has acknowledged to this one. 0 if unknown, as always on a
    /// follower. No leader ever truncates such an entry.
    pub fn confirmed_by(&self, no: NodeNo) -> u64 {
        self.metrics(|metrics| {
            let confirmed = metrics.replication.as_ref().and_then(|all| all.get(&u64::from(no.0)).copied().flatten());
            confirmed.min(metrics.cluster_committed).map_or(0, |id| id.index)
        })
    }

    /// Starts a new generation with this node as the only voter, treating its entire log as committed. Only for a group
    /// that has permanently lost its majority: members that stay in the old generation are refused from then on.
    pub fn begin_generation(&self) -> BoxFuture<'_, Result<Generation, MetadataError>> {
        Box::pin(async move {
            let _turn = self.0.renewal.lock().await;
            let me = self.0.parts.me;
            let next = Generation { number: self.generation().number.saturating_add(1), founder: me };
            let disk = self.end_member().await?;
            generation::begin(&disk, next, me).await.map_err(|error| self.stored(error))?;
            self.reopen(&disk).await?;
            // The only voter need not wait for an election timeout.
            let _ = self.raft().trigger().elect(false).await;
            Ok(next)
        })
    }

    /// Switches this member to a later generation and follows its leader.
    async fn adopt(&self, generation: Generation) -> Result<(), MetadataError> {
        let _turn = self.0.renewal.lock().await;
        if generation <= self.generation() {
            return Ok(());
        }
        tracing::warn!(%generation, "the metadata group has started a new generation: this node follows it");
        let shown = self.state();
        let disk = self.end_member().await?;
        generation::adopt(&disk, generation, &shown).await.map_err(|error| self.stored(error))?;
        self.reopen(&disk).await
    }

    async fn end_member(&self) -> Result<Disk, MetadataError> {
        let member = self.0.member.read().clone();
        let disk = self.0.disk.lock().clone();
        let disk = disk.ok_or_else(|| MetadataError::Stopped("it was shut down".to_owned()))?;
        member.end().await?;
        Ok(disk)
    }

    async fn reopen(&self, disk: &Disk) -> Result<(), MetadataError> {
        let member = RaftMember::open(&self.0.parts, disk, &self.0.data_dir).await?;
        *self.0.member.write() = member;
        Ok(())
    }

    fn stored(&self, error: std::io::Error) -> MetadataError {
        MetadataError::DataDir(DataDirError::from_io(&self.0.data_dir, error))
    }

    /// Makes this node the only voter of a new cluster. Repeating this is harmless.
    pub fn bootstrap(&self, id: ClusterId, settings: Settings) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            match self.raft().initialize(BTreeSet::from([u64::from(self.0.parts.me.0)])).await {
                Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
                Err(error) => return Err(MetadataError::Stopped(error.to_string())),
            }
            self.propose(MetadataCommand::CreateCluster { id, settings }).await?;
            // No older program was ever part of this cluster.
            self.propose(MetadataCommand::RaiseLevel { to: FeatureLevel::NEWEST }).await?;
            Ok(())
        })
    }

    /// Subscribes to the states that this node applies, starting with the current one. The leader may be ahead.
    pub fn subscribe(&self) -> watch::Receiver<Arc<MetadataState>> {
        self.0.states.clone()
    }

    /// The current state on this node.
    pub fn state(&self) -> Arc<MetadataState> {
        Arc::clone(&self.0.states.borrow())
    }

    /// The metadata leader, as far as this node knows. `None` while this node's disk is full.
    pub fn leader(&self) -> Option<NodeNo> {
        let leader = self.metrics(|metrics| metrics.current_leader.and_then(node_no));
        leader.filter(|_| self.obstacle().is_none())
    }

    /// Whether this node believes it is the metadata leader. Actions that must be exclusive need
    /// [`confirm_leadership`](Self::confirm_leadership).
    pub fn leads(&self) -> bool {
        self.raft().is_leader() && self.obstacle().is_none()
    }

    /// The voters of the group's current membership, and its learners.
    pub fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>) {
        self.metrics(|metrics| {
            let membership = metrics.membership_config.membership();
            let learners = membership.non_write_voter_ids().filter_map(node_no).collect();
            (membership.voter_ids().filter_map(node_no).collect(), learners)
        })
    }

    /// Asks a quorum whether this node still leads. Returns the term that orders to partitions carry, which also grows
    /// with the generation. When this returns, all that was acknowledged before is applied on this node.
    pub fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>> {
        Box::pin(async move {
            let term = self.metrics(|metrics| metrics.current_term);
            match timeout(ATTEMPT, self.raft().ensure_linearizable(ReadPolicy::ReadIndex)).await {
                Ok(Ok(_)) if self.metrics(|metrics| metrics.current_term) == term => {
                    Ok(self.generation().order_term(term))
                }
                Ok(Ok(_)) => Err(MetadataError::NotLeader(self.leader())),
                Ok(Err(RaftError::Fatal(error))) => Err(MetadataError::Stopped(error.to_string())),
                Ok(Err(_)) => Err(MetadataError::NotLeader(self.leader())),
                Err(_) => Err(MetadataError::TimedOut("no quorum confirms the leader".to_owned())),
            }
        })
    }

    /// Proposes a command, forwarding it to the leader if necessary. It may be applied more than once; all commands are
    /// idempotent.
    pub fn propose(&self, command: MetadataCommand) -> BoxFuture<'_, Result<Applied, MetadataError>> {
        Box::pin(async move {
            let command = Bytes::from(command.encode());
            let deadline = Instant::now() + Duration::from_millis(self.0.parts.timing.propose_ms_max);
            let mut pause = RETRY_FIRST;
            let mut hint = None;
            let mut attempts = 0;
            loop {
                let target = hint.take().or_else(|| self.leader()).unwrap_or_else(|| self.fallback_target(attempts));
                let attempt = if target == self.0.parts.me {
                    self.propose_here(command.clone()).await
                } else {
                    self.forward(target, command.clone()).await
                };
                let reason = match attempt {
                    ProposalOutcome::Answered(response) => return Ok(response?),
                    ProposalOutcome::NotLeader(leader) => {
                        hint = leader.filter(|leader| *leader != target);
                        "no leader is known".to_owned()
                    }
                    ProposalOutcome::Failed(reason) => reason,
                };
                // A change of generation stops the member on purpose, so wait for the end of it.
                drop(self.0.renewal.lock().await);
                self.check_running()?;
                if Instant::now() + pause >= deadline {
                    return Err(MetadataError::TimedOut(reason));
                }
                sleep(pause).await;
                pause = (pause * 2).min(RETRY_MAX);
                attempts += 1;
            }
        })
    }

    /// The member to ask if no leader is known: this node, or the others in turn while a full disk keeps this node from
    /// learning anything.
    fn fallback_target(&self, attempts: usize) -> NodeNo {
        let me = self.0.parts.me;
        let others: Vec<NodeNo> = self.members().0.into_iter().filter(|no| *no != me).collect();
        if self.obstacle().is_none() || others.is_empty() { me } else { others[attempts % others.len()] }
    }

    async fn propose_here(&self, command: Bytes) -> ProposalOutcome {
        match timeout(ATTEMPT, self.raft().client_write(EncodedCommand(command))).await {
            Ok(Ok(written)) => ProposalOutcome::Answered(written.data),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                ProposalOutcome::NotLeader(forward.leader_id.and_then(node_no))
            }
            Ok(Err(error)) => ProposalOutcome::Failed(error.to_string()),
            Err(_) => ProposalOutcome::Failed("no quorum answers".to_owned()),
        }
    }

    async fn forward(&self, to: NodeNo, command: Bytes) -> ProposalOutcome {
        let request = network::request(Kind::Propose, to, self.generation(), |out| out.extend_from_slice(&command));
        match self.0.parts.peers.call(to, request, ATTEMPT + RETRY_MAX).await {
            Err(error) => ProposalOutcome::Failed(error.to_string()),
            Ok(answer) => open_answer(answer)
                .and_then(|body| serde_json::from_slice(&body).map_err(|error| error.to_string()))
                .unwrap_or_else(ProposalOutcome::Failed),
        }
    }

    /// Answers a request of another node's member.
    pub fn handle(&self, mut request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move { answer(self.answer_to(&mut request).await) })
    }

    async fn answer_to(&self, body: &mut Bytes) -> Result<Vec<u8>, String> {
        let (kind, to, generation) = open_request(body)?;
        // The request would wait for the disk, and so would the next one.
        if let Some(obstacle) = self.obstacle() {
            return Err(obstacle);
        }
        if to != self.0.parts.me {
            return Err(format!("this is node {}, not node {to}", self.0.parts.me));
        }
        let text = |error: &dyn std::error::Error| error.to_string();
        if generation > self.generation() && kind.is_of_leader() {
            self.adopt(generation).await.map_err(|e| text(&e))?;
        }
        let mine = self.generation();
        if generation != mine {
            return Err(format!("the metadata group is of generation {mine} here, the message of {generation}"));
        }
        let raft = self.raft();
        let mut out = Vec::new();
        match kind {
            Kind::Append => {
                let request = get_append(body).map_err(|e| text(&e))?;
                let range = AppendRange::of(&request);
                let result = raft.append_entries(request).await.map_err(|e| text(&e))?;
                put_append_response(&mut out, &AppendResponse::of(result, range));
            }
            Kind::Vote => {
                let request = get_vote_request(body).map_err(|e| text(&e))?;
                let request = authorize_transfer(request, raft.server_metrics().borrow_watched().vote);
                put_vote_response(&mut out, &raft.vote(request).await.map_err(|e| text(&e))?);
            }
            Kind::PreVote => {
                let request = get_vote_request(body).map_err(|e| text(&e))?;
                put_vote_response(&mut out, &raft.pre_vote(request).await.map_err(|e| text(&e))?);
            }
            Kind::Snapshot => {
                let (vote, snapshot) = get_snapshot(body).map_err(|e| text(&e))?;
                // A state that cannot be read would stop this member permanently, so it is refused before openraft gets
                // it.
                MetadataState::decode(&snapshot.snapshot)?;
                let installed = raft.install_full_snapshot(vote, snapshot).await.map_err(|e| text(&e))?;
                put_vote(&mut out, &installed.vote);
            }
            Kind::TransferLeader => {
                let request = get_transfer(body).map_err(|e| text(&e))?;
                put_transfer_response(&mut out, &raft.handle_transfer_leader(request).await.map_err(|e| text(&e))?);
            }
            Kind::Propose => {
                // Likewise, a command that this program does not understand must not enter the log.
                MetadataCommand::decode(body)?;
                let forwarded = self.propose_here(body.clone()).await;
                out = serde_json::to_vec(&forwarded).map_err(|e| text(&e))?;
            }
        }
        Ok(out)
    }

    /// Adds a registered node to the group, as a voter if one more is useful. Only the leader can do this. Returns once
    /// the node has caught up.
    pub fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            let is_member = self.metrics(|metrics| metrics.membership_config.get_node(&u64::from(no.0)).is_some());
            if !is_member {
                self.change(self.raft().add_learner(u64::from(no.0), (), false)).await?;
            }
            let limit = Duration::from_millis(self.0.parts.timing.propose_ms_max);
            let wait = self.raft().wait(Some(limit));
            // If this node leads no more, there is no replication to watch; `balance` then reports it.
            let settled = |metrics: &Metrics| metrics.replication.is_none() || is_fit(metrics, no);
            if no != self.0.parts.me && wait.metrics(settled, "a node has caught up").await.is_err() {
                return Err(MetadataError::TimedOut(format!("node {no} has not caught up")));
            }
            self.balance(None).await
        })
    }

    /// Removes a node from the group. Only the leader can do this, and it cannot remove itself: it hands its leadership
    /// over and returns an error that names the next leader, which has to be asked again.
    pub fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            if no == self.0.parts.me {
                let heir = self.members().0.into_iter().find(|voter| *voter != no && self.is_fit(*voter));
                let Some(heir) = heir else {
                    return Err(MetadataError::TimedOut("no other voter is fit to lead".to_owned()));
                };
                self.transfer_leadership(heir).await?;
                return Err(MetadataError::NotLeader(Some(heir)));
            }
            self.balance(Some(no)).await?;
            if self.metrics(|metrics| metrics.membership_config.get_node(&u64::from(no.0)).is_some()) {
                let removed = ChangeMembers::RemoveNodes(BTreeSet::from([u64::from(no.0)]));
                self.change(self.raft().change_membership_if(removed, true, [self.same_membership()])).await?;
            }
            Ok(())
        })
    }

    /// Reselects the group's voters, excluding `without` if given. The leader calls this again when learners have
    /// caught up.
    pub fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            let state = self.state();
            let (now, learners) = self.members();
            // A node that is leaving or away was made a learner for that reason, and must not vote again.
            let stays = |no: NodeNo| {
                let record = state.nodes.get(&no);
                record.is_some_and(|node| matches!(node.state, NodeState::Joining | NodeState::Up) && !node.away)
            };
            let candidates: Vec<Candidate> = now
                .iter()
                .chain(&learners)
                .filter(|no| Some(**no) != without && (now.contains(no) || (stays(**no) && self.is_fit(**no))))
                .map(|&no| {
                    let zone = state.nodes.get(&no).and_then(|node| node.zone.clone());
                    Candidate { no, zone, votes: now.contains(&no) }
                })
                .collect();
            let voters = voters::choose(&candidates);
            let joint = self.metrics(|metrics| metrics.membership_config.get_joint_config().len() > 1);
            if voters.is_empty() || (voters == now && !joint) {
                return Ok(());
            }
            let ids: BTreeSet<u64> = voters.iter().map(|no| u64::from(no.0)).collect();
            self.change(self.raft().change_membership_if(ids, true, [self.same_membership()])).await
        })
    }

    /// Asks the voter `to` to take the lead. It leads once it has won its election, not when this returns.
    pub fn transfer_leadership(&self, to: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            let asked = self.raft().trigger().transfer_leader(u64::from(to.0)).await;
            asked.map_err(|error| MetadataError::Stopped(error.to_string()))
        })
    }

    /// Stops this member and closes its file.
    pub fn shutdown(&self) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(async move {
            let _turn = self.0.renewal.lock().await;
            drop(self.0.disk.lock().take());
            self.raft().shutdown().await.map_err(|error| MetadataError::Stopped(error.to_string()))?;
            let closed = self.0.closed.lock().take();
            if let Some(closed) = closed
                && timeout(ATTEMPT, closed.wait()).await.is_err()
            {
                return Err(MetadataError::TimedOut("the metadata file is still in use".to_owned()));
            }
            Ok(())
        })
    }

    fn metrics<T>(&self, get: impl FnOnce(&Metrics) -> T) -> T {
        get(&self.raft().metrics().borrow_watched())
    }

    #[cfg(test)]
    pub(super) fn disk(&self) -> Disk {
        self.0.disk.lock().clone().unwrap()
    }

    #[cfg(test)]
    pub(super) fn has_snapshot(&self) -> bool {
        self.metrics(|metrics| metrics.snapshot.is_some())
    }

    /// Fails if a fault, such as a disk error, has stopped this member permanently.
    pub fn check_running(&self) -> Result<(), MetadataError> {
        let state = self.metrics(|metrics| metrics.running_state.clone());
        state.map_err(|error| MetadataError::Stopped(error.to_string()))
    }

    /// The transient reason why this member cannot commit at present: its disk is full.
    pub fn obstacle(&self) -> Option<String> {
        self.0.disk.lock().as_ref().and_then(Disk::obstacle)
    }

    fn same_membership(&self) -> Precondition<MetadataTypes> {
        let log_id = self.metrics(|metrics| *metrics.membership_config.log_id());
        Precondition::LastMembershipLogId { last_membership_log_id: log_id }
    }

    pub(super) fn is_fit(&self, no: NodeNo) -> bool {
        self.metrics(|metrics| is_fit(metrics, no))
    }

    async fn change<T>(
        &self,
        change: impl Future<Output = Result<T, RaftError<MetadataTypes, ClientWriteError<MetadataTypes>>>>,
    ) -> Result<(), MetadataError> {
        match timeout(Duration::from_millis(self.0.parts.timing.propose_ms_max), change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::Fatal(error))) => Err(MetadataError::Stopped(error.to_string())),
            Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => {
                Err(MetadataError::NotLeader(forward.leader_id.and_then(node_no)))
            }
            Ok(Err(error)) => Err(MetadataError::TimedOut(error.to_string())),
            Err(_) => Err(MetadataError::TimedOut("the change of members is not committed yet".to_owned())),
        }
    }
}

/// Whether a node has nearly caught up with the leader, whose metrics these are.
fn is_fit(metrics: &Metrics, no: NodeNo) -> bool {
    let matching = metrics.replication.as_ref().and_then(|all| all.get(&u64::from(no.0)).copied().flatten());
    matching.is_some_and(|log_id| log_id.index + LAG_MAX >= metrics.last_log_index.unwrap_or(0))
}

fn node_no(raft_id: u64) -> Option<NodeNo> {
    u32::try_from(raft_id).ok().map(NodeNo)
}

pub(super) fn config(timing: &MetadataTiming) -> Result<Config, MetadataError> {
    let config = Config {
        cluster_name: "directory".to_owned(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_ms_min,
        election_timeout_max: timing.election_ms_max,
        install_snapshot_timeout: 5000,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(500),
        max_in_snapshot_log_to_keep: 100,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        quorum_loss_probe_interval: Some(2 * timing.election_ms_max),
        ..Config::default()
    };
    config.validate().map_err(|error| MetadataError::Stopped(error.to_string()))
}
