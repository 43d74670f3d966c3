//! The activity of the whole cluster, which every node keeps in memory: the workload of each node, its history, and the
//! event log.
//!
//! Each node measures and observes for itself, and polls the others for their [reports](exchange). So the dashboard
//! asks no other node, and what a node has reported outlives it.

mod changes;
mod event_log;
mod exchange;
mod history;
mod observer;
mod pages;
mod sample;
mod workload;

pub(super) use exchange::answer;
pub(super) use observer::{metadata_changed, settings_changed};
pub(super) use pages::page;

use self::event_log::EventLog;
use self::exchange::Peer;
use self::history::{History, INTERVAL_MS, Measurement};
use self::observer::Seen;
use self::sample::Sample;
use super::node::Node;
use larder_base::clock;
use larder_base::ids::NodeNo;
use larder_engine::node::{ClusterWorkload, Events};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

const PERIOD: Duration = Duration::from_secs(1);
/// The other nodes are polled once in this many periods, and half as often in a large cluster.
const POLL_PERIODS: u64 = 2;
/// The node's own measurements that are kept: a minute's worth.
const MEASUREMENTS_MAX: usize = 6;

/// What a node knows of the cluster's activity. No partition's lock is taken while its lock is held.
#[derive(Default)]
pub(super) struct Activity(Mutex<State>);

#[derive(Default)]
struct State {
    /// The interval under way, and the node's counters at its beginning.
    interval: (u64, Sample),
    /// The node's latest measurements, oldest first.
    measurements: VecDeque<Measurement>,
    history: History,
    log: EventLog,
    seen: Seen,
    peers: BTreeMap<NodeNo, Peer>,
}

/// Starts to observe the node. Returns the task that measures, observes and polls until it is dropped.
pub(super) fn start(node: Arc<Node>, is_restart: bool) -> impl Future<Output = ()> {
    observer::begin(&node, is_restart);
    node.activity.0.lock().interval = (clock::unix_ms() / INTERVAL_MS, Sample::of(&node.stats));
    async move {
        for tick in 0..=u64::MAX {
            measure(&node);
            observer::look_at_checkpoints(&node);
            observer::look_at_panics(&node);
            observer::look_at_troubles(&node);
            observer::look_at_links(&node);
            observer::look_at_leaders(&node);
            if tick % (POLL_PERIODS * u64::from(node.cluster.routes().topology().broadcast_slowdown().min(2))) == 0 {
                exchange::poll(&node);
            }
            clock::next_timer_tick(PERIOD).await;
        }
    }
}

/// Completes the interval under way if its time is over.
fn measure(node: &Node) {
    let (now_ms, used_bytes) = (clock::unix_ms(), node.cluster.budget().used_bytes() as u64);
    let mut state = node.activity.0.lock();
    if state.interval.0 == now_ms / INTERVAL_MS {
        return;
    }
    let (interval, before) = std::mem::replace(&mut state.interval, (now_ms / INTERVAL_MS, Sample::of(&node.stats)));
    let measurement = Measurement { interval, sample: state.interval.1.since(&before), used_bytes };
    state.history.add(node.cluster.no().0, &measurement);
    state.history.age(now_ms);
    if state.measurements.len() == MEASUREMENTS_MAX {
        state.measurements.pop_front();
    }
    state.measurements.push_back(measurement);
}

/// The workload for LARDER STATUS, with new reports from the nodes that answer at once.
pub(super) async fn current_workload(node: Arc<Node>) -> ClusterWorkload {
    exchange::refresh(&node).await;
    workload::of_cluster(&node, &exchange::reports(&node))
}

/// The events for LARDER EVENTS, with the latest of the nodes that answer at once.
pub(super) async fn current_events(node: Arc<Node>) -> Events {
    exchange::refresh(&node).await;
    events(&node)
}

fn events(node: &Node) -> Events {
    observer::look_at_checkpoints(node);
    observer::look_at_panics(node);
    Events { now_ms: clock::unix_ms(), events: node.activity.0.lock().log.events() }
}
