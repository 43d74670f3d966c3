//! Answers the requests that other nodes send over the cluster bus.

use crate::cluster::larder::{several_slots, top};
use crate::connection::client;
use crate::server::{acl, hotkeys, replicaof};
use bytes::Bytes;
use larder_engine::bus::exchange::{GET_NOTIFICATION_SETTINGS, KEY_EVENTS, SET_NOTIFICATION_SETTINGS};
use larder_engine::client::{busy, logged_commands, pause};
use larder_engine::node::NodePort;
use larder_engine::pubsub::key_events;
use larder_engine::scripting;
use larder_engine::tracking::redirect;

/// Handles a peer request.
pub fn answer(node: &dyn NodePort, request: Bytes) -> Bytes {
    match request.first() {
        Some(&KEY_EVENTS) => key_events::receive(node, &request[1..]),
        Some(&redirect::ASK) => return redirect::answer(node, &request[1..]),
        Some(&GET_NOTIFICATION_SETTINGS) => return key_events::shared(node.settings()),
        Some(&SET_NOTIFICATION_SETTINGS) => key_events::choose(node, &request[1..]),
        _ => {
            let others = logged_commands::answer(node, &request)
                .or_else(|| client::answer(node, &request))
                .or_else(|| pause::answer(node, &request))
                .or_else(|| busy::answer(node, &request))
                .or_else(|| hotkeys::answer(node, &request))
                .or_else(|| acl::answer(node, &request))
                .or_else(|| replicaof::answer(node, &request))
                .or_else(|| scripting::propagation::answer(node, &request))
                .or_else(|| top::answer(node, &request))
                .or_else(|| several_slots::answer(node, &request));
            return others.unwrap_or_default();
        }
    }
    Bytes::new()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stub_node::StubNode;

    #[test]
    fn malformed_requests_get_an_empty_reply() {
        let node = StubNode::new();
        for request in [&[][..], &[0, 255, 255, 255, 255, 1], &[5, 9], &[7, 1], &[35], &[35, 1, 2], &[77, 1, 2]] {
            assert!(answer(&*node, Bytes::from_static(request)).is_empty(), "{request:?}");
        }
    }
}
