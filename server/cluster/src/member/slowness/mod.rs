//! Finds slow nodes, and takes the leaderships from them and from cordoned ones (decision 0062).
//!
//! ```text
//! observer --PROBE, with its opinion--> node: answers through its write-ahead log, and judges itself (`verdict`)
//!    `delays` <--round trip-------------/   \--SLOWNESS--> all nodes: avoid it
//! ```
//! The node itself hands its leaderships over and stops renewing its read leases, so neither needs the metadata group.

mod delays;
mod verdict;

use super::Member;
use crate::rpc::service;
use bytes::{Buf, Bytes};
use delays::{Delays, Series};
use futures::future::BoxFuture;
use larder_base::ids::{Incarnation, NodeNo};
use larder_base::planted::{Bug, planted};
use larder_base::random::mix;
use larder_engine::node::SlowNode;
use larder_metadata::{MetadataState, NodeRecord};
use larder_persist::wal::Record;
use openraft::AsyncRuntime;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::oneshot;
use verdict::{Announcement, Evidence, Verdict, minority};

const SECOND_NS: u64 = 1_000_000_000;
/// In each period a node probes one peer. It chooses at random, since a fixed order could keep step with a CPU quota.
const PROBE_PERIOD: Duration = Duration::from_millis(25);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A node probes this many peers on each side of it in the order of their numbers, so the cost is the same in any
/// cluster.
const NEIGHBOURS: usize = 2;
/// How long an answer waits for the write-ahead log.
const DISK_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a node reviews its verdict and the avoided nodes.
const REVIEW_PERIOD: Duration = Duration::from_millis(100);
/// How long an opinion and an announcement hold.
const OPINION_NS: u64 = 3 * SECOND_NS;
const ANNOUNCEMENT_NS: u64 = 15 * SECOND_NS;
/// Over how many seconds the CPU use is averaged.
const CPU_SECONDS: usize = 5;

/// What a node knows of its own and its peers' slowness.
#[derive(Default)]
pub struct Slowness {
    /// The setting `slow-node-threshold`; 0 turns the judgement off.
    threshold_ns: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    delays: Delays,
    /// How long answers have waited for the write-ahead log.
    disk: Series,
    /// Boot time and CPU time at the end of recent seconds, the newest first.
    cpu: VecDeque<(u64, u64)>,
    /// What each peer has last said of this node, and when.
    opinions: BTreeMap<NodeNo, (u64, u64)>,
    /// What each node has last announced, in which incarnation, and when.
    announced: BTreeMap<NodeNo, (Announcement, Incarnation, u64)>,
    slow: BTreeMap<NodeNo, SlowNode>,
}

impl Slowness {
    pub fn set_threshold(&self, threshold: Duration) {
        self.threshold_ns.store(threshold.as_nanos() as u64, Relaxed);
    }

    /// The nodes that are judged slow.
    pub fn slow_nodes(&self) -> BTreeMap<NodeNo, SlowNode> {
        self.state.lock().slow.clone()
    }

    fn threshold_ns(&self) -> Option<u64> {
        Some(self.threshold_ns.load(Relaxed)).filter(|threshold_ns| *threshold_ns > 0)
    }

    fn evidence(&self, me: NodeNo, now_ns: u64) -> Evidence {
        let mut state = self.state.lock();
        state.opinions.retain(|_, (_, at_ns)| now_ns < *at_ns + OPINION_NS);
        let threshold_ns = self.threshold_ns().unwrap_or(u64::MAX);
        let opinions =
            state.opinions.values().map(|(delay_ns, _)| if *delay_ns > threshold_ns { *delay_ns } else { 0 });
        let cpu_percent = |(new, old): (&(u64, u64), &(u64, u64))| 100 * (new.1 - old.1) / (new.0 - old.0).max(1);
        let others = state.announced.iter().filter(|(no, _)| **no != me);
        Evidence {
            opinions_ns: opinions.collect(),
            timers_ns: state.delays.own.frequent_ns(),
            disk_ns: state.disk.frequent_ns(),
            cpu_percent: state.cpu.front().zip(state.cpu.back()).map_or(0, cpu_percent),
            overloaded_percent: others.filter_map(|(_, (announced, ..))| announced.overloaded_percent).min(),
        }
    }
}

