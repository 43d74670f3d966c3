//! Node leases, for `on-partition-loss miss`. Every node renews its own lease and grants those of others, and the
//! metadata leader ends the leases of nodes that their grantors report as silent. `metadata::node_leases` has the
//! rules.

use super::Member;
use crate::rpc::service;
use bytes::Bytes;
use futures::future::{join, join_all};
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::topology::NodeState;
use larder_metadata::{LeaseChange, LeaseState, MetadataCommand, MetadataState, NodeLease, NodeRecord};
use openraft::AsyncRuntime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const PERIOD: Duration = Duration::from_millis(50);
const RENEWAL_NS: u64 = 250_000_000;
const LEASE_NS: u64 = 1_200_000_000;
/// After this long without a grant, a lease has ended even if the rates of clocks differ by 20 %.
const SILENT_NS: u64 = LEASE_NS / 4 * 5;
/// How long a node is waited for that has announced its restart, or has not been seen since this one started.
const RESTART_NS: u64 = 60_000_000_000;
/// How long a grantor's report counts, and the pause after a failed proposal.
const REPORT_NS: u64 = 500_000_000;
/// How long a node that shuts down waits for transactions to release their locks, and how often it checks. One that
/// holds locks here may wait for a second in the lock queue of each further partition.
const DRAIN_LOCKS_NS: u64 = 5_000_000_000;
const LOCK_POLL: Duration = Duration::from_millis(1);
/// How long the node then stays to refuse requests. Coordinators send a COMMIT without a probe for 100 ms after a
/// partition's last step. One that is cut off by the exit would leave its locks elsewhere until this node is back.
const LINGER: Duration = Duration::from_millis(300);
const GRANTORS_MIN: usize = 2;
/// The end of a lease needs reports from a majority of its grantors. So up to this many, all other nodes are.
const GRANTORS_MAX: usize = 16;
const GRANTED: &[u8] = b"granted";

#[derive(Serialize, Deserialize)]
enum Request {
    Renew {
        node: NodeNo,
        /// Whether the node is shutting down, and keeps its keys on disk.
        restarts: bool,
    },
    /// The nodes that have not renewed for too long, each with the version of its lease that the grantor knows.
    Report { grantor: NodeNo, silent: Vec<(NodeNo, u64)> },
}

/// All times are boot times.
#[derive(Default)]
pub(crate) struct Leases {
    /// When this node last asked each peer for a renewal that was granted.
    renewed_ns: BTreeMap<NodeNo, u64>,
    /// Grantors that it has proposed, with the version of the lease that they would replace.
    proposed: BTreeSet<(u64, Vec<NodeNo>)>,
    until_ns: u64,
    /// Since when it has had its lease. A node that was cut off itself cannot tell that others were silent.
    held_since_ns: u64,
    /// The version of the forfeited lease for which it has discarded its replicas.
    pub discarded: Option<u64>,
    /// Whether this node has announced its restart, and the peers that have announced theirs. Those whose leases it
    /// granted before its own start count as restarting until they renew.
    restarts: bool,
    restarting: BTreeSet<NodeNo>,
    /// When it last granted each peer's lease.
    granted_ns: BTreeMap<NodeNo, u64>,
    /// The latest version in which each peer's lease was held, and when this node first saw it.
    taken: BTreeMap<NodeNo, (u64, u64)>,
    /// By node and grantor: the version that was reported as silent, and when.
    reports: BTreeMap<(NodeNo, NodeNo), (u64, u64)>,
    /// The nodes for whose leases a proposal is in flight.
    changing: BTreeSet<NodeNo>,
}

impl Leases {
    /// The end of a lease from these grantors.
    fn end_by(&self, grantors: &[NodeNo]) -> u64 {
        let mut ends: Vec<u64> =
            grantors.iter().map(|no| self.renewed_ns.get(no).map_or(0, |ns| ns + LEASE_NS)).collect();
        ends.sort_unstable();
        ends.get(grantors.len() - NodeLease::quorum(grantors)).copied().unwrap_or(u64::MAX)
    }

    /// Gives the nodes that named `me` before it started the time for a restart. A node that names it later was alive
    /// then, although its first renewals may have come before `me` knew it.
    fn expect_restarts(&mut self, me: NodeNo, state: &MetadataState) {
        let lessees = state.nodes.values().filter(|node| node.lease.grantors.contains(&me));
        self.restarting.extend(lessees.map(|node| node.no).filter(|no| !self.granted_ns.contains_key(no)));
    }

