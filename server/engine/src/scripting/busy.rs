//! Whether a script has been running for longer than `busy-reply-threshold`, on this node or another one.
//!
//! A node with a busy script notifies the others. They treat that as a hint and query the node before they refuse a
//! command, so no command is refused after the script has ended.

use crate::bus::request::PeerRequest;
use crate::node::NodePort;
use larder_config::setting;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::ThreadId;
use std::time::{Duration, Instant};

/// How often the time of running scripts is checked.
const CHECK_PERIOD: Duration = Duration::from_millis(10);
/// Interval at which the notification is repeated, for nodes that were unreachable.
const NOTIFY_PERIOD: Duration = Duration::from_millis(500);

/// The error for commands that stop waiting for a script.
pub const BUSY: &str =
    "BUSY a script has been running for long on these keys. SCRIPT KILL stops it if it has changed nothing";

/// Whether a script is busy on a thread of this node.
pub fn is_busy_on(node: &dyn NodePort, thread: ThreadId) -> bool {
    let threshold = Duration::from_millis(node.settings().number(setting!("busy-reply-threshold")));
    !threshold.is_zero() && node.clients().scripts.running.on(thread).is_some_and(|time| time > threshold)
}

/// Whether a script is busy on this node.
pub fn is_busy_here(node: &dyn NodePort) -> bool {
    let threshold = Duration::from_millis(node.settings().number(setting!("busy-reply-threshold")));
    !threshold.is_zero() && node.clients().scripts.running.any_exceeds(threshold)
}

/// Whether a script is busy on this node or, with `anywhere`, on any.
pub async fn is_busy(node: &dyn NodePort, anywhere: bool) -> bool {
    if is_busy_here(node) {
        return true;
    }
    let hint = &node.clients().scripts.running.elsewhere;
    if !anywhere || !hint.load(Ordering::Relaxed) {
        return false;
    }
    let is_busy = match node.ask_other_nodes(&PeerRequest::HasBusyScript) {
        Some(replies) => replies.await.iter().any(|reply| reply[..] == [1]),
        None => false,
    };
    hint.store(is_busy, Ordering::Relaxed);
    is_busy
}

/// Records the hint that another node has a busy script.
pub fn note_announcement(node: &dyn NodePort) {
    node.clients().scripts.running.elsewhere.store(true, Ordering::Relaxed);
}

/// Notifies the other nodes of busy scripts until this node shuts down.
pub async fn announce(node: Weak<dyn NodePort>) {
    let Some((scripts, env)) = node.upgrade().map(|node| (Arc::clone(&node.clients().scripts), node.env())) else {
        return;
    };
    let mut notified_at: Option<Instant> = None;
    loop {
        scripts.running.until_any().await;
        (env.sleep)(CHECK_PERIOD).await;
        let Some(node) = node.upgrade() else { return };
        if !is_busy_here(&*node) {
            notified_at = None;
        } else if notified_at.is_none_or(|notified_at| notified_at.elapsed() > NOTIFY_PERIOD) {
            notified_at = Some(Instant::now());
            scripts.outbox.push(PeerRequest::AnnounceBusyScript);
        }
    }
}
