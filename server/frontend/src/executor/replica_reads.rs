//! Reads at a follower. On the cluster port they need READONLY, and get MOVED otherwise.

use super::ClientExecutor;
use super::gates::{Candidate, Keys};
use larder_base::ids::PartitionId;
use larder_dispatch::Dispatcher;
use larder_dispatch::batch::Failure;
use larder_dispatch::local_check::ClientCommand;
use larder_dispatch::rejection::Rejection;
use larder_engine::client::session::PortKind;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::DataCommand;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::spec::{read_only_scripts, table};
use larder_protocol::{Flags, Slot};
use larder_replication::partition::{Partition, Role};

impl ClientExecutor {
    /// A cheap command for the local replica of a partition, which may be a follower.
    #[inline(always)]
    pub(super) fn local_work<'a>(
        &'a self,
        command: DataCommand<'a>,
        partition: PartitionId,
        options: CommandOptions,
    ) -> ClientCommand<'a> {
        let reads_at_followers = self.session.readonly || !self.redirects(partition);
        ClientCommand { command, options, map: &self.cached.map, reads_at_followers, needs_estimate: false }
    }

    /// The port whose routing rules apply to commands for a partition.
    pub(super) fn port_for(&self, partition: &Partition, writes: bool) -> PortKind {
        let is_passed_on = self.session.readonly && !writes && matches!(partition.role(), Role::Follower(_));
        if is_passed_on || !self.redirects(partition.id()) { PortKind::Client } else { PortKind::Cluster }
    }

    /// Whether this node is a follower for the command's keys, and accepts only reads of them.
    pub(super) fn is_at_replica(&self, candidate: &Candidate<'_>) -> bool {
        let (Keys::OnePartition(place), true) = (candidate.keys, self.session.readonly) else { return false };
        let partition = self.dispatcher.partition(place.partition);
        self.redirects(partition.id()) && matches!(partition.role(), Role::Follower(_))
    }

    /// The row by which a script runs. At a replica that is the read-only form, unless the script declares that it
    /// writes.
    pub(super) fn script_at_replica(&self, candidate: &Candidate<'_>) -> &'static CommandEntry {
        let (entry, dispatcher) = (candidate.entry, &self.dispatcher);
        if !self.is_at_replica(candidate) {
            return entry;
        }
        let flags = read_only_scripts::flags(&dispatcher.node.clients().scripts, entry.spec, candidate.args);
        if flags.is_some_and(|flags| flags.no_writes || !flags.declared) { entry.read_only_script() } else { entry }
    }
}

/// MOVED, if `reply` says that a script has tried to write at a replica. It has changed nothing then. `command` is the
/// number of the command that the client has sent.
pub(super) fn redirection(dispatcher: &Dispatcher, command: usize, slot: Slot, reply: &[u8]) -> Option<Rejection> {
    if !read_only_scripts::has_tried_to_write(reply) || table::named()[command].1.flags.contains(Flags::READONLY) {
        return None;
    }
    let partition = dispatcher.routes.partition_of_slot(slot);
    let role @ Role::Follower(_) = partition.role() else { return None };
    Some(dispatcher.router.rejection(Failure::Elsewhere(dispatcher.routes.leader_elsewhere(partition, role)?), slot))
}
