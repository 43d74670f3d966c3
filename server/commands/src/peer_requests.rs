//! Executes the requests of the cluster bus.

use crate::cluster::larder::several_slots;
use crate::connection::client;
use crate::server::acl;
use bytes::Bytes;
use larder_base::clock;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::NodePort;
use larder_engine::scripting::{busy, propagation};
use larder_engine::services::{cluster_pause, follower};
use larder_engine::tracking::redirect;
use serde::Serialize;

/// Executes a request on this node and returns the reply that [`PeerRequest`] describes.
pub fn answer(node: &dyn NodePort, request: PeerRequest) -> Bytes {
    let clients = node.clients();
    let (scripts, hot_keys) = (&clients.scripts, &clients.hot_keys);
    match request {
        // These need the state of the sender's link, so the transport executes them.
        PeerRequest::Batch(_) | PeerRequest::WatchdogPoll => Bytes::new(),
        PeerRequest::GetCommandLog(log) => clients.command_logs.to_json(log),
        PeerRequest::ResetCommandLog(log) => confirmed(|| clients.command_logs.clear(log)),
        PeerRequest::RegisterRedirect { client, from } => {
            match redirect::register_target(&clients.tracking, clients, client, from) {
                true => flag(true),
                false => Bytes::new(),
            }
        }
        PeerRequest::StartHotKeys(options) => {
            hot_keys.start(options);
            node.settings_changed();
            Bytes::new()
        }
        PeerRequest::StopHotKeys => {
            let was_active = hot_keys.stop();
            node.settings_changed();
            flag(was_active)
        }
        PeerRequest::ResetHotKeys => silently(|| hot_keys.reset()),
        PeerRequest::GetHotKeys => hot_keys.report().map_or_else(Bytes::new, |report| json(&report)),
        PeerRequest::UpdateUsers(update) => json(&acl::propagation::apply_update(node, *update)),
        PeerRequest::GetAclLog => json(&clients.access.denials.entries()),
        PeerRequest::ResetAclLog => confirmed(|| clients.access.denials.clear()),
        PeerRequest::AddScript { text, is_loaded } => silently(|| drop(propagation::add(scripts, &text, is_loaded))),
        PeerRequest::FindScript { digest } => propagation::encode_one(scripts, &digest),
        PeerRequest::GetScripts => propagation::encode_all(scripts),
        PeerRequest::FlushScripts => confirmed(|| scripts.flush()),
        PeerRequest::KillScript { functions } => Bytes::copy_from_slice(&[scripts.running.kill(functions) as u8]),
        PeerRequest::AnnounceBusyScript => silently(|| busy::note_announcement(node)),
        PeerRequest::HasBusyScript => flag(busy::is_busy_here(node)),
        PeerRequest::GetTopKeys => json(&node.stats().key_use.report(clock::boot_ns())),
        PeerRequest::GetCrossSlotStats => json(&several_slots::of_this_node(node)),
        PeerRequest::TakeSamples => node.stats().operations.take().encode().into(),
        PeerRequest::GetActivity(question) => node.report_activity(&question),
        PeerRequest::Client(words) => client::run_for_peer(node, &words),
        PeerRequest::Pause(state) => cluster_pause::merge_and_report(node, state),
        PeerRequest::StopReplicating => flag(node.follow(None, b"", "").is_ok()),
        PeerRequest::Follower { step, id } => json(&follower::take_here(node, step, &id)),
    }
}

/// Runs an action whose reply is empty.
fn silently(action: impl FnOnce()) -> Bytes {
    action();
    Bytes::new()
}

/// Runs an action whose reply is 1.
fn confirmed(action: impl FnOnce()) -> Bytes {
    action();
    flag(true)
}

fn flag(value: bool) -> Bytes {
    Bytes::from_static(if value { &[1] } else { &[0] })
}

fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).unwrap_or_default().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::StubNode;
    use larder_engine::client::PortKind;

    fn reply_to(node: &StubNode, encoded: &[u8]) -> Vec<u8> {
        let request = PeerRequest::decode(Bytes::copy_from_slice(encoded));
        request.map_or_else(Vec::new, |request| answer(node, request).to_vec())
    }

    #[test]
    fn malformed_requests_get_an_empty_reply() {
        let node = StubNode::new();
        let unknown_subcommand = b"\x22\x02\0\0\0id";
        for request in [&[][..], &[0, 255, 255, 1], &[5, 9], &[7, 1], &[34], unknown_subcommand, &[35, 1, 2], &[77, 1]]
        {
            assert!(reply_to(&node, request).is_empty(), "{request:?}");
        }
    }

    /// Nodes of different versions exchange these bytes during an upgrade.
    #[test]
    fn replies_keep_their_bytes() {
        let node = StubNode::new();
        let _session = node.connect(PortKind::Client);
        let paused = [&[7][..], &[0; 31]].concat();
        let exchanges: &[(&[u8], &[u8])] = &[
            (&[8], b"[]"),
            (&[9, 1], &[1]),
            (&[11, 1], &[0]),
            (&[11, 3], b""),
            (
                b"\x0d{\"All\":{\"version\":0,\"last\":0,\"all\":{}}}",
                b"{\"node\":1,\"version\":0,\"is_denying\":false}",
            ),
            (&[14], b"[]"),
            (&[15], &[1]),
            (b"\x10\x01return 1", b""),
            (b"\x11e0e1f9fabfc9d4800c877a703b823ac0578ff8db", b"\x01return 1"),
            (&[21], b"\x01\x08\0\0\0return 1"),
            (&[18], &[1]),
            (&[21], b""),
            (b"\x22\x07\0\0\0unblock\x01\0\0\x001", &[0; 8]),
            (&[35, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0], &[1]),
            (&[35, 9, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0], b""),
            (&[&[60][..], &paused].concat(), &[&paused[..], &[0; 8], &[1, 0, 0, 0]].concat()),
            (&[61, 1], b""),
            (&[61, 0], &[0]),
            (&[100], &[1]),
        ];
        for (request, reply) in exchanges {
            assert_eq!(reply_to(&node, request), *reply, "{}", request.escape_ascii());
        }
    }
}
