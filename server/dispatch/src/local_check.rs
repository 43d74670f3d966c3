//! The one check of whether this node may run commands now, without a log entry.

use larder_base::limits::REPLY_BYTES_MAX;
use larder_base::planted::{Bug, planted};
use larder_engine::CommandSpec;
use larder_engine::exec::cost::{self, Cost};
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::invocation::DataCommand;
use larder_engine::long_replies;
use larder_keyspace::Scope;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::Args;
use larder_replication::partition::follower_reads::serves_as_follower;
use larder_replication::partition::{LockedState, Partition, PartitionState, Refusal, Role};

/// What a replica is asked to run.
pub trait LocalWork {
    /// The keys that its partition must have.
    fn scope(&self) -> Scope;

    fn writes(&self) -> bool;

    /// Whether a full disk refuses it, given that it writes.
    fn needs_disk_space(&self, _state: &PartitionState) -> bool {
        true
    }

    /// Whether a follower's read lease covers all of its reads.
    fn is_served_by_follower(&self, _state: &mut impl LockedState, _partition: &Partition, _now_ns: u64) -> bool {
        false
    }

    /// The refusal, if its keys are locked or have migrated.
    fn obstacle(&self, _state: &PartitionState) -> Option<Refusal> {
        None
    }

    /// Its estimated cost; 0 if it needs no estimate.
    fn cost(&self, _state: &mut impl LockedState) -> Cost {
        0
    }
}

/// Why work cannot run now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotLocal {
    /// The replica's role, leader lease, node lease or extent does not allow it.
    NeedsLog,
    Refused(Refusal),
}

/// Checks work that has arrived by boot time `now_ns` against the local replica, whose state the caller has locked.
/// Returns its cost: the caller offloads what is expensive.
#[inline(always)]
pub fn check_local(
    state: &mut impl LockedState,
    partition: &Partition,
    work: &impl LocalWork,
    now_ns: u64,
) -> Result<Cost, NotLocal> {
    let may_answer = match state.role {
        // Keys may have moved since the caller chose the partition.
        _ if !state.serves(work.scope()) && !planted(Bug::EmptiedAnswers) => false,
        Role::Solo if work.writes() && state.is_solo_on_full_disk() && work.needs_disk_space(state) => {
            return Err(NotLocal::Refused(Refusal::DiskFull));
        }
        Role::Solo => partition.has_node_lease(now_ns),
        _ if work.writes() => false,
        Role::Leader => partition.lease_holds(now_ns) && !state.has_uncommitted(),
        Role::Follower(_) => planted(Bug::FollowerReads) || work.is_served_by_follower(state, partition, now_ns),
        Role::Absent => false,
    };
    if !may_answer {
        return Err(NotLocal::NeedsLog);
    }
    match work.obstacle(state) {
        Some(refusal) => Err(NotLocal::Refused(refusal)),
        None => Ok(work.cost(state)),
    }
}

/// Cheap work on a partition as a whole. The caller checks for transaction locks.
pub struct WholePartition {
    pub scope: Scope,
    pub writes: bool,
}

impl LocalWork for WholePartition {
    fn scope(&self) -> Scope {
        self.scope
    }

    fn writes(&self) -> bool {
        self.writes
    }
}

/// A command of one of this node's clients.
pub struct ClientCommand<'a> {
    pub command: DataCommand<'a>,
    pub options: CommandOptions,
    /// The key map that it was routed by.
    pub map: &'a KeyMap,
    pub reads_at_followers: bool,
    pub needs_estimate: bool,
}

impl LocalWork for ClientCommand<'_> {
    #[inline(always)]
    fn scope(&self) -> Scope {
        self.options.scope
    }

    #[inline(always)]
    fn writes(&self) -> bool {
        self.command.handler.1
    }

    #[inline(always)]
    fn is_served_by_follower(&self, state: &mut impl LockedState, partition: &Partition, now_ns: u64) -> bool {
        let DataCommand { spec, args, key_hash, .. } = self.command;
        self.reads_at_followers && serves_as_follower(state, partition, spec, args, key_hash, self.options, now_ns)
    }

    /// Reports migrated keys as `Locked` too; the sub-batch that the command then runs in tells the two apart.
    #[inline(always)]
    fn obstacle(&self, state: &PartitionState) -> Option<Refusal> {
        state.is_unavailable_for(self.map, self.command.spec, self.command.args).then_some(Refusal::Locked)
    }

    #[inline(always)]
    fn cost(&self, state: &mut impl LockedState) -> Cost {
        if self.needs_estimate { estimate_cost(state, self.command.spec, self.options, self.command.args) } else { 0 }
    }
}

/// Estimates the cost of a command.
#[inline]
pub fn estimate_cost(
    state: &mut impl LockedState,
    spec: &CommandSpec,
    options: CommandOptions,
    args: Args<'_>,
) -> Cost {
    if spec.runs_scripts {
        return if state.is_slow_script(args) { Cost::MAX } else { cost::COMMAND };
    }
    // Only a sub-batch can undo a write whose reply is too long.
    let takes_much = |keyspace| {
        args.len() > 2
            && long_replies::takes_data(spec)
            && long_replies::reply_bytes(spec, args, keyspace) > REPLY_BYTES_MAX as u64
    };
    if state.select(options.database) && !takes_much(&state.keyspace) {
        cost::of(spec, args, &state.keyspace)
    } else {
        Cost::MAX
    }
}
