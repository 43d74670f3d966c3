//! A model of the metadata group. It runs the server's own state machine, but consensus among its members is modelled.
//!
//! There is one state, which survives every crash, as the real group's log does. A leader needs a majority of the
//! voters to decide anything, and is deposed once it has not reached one for a while. It does not know that it was
//! deposed. Each node has its own view of the state, which is as old as the last time that the leader reached the node.

use super::judge::{Event, Judge};
use super::network::{Network, below, chance};
use super::runtime::{current, ms, sleep};
use super::statistics::Counters;
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::NodeNo;
use larder_base::limits::METADATA_VOTERS_MAX;
use larder_base::topology::NodeState;
use larder_metadata::{Applied, MetadataCommand, MetadataError, MetadataPort, MetadataState};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use tokio::sync::Notify;

/// How long a proposal keeps looking for a leader.
const PROPOSE_MS_MAX: u64 = 10_000;
/// A leader that has lost its majority is deposed after this long.
const ELECTION_MS: u64 = 900;

/// One node's view of the metadata state. It is on the node's disk, so it outlives the process.
#[derive(Clone)]
struct NodeView {
    state: Arc<MetadataState>,
    leader: Option<NodeNo>,
}

struct Inner {
    state: Arc<MetadataState>,
    leader: Option<NodeNo>,
    term: u64,
    voters: BTreeSet<NodeNo>,
    learners: BTreeSet<NodeNo>,
    pictures: BTreeMap<NodeNo, NodeView>,
    changed: BTreeMap<NodeNo, Arc<Notify>>,
    /// Since when the leader has had no majority.
    alone_since_ns: Option<u64>,
}

pub struct MetadataGroup {
    inner: Mutex<Inner>,
    network: Weak<Network>,
    counters: Arc<Counters>,
    judge: Arc<Judge>,
}

impl MetadataGroup {
    /// The metadata group of a cluster that node 1 has just created. `repair_after` is the setting of that name, in
    /// seconds.
    pub fn new(network: &Arc<Network>, create: MetadataCommand, level: FeatureLevel, repair_after: u64) -> Arc<Self> {
        let mut state = MetadataState::default();
        state.apply(create).expect("a cluster is made once");
        state.apply(MetadataCommand::RaiseLevel { to: level }).expect("no node is too old");
        let settings = [("repair-after".to_owned(), repair_after.to_string())].into();
        let share = MetadataCommand::SetClusterSettings { settings, only_new: false };
        state.apply(share).expect("the level allows it");
        let first = NodeNo(1);
        let inner = Inner {
            state: Arc::new(state),
            leader: Some(first),
            term: 1,
            voters: BTreeSet::from([first]),
            learners: BTreeSet::new(),
            pictures: BTreeMap::new(),
            changed: BTreeMap::new(),
            alone_since_ns: None,
        };
        Arc::new(Self {
            inner: Mutex::new(inner),
            network: Arc::downgrade(network),
            counters: Arc::clone(&network.counters),
            judge: Arc::clone(&network.judge),
        })
    }

    /// The latest state, whether or not any node has learnt of it.
    pub fn latest_state(&self) -> Arc<MetadataState> {
        Arc::clone(&self.inner.lock().state)
    }

    /// The state as node `no` knows it.
    pub fn state(&self, no: NodeNo) -> Arc<MetadataState> {
        let inner = self.inner.lock();
        inner.pictures.get(&no).map_or_else(Arc::default, |picture| Arc::clone(&picture.state))
    }

    /// Whether node `no` believes that it leads.
    fn leads(&self, no: NodeNo) -> bool {
        self.inner.lock().pictures.get(&no).is_some_and(|picture| picture.leader == Some(no))
    }

