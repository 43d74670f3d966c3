//! Takes the steps of a [follower](crate::client::following) at all nodes.

use crate::bus::request::{FollowerStep, PeerRequest};
use crate::client::Unblock;
use crate::client::following::Report;
use crate::node::NodePort;
use futures::future::OptionFuture;

/// Takes a step at this node.
pub fn take_here(node: &dyn NodePort, step: FollowerStep, id: &str) -> Report {
    let (clients, now_ns) = (node.clients(), (node.env().boot_ns)());
    let following = &clients.following;
    let (was_active, held_ttls) = (following.is_active(now_ns), following.may_hold_ttls());
    let count = |at_leaders| if step == FollowerStep::Release { node.held_ttls(at_leaders) } else { 0 };
    let (held, held_at_leaders) = (count(false), count(true));
    let report = following.take(step, id, now_ns);
    if following.may_hold_ttls() != held_ttls {
        node.settings_changed();
    }
    if following.is_active(now_ns) && !was_active {
        // A BLPOP from before would take the follower's elements.
        for client in clients.list().iter().filter(|it| it.waits_for(|call| call.entry.is_write()) == Some(true)) {
            client.unblock(Unblock::ReadOnly);
        }
    }
    Report { held, held_at_leaders, ..report }
}

/// Takes a step at this node, and then at those that can be reached.
pub fn take(node: &dyn NodePort, step: FollowerStep, id: &str) -> impl Future<Output = Report> + Send + use<> {
    let here = take_here(node, step, id);
    let others = OptionFuture::from(node.ask_other_nodes(&PeerRequest::Follower { step, id: id.to_owned() }));
    async move {
        let replies = others.await.into_iter().flatten();
        replies.filter_map(|reply| serde_json::from_slice(&reply).ok()).fold(here, Report::and)
    }
}
