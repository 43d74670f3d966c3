//! Exchanges reports with the other nodes, runs the election, and publishes its result to this node's clients.

use super::election::{Election, Fitness, Poll, Report};
use super::{LEAVING_TIME, close_waiting_clients, events};
use crate::app::node::Node;
use crate::app::reconfiguring;
use futures::FutureExt;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::topology::{HostPort, NodeState};
use larder_cluster::rpc::service;
use larder_config::{parse_host_port, setting};
use larder_engine::node::{ExternalReplication, NodePort};
use larder_engine::sentinel::{DOWN_AFTER_MS, Instance, View, reports_roles};
use larder_metadata::{MetadataState, NodeRecord};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// Interval of the reports. A report that has changed is sent at once.
const PERIOD: Duration = Duration::from_millis(200);
/// Interval of the checks while no node is named.
const PERIOD_UNNAMED: Duration = Duration::from_millis(50);
/// Bounds the time for which the first Sentinel client of a large cluster can be sent to a node that hangs.
const SLOWDOWN_MAX: u32 = 8;
/// How long the named node may be cut off before it closes its clients' connections.
const CUT_OFF_MS_MAX: u64 = 2000;

/// The other nodes' last reports.
#[derive(Default)]
struct Mailbox {
    /// Each with the boot time of its arrival.
    reports: Mutex<BTreeMap<NodeNo, (Report, u64)>>,
    changed: Notify,
}

impl Mailbox {
    fn put(&self, from: NodeNo, report: Report) {
        let before = self.reports.lock().insert(from, (report.clone(), clock::boot_ms()));
        if before.is_none_or(|(before, _)| before != report) {
            self.changed.notify_one();
        }
    }
}

struct Monitor {
    node: Arc<Node>,
    mailbox: Arc<Mailbox>,
    election: Election,
    /// The last report of this node.
    report: Report,
    sent_boot_ms: u64,
    view: Arc<View>,
    /// The node that was named last, even if none is named now.
    last_named: Option<Instance>,
    /// Whether this node has reached all partitions at some time since it started.
    has_served: bool,
    /// Whether its replicas have caught up at some time since then. Rebalancing does not make it less fit.
    has_settled: bool,
    /// Boot time at which it last heard a majority, until it has closed its clients' connections.
    connected_boot_ms: Option<u64>,
    /// Whether it has been named since it started. Clients may have stayed since then.
    was_named: bool,
    /// Whether its clients know it as a replica.
    is_replica: bool,
}

/// Publishes a first view, so that a single node names itself to its first client, and keeps it current on `core`.
pub(in crate::app) fn start(node: &Arc<Node>, core: &Handle) {
    let mailbox = Arc::<Mailbox>::default();
    let receiver = Arc::clone(&mailbox);
    node.cluster.member().set_sentinel_receiver(Box::new(move |from, body| {
        if let Ok(report) = serde_json::from_slice(body) {
            receiver.put(from, report);
        }
    }));
    let mut monitor = Monitor {
        node: Arc::clone(node),
        mailbox,
        election: Election::default(),
        report: Report::default(),
        sent_boot_ms: 0,
        view: Arc::default(),
        last_named: None,
        has_served: false,
        has_settled: false,
        connected_boot_ms: None,
        was_named: false,
        is_replica: false,
    };
    monitor.step(clock::boot_ms());
    core.spawn(monitor.run().boxed());
}

/// The advertised address of the node's Sentinel port.
fn own_address(node: &Node) -> Option<HostPort> {
    let port = node.settings.number(setting!("sentinel-port")) as u16;
    let configured = node.settings.text(setting!("advertise-sentinel")).and_then(|text| parse_host_port(&text));
    configured.or_else(|| (port != 0).then(|| HostPort { port, ..node.client_address() }))
}

impl Monitor {
    async fn run(mut self) {
        let mut stage = self.node.stop.subscribe();
        loop {
            let before_ms = clock::boot_ms();
            let period = if self.report.delay_ms > 0 { 2 * PERIOD } else { PERIOD };
            tokio::select! {
                () = clock::next_timer_tick(if self.view.named.is_some() { period } else { PERIOD_UNNAMED }) => {}
                () = self.mailbox.changed.notified() => {}
                _ = stage.changed() => {}
            }
            if clock::boot_ms().saturating_sub(before_ms) > DOWN_AFTER_MS / 2 {
                // This process was stalled, so the others only seem silent. Their reports are about to arrive.
                self.send();
                tokio::time::sleep(PERIOD).await;
            }
            self.step(clock::boot_ms());
        }
    }