fn members(state: &MetadataState) -> impl Iterator<Item = &NodeRecord> {
    state.nodes.values().filter(|node| !node.state.is_gone())
}

/// The peer to probe in this turn.
fn choose_peer<'a, RT: AsyncRuntime>(
    member: &Member<RT>,
    state: &'a MetadataState,
    turn: u64,
) -> Option<&'a NodeRecord> {
    let me = member.me.node;
    let mut peers = Vec::from_iter(members(state).filter(|node| node.no != me && member.links.is_connected(node.no)));
    let lower = peers.partition_point(|node| node.no < me);
    peers.rotate_left(lower);
    if peers.len() > 2 * NEIGHBOURS {
        peers.drain(NEIGHBOURS..peers.len() - NEIGHBOURS);
    }
    peers.get(mix(turn) as usize % peers.len().max(1)).copied()
}

/// Probes the peers for the life of the node.
pub(super) async fn probe_peers<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    let (env, slowness) = (member.env, &member.slowness);
    let mut second_ns = (env.boot_ns)() + SECOND_NS;
    for turn in (u64::from(member.me.node.0) << 32)..=u64::MAX {
        let (pause, asleep_ns) = ((env.until_relaxed_tick)(PROBE_PERIOD), (env.boot_ns)());
        (env.sleep)(pause).await;
        let (metadata, now_ns) = (member.metadata.state(), (env.boot_ns)());
        let peer = choose_peer(&member, &metadata, turn);
        let mut state = slowness.state.lock();
        state.delays.own.record(now_ns.saturating_sub(asleep_ns + pause.as_nanos() as u64));
        if now_ns >= second_ns {
            second_ns = (second_ns + SECOND_NS).max(now_ns + SECOND_NS / 2);
            state.delays.end_second(slowness.threshold_ns(), |no| metadata.nodes.contains_key(&no), now_ns);
            state.disk.end_second();
            state.cpu.truncate(CPU_SECONDS);
            state.cpu.push_front((now_ns, (env.thread_cpu_ns)()));
        }
        if let Some(peer) = peer
            && let Some(opinion_ns) = state.delays.ask(peer.no, peer.incarnation, now_ns)
        {
            (env.spawn)(Box::pin(probe(Arc::clone(&member), peer.no, opinion_ns)));
        }
    }
}

async fn probe<RT: AsyncRuntime>(member: Arc<Member<RT>>, peer: NodeNo, opinion_ns: u64) {
    let request = Bytes::copy_from_slice(&opinion_ns.to_le_bytes());
    let answer = member.links.call(peer, service::PROBE, request, PROBE_TIMEOUT).await;
    // A node that is starting answers with nothing.
    let answered_ns = answer.is_ok_and(|answer| !answer.is_empty()).then(member.env.boot_ns);
    member.slowness.state.lock().delays.end_probe(peer, answered_ns);
}

/// Notes a peer's opinion, and answers once the write-ahead log has written what it has got so far.
pub fn answer_probe<RT: AsyncRuntime>(
    member: &Arc<Member<RT>>,
    from: NodeNo,
    mut body: Bytes,
) -> BoxFuture<'static, Bytes> {
    let (member, asked_ns) = (Arc::clone(member), (member.env.boot_ns)());
    member.slowness.state.lock().opinions.insert(from, (body.try_get_u64_le().unwrap_or(0), asked_ns));
    Box::pin(async move {
        if let Some(wal) = member.replicas.wal().filter(|wal| !wal.is_full() && !planted(Bug::ProbeSkipsDisk)) {
            let (done, written) = oneshot::channel();
            wal.append([] as [Record<&[u8]>; 0], Some(Box::new(|| _ = done.send(()))));
            member.env.timeout(DISK_TIMEOUT, written).await;
            member.slowness.state.lock().disk.record((member.env.boot_ns)().saturating_sub(asked_ns));
        }
        Bytes::from_static(&[1])
    })
}

