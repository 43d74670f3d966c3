//! What nodes tell each other about their memory, their load and their copies. From that, any node can say what a move costs and how
//! far it is, and whether the cluster has enough nodes.

use super::control::{ControlReply, ControlRequest};
use super::directory::DirectoryState;
use super::member::Member;
use super::node::ClusterNode;
use crate::clock;
use crate::commands::port::{Load, News};
use crate::ids::{NodeNo, PartitionId};
use crate::level::Level;
use crate::partition::Role;
use futures::future::join_all;
use openraft::AsyncRuntime;
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How often nodes ask each other.
const PERIOD: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(1);
/// The load is an average over about so many periods.
const LOAD_PERIODS: u64 = 15;

/// The figures of one node. Bytes are those in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Figures {
    pub used_bytes: u64,
    /// What it may use: its limit, or the memory of its machine if it has none. 0 if that is not known.
    pub room_bytes: u64,
    /// Whether it makes room by evictions.
    pub evicts: bool,
    /// For how long the item that it would evict next has not been used. `None` if it is not near its limit, or evicts in another
    /// order.
    pub unused_seconds: Option<u64>,
    /// The part of its processors that it uses.
    pub busy_percent: u64,
    /// Bytes of the partitions that it holds.
    pub held: BTreeMap<u16, u64>,
    /// Bytes that have come of the copies that it is getting.
    pub arriving: BTreeMap<u16, u64>,
    /// Bytes a second at which it is getting copies; 0 if it has got no large one lately.
    pub speed: u64,
    #[serde(default)]
    pub news: News,
}

impl Figures {
    /// What operators are shown of them.
    pub fn load(&self) -> Load {
        let Self { used_bytes, room_bytes, busy_percent, .. } = *self;
        Load { used_bytes, room_bytes, busy_percent, news: self.news.clone() }
    }
}

/// The figures of all nodes that answer.
pub type AllFigures = BTreeMap<NodeNo, Figures>;

impl<RT: AsyncRuntime> Member<RT> {
    /// The figures of this node.
    pub(super) fn figures(&self) -> Figures {
        let mut figures = Figures {
            used_bytes: self.room.used_bytes() as u64,
            room_bytes: match self.room.limit_bytes() as u64 {
                0 => self.machine_bytes,
                limit => limit,
            },
            evicts: self.room.limit_bytes() > 0 && self.room.may_be_freed(),
            busy_percent: self.busy_average.load(Ordering::Relaxed) / 100,
            news: self.news.lock().clone(),
            ..Figures::default()
        };
        for partition in self.routes.partitions().iter().filter(|one| one.role() != Role::Absent) {
            figures.held.insert(partition.id().0, partition.memory_bytes() as u64);
        }
        for group in self.copies.groups() {
            let (bytes, speed) = group.arrivals();
            figures.arriving.extend(bytes.map(|bytes| (group.partition().id().0, bytes)));
            figures.speed = figures.speed.max(speed);
        }
        let is_full = figures.used_bytes > figures.room_bytes / 10 * 9;
        if figures.evicts && is_full {
            let now = (self.world.tick)();
            let unused = self.routes.partitions().iter().filter_map(|partition| partition.unused(now));
            figures.unused_seconds = unused.max().map(|time| time.as_secs());
        }
        figures
    }

    /// Says what other nodes are to show of this one.
    pub fn set_news(&self, news: News) {
        *self.news.lock() = news;
    }

    /// The latest figures of all nodes that answer.
    pub(super) fn all_figures(&self) -> AllFigures {
        let mut all = self.others.lock().clone();
        all.insert(self.me.node, self.figures());
        all
    }
}

/// Asks the other nodes for their figures, for as long as the node lives.
pub(super) async fn run(node: Arc<ClusterNode>) {
    let cores = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    let mut before = (clock::boot_ns(), processor_ns());
    loop {
        clock::beat(PERIOD).await;
        let now = (clock::boot_ns(), processor_ns());
        let busy = 100 * now.1.saturating_sub(before.1) / (now.0.saturating_sub(before.0) * cores).max(1);
        before = now;
        // Kept in hundredths, so that small changes add up.
        let average = &node.member.busy_average;
        let old = average.load(Ordering::Relaxed);
        let new = (old * (LOAD_PERIODS - 1) + 100 * busy) / LOAD_PERIODS;
        average.store(new, Ordering::Relaxed);
        let state = node.directory.state();
        let others = if state.level < Level::REPAIRS { AllFigures::new() } else { ask(&node, &state).await };
        *node.member.others.lock() = others;
    }
}

async fn ask(node: &ClusterNode, state: &DirectoryState) -> AllFigures {
    let others = state.nodes.keys().filter(|no| **no != node.no() && node.peers.is_connected(**no));
    let asked = others.map(|no| async move {
        match node.ask(*no, &ControlRequest::Figures, TIMEOUT).await {
            Some(ControlReply::Figures(figures)) => Some((*no, *figures)),
            _ => None,
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The time that this process has had a processor.
fn processor_ns() -> u64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The size of a partition, as the node with most of it says.
pub fn partition_bytes(all: &AllFigures, partition: PartitionId) -> u64 {
    all.values().filter_map(|figures| figures.held.get(&partition.0).copied()).max().unwrap_or(0)
}
