//! The request side of the cluster bus: broadcasts requests to peers, and dispatches theirs by opcode.
//!
//! A request is an opcode byte followed by its arguments. A node that does not know the opcode sends an empty reply.
//!
//! ```text
//! 5       keyspace notifications, below feature level 3 (`key_events`)   -> nothing
//! 6       get this node's keyspace notification settings                 -> the settings
//! 7       set them                                                       -> nothing
//! 8, 9    command logs
//! 10      poll of the invalidation watchdog (`tracking::vigil`)          -> a token
//! 11      HOTKEYS
//! 12      a batch of bus messages (`pubsub::news`)
//! 13-15   ACL
//! 16-21   scripts
//! 32      top keys (`larder::top`)
//! 33      commands on several slots (`larder::several_slots`)
//! 34      CLIENT LIST, KILL and UNBLOCK (`client::elsewhere`)
//! 35      redirected invalidations (`tracking::redirect`)
//! 60      CLIENT PAUSE
//! 61      busy scripts
//! 100     REPLICAOF
//! ```

use crate::client::session::PortKind;
use crate::node::{ConnectionContext, Flow, NodePort};
use crate::pubsub::subscriptions::Message;
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::future::{BoxFuture, ready};
use larder_protocol::ReplyBuffer;
use larder_telemetry::WarningLimiter;
use std::sync::atomic::Ordering;

pub const KEY_EVENTS: u8 = 5;
pub const GET_NOTIFICATION_SETTINGS: u8 = 6;
pub const SET_NOTIFICATION_SETTINGS: u8 = 7;

/// Request for a peer's keyspace notification settings.
pub(crate) const ASK_NOTIFICATION_SETTINGS: &[u8] = &[GET_NOTIFICATION_SETTINGS];

/// Builds the request that makes peers adopt keyspace notification settings, as encoded by [`key_events::shared`].
pub fn choose(settings: &[u8]) -> Bytes {
    [&[SET_NOTIFICATION_SETTINGS], settings].concat().into()
}

/// The names in a reply.
pub fn names(mut reply: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || take_name(&mut reply))
}

/// The numbers in a reply.
pub fn numbers(mut reply: Bytes) -> impl Iterator<Item = u64> {
    std::iter::from_fn(move || reply.try_get_u64_le().ok())
}

pub fn put_name(out: &mut BytesMut, name: &[u8]) {
    out.put_u32_le(name.len() as u32);
    out.put_slice(name);
}

fn take_name(from: &mut Bytes) -> Option<Bytes> {
    let length = from.try_get_u32_le().ok()? as usize;
    (length <= from.len()).then(|| from.split_to(length))
}

/// Executes a request on this node and returns the response.
pub fn answer(node: &dyn NodePort, request: Bytes) -> Bytes {
    (crate::spec::table::installed().answer_peer)(node, request)
}

/// Sends a request to this node and, on the client port, to all peers. Returns the replies, this node's first.
pub fn ask(context: &ConnectionContext<'_>, request: Bytes) -> BoxFuture<'static, Vec<Bytes>> {
    let here = answer(&**context.node, request.clone());
    let others = match context.session.port {
        // A script cannot wait for replies, but the peers still execute the request.
        PortKind::Client if context.session.in_script.is_some() => {
            context.node.clients().scripts.outbox.push(request);
            None
        }
        PortKind::Client => context.node.ask_other_nodes(request),
        PortKind::Cluster => None,
    };
    match others {
        None => Box::pin(ready(vec![here])),
        Some(others) => Box::pin(async move { [vec![here], others.await].concat() }),
    }
}

/// Defers the client's reply until `replies` resolves, and builds it with `write`.
pub fn answer_with(
    replies: BoxFuture<'static, Vec<Bytes>>,
    out: &ReplyBuffer,
    write: impl FnOnce(Vec<Bytes>, &mut ReplyBuffer) + Send + 'static,
) -> Flow {
    let version = out.version();
    Flow::Wait(Box::pin(async move {
        let replies = replies.await;
        let mut out = ReplyBuffer::new(version);
        write(replies, &mut out);
        out.take()
    }))
}

/// Delivers a message to this node's subscribers and returns their number.
pub fn deliver(node: &dyn NodePort, message: Message<'_>) -> u64 {
    let limit = node.settings().live().output_limit(true).hard_bytes;
    let delivered = node.clients().subscriptions.deliver(message, limit);
    for client in delivered.too_slow {
        static OVER: WarningLimiter = WarningLimiter::new();
        if let Some(silent) = OVER.may_repeat() {
            tracing::warn!(client = client.id, address = %client.address, limit, silent,
                "closing a subscriber that is too slow: client-output-buffer-limit");
        }
        node.stats().output_limit_disconnections.fetch_add(1, Ordering::Relaxed);
    }
    delivered.receivers
}
