//! The reports that nodes poll each other for, with the measurements and events that the asking node lacks.

use super::event_log::Entry;
use super::history::{History, Measurement};
use super::sample::Sample;
use super::{Node, State, observer};
use crate::app::node::index_usage::{self, Usages};
use bytes::Bytes;
use futures::future::join_all;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_base::topology::HostPort;
use larder_cluster::rpc::service;
use larder_config::setting;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::NodePort;
use larder_engine::node::mirrors::MirrorTable;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a command waits for new reports before it uses the last ones.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a report is valid.
const FRESH_NS: u64 = 6_000_000_000;
/// The command rate is the average of this many seconds.
const RATE_SECONDS: usize = 3;

/// The present state of a node.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// The keys in each of its replicas, by partition.
    pub keys: BTreeMap<u16, u64>,
    pub used_bytes: u64,
    pub commands_per_second: u64,
    pub last_minute: Sample,
    pub clients: u64,
    pub uptime_seconds: u64,
    /// The address of its HTTP port.
    pub dashboard: Option<String>,
    /// Its link to each other member.
    pub links: BTreeMap<u32, Link>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub indexes: Usages,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Link {
    pub is_up: bool,
    pub rtt_us: Option<u64>,
}

/// How much of a process's measurements and events another node has.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Position {
    run_id: String,
    interval: u64,
    arrivals: u64,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Question {
    position: Position,
    wants_history: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Answer {
    report: Report,
    position: Position,
    measurements: Vec<Measurement>,
    events: Vec<Entry>,
    /// The number of measurements in the node's history.
    history_len: u64,
    history: Option<History>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    mirrors: MirrorTable,
}

/// What this node knows of another.
#[derive(Default)]
pub(super) struct Peer {
    /// The last report, and the boot time of its arrival.
    report: Option<(Report, u64)>,
    position: Position,
    /// Whether a command has waited for it in vain since its last answer.
    is_slow: bool,
    history_len: u64,
    /// Whether its history was merged since the two nodes last lost contact.
    is_merged: bool,
}

impl Peer {
    fn fresh_report(&self) -> Option<&Report> {
        let fresh = self.report.as_ref().filter(|(_, at_ns)| clock::boot_ns().saturating_sub(*at_ns) < FRESH_NS);
        fresh.map(|(report, _)| report)
    }
}

impl State {
    /// Whether another node reports that it does not reach `no`.
    pub(super) fn is_missed_by_a_peer(&self, no: NodeNo) -> bool {
        let mut reports = self.peers.values().filter_map(Peer::fresh_report);
        reports.any(|report| report.links.get(&no.0).is_some_and(|link| !link.is_up))
    }
}

fn own_report(node: &Node) -> Report {
    let (now_ms, now_ns) = (clock::unix_ms(), clock::boot_ns());
    let keys = node.partitions().iter().filter(|one| !one.is_absent()).map(|partition| {
        let databases =
            partition.read_or_summary(|state| state.database_stats(now_ms), |summary| summary.databases.clone());
        (partition.id().0, databases.iter().map(|(_, stats)| stats.keys).sum())
    });
    let latest_rates: Vec<u64> = node.stats.recent().into_iter().rev().take(RATE_SECONDS).collect();
    let port = node.settings.number(setting!("http-port")) as u16;
    let mut report = Report {
        keys: keys.collect(),
        used_bytes: node.cluster.budget().used_bytes() as u64,
        commands_per_second: latest_rates.iter().sum::<u64>().div_ceil(latest_rates.len().max(1) as u64),
        clients: node.clients.len() as u64,
        uptime_seconds: now_ns.saturating_sub(node.facts.started_boot_ns) / 1_000_000_000,
        dashboard: (port != 0).then(|| HostPort { port, ..node.client_address() }.to_string()),
        indexes: index_usage::measure(node),
        ..Report::default()
    };
    for other in node.cluster.state().nodes.values().filter(|one| one.no != node.cluster.no() && !one.state.is_gone()) {
        let is_up = node.cluster.is_responsive(other.no);
        let rtt_us = node.cluster.member().round_trip_ns(other.no).filter(|_| is_up).map(|ns| ns / 1000);
        report.links.insert(other.no.0, Link { is_up, rtt_us });
    }
    let state = node.activity.0.lock();
    report.last_minute = Sample::of(&node.stats).since(&state.interval.1);
    state.measurements.iter().for_each(|measurement| report.last_minute.add(&measurement.sample));
    report
}

/// The report of this node, and those of the reachable nodes that have answered lately.
pub(super) fn reports(node: &Node) -> BTreeMap<NodeNo, Report> {
    let mut all = BTreeMap::from([(node.cluster.no(), own_report(node))]);
    let state = node.activity.0.lock();
    let reachable = state.peers.iter().filter(|(no, _)| node.cluster.is_responsive(**no));
    all.extend(reachable.filter_map(|(no, peer)| Some((*no, peer.fresh_report()?.clone()))));
    all
}

/// Answers another node's question. The reply to a malformed one is empty.
pub fn answer(node: &Node, question: &[u8]) -> Bytes {
    let Ok(Question { position, wants_history }) = serde_json::from_slice(question) else { return Bytes::new() };
    let known = if position.run_id == node.facts.run_id { position } else { Position::default() };
    observer::look_at_checkpoints(node);
    let report = own_report(node);
    let state = node.activity.0.lock();
    let interval = state.measurements.back().map_or(0, |last| last.interval);
    let answer = Answer {
        report,
        position: Position { run_id: node.facts.run_id.clone(), interval, arrivals: state.log.arrivals() },
        measurements: state.measurements.iter().filter(|one| one.interval > known.interval).cloned().collect(),
        events: state.log.since(known.arrivals),
        history_len: state.history.measurements(),
        history: wants_history.then(|| state.history.clone()),
        mirrors: node.clients.mirrors.table(node.env()),
    };
    drop(state);
    serde_json::to_vec(&answer).unwrap_or_default().into()
}

/// The nodes that can be asked.
fn reachable(node: &Node) -> Vec<NodeNo> {
    let metadata = node.cluster.state();
    let is_asked = |no: &NodeNo| *no != node.cluster.no() && node.cluster.is_responsive(*no);
    metadata.nodes.keys().copied().filter(is_asked).collect()
}

/// Polls the reachable nodes, without waiting for them. One that knows more of the history is asked for all of it.
pub(super) fn poll(node: &Arc<Node>) {
    let (asked, metadata) = (reachable(node), node.cluster.state());
    let mut state = node.activity.0.lock();
    state.peers.retain(|no, _| metadata.nodes.contains_key(no));
    let history_len = state.history.measurements();
    let knows_more = |peer: &Peer| !peer.is_merged && peer.history_len > history_len && peer.fresh_report().is_some();
    let source = asked.iter().find(|no| state.peers.get(no).is_some_and(knows_more)).copied();
    drop(state);
    for no in asked {
        ask(node, no, Some(no) == source);
    }
}

/// Polls the reachable nodes, and waits briefly. A node that hangs delays only the first call.
pub(super) async fn refresh(node: &Arc<Node>) {
    let is_slow = |no: &NodeNo| node.activity.0.lock().peers.get(no).is_some_and(|peer| peer.is_slow);
    let asked = reachable(node).into_iter().filter(|no| !is_slow(no)).map(|no| async move {
        if tokio::time::timeout(REFRESH_TIMEOUT, ask(node, no, false)).await.is_err() {
            node.activity.0.lock().peers.entry(no).or_default().is_slow = true;
        }
    });
    join_all(asked).await;
}

/// Asks a node in a task of its own. It bypasses `Bus::ask_other_nodes`, where a timeout would make the commands of
/// clients stop waiting for that node.
fn ask(node: &Arc<Node>, no: NodeNo, wants_history: bool) -> JoinHandle<()> {
    let position = node.activity.0.lock().peers.entry(no).or_default().position.clone();
    let question = serde_json::to_vec(&Question { position, wants_history }).unwrap_or_default();
    let (request, asking) = (PeerRequest::GetActivity(question.into()).encode(), Arc::clone(node));
    node.cores[0].spawn(async move {
        let reply = asking.cluster.peers().call(no, service::MESSAGES, request, ANSWER_TIMEOUT).await;
        if let Some(mut answer) = reply.ok().and_then(|reply| serde_json::from_slice::<Answer>(&reply).ok()) {
            asking.clients.mirrors.merge(std::mem::take(&mut answer.mirrors), asking.env());
            asking.activity.0.lock().receive(no, answer);
        }
    })
}

impl State {
    fn receive(&mut self, no: NodeNo, answer: Answer) {
        let Answer { report, position, measurements, events, history_len, history, .. } = answer;
        let peer = self.peers.entry(no).or_default();
        let is_merged = history.is_some() || peer.is_merged && peer.fresh_report().is_some();
        let report = Some((report, clock::boot_ns()));
        *peer = Peer { report, position, is_slow: false, history_len, is_merged };
        self.log.merge(events);
        if let Some(history) = history {
            self.history.merge(history, clock::unix_ms());
        }
        measurements.iter().for_each(|measurement| self.history.add(no.0, measurement));
    }
}
