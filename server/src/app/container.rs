//! Keeps a node without `maxmemory` below the memory limit of its container.

use super::node::Node;
use super::{sampler, system};
use larder_base::{clock, panics};
use larder_replication::partition::container_threshold_bytes;
use std::sync::Arc;
use std::time::Duration;

/// Resident memory is measured so often that it cannot reach the threshold unseen if it grows by this much in a second.
const GROWTH_BYTES: u64 = 1 << 30;
const PERIOD_MIN: Duration = Duration::from_millis(20);
const PERIOD_MAX: Duration = Duration::from_secs(1);
/// How often the limit is read, and how often freed memory is returned while writes are refused.
const LIMIT_AGE_MAX_NS: u64 = 1_000_000_000;
const GIVE_BACK_PERIOD_NS: u64 = 100_000_000;

/// The limit of the process's control group, unless the machine has less.
fn limit_bytes() -> Option<u64> {
    system::control_groups().memory_bytes().filter(|limit| system::machine_bytes() == Some(*limit))
}

/// Tells the memory budget how much room the container has, until the task is dropped.
pub(super) async fn watch(node: Arc<Node>) {
    let (mut limit, mut read_ns, mut given_back_ns) = (limit_bytes(), clock::boot_ns(), 0);
    loop {
        let now_ns = clock::boot_ns();
        if now_ns - read_ns > LIMIT_AGE_MAX_NS {
            (limit, read_ns) = (limit_bytes(), now_ns);
        }
        let limit = limit.filter(|_| node.settings.heeds_container());
        let measured = limit.and_then(|limit| Some((limit, system::own_resident_bytes()? as u64)));
        let room = measured.map(|(limit, resident)| container_threshold_bytes(limit) as isize - resident as isize);
        node.cluster.budget().set_container_room(room);
        panics::limit_memory(measured.map(|(limit, resident)| limit.saturating_sub(resident) as usize));
        if room.is_some_and(|room| room <= 0) && now_ns - given_back_ns > GIVE_BACK_PERIOD_NS {
            given_back_ns = now_ns;
            sampler::give_back(&node);
        }
        let time_left = |room: isize| Duration::from_millis(room.max(0) as u64 / (GROWTH_BYTES / 1000));
        clock::next_timer_tick(room.map_or(PERIOD_MAX, time_left).clamp(PERIOD_MIN, PERIOD_MAX)).await;
    }
}
