//! Sends long responses and server-sent events. The request remains a client meanwhile, so the limits for slow readers,
//! CLIENT KILL and a shutdown treat it like any other.

use super::Call;
use super::memory::{SHORT_BYTES, until_overdue};
use larder_base::clock;
use larder_engine::client::Activity;
use larder_engine::client::client_memory::ClientMemoryKind;
use larder_frontend::net::exceeds_output_limit;
use larder_protocol::ReplyBuffer;
use larder_rest::events;
use larder_telemetry::{BodySender, ResponseBody};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const CHUNK_BYTES: usize = 64 * 1024;
const HEARTBEAT_PERIOD: Duration = Duration::from_secs(15);

/// The body for the replies of a request.
pub fn replies(call: Box<Call>, bytes: Vec<u8>) -> ResponseBody {
    if bytes.len() <= SHORT_BYTES { bytes.into() } else { spawn(call, Some(bytes.len()), bytes) }
}

/// The body for a request that has subscribed.
pub fn messages(call: Box<Call>, confirmations: &[u8]) -> ResponseBody {
    spawn(call, None, events::translate(confirmations))
}

/// Sends `first`, and then the client's messages if the body has no `length`.
fn spawn(mut call: Box<Call>, length: Option<usize>, first: Vec<u8>) -> ResponseBody {
    let (sender, body) = ResponseBody::streamed(length);
    let client = Arc::clone(call.visit.client());
    client.memory.set(ClientMemoryKind::Query, 0);
    client.memory.set(ClientMemoryKind::Queued, 0);
    let node = Arc::clone(&call.visit.node);
    tokio::spawn(async move {
        let sending = async {
            let mut next = Some(first);
            while let Some(bytes) = next {
                if !send(&mut call, &sender, bytes).await || length.is_some() {
                    break;
                }
                next = next_events(&mut call, &sender).await;
            }
        };
        let is_interrupted = tokio::select! {
            biased;
            () = client.until_interrupted() => true,
            () = sending => false,
            () = until_overdue(), if length.is_some() => {
                node.stats().evicted_clients.add(1);
                true
            }
        };
        if is_interrupted {
            call.connection.close();
        }
    });
    body
}

/// Returns whether all was sent.
async fn send(call: &mut Call, sender: &BodySender, bytes: Vec<u8>) -> bool {
    let client = Arc::clone(call.visit.client());
    if client.is_subscribed() && exceeds_output_limit(&*call.visit.node, &client, bytes.len()) {
        return false;
    }
    client.set_activity(Activity::Writing);
    for chunk in bytes.chunks(CHUNK_BYTES) {
        client.memory.set_replies(bytes.len() as u64, 1, true);
        client.last_active_boot_ms.store(clock::boot_ms(), Relaxed);
        if !sender.send(chunk.to_vec()).await {
            return false;
        }
    }
    client.memory.set_replies(0, 0, true);
    true
}

/// Waits for messages, or until a heartbeat is due. `None` ends the stream.
async fn next_events(call: &mut Call, sender: &BodySender) -> Option<Vec<u8>> {
    let client = Arc::clone(call.visit.client());
    client.set_activity(Activity::Reading);
    if client.is_closing() {
        return None;
    }
    let inbox = client.open_inbox();
    tokio::select! {
        () = sender.closed() => return None,
        _ = tokio::time::timeout(HEARTBEAT_PERIOD, inbox.arrives()) => {}
    }
    let mut messages = ReplyBuffer::default();
    inbox.take(&mut messages, CHUNK_BYTES);
    call.check_token().ok()?;
    Some(if messages.is_empty() { events::HEARTBEAT.to_vec() } else { events::translate(messages.as_slice()) })
}