    /// Whether a peer has neither renewed its lease nor taken it anew for too long. Renewals are refused while it is
    /// revoked, so a lease that was taken back could otherwise be revoked again before its first one.
    fn is_silent(&mut self, no: NodeNo, lease: &NodeLease, now_ns: u64) -> bool {
        if lease.state == LeaseState::Held && self.taken.get(&no).is_none_or(|(version, _)| *version != lease.version) {
            self.taken.insert(no, (lease.version, now_ns));
        }
        let heard_ns = self.granted_ns.get(&no).copied().max(self.taken.get(&no).map(|(_, ns)| *ns)).unwrap_or(0);
        let wait_ns = if self.restarting.contains(&no) { RESTART_NS } else { SILENT_NS };
        now_ns < self.until_ns && now_ns > heard_ns.max(self.held_since_ns) + wait_ns
    }

    /// The leases that `me` grants, and whose nodes are silent.
    fn silent(&mut self, me: NodeNo, state: &MetadataState, now_ns: u64) -> Vec<(NodeNo, u64)> {
        let lessees = state.nodes.values().filter(|node| node.lease.grantors.contains(&me) && !node.state.is_gone());
        lessees
            .filter(|node| !state.has_forfeited(node.no))
            .filter(|node| self.is_silent(node.no, &node.lease, now_ns))
            .map(|node| (node.no, node.lease.version))
            .collect()
    }

    /// Whether so many grantors have reported this version of a lease that the others are no quorum.
    fn has_ended(&self, node: &NodeRecord, now_ns: u64) -> bool {
        let is_current = |(version, ns): &(u64, u64)| *version == node.lease.version && now_ns < ns + REPORT_NS;
        let may_grant = |grantor: &&NodeNo| !self.reports.get(&(node.no, **grantor)).is_some_and(is_current);
        node.lease.grantors.iter().filter(may_grant).count() < NodeLease::quorum(&node.lease.grantors)
    }
}

impl<RT: AsyncRuntime> Member<RT> {
    /// Whether this node has, or is to have, a lease.
    pub(crate) fn needs_node_lease(&self, state: &MetadataState) -> bool {
        state.tolerates_loss() || state.nodes.get(&self.me.node).is_some_and(|node| !node.lease.grantors.is_empty())
    }

    /// See [`Bus::leader_fingerprint`](larder_engine::node::Bus::leader_fingerprint).
    pub fn leader_fingerprint(&self) -> Option<u64> {
        let has_lease = self.routes.partitions()[0].has_node_lease((self.env.boot_ns)());
        has_lease.then(|| self.routes.leader_fingerprint())
    }

    /// Lets the partitions serve for as long as the recorded grantors, and all that may replace them, allow.
    pub(crate) fn publish_node_lease(&self, leases: &mut Leases) {
        let (state, now_ns) = (self.metadata.state(), (self.env.boot_ns)());
        let Some(NodeRecord { lease, .. }) = state.nodes.get(&self.me.node) else { return };
        leases.proposed.retain(|(version, _)| *version >= lease.version);
        let proposed = leases.proposed.iter().map(|(_, grantors)| leases.end_by(grantors));
        let until_ns = proposed.fold(leases.end_by(&lease.grantors), u64::min);
        if now_ns >= leases.until_ns {
            leases.held_since_ns = now_ns;
        }
        leases.until_ns = if lease.state == LeaseState::Held { until_ns } else { 0 };
        self.routes.partitions()[0].set_node_lease(leases.until_ns);
    }

    pub(crate) fn answer_node_lease(&self, body: &[u8]) -> Bytes {
        // The state is read under the lock, so that no grant follows a report of the revoked lease.
        let mut leases = self.leases.lock();
        let (state, now_ns) = (self.metadata.state(), (self.env.boot_ns)());
        match serde_json::from_slice(body) {
            Ok(Request::Renew { node, restarts })
                if state
                    .nodes
                    .get(&node)
                    .is_some_and(|it| it.lease.state == LeaseState::Held && it.state != NodeState::Down) =>
            {
                leases.granted_ns.insert(node, now_ns);
                leases.restarting.retain(|no| *no != node);
                leases.restarting.extend(restarts.then_some(node));
                return Bytes::from_static(GRANTED);
            }
            Ok(Request::Report { grantor, silent }) => {
                leases.reports.extend(silent.into_iter().map(|(node, version)| ((node, grantor), (version, now_ns))));
            }
            _ => {}
        }
        Bytes::new()
    }

