//! Propagation of the script cache: a node broadcasts each new script, and asks its peers for unknown digests.

use crate::bus::request::PeerRequest;
use crate::node::NodePort;
use crate::scripts::limits::Kill;
use crate::scripts::{Script, Scripts};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::FutureExt;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval at which a node checks for newly connected peers.
const PEER_CHECK_PERIOD: Duration = Duration::from_millis(250);

/// Sends the outbox's requests in order, until the node shuts down.
pub async fn relay(node: Weak<dyn NodePort>) {
    let Some((scripts, env)) = node.upgrade().map(|node| (Arc::clone(&node.clients().scripts), node.env())) else {
        return;
    };
    loop {
        while let Some(request) = scripts.outbox.requests.pop() {
            let Some(node) = node.upgrade() else { return };
            let Some(mut replies) = node.ask_other_nodes(&request) else { continue };
            // The first poll sends it.
            if (&mut replies).now_or_never().is_none() {
                (env.spawn)(Box::pin(async move { drop(replies.await) }));
            }
        }
        scripts.outbox.wake.notified().await;
    }
}

/// Fetches the peers' scripts whenever more peers are connected: after startup, or after a network partition.
pub async fn learn(node: Weak<dyn NodePort>) {
    let (mut connected, mut interest) = (0, false);
    let Some(env) = node.upgrade().map(|node| node.env()) else { return };
    loop {
        (env.sleep)(PEER_CHECK_PERIOD).await;
        let Some(node) = node.upgrade() else { return };
        let topology = node.topology();
        let now = topology.nodes.iter().filter(|other| other.no != topology.me && other.connected).count();
        if now > connected
            && let Some(replies) = node.ask_other_nodes(&PeerRequest::GetScripts)
        {
            let scripts = &node.clients().scripts;
            let flushes = scripts.flushes.load(Relaxed);
            let replies = replies.await;
            // What others sent before SCRIPT FLUSH must not come back after it.
            if scripts.flushes.load(Relaxed) == flushes {
                replies.into_iter().for_each(|reply| add_all(scripts, reply));
            }
        }
        connected = now;
        let clients = node.clients();
        let is_wanted = clients.interest.holds(env) || clients.tracking.any();
        if std::mem::replace(&mut interest, is_wanted) && !is_wanted {
            // No client uses client-side caching any more.
            node.settings_changed();
        }
    }
}

/// The reply to [`PeerRequest::GetScripts`].
pub fn encode_all(scripts: &Scripts) -> Bytes {
    let mut out = BytesMut::new();
    for (text, loaded) in scripts.all() {
        out.put_u8(u8::from(loaded));
        out.put_u32_le(text.len() as u32);
        out.put_slice(&text);
    }
    out.freeze()
}

/// Adds the scripts of such a reply to the cache.
fn add_all(scripts: &Scripts, mut texts: Bytes) {
    while let (Ok(loaded), Ok(length)) = (texts.try_get_u8(), texts.try_get_u32_le()) {
        if length as usize > texts.len() {
            return;
        }
        let text = texts.split_to(length as usize);
        if scripts.by_text(&text).is_none_or(|known| loaded == 1 && !known.is_loaded())
            && let Ok(script) = scripts.read(&text)
        {
            scripts.keep(script, loaded == 1);
        }
    }
}

/// Builds the request that adds a script to a peer's cache.
pub fn add_request(script: &Script) -> PeerRequest {
    PeerRequest::AddScript { text: Bytes::from_owner(Arc::clone(script.text())), is_loaded: script.is_loaded() }
}

/// Adds a peer's script to the cache; `None` if its shebang is invalid.
pub fn add(scripts: &Scripts, text: &[u8], is_loaded: bool) -> Option<Arc<Script>> {
    let script = scripts.read(text).ok()?;
    Some(scripts.keep(script, is_loaded).0)
}

/// The reply to [`PeerRequest::FindScript`].
pub fn encode_one(scripts: &Scripts, digest: &[u8]) -> Bytes {
    let Some(script) = scripts.by_digest(digest) else { return Bytes::new() };
    [&[u8::from(script.is_loaded())], &script.text()[..]].concat().into()
}

/// Looks a script up in the local cache, then on the peers.
pub async fn find(node: &Arc<dyn NodePort>, digest: &[u8]) -> Option<Arc<Script>> {
    let scripts = &node.clients().scripts;
    if let Some(script) = scripts.by_digest(digest) {
        return Some(script);
    }
    if digest.len() != 40 {
        return None;
    }
    let replies = node.ask_other_nodes(&PeerRequest::FindScript { digest: Bytes::copy_from_slice(digest) })?.await;
    let mut found = replies.iter().filter_map(|reply| reply.split_first());
    let script = found.find_map(|(loaded, text)| add(scripts, text, *loaded == 1))?;
    script.digest.eq_ignore_ascii_case(digest).then_some(script)
}

/// Flushes the script caches of all other nodes.
pub async fn flush(node: &Arc<dyn NodePort>) {
    if let Some(replies) = node.ask_other_nodes(&PeerRequest::FlushScripts) {
        replies.await;
    }
}

/// Stops functions, or other scripts, on this node and the others.
pub async fn kill(node: &Arc<dyn NodePort>, functions: bool) -> Kill {
    let here = node.clients().scripts.running.kill(functions);
    let Some(replies) = node.ask_other_nodes(&PeerRequest::KillScript { functions }) else { return here };
    let there = replies.await.into_iter().filter_map(|reply| Kill::from_number(*reply.first()?));
    there.fold(here, Kill::max)
}