    /// The voters and the learners.
    pub fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>) {
        let inner = self.inner.lock();
        (inner.voters.clone(), inner.learners.clone())
    }

    /// Notified when the view of node `no` changes.
    fn notify(&self, no: NodeNo) -> Arc<Notify> {
        Arc::clone(self.inner.lock().changed.entry(no).or_default())
    }

    fn has_majority(&self, leader: NodeNo) -> bool {
        let Some(network) = self.network.upgrade() else { return false };
        let voters = self.inner.lock().voters.clone();
        let reachable = voters.iter().filter(|no| network.reaches(leader, **no)).count();
        reachable > voters.len() / 2
    }

    fn reaches(&self, from: NodeNo, to: NodeNo) -> bool {
        self.network.upgrade().is_some_and(|network| network.reaches(from, to))
    }

    /// Checks with a quorum that `no` still leads, and returns its term.
    async fn confirm(&self, no: NodeNo) -> Result<u64, MetadataError> {
        sleep(ms(1 + below(3))).await;
        let (leader, term) = {
            let inner = self.inner.lock();
            (inner.leader, inner.term)
        };
        if leader == Some(no) && self.has_majority(no) {
            self.publish_to(no);
            return Ok(term);
        }
        Err(MetadataError::NotLeader(leader))
    }

    /// Proposes a command to the metadata group. `from` is the node that proposes it, if it has a number already.
    pub async fn propose(&self, from: Option<NodeNo>, command: MetadataCommand) -> Result<Applied, MetadataError> {
        let deadline_ns = current().now_ns() + PROPOSE_MS_MAX * 1_000_000;
        loop {
            sleep(ms(1 + below(4))).await;
            let leader = self.inner.lock().leader;
            if let Some(leader) = leader
                && from.is_none_or(|from| self.reaches(from, leader))
                && self.has_majority(leader)
            {
                // The time that the leader's disk takes.
                sleep(ms(1 + below(6))).await;
                if self.inner.lock().leader == Some(leader) && self.has_majority(leader) {
                    let response = self.decide(leader, command.clone());
                    if chance(30) {
                        // The reply is lost, so the command is proposed again. That must be harmless.
                        self.counters.metadata_lost.add(1);
                        continue;
                    }
                    return Ok(response?);
                }
            }
            if current().now_ns() > deadline_ns {
                return Err(MetadataError::TimedOut("no leader is known".into()));
            }
            sleep(ms(20 + below(200))).await;
        }
    }

    fn decide(&self, leader: NodeNo, command: MetadataCommand) -> Result<Applied, larder_metadata::Refused> {
        let response = {
            let mut inner = self.inner.lock();
            let before = Arc::clone(&inner.state);
            let response = Arc::make_mut(&mut inner.state).apply(command.clone());
            if *before == *inner.state {
                inner.state = before;
            }
            response
        };
        let state = self.latest_state();
        if let (MetadataCommand::SetAway { away: true, .. }, Ok(_)) = (&command, &response) {
            self.counters.repair.add(1);
        }
        if let Ok(Applied::GenerationStarted { .. }) = response {
            self.counters.generation.add(1);
            let by_seal = matches!(&command, MetadataCommand::StartGeneration { sealed, .. } if !sealed.is_empty());
            self.counters.generation_sealed.add(u64::from(by_seal));
        }
        self.judge.on_event(&Event::Decided { command: &command, response: &response, state: &state });
        self.publish_to(leader);
        response
    }

    fn publish_to(&self, no: NodeNo) {
        let mut inner = self.inner.lock();
        let picture = NodeView { state: Arc::clone(&inner.state), leader: inner.leader };
        let old = inner.pictures.insert(no, picture.clone());
        let same = old.is_some_and(|old| Arc::ptr_eq(&old.state, &picture.state) && old.leader == picture.leader);
        if !same {
            let notify = Arc::clone(inner.changed.entry(no).or_default());
            drop(inner);
            notify.notify_waiters();
        }
    }

    /// Adds a node to the group, as a learner.
    async fn add(&self, by: NodeNo, no: NodeNo) -> Result<(), MetadataError> {
        self.confirm(by).await?;
        let mut inner = self.inner.lock();
        if !inner.voters.contains(&no) {
            inner.learners.insert(no);
        }
        Ok(())
    }

    /// Removes a node from the group. The leader cannot remove itself, so it hands over first.
    async fn remove(&self, by: NodeNo, no: NodeNo) -> Result<(), MetadataError> {
        self.confirm(by).await?;
        if by == no {
            self.depose(Some(by));
            return Err(MetadataError::NotLeader(self.leader()));
        }
        let mut inner = self.inner.lock();
        inner.learners.remove(&no);
        inner.voters.remove(&no);
        Ok(())
    }

    /// Reselects the voters: an odd number of nodes that are up and reachable.
    async fn balance(&self, by: NodeNo, without: Option<NodeNo>) -> Result<(), MetadataError> {
        self.confirm(by).await?;
        let all = {
            let inner = self.inner.lock();
            let up = |no: &NodeNo| inner.state.nodes.get(no).is_some_and(|node| node.state == NodeState::Up);
            let (voters, learners) = (inner.voters.iter(), inner.learners.iter());
            voters.chain(learners).copied().filter(|no| Some(*no) != without && up(no)).collect::<Vec<_>>()
        };
        // The leader remains a voter; of the others, the lowest numbers come first.
        let mut ranked: Vec<NodeNo> = all.into_iter().filter(|no| *no == by || self.reaches(by, *no)).collect();
        ranked.sort_by_key(|no| (*no != by, *no));
        let count = match ranked.len().min(METADATA_VOTERS_MAX) {
            even @ 4.. if even % 2 == 0 => even - 1,
            count => count,
        };
        let chosen: BTreeSet<NodeNo> = ranked.into_iter().take(count).collect();
        if chosen.is_empty() {
            return Ok(());
        }
        let mut inner = self.inner.lock();
        let members: BTreeSet<NodeNo> = inner.voters.union(&inner.learners).copied().collect();
        inner.learners = members.difference(&chosen).copied().filter(|no| Some(*no) != without).collect();
        inner.voters = chosen;
        Ok(())
    }

    /// Updates the nodes' views and replaces a leader without a majority, for as long as the run lasts.
    pub async fn run(self: Arc<Self>) {
        loop {
            sleep(ms(3 + below(12))).await;
            let (leader, nodes) = {
                let inner = self.inner.lock();
                (inner.leader, inner.state.nodes.keys().copied().collect::<Vec<_>>())
            };
            self.elect(leader);
            let Some(leader) = leader else { continue };
            if !self.reaches(leader, leader) {
                continue;
            }
            for no in nodes {
                if self.reaches(leader, no) {
                    self.publish_to(no);
                }
            }
        }
    }

    fn elect(&self, leader: Option<NodeNo>) {
        let now_ns = current().now_ns();
        if leader.is_some_and(|leader| self.reaches(leader, leader) && self.has_majority(leader)) {
            self.inner.lock().alone_since_ns = None;
            return;
        }
        let since = *self.inner.lock().alone_since_ns.get_or_insert(now_ns);
        if now_ns - since < ELECTION_MS * 1_000_000 {
            return;
        }
        self.depose(leader);
    }

    /// Makes another voter the leader, if one has a majority.
    pub fn depose(&self, leader: Option<NodeNo>) {
        let voters = self.inner.lock().voters.clone();
        self.elect_one_of(voters.into_iter(), leader);
    }

    fn elect_one_of(&self, voters: impl Iterator<Item = NodeNo>, leader: Option<NodeNo>) {
        let able: Vec<NodeNo> = voters.filter(|no| self.reaches(*no, *no) && self.has_majority(*no)).collect();
        let others: Vec<NodeNo> = able.iter().copied().filter(|no| Some(*no) != leader).collect();
        let from = if others.is_empty() { able } else { others };
        if from.is_empty() {
            return;
        }
        let next = from[below(from.len() as u64) as usize];
        self.judge.note(|| format!("node {next} is the metadata leader"));
        self.counters.metadata_election.add(1);
        let mut inner = self.inner.lock();
        inner.leader = Some(next);
        inner.term += 1;
        inner.alone_since_ns = None;
        drop(inner);
        self.publish_to(next);
    }

    /// The actual leader, which may not know that it leads.
    pub fn leader(&self) -> Option<NodeNo> {
        self.inner.lock().leader
    }
}

