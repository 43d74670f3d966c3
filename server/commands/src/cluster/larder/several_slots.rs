//! The cross-slot commands and the distributed transactions of all nodes, for LARDER STATUS.

use super::top::shown;
use super::{SeveralSlots, Transactions};
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use larder_base::clock;
use larder_engine::bus::request::PeerRequest;
use larder_engine::node::{ConnectionContext, NodePort};
use larder_engine::services::exchange::ask;
use larder_telemetry::{Example, KeyName, SeveralSlotsReport, TransactionReport};

/// The reply to [`PeerRequest::GetCrossSlotStats`].
pub(crate) fn of_this_node(node: &dyn NodePort) -> SeveralSlotsReport {
    let now_ns = clock::boot_ns();
    let transactions = TransactionReport::new(node.stats(), node.transaction_locks(), now_ns);
    SeveralSlotsReport { transactions, ..node.stats().several_slots.report(now_ns) }
}

/// The sums of all nodes that answer, with examples whose keys are shown as far as the client's user may read them.
pub(super) fn of_all_nodes(context: &ConnectionContext<'_>) -> BoxFuture<'static, (SeveralSlots, Transactions)> {
    let user = context.session.user().filter(|_| context.session.is_limited).cloned();
    let may_see =
        move |key: &KeyName| user.as_ref().is_none_or(|user| key.is_whole() && user.reads_key(key.database, &key.key));
    let sum = move |replies: Vec<Bytes>| {
        let mut sum = SeveralSlotsReport::default();
        replies.iter().filter_map(|reply| serde_json::from_slice(reply).ok()).for_each(|report| sum.add(report));
        let transactions = Transactions::new(std::mem::take(&mut sum.transactions), &may_see);
        (SeveralSlots::new(sum, may_see), transactions)
    };
    ask(context, PeerRequest::GetCrossSlotStats).map(sum).boxed()
}

/// An example as text, with the keys that `may_see` allows.
pub(super) fn describe(Example { command, keys }: Example, may_see: impl Fn(&KeyName) -> bool) -> String {
    let keys = keys.iter().filter(|key| may_see(key)).map(shown).collect::<Vec<_>>();
    if keys.is_empty() { command } else { format!("{command} with {}", keys.join(" and ")) }
}
