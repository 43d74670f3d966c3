//! The order of pipelined commands on different partitions (`pipeline-order`).
//!
//! The sub-batches of a batch are delivered concurrently, and a command that can be answered locally runs before all
//! of them. A command that must not overtake another partition's sub-batch therefore waits until that is answered.

use super::gates::{Candidate, Keys};
use super::{ClientExecutor, Prerequisite};
use larder_config::PipelineOrder;
use larder_engine::Control;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::spec::Family;
use larder_engine::spec::lookup::CommandEntry;

/// After this many waits of one batch's scripts, a small cluster merges its keys.
const SCRIPT_WAITS_MAX: u32 = 8;

impl ClientExecutor {
    /// What a command needs that would overtake others. Tentative scripts on different partitions take one replication
    /// round each, so a long pipeline of them is far cheaper on merged keys. That costs no capacity while every node
    /// holds all keys anyway.
    #[cold]
    pub(super) fn prerequisite_for_order(&mut self) -> Prerequisite {
        let has_script = self.outstanding.pending.has_tentative_script;
        self.retry.script_waits += u32::from(has_script);
        let is_replicated = || self.dispatcher.routes.topology().nodes.len() > 1;
        let may_merge =
            || self.session.port == PortKind::Client && is_replicated() && self.dispatcher.placement.prefers_merge();
        if has_script && self.retry.script_waits == SCRIPT_WAITS_MAX && may_merge() {
            return Prerequisite::SinglePartition;
        }
        Prerequisite::Order
    }

    /// Whether the pending commands have to be answered before this one starts. Barrier commands, PUBLISH among them,
    /// wait in any case.
    pub(super) fn would_overtake(&self, candidate: &Candidate<'_>) -> bool {
        let (entry, pending) = (candidate.entry, &self.outstanding.pending);
        let place = match (&self.transaction, candidate.keys) {
            (None, Keys::OnePartition(place)) => place,
            // The script may merge the keys, and the gates must then see this command again.
            _ if pending.has_tentative_script => return true,
            (Some(transaction), _) if entry.controls(Control::Exec) => match transaction.place {
                Some(place) => place,
                None => return false,
            },
            _ => return false,
        };
        // A tentative script may turn out to use any key.
        let may_share_keys =
            pending.has_tentative_script || entry.spec.runs_scripts && self.confinement == Confinement::Tentative;
        let follows_reads = match self.session.pipeline_order.unwrap_or(self.cached.pipeline_order) {
            _ if may_share_keys && (self.session.port == PortKind::Client || !self.cached.map.is_settled()) => true,
            PipelineOrder::Strict => true,
            // Cluster clients divide their pipelines among nodes, and so cannot rely on any order between slots.
            PipelineOrder::Queues if can_announce(entry) && self.session.port == PortKind::Client => false,
            PipelineOrder::Queues | PipelineOrder::PerKey => return false,
        };

        pending.sub_batches.iter().any(|other| other.partition != place.partition && (follows_reads || other.writes))
    }
}

/// Whether other clients may learn from a command that the writes before it were made, as from a push to a queue.
#[inline]
fn can_announce(entry: &CommandEntry) -> bool {
    match entry.spec.family {
        Family::List | Family::Stream | Family::Set | Family::SortedSet | Family::Geo => entry.is_write(),
        Family::Scripting | Family::Transactions => true,
        _ => false,
    }
}