    fn step(&mut self, now_ms: u64) {
        let state = self.node.cluster.state();
        let mut poll = self.poll(&state, now_ms);
        self.election.update(&poll, now_ms);
        let own = poll.reports.entry(poll.me).or_default();
        own.choice = self.election.choice;
        let is_due = now_ms.saturating_sub(self.sent_boot_ms) >= PERIOD.as_millis() as u64 / 2 + own.delay_ms;
        if std::mem::replace(&mut self.report, own.clone()) != *own || is_due {
            self.send();
        }
        let view = Arc::new(self.next_view(&state, &poll, now_ms));
        self.node.clients.sentinel.set_view(Arc::clone(&view));
        self.follow_role(&view, now_ms);
        self.announce(&view);
        self.view = view;
        self.release_clients(&poll, now_ms);
    }

    fn send(&mut self) {
        let body = serde_json::to_vec(&self.report).unwrap_or_default();
        self.node.cluster.peers().broadcast(service::SENTINEL, &body.into());
        self.sent_boot_ms = clock::boot_ms();
    }

    /// Collects the recent reports, and makes this node's.
    fn poll(&mut self, state: &MetadataState, now_ms: u64) -> Poll {
        let fitness = self.fitness(state);
        let (cluster, sentinel) = (&self.node.cluster, &self.node.clients.sentinel);
        let me = cluster.no();
        let mut reports = BTreeMap::new();
        let mut received = self.mailbox.reports.lock();
        received.retain(|no, _| state.nodes.get(no).is_some_and(|node| !node.state.is_gone()));
        for (no, (report, at_ms)) in &*received {
            if now_ms.saturating_sub(*at_ms).saturating_sub(report.delay_ms) < DOWN_AFTER_MS
                && cluster.peers().is_connected(*no)
            {
                sentinel.learn(&report.names);
                reports.insert(*no, report.clone());
            }
        }
        let hears = reports.keys().copied().chain([me]).collect();
        // Sorted, so that the report does not change with every question of a client.
        let names: Vec<_> = BTreeSet::from_iter(sentinel.names()).into_iter().collect();
        let slowdown = if names.is_empty() { self.node.topology().broadcast_slowdown().min(SLOWDOWN_MAX) } else { 1 };
        let delay_ms = (2 * PERIOD * (slowdown - 1)).as_millis() as u64;
        reports.insert(
            me,
            Report { fitness, hears, names, delay_ms, address: own_address(&self.node), choice: self.report.choice },
        );
        let votes = |node: &&NodeRecord| matches!(node.state, NodeState::Up | NodeState::Draining) && !node.away;
        let mut voters: BTreeSet<NodeNo> = state.nodes.values().filter(votes).map(|node| node.no).collect();
        voters.extend(state.is_alone(me).then_some(me));
        Poll { me, voters, reports }
    }

    fn fitness(&mut self, state: &MetadataState) -> Fitness {
        let (node, me) = (&self.node, self.node.cluster.no());
        let topology = node.topology();
        let reaches_all = topology.owners.iter().all(|owners| topology.is_served(owners));
        let is_alone = state.is_alone(me);
        self.has_served = self.has_served || is_alone || reaches_all && !node.is_loading();
        self.has_settled = self.has_settled || self.has_served && state.is_settled(me);
        let lacks_disk = node.cluster.budget().is_disk_full() || node.cluster.member().metadata.obstacle().is_some();
        match state.nodes.get(&me).map(|record| record.state) {
            None | Some(NodeState::Down | NodeState::Left) => Fitness::Unfit,
            Some(NodeState::Joining) if !is_alone => Fitness::Unfit,
            _ if !self.has_served => Fitness::Unfit,
            Some(NodeState::Draining) => Fitness::Leaving,
            // Clients refuse a master whose ROLE is `slave`, as it is during REPLICAOF.
            _ if node.stop.is_under_way() || node.followed().is_some() => Fitness::Leaving,
            _ if !self.has_settled => Fitness::Unsettled,
            _ if !reaches_all || lacks_disk => Fitness::Degraded,
            _ => Fitness::Ready,
        }
    }

