//! The count of cross-slot commands on all nodes, for LARDER STATUS.

use super::SeveralSlots;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_engine::bus::exchange::ask;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::ConnectionContext;
use larder_telemetry::{KeyName, SeveralSlotsReport};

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
    ask(context, PeerRequest::GetCrossSlotStats).map(sum).boxed()
}