/// The metadata group as one node uses it.
pub struct View {
    pub metadata: Arc<MetadataGroup>,
    pub me: NodeNo,
}

impl MetadataPort for View {
    fn state(&self) -> Arc<MetadataState> {
        self.metadata.state(self.me)
    }

    fn changed<'a>(&'a self, known: &'a Arc<MetadataState>) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let notify = self.metadata.notify(self.me);
            loop {
                let notified = notify.notified();
                if !Arc::ptr_eq(&self.state(), known) {
                    return;
                }
                notified.await;
            }
        })
    }

    fn leads(&self) -> bool {
        self.metadata.leads(self.me)
    }

    fn members(&self) -> (BTreeSet<NodeNo>, BTreeSet<NodeNo>) {
        self.metadata.members()
    }

    fn confirm_leadership(&self) -> BoxFuture<'_, Result<u64, MetadataError>> {
        Box::pin(self.metadata.confirm(self.me))
    }

    fn propose(&self, command: MetadataCommand) -> BoxFuture<'_, Result<Applied, MetadataError>> {
        Box::pin(self.metadata.propose(Some(self.me), command))
    }

    fn add_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.metadata.add(self.me, no))
    }

    fn remove_node(&self, no: NodeNo) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.metadata.remove(self.me, no))
    }

    fn balance(&self, without: Option<NodeNo>) -> BoxFuture<'_, Result<(), MetadataError>> {
        Box::pin(self.metadata.balance(self.me, without))
    }

    fn hand_over<'a>(&'a self, heirs: &'a BTreeSet<NodeNo>) -> BoxFuture<'a, ()> {
        if self.metadata.leader() == Some(self.me) {
            self.metadata.elect_one_of(self.members().0.intersection(heirs).copied(), Some(self.me));
        }
        Box::pin(async {})
    }

    fn obstacle(&self) -> Option<String> {
        None
    }
}
