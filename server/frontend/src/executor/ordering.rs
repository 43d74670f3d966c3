//! The order of pipelined commands on different partitions (`pipeline-order`).
//!
//! The sub-batches of a batch are delivered concurrently, and a command that can be answered locally runs before all
//! of them. A command that must not overtake another partition's sub-batch therefore waits until that is answered.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use larder_config::PipelineOrder;
use larder_engine::Control;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::Confinement;
use larder_engine::spec::Family;
use larder_engine::spec::lookup::CommandEntry;

impl ClientExecutor {
    /// Whether the pending commands have to be answered before this one starts. Barrier commands, PUBLISH among them,
    /// always wait and need no check.
    pub(super) fn would_overtake(&self, candidate: &Candidate<'_>) -> bool {
        let (entry, pending) = (candidate.entry, &self.outstanding.pending);
        let slot = match (&self.transaction, candidate.keys) {
            (None, Keys::OnePartition(slot)) => slot,
            // If the script is rolled back, the commands behind it are sent again as independent ones.
            (Some(_), _) if entry.controls(Control::Exec) && pending.has_tentative_script => return true,
            (Some(transaction), _) if entry.controls(Control::Exec) => match transaction.slot {
                Some(slot) => slot,
                None => return false,
            },
            _ => return false,
        };
        // A tentative script may turn out to use any key.
        let may_share_keys =
            pending.has_tentative_script || entry.spec.runs_scripts && self.confinement == Confinement::Tentative;
        let follows_reads = match self.session.pipeline_order.unwrap_or(self.cached.pipeline_order) {
            _ if may_share_keys => true,
            PipelineOrder::Strict => true,
            // Cluster clients divide their pipelines among nodes, and so cannot rely on any order between slots.
            PipelineOrder::Queues if can_announce(entry) && self.session.port == PortKind::Client => false,
            PipelineOrder::Queues | PipelineOrder::PerKey => return false,
        };
        let partition = self.dispatcher.routes.partition_for(slot, false).id();
        pending.sub_batches.iter().any(|other| other.partition != partition && (follows_reads || other.writes))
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
