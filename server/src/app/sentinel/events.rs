//! Sentinel's pub/sub events. Each node sends its own to its own subscribers; they never cross the cluster bus.

use larder_engine::bus::message::Topic;
use larder_engine::client::Client;
use larder_engine::glob;
use larder_engine::node::Clients;
use larder_engine::sentinel::Instance;
use larder_protocol::ReplyBuffer;

/// A subscriber of the Sentinel port is closed at this many unread bytes, since it may have given no password.
const QUEUE_BYTES_MAX: u64 = 64 << 10;

/// A channel and a message.
pub(in crate::app) type Event = (&'static str, String);

/// The events for the master name `name` when the nodes change from `before` to `after`. `old` is the node that was
/// named last, and `new` the one that is named now.
pub(super) fn between(
    before: &[Instance],
    after: &[Instance],
    old: &Instance,
    new: &Instance,
    name: &str,
) -> Vec<Event> {
    let at = |node: &Instance| format!("{} {}", node.client.host, node.client.port);
    let details = |node: &Instance| match node.no == old.no {
        true => format!("master {name} {}", at(node)),
        false => format!("slave {} {} @ {name} {}", node.client, at(node), at(old)),
    };
    let mut events = Vec::new();
    for node in after {
        match before.iter().find(|known| known.no == node.no) {
            None => {
                events.push(("+slave", details(node)));
                events.extend(node.is_down.then(|| ("+sdown", details(node))));
            }
            Some(known) if known.is_down == node.is_down => {}
            Some(_) => events.push((if node.is_down { "+sdown" } else { "-sdown" }, details(node))),
        }
    }
    // A drained or removed node is no longer listed. Clients that still use it have to look for the named one.
    let gone = before.iter().filter(|known| !known.is_down && after.iter().all(|node| node.no != known.no));
    events.extend(gone.map(|node| ("+sdown", details(node))));
    if old.client != new.client {
        events.push(("+switch-master", format!("{name} {} {}", at(old), at(new))));
    }
    events
}

/// Sends events to this node's subscribers. Unless Sentinel clients are `in_use`, patterns match only on the Sentinel
/// port, so that an application with `PSUBSCRIBE *` receives only its own messages.
pub(super) fn deliver(clients: &Clients, events: &[Event], in_use: bool) {
    for client in clients.list() {
        let Some(inbox) = client.inbox().filter(|inbox| inbox.is_subscribed()) else { continue };
        let channels = inbox.names(Topic::Channel);
        let patterns = if in_use || client.uses_sentinel_port() { inbox.names(Topic::Pattern) } else { Vec::new() };
        for event in events {
            if channels.iter().any(|channel| channel == event.0.as_bytes()) {
                send(&client, None, event);
            }
            for pattern in patterns.iter().filter(|pattern| glob::matches(pattern, event.0.as_bytes())) {
                send(&client, Some(pattern), event);
            }
        }
    }
}

pub(in crate::app) fn send(client: &Client, pattern: Option<&[u8]>, (channel, message): &Event) {
    if client.is_killed() {
        return;
    }
    let mut out = ReplyBuffer::new(client.version());
    out.push_header(3 + usize::from(pattern.is_some()));
    out.bulk(if pattern.is_some() { b"pmessage" } else { b"message" });
    pattern.into_iter().chain([channel.as_bytes(), message.as_bytes()]).for_each(|part| out.bulk(part));
    if client.open_inbox().push_line(&out.take()) > QUEUE_BYTES_MAX && client.uses_sentinel_port() {
        client.kill();
    }
}