    fn next_view(&self, state: &MetadataState, poll: &Poll, now_ms: u64) -> View {
        let received = self.mailbox.reports.lock();
        let instance = |node: &NodeRecord| {
            let last = received.get(&node.no);
            let (sentinel, heard_boot_ms) = match last {
                Some((report, at_ms)) => (report.address.clone(), *at_ms),
                None if node.no == poll.me => (self.report.address.clone(), now_ms),
                None => (None, self.node.facts.started_boot_ns / 1_000_000),
            };
            let fitness = poll.fitness(node.no);
            let (is_down, is_leaving) = (fitness == Some(Fitness::Unfit), fitness == Some(Fitness::Leaving));
            Instance {
                no: node.no,
                id: node.name,
                client: node.client.clone(),
                sentinel,
                is_down,
                is_leaving,
                heard_boot_ms,
            }
        };
        let epoch = self.election.choice.map_or(0, |choice| choice.epoch);
        let is_named = poll.reports.values().any(|report| report.choice.is_some_and(|choice| choice.node == poll.me));
        let can_follow = |no: &NodeNo| *no != poll.me && poll.fitness(*no) > Some(Fitness::Leaving);
        // The others count from the last report that reached them, which may be the one before the last.
        let valid_ms = DOWN_AFTER_MS + self.report.delay_ms - PERIOD.as_millis() as u64;
        View {
            me: poll.me,
            nodes: state.nodes.values().filter(|node| !node.state.is_gone()).map(instance).collect(),
            named: self.election.named(poll),
            epoch,
            switched_boot_ms: if epoch == self.view.epoch { self.view.switched_boot_ms } else { now_ms },
            quorum: poll.quorum(),
            may_hand_off: is_named && poll.hears_majority(poll.me) && poll.reports.keys().any(can_follow),
            expires_boot_ms: if state.is_alone(poll.me) { u64::MAX } else { self.sent_boot_ms + valid_ms },
        }
    }

    /// Tells subscribers how `view` differs from the previous one, once for each master name.
    fn announce(&mut self, view: &View) {
        let old = self.last_named.clone();
        self.last_named = view.master().cloned().or(old.clone());
        let (Some(old), Some(new)) = (&old, &self.last_named) else { return };
        let events_for = |name: &str| events::between(&self.view.nodes, &view.nodes, old, new, name);
        if events_for("").is_empty() {
            return;
        }
        let mut names = self.node.clients.sentinel.names();
        let in_use = !names.is_empty();
        if in_use && old.client != new.client {
            tracing::info!(from = %old.client, to = %new.client, "Sentinel clients are sent to another node");
        }
        for name in self.node.settings.words(setting!("sentinel-master-names")) {
            if !names.contains(&name) {
                names.push(name);
            }
        }
        let events: Vec<_> = names.iter().flat_map(|name| events_for(name)).collect();
        events::deliver(&self.node.clients, &events, in_use);
    }

    /// When the role in INFO changes, closes the connections that have read it: clients do that only when they connect.
    /// A former master first gives them time to follow the events.
    fn follow_role(&mut self, view: &View, now_ms: u64) {
        let is_replica = self.node.clients.sentinel.is_replica();
        let is_early = is_replica && self.was_named && now_ms < view.switched_boot_ms + LEAVING_TIME.as_millis() as u64;
        if !is_early
            && std::mem::replace(&mut self.is_replica, is_replica) != is_replica
            && reports_roles(&self.node.settings)
        {
            close_waiting_clients(&self.node, |client| client.has_read_role.load(std::sync::atomic::Ordering::Relaxed));
            reconfiguring::announce(&self.node, |client| !client.uses_cluster_port() && !client.uses_sentinel_port());
        }
    }

    /// Closes the connections once if this node is or was named, and has been cut off. Most clients ask a Sentinel
    /// again only when they reconnect, and would otherwise stay with a node that answers with errors.
    fn release_clients(&mut self, poll: &Poll, now_ms: u64) {
        self.was_named |= self.election.choice.is_some_and(|choice| choice.node == poll.me);
        if poll.hears_majority(poll.me) {
            self.connected_boot_ms = Some(now_ms);
        } else if self.connected_boot_ms.take_if(|at_ms| now_ms.saturating_sub(*at_ms) >= CUT_OFF_MS_MAX).is_some()
            && self.was_named
            && !self.report.names.is_empty()
        {
            tracing::warn!("this node is cut off: closing connections, so that Sentinel clients look for another node");
            self.node.clients.list().iter().for_each(|client| client.close_when_idle());
        }
    }
}
