//! BUSY for commands that do not wait for a partition themselves, such as PING and those that are being queued.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use larder_engine::client::busy;
use larder_engine::client::session::PortKind;
use larder_engine::{Control, Family};
use larder_protocol::Flags;

impl ClientExecutor {
    /// Whether a command is refused while a script is busy.
    pub(super) fn yields_to_scripts(&self, candidate: &Candidate<'_>) -> bool {
        let (entry, spec) = (candidate.entry, candidate.entry.spec);
        // Operators have to find the script's node, and cluster clients the other nodes.
        let is_exempt = entry.has(Flags::ALLOW_BUSY)
            || spec.beyond_maxclients
            || spec.passes_pause
            || spec.family == Family::Cluster
            || self.session.port == PortKind::Sentinel;
        if is_exempt {
            return false;
        }
        if candidate.keys == Keys::None && !entry.controls(Control::Exec) {
            return true;
        }
        // While keys are not merged, the script may hold a different partition than the transaction's.
        self.transaction.is_some() && self.cached.map.is_single
    }

    /// Whether a script is busy on this node, or on the merged partition that holds all keys of this connection.
    pub(super) async fn is_script_busy(&self) -> bool {
        busy::is_busy(&*self.dispatcher.node, self.cached.map.is_single && self.session.port == PortKind::Client).await
    }
}
