//! The count of cross-slot commands on all nodes, for LARDER STATUS.

use super::SeveralSlots;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_engine::bus::exchange::ask;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_telemetry::{KeyName, SeveralSlotsReport};

/// The request to other nodes for their count.
const REQUEST: &[u8] = &[33];

/// Answers the request for this node's count; `None` if it is about something else.
pub fn answer(node: &dyn NodePort, request: &[u8]) -> Option<Bytes> {
    let report = || node.stats().several_slots.report(clock::boot_ns());
    (request == REQUEST).then(|| serde_json::to_vec(&report()).unwrap_or_default().into())
}

/// The count of all nodes that answer, with an example whose keys are shown as far as the client's user may read them.
pub(super) fn of_all_nodes(context: &ConnectionContext<'_>) -> BoxFuture<'static, SeveralSlots> {
    let user = context.session.user().filter(|_| context.session.is_limited).cloned();
    let may_see =
        move |key: &KeyName| user.as_ref().is_none_or(|user| key.is_whole() && user.reads_key(key.database, &key.key));
    let sum = |replies: Vec<Bytes>| {
        let mut sum = SeveralSlotsReport::default();
        replies.iter().filter_map(|reply| serde_json::from_slice(reply).ok()).for_each(|report| sum.add(report));
        SeveralSlots::new(sum, may_see)
    };
    ask(context, Bytes::from_static(REQUEST)).map(sum).boxed()
}