    /// Tells the grantors that this node stops with its keys on disk, so that they wait for it.
    pub async fn announce_restart(&self) {
        self.leases.lock().restarts = true;
        let (state, renewal) = (self.metadata.state(), Request::Renew { node: self.me.node, restarts: true });
        let (body, timeout) =
            (Bytes::from(serde_json::to_vec(&renewal).unwrap_or_default()), Duration::from_nanos(REPORT_NS));
        let grantors = state.nodes.get(&self.me.node).into_iter().flat_map(|me| &me.lease.grantors);
        join_all(grantors.map(|to| self.links.call(*to, service::NODE_LEASE, body.clone(), timeout))).await;
    }

    /// Stops the replicas for good. With `on-partition-loss miss`, invalidations then go on without them, unless a
    /// transaction holds a lock here: it could store a tagged value after the restart has dropped the others.
    pub async fn stop_replicas(&self) {
        let state = self.metadata.state();
        if !state.tolerates_loss() || state.nodes.len() == 1 {
            return self.replicas.stop_all().await;
        }
        self.routes.partitions().iter().for_each(|it| it.run_or_defer(|state| state.refuse_new_locks()));
        let until_ns = (self.env.boot_ns)() + DRAIN_LOCKS_NS;
        while self.may_have_locks() && (self.env.boot_ns)() < until_ns {
            (self.env.sleep)(LOCK_POLL).await;
        }
        self.replicas.stop_all().await;
        if self.may_have_locks() {
            return tracing::warn!("a transaction or script is unfinished: tag invalidations wait for this node");
        }
        let stopped = self.metadata.propose(MetadataCommand::Stopped { node: self.me });
        join(self.env.timeout(Duration::from_nanos(REPORT_NS), stopped), (self.env.sleep)(LINGER)).await;
    }

    /// Whether a transaction holds a lock in a partition here, or offloaded work hides that.
    fn may_have_locks(&self) -> bool {
        let mut partitions = self.routes.partitions().iter();
        partitions.any(|partition| partition.enter().is_none_or(|state| state.keyspace.transactions().has_locks()))
    }

    /// The members that follow this one by number, reachable ones first. None in a cluster of fewer than three.
    fn wanted_grantors(&self, state: &MetadataState) -> Vec<NodeNo> {
        let me = self.me.node;
        let mut others: Vec<&NodeRecord> =
            state.nodes.values().filter(|node| node.no != me && node.state == NodeState::Up).collect();
        others.sort_by_key(|node| (node.away, node.no < me, node.no));
        let present = others.iter().filter(|node| !node.away).count();
        let count = if state.tolerates_loss() && others.len() >= GRANTORS_MIN {
            present.clamp(GRANTORS_MIN, GRANTORS_MAX)
        } else {
            0
        };
        BTreeSet::from_iter(others[..count].iter().map(|node| node.no)).into_iter().collect()
    }

    fn send_lease_request(self: &Arc<Self>, to: NodeNo, request: &Request) {
        let (member, body) = (Arc::clone(self), Bytes::from(serde_json::to_vec(request).unwrap_or_default()));
        if to == self.me.node {
            return drop(self.answer_node_lease(&body));
        }
        (self.env.spawn)(Box::pin(async move {
            let asked_ns = (member.env.boot_ns)();
            let reply = member.links.call(to, service::NODE_LEASE, body, Duration::from_nanos(LEASE_NS)).await;
            if reply.is_ok_and(|reply| reply == GRANTED) {
                let mut leases = member.leases.lock();
                leases.renewed_ns.entry(to).and_modify(|ns| *ns = asked_ns.max(*ns)).or_insert(asked_ns);
                member.publish_node_lease(&mut leases);
            }
        }));
    }

    /// Proposes a change in the background, unless one is in flight for this node.
    fn change_lease(self: &Arc<Self>, node: &NodeRecord, change: impl FnOnce() -> Option<LeaseChange>) {
        let (member, no, expected) = (Arc::clone(self), node.no, node.lease.version);
        if !self.leases.lock().changing.insert(no) {
            return;
        }
        let change = change();
        (self.env.spawn)(Box::pin(async move {
            let is_forfeit = change == Some(LeaseChange::Forfeit);
            let is_hold = matches!(&change, Some(LeaseChange::Hold { grantors }) if !grantors.is_empty());
            let is_done = match change {
                Some(change) => {
                    member.metadata.propose(MetadataCommand::ChangeLease { no, expected, change }).await.is_ok()
                }
                None => false,
            };
            if !is_done {
                (member.env.sleep)(Duration::from_nanos(REPORT_NS)).await;
            } else if is_hold {
                tracing::info!("this node serves under a lease from other nodes");
            } else if is_forfeit {
                tracing::warn!(node = no.0, "a node has lost its lease: its partitions restart empty on other nodes");
            }
            member.leases.lock().changing.remove(&no);
        }));
    }

