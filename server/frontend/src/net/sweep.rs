//! Once a second, closes connections that have been idle for too long, or have read too slowly for too long, and
//! enforces the limit on replies and messages that wait for all clients together.

use larder_base::clock;
use larder_engine::client::{Activity, Client};
use larder_engine::node::NodePort;
use larder_telemetry::WarningLimiter;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

const PERIOD: Duration = Duration::from_secs(1);
/// When the pending replies of all clients exceed the limit, a client that has read nothing for this long is closed.
const STUCK: Duration = Duration::from_secs(10);

/// Limit the rate of warnings about closed clients.
static SLOW: WarningLimiter = WarningLimiter::new();
static STUCK_CLOSED: WarningLimiter = WarningLimiter::new();

/// Sweeps until the task is dropped.
pub(super) async fn sweep(node: Arc<dyn NodePort>) {
    let mut over_soft: HashMap<u64, Instant> = HashMap::new();
    loop {
        let live = node.settings().live();
        node.clients().replies.set_bytes_max(live.clients_bytes_max(live.machine_bytes()));
        clock::next_timer_tick(PERIOD).await;
        make_room(&*node, node.clients().replies.bytes_max(), |client| client.memory.replies_stuck_for() >= STUCK);
        let (timeout, limits) = (live.timeout_seconds(), [false, true].map(|subscriber| live.output_limit(subscriber)));
        if timeout == 0 && limits[0].soft_bytes == 0 && node.clients().subscriptions.is_empty() {
            over_soft.clear();
            continue;
        }
        let now_boot_ms = clock::boot_ms();
        let mut still_over = HashMap::new();
        for client in node.clients().list() {
            let (idle_ms, is_subscribed) = (client.idle_ms(now_boot_ms), client.is_subscribed());
            let limit = limits[usize::from(is_subscribed)];
            // A client that waits for a reply or for messages is not idle.
            if timeout > 0 && !is_subscribed && idle_ms > timeout * 1000 && client.activity() != Activity::Working {
                larder_base::debug!(client = client.id, idle_ms, "closing an idle client");
                client.kill();
            }
            if limit.soft_bytes > 0 && client.waiting_bytes() > limit.soft_bytes {
                let since = over_soft.get(&client.id).copied().unwrap_or_else(Instant::now);
                still_over.insert(client.id, since);
                if since.elapsed() >= Duration::from_secs(limit.soft_seconds) {
                    if let Some(silent) = SLOW.may_repeat() {
                        tracing::warn!(client = client.id, address = %client.address, silent,
                            "closing a client that reads too slowly");
                    }
                    node.stats().output_limit_disconnections.add(1);
                    client.kill();
                }
            }
        }
        over_soft = still_over;
    }
}

/// Closes subscribers that fall behind, if clients hold more than both `maxmemory-clients` and this `allowance` of
/// working memory. Unlike replies, messages cannot be held back, so this must not wait for the next sweep.
pub fn shed_subscribers(node: &dyn NodePort, allowance: usize) {
    let limit = node.clients().replies.bytes_max();
    // One message may be of any size.
    let is_behind =
        |client: &Client| client.memory.reply_chunks() > 0 && client.inbox().is_some_and(|it| !it.is_empty());
    if limit > 0 && message_bytes(node) > limit / 2 {
        make_room(node, limit.max(allowance as u64), is_behind);
    }
}

/// What waits for subscribers and monitors.
fn message_bytes(node: &dyn NodePort) -> u64 {
    node.clients().subscriptions.bytes() as u64 + node.clients().monitors.waiting_bytes()
}

/// Closes the clients for which `is_stuck` holds, largest backlog first, until the rest is within `limit` (0: none).
fn make_room(node: &dyn NodePort, limit: u64, is_stuck: impl Fn(&Client) -> bool) {
    let mut excess = (node.clients().replies.bytes() + message_bytes(node)).saturating_sub(limit);
    if limit == 0 || excess == 0 {
        return;
    }
    let mut stuck = node.clients().list();
    stuck.retain(|client| is_stuck(client) && !client.no_evict.load(Ordering::Relaxed) && !client.is_killed());
    stuck.sort_by_cached_key(|client| Reverse(client.waiting_bytes()));
    for client in stuck {
        if excess == 0 {
            return;
        }
        excess = excess.saturating_sub(client.waiting_bytes());
        evict(node, &client);
    }
}

/// Closes a client for the memory of its unread replies.
pub(super) fn evict(node: &dyn NodePort, client: &Client) {
    if let Some(silent) = STUCK_CLOSED.may_repeat() {
        let (bytes, limit) = (client.waiting_bytes(), node.clients().replies.bytes_max());
        tracing::warn!(client = client.id, address = %client.address, bytes, limit, silent,
            "closing a client that takes no replies: the pending replies of all clients exceed maxmemory-clients");
    }
    node.stats().evicted_clients.add(1);
    client.kill();
}