pub(super) fn on_announcement<RT: AsyncRuntime>(member: &Member<RT>, from: NodeNo, body: &[u8]) {
    if let Ok((incarnation, announced)) = serde_json::from_slice(body) {
        member.slowness.state.lock().announced.insert(from, (announced, incarnation, (member.env.boot_ns)()));
        update_avoided(member);
    }
}

/// Derives the avoided nodes from the announcements and the cordons.
fn update_avoided<RT: AsyncRuntime>(member: &Member<RT>) {
    let (metadata, now_ns) = (member.metadata.state(), (member.env.boot_ns)());
    let mut state = member.slowness.state.lock();
    state.announced.retain(|no, (_, incarnation, at_ns)| {
        let is_current = |node: &NodeRecord| node.incarnation <= *incarnation && !node.state.is_gone();
        now_ns < *at_ns + ANNOUNCEMENT_NS && metadata.nodes.get(no).is_some_and(is_current)
    });
    let verdicts = state.announced.iter().filter_map(|(no, (announced, ..))| Some((*no, announced.slow?)));
    state.slow = minority(verdicts.collect(), members(&metadata).count());
    let cordoned = members(&metadata).filter(|node| node.cordoned).map(|node| node.no);
    member.replicas.host.avoided.set(state.slow.keys().copied().collect(), cordoned.collect());
}

/// For the life of the node: judges it, announces that, and hands its leaderships over while it is avoided.
pub(super) async fn give_way<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    let (env, me) = (member.env, member.me);
    let (mut verdict, mut last) = (Verdict::default(), Announcement::default());
    let (mut repeat_ns, mut repeats_until_ns, mut handover_ns) = (0, 0, 0);
    loop {
        (env.sleep)((env.until_relaxed_tick)(REVIEW_PERIOD)).await;
        let now_ns = (env.boot_ns)();
        let own = verdict.update(&member.slowness.evidence(me.node, now_ns), now_ns, env.unix_ms());
        member.slowness.state.lock().announced.insert(me.node, (own, me.incarnation, now_ns));
        if own != Announcement::default() {
            // The end of a verdict is repeated, too.
            repeats_until_ns = now_ns + OPINION_NS;
        }
        let has_changed = std::mem::replace(&mut last, own).slow.is_some() != own.slow.is_some();
        if has_changed || (repeat_ns..repeats_until_ns).contains(&now_ns) {
            repeat_ns = now_ns + SECOND_NS;
            let body = serde_json::to_vec(&(me.incarnation, own)).unwrap_or_default();
            member.links.broadcast(service::SLOWNESS, &body.into());
        }
        update_avoided(&member);
        if member.replicas.host.avoided.contains(me.node) && now_ns >= handover_ns && !planted(Bug::AvoidedNodeLeads) {
            // A transfer that is under way must not get a second target.
            handover_ns = now_ns + SECOND_NS;
            (env.spawn)(Box::pin(hand_over(Arc::clone(&member))));
        }
    }
}

/// Hands the leaderships to nodes that would not hand them back.
async fn hand_over<RT: AsyncRuntime>(member: Arc<Member<RT>>) {
    let (state, cut_off) = (member.metadata.state(), member.reach.lock().cut_off().clone());
    let is_fit = |no: &NodeNo| {
        !member.replicas.host.avoided.contains(*no)
            && member.is_responsive(*no)
            && !member.skew.lock().must_not_lead(*no)
            && !cut_off.contains(no)
            && state.stop_permit.is_none_or(|permit| permit.node != *no)
    };
    let (heirs, unfit): (BTreeSet<NodeNo>, _) = state.nodes.keys().copied().partition(is_fit);
    let led = member.replicas.groups().into_iter().filter(|group| group.leads());
    futures::future::join_all(led.map(async |group| group.give_way(&unfit).await)).await;
    if member.metadata.leads() {
        member.metadata.hand_over(&heirs).await;
    }
}