    /// Takes a revoked or forfeited lease back, or changes its grantors.
    fn maintain_own_lease(self: &Arc<Self>, me: &NodeRecord, wanted: Vec<NodeNo>, take_number: &TakeNumber) {
        let mut leases = self.leases.lock();
        let is_undecided = leases.proposed.iter().any(|(version, _)| *version >= me.lease.version);
        let is_reachable = (self.env.boot_ns)() < leases.end_by(&wanted);
        let holds = match me.lease.state {
            LeaseState::Held => is_reachable && (wanted != me.lease.grantors || is_undecided),
            LeaseState::Revoked => true,
            LeaseState::Forfeited => false,
        };
        leases.proposed.extend(holds.then(|| (me.lease.version, wanted.clone())));
        self.publish_node_lease(&mut leases);
        let rejoins = leases.discarded == Some(me.lease.version);
        drop(leases);
        if holds {
            self.change_lease(me, || Some(LeaseChange::Hold { grantors: wanted }));
        } else if rejoins {
            self.change_lease(me, || Some(LeaseChange::Rejoin { number: take_number().ok()? }));
        }
    }
}

/// Allocates the next number of the node's incarnation sequence.
pub(crate) type TakeNumber = Arc<dyn Fn() -> Result<Incarnation, String> + Send + Sync>;

/// Runs from the moment at which the node first needs a lease.
pub(crate) async fn run<RT: AsyncRuntime>(member: Arc<Member<RT>>, take_number: TakeNumber) {
    let (no, mut due_ns) = (member.me.node, 0);
    member.leases.lock().expect_restarts(no, &member.metadata.state());
    loop {
        let (state, now_ns) = (member.metadata.state(), (member.env.boot_ns)());
        let Some(me) = state.nodes.get(&no) else { return };
        let wanted = member.wanted_grantors(&state);
        if now_ns >= due_ns || now_ns >= member.leases.lock().until_ns {
            due_ns = now_ns + RENEWAL_NS;
            let renewal = Request::Renew { node: no, restarts: member.leases.lock().restarts };
            for grantor in BTreeSet::from_iter(wanted.iter().chain(&me.lease.grantors)) {
                member.send_lease_request(*grantor, &renewal);
            }
        }
        // If all nodes are being stopped, the slower ones must not discard the keys of the faster ones.
        if !member.replicas.is_stopped() {
            member.maintain_own_lease(me, wanted, &take_number);
            let silent = member.leases.lock().silent(no, &state, now_ns);
            if !silent.is_empty() && state.tolerates_loss() {
                let report = Request::Report { grantor: no, silent };
                member.metadata.members().0.into_iter().for_each(|voter| member.send_lease_request(voter, &report));
            }
        }
        let has_ended = |node: &&NodeRecord| member.leases.lock().has_ended(node, now_ns) && member.metadata.leads();
        for node in state.nodes.values().filter(has_ended) {
            let is_held = node.lease.state == LeaseState::Held;
            member.change_lease(node, || Some(if is_held { LeaseChange::Revoke } else { LeaseChange::Forfeit }));
        }
        member.env.next_timer_tick(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_that_is_taken_back_has_time_for_its_first_renewal() {
        let (mut leases, no) = (Leases { until_ns: u64::MAX, ..Leases::default() }, NodeNo(1));
        let mut is_silent = |version, state, now_ms: u64| {
            leases.is_silent(no, &NodeLease { version, state, grantors: Vec::new() }, now_ms * 1_000_000)
        };
        assert!(!is_silent(1, LeaseState::Held, 0));
        assert!(is_silent(1, LeaseState::Held, 1600) && is_silent(2, LeaseState::Revoked, 1650));
        assert!(!is_silent(3, LeaseState::Held, 1700) && !is_silent(3, LeaseState::Held, 3100));
        assert!(is_silent(3, LeaseState::Held, 3300));
    }
}
