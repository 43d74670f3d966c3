//! Decides which commands of a cluster client get MOVED. That happens at admission: a command that has passed is run
//! wherever its partition is led, as on the client port.

use super::super::gates::{Candidate, Keys, is_script_without_keys};
use super::Runner;
use larder_base::feature_level::FeatureLevel;
use larder_base::shards::{Endpoint, PIPELINE_NS};
use larder_base::topology::Topology;
use larder_cluster::routing::routes::Routes;
use larder_dispatch::rejection::Rejection;
use larder_engine::client::PortKind;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::spec::{read_only_scripts, table};
use larder_keyspace::key_map::Place;
use larder_protocol::{Flags, Slot};
use std::sync::Arc;

/// What a cluster client's connection knows of the masters.
pub struct ClusterView {
    pub topology: Arc<Topology>,
    version: u64,
    /// The port that the client has connected to.
    pub here: Endpoint,
    /// The boot time until which its last MOVED may belong to the present pipeline.
    redirected_until_ns: u64,
}

impl ClusterView {
    pub fn new(routes: &Routes, port: PortKind) -> Self {
        let version = routes.topology_version();
        Self { topology: routes.topology(), version, here: port.endpoint(routes.me()), redirected_until_ns: 0 }
    }

    #[inline]
    pub fn refresh(&mut self, routes: &Routes) {
        let version = routes.topology_version();
        if version != self.version {
            (self.topology, self.version) = (routes.topology(), version);
        }
    }

    /// Where the client is sent for a slot; `None` if it is served.
    #[inline]
    pub fn target(&self, slot: Slot, now_ns: u64) -> Option<Endpoint> {
        let was_redirected = now_ns < self.redirected_until_ns;
        if !was_redirected && self.topology.master_of_slot(slot) == self.here {
            return None;
        }
        self.topology.redirect(self.here, slot, was_redirected, now_ns)
    }
}

fn moved(topology: &Topology, slot: Slot, target: Endpoint) -> Option<Rejection> {
    Some(Rejection::Moved(slot, topology.address_of(target)?.unbracketed()))
}

/// The place of a command's keys and their master, if that is another server.
fn elsewhere(runner: &Runner, candidate: &Candidate<'_>) -> Option<(Place, Endpoint)> {
    let Keys::OnePartition(place) = candidate.keys else { return None };
    let view = runner.cluster.as_ref()?;
    let target = view.target(place.slot, runner.cached.now.boot_ns)?;
    (!is_script_without_keys(candidate)).then_some((place, target))
}

/// Whether the client has sent READONLY, and this node is shown as a replica for the keys, or has one of them.
fn serves_reads(runner: &Runner, place: Place) -> bool {
    let Some(view) = runner.cluster.as_ref().filter(|_| runner.session.readonly) else { return false };
    let is_shown = view.topology.shards.master_above(view.here) == Some(view.topology.master_of_slot(place.slot));
    (is_shown || !runner.dispatcher.partition(place.partition).is_absent()) && !view.topology.is_leaving(view.here.node)
}

/// Whether this port refuses the writes that have no keys, and so no master to be redirected to.
fn is_read_only(runner: &Runner) -> bool {
    runner.cluster.as_ref().is_some_and(|view| view.topology.is_read_only(view.here, runner.cached.now.boot_ns))
        && runner.dispatcher.node.level() >= FeatureLevel::READ_ONLY_REPLICAS
}

/// READONLY, if a write without keys, such as a flush, has reached a replica.
#[inline]
pub(in super::super) fn refuse_at_replica(runner: &Runner, candidate: &Candidate<'_>) -> Option<Rejection> {
    let is_keyless_write = candidate.keys == Keys::None && candidate.entry.has(Flags::WRITE);
    (is_keyless_write && is_read_only(runner)).then_some(Rejection::ReadOnly)
}

/// MOVED, if a command is for another server.
pub(in super::super) fn redirect(runner: &mut Runner, candidate: &Candidate<'_>) -> Option<Rejection> {
    let (place, target) = elsewhere(runner, candidate)?;
    if !candidate.entry.is_write() && serves_reads(runner, place) {
        return None;
    }
    let view = runner.cluster.as_mut()?;
    view.redirected_until_ns = runner.cached.now.boot_ns + PIPELINE_NS;
    moved(&view.topology, place.slot, target)
}

/// Whether this port is a replica for the command's keys, and accepts only reads of them.
pub(in super::super) fn is_at_replica(runner: &Runner, candidate: &Candidate<'_>) -> bool {
    runner.session.readonly && elsewhere(runner, candidate).is_some_and(|(place, _)| serves_reads(runner, place))
        || is_keyless_at_replica(runner, candidate)
}

fn is_keyless_at_replica(runner: &Runner, candidate: &Candidate<'_>) -> bool {
    is_script_without_keys(candidate) && is_read_only(runner)
}

/// The row by which a script runs. At a replica that is the read-only form, unless the script declares that it
/// writes, and has keys by which it is redirected.
pub(in super::super) fn script_at_replica(runner: &Runner, candidate: &Candidate<'_>) -> &'static CommandEntry {
    let (entry, dispatcher) = (candidate.entry, &runner.dispatcher);
    if is_keyless_at_replica(runner, candidate) {
        return entry.read_only_script();
    }
    if !is_at_replica(runner, candidate) {
        return entry;
    }
    let flags = read_only_scripts::flags(&dispatcher.node.clients().scripts, entry.spec, candidate.args);
    if flags.is_some_and(|flags| flags.no_writes || !flags.declared) { entry.read_only_script() } else { entry }
}

/// Set if the client has sent READONLY on a port for cluster clients.
pub fn replica_reader(runner: &Runner) -> Option<ReplicaReader> {
    let view = runner.cluster.as_ref().filter(|_| runner.session.readonly)?;
    Some(ReplicaReader { topology: Arc::clone(&view.topology), here: view.here })
}

/// See [`replica_reader`].
pub struct ReplicaReader {
    topology: Arc<Topology>,
    here: Endpoint,
}

impl ReplicaReader {
    /// MOVED, if `reply` says that a script has tried to write at a replica. It has changed nothing then. `command` is
    /// the number of the command that the client has sent.
    pub fn redirection(&self, command: usize, slot: Slot, reply: &[u8]) -> Option<Rejection> {
        let master = self.topology.master_of_slot(slot);
        let is_misplaced = read_only_scripts::has_tried_to_write(reply)
            && !table::named()[command].1.flags.contains(Flags::READONLY)
            && master != self.here;
        is_misplaced.then(|| moved(&self.topology, slot, master))?
    }
}
