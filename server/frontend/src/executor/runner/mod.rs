//! Runs single commands for one connection. It knows nothing of pipelines and transactions.

mod all_partitions;
pub mod distributed;
mod fanout;
mod key_listing;
mod local_fanout;
mod migrate;
mod migrate_target;
pub(super) mod redirects;
pub(super) mod reply_window;
mod scan;
mod shown_slots;
mod tracking;

use super::recorder::{Completion, Recorder};
use super::wait::WrittenPartitions;
use bytes::Bytes;
use larder_base::ids::{ClientId, PartitionId};
use larder_base::planted::{Bug, planted};
use larder_base::random::SplitMix;
use larder_config::PipelineOrder;
use larder_dispatch::Dispatcher;
use larder_dispatch::clock::ClockReading;
use larder_dispatch::coordinator::Expense;
use larder_dispatch::local_check::ClientCommand;
use larder_dispatch::rejection::Rejection;
use larder_engine::Family;
use larder_engine::client::PortKind;
use larder_engine::exec::cost;
use larder_engine::exec::encoded_batch::{CommandOptions, Confinement};
use larder_engine::exec::invocation::{Caller, DataCommand, Invocation, ReplyLimit};
use larder_engine::node::session::Session;
use larder_engine::spec::lookup::CommandEntry;
use larder_engine::tracking::OwnChanges;
use larder_keyspace::key_map::KeyMap;
use larder_protocol::{Args, ReplyBuffer};
use redirects::ClusterView;
use reply_window::ReplyWindow;
use std::sync::{Arc, OnceLock};

/// What every command of a connection runs with.
pub struct Runner {
    pub dispatcher: Arc<Dispatcher>,
    pub session: Session,
    pub cached: NodeView,
    /// Set for a cluster client.
    pub cluster: Option<Box<ClusterView>>,
    pub recorder: Recorder,
    pub window: ReplyWindow,
    /// For MONITOR: the calls of the script that has just run as a distributed transaction.
    pub script_calls: Vec<Bytes>,
    /// For SLOWLOG: the cost of the distributed transaction that has just run, if it was expensive.
    pub expense: OnceLock<Box<Expense>>,
    /// Keys this client wrote, for CLIENT TRACKING invalidations.
    own_changes: OwnChanges,
    /// Partitions that it has written to, for WAIT.
    pub written: WrittenPartitions,
    /// Whether memory was full when its last script came.
    pub is_full: bool,
    /// What happens if its last script leaves its slot.
    pub confinement: Confinement,
    /// See [`CommandOptions::is_pipelined`], for its last script.
    pub is_pipelined: bool,
    pub rng: SplitMix,
    pub client_id: ClientId,
}

/// The node's state as of the start of the batch, or of the end of the last wait.
pub struct NodeView {
    pub now: ClockReading,
    /// The key map. It changes only while no command is pending or queued, so commands on one key stay in order. Those
    /// that an outdated one has routed are refused and rerouted.
    pub map: Arc<KeyMap>,
    /// Whether keyspace notifications are stored in a stream, which requires single-partition mode. Read at the start
    /// of the batch.
    pub stores_events: bool,
    /// Whether a script may be busy.
    pub scripts_run: bool,
    pub pipeline_order: PipelineOrder,
    /// The longest reply that a read may build at once. A longer one is built in a sub-batch.
    pub read_bytes_max: usize,
}

impl Runner {
    pub fn new(dispatcher: Arc<Dispatcher>, session: Session, seed: u64) -> Self {
        Self {
            cached: NodeView {
                now: dispatcher.now(),
                map: dispatcher.routes.key_map(),
                stores_events: false,
                scripts_run: false,
                pipeline_order: PipelineOrder::default(),
                read_bytes_max: cost::REPLY_BYTES_MAX,
            },
            cluster: session.port.is_cluster().then(|| Box::new(ClusterView::new(&dispatcher.routes, session.port))),
            recorder: Recorder::new(&dispatcher),
            window: ReplyWindow::new(&dispatcher.node.clients().replies.credit),
            script_calls: Vec::new(),
            expense: OnceLock::new(),
            own_changes: OwnChanges::default(),
            written: WrittenPartitions::default(),
            is_full: false,
            confinement: Confinement::default(),
            is_pipelined: false,
            rng: SplitMix::new(seed),
            client_id: ClientId::new(dispatcher.routes.me(), session.client.id),
            dispatcher,
            session,
        }
    }

    /// Whether commands of a pipeline may run together: none has to be redirected or observed.
    pub fn may_batch(&self) -> bool {
        self.session.port == PortKind::Client
            && !(self.session.asking || self.recorder.inspects_each() || self.cached.scripts_run)
    }

    /// The order on this connection's port: never [`PipelineOrder::Connection`].
    #[inline]
    pub fn pipeline_order(&self) -> PipelineOrder {
        match self.session.pipeline_order.unwrap_or(self.cached.pipeline_order) {
            PipelineOrder::Connection if planted(Bug::PushOvertakes) || planted(Bug::StringOvertakes) => {
                PipelineOrder::Queues
            }
            PipelineOrder::Connection if self.session.port == PortKind::Client => PipelineOrder::Strict,
            PipelineOrder::Connection => PipelineOrder::Queues,
            order => order,
        }
    }

    /// Whether every command has to wait for the earlier ones in other partitions.
    #[inline]
    pub fn orders_all(&self) -> bool {
        self.pipeline_order() == PipelineOrder::Strict
    }

    /// Whether a command must take effect after the connection's earlier writes to other keys.
    #[inline]
    pub fn follows_writes(&self, entry: &CommandEntry) -> bool {
        match self.pipeline_order() {
            PipelineOrder::Strict | PipelineOrder::Connection => true,
            PipelineOrder::Queues if planted(Bug::PushOvertakes) => false,
            // Cluster clients divide their pipelines among nodes, and so cannot rely on any order between slots.
            PipelineOrder::Queues => can_announce(entry) && self.session.port == PortKind::Client,
            PipelineOrder::PerKey => false,
        }
    }

    pub fn options(&self) -> CommandOptions {
        let Session { version, no_touch, database, databases, .. } = self.session;
        let scope = self.cached.map.scope();
        let user = self.session.user().filter(|_| self.session.is_limited).map(|user| user.no).unwrap_or_default();
        CommandOptions {
            version,
            no_touch,
            database,
            databases,
            scope,
            full: self.is_full,
            user,
            confinement: self.confinement,
            is_pipelined: self.is_pipelined,
        }
    }

    /// The invocation of a command that this connection runs now.
    #[inline]
    pub fn invocation(&self, caller: Caller<'static>, options: CommandOptions, seed: u64) -> Invocation<'static> {
        self.cached.now.invocation(caller, self.client_id, options, seed)
    }

    /// The limit for the reply of a command that this connection runs now.
    #[inline]
    pub fn reply_limit(&self, writes: bool) -> ReplyLimit {
        if writes { ReplyLimit::on_core(true) } else { ReplyLimit::Abandon(self.cached.read_bytes_max) }
    }

    /// Adopts the node's current key map.
    pub fn read_key_map(&mut self) {
        let before = std::mem::replace(&mut self.cached.map, self.dispatcher.routes.key_map());
        if before.is_single && !self.cached.map.is_single {
            self.written.spread(self.cached.map.partition_count());
        }
    }

    pub fn read_clocks(&mut self) {
        self.cached.now = self.dispatcher.now();
        self.recorder.set_time(self.cached.now.boot_ns);
    }

    /// Records a command that has run. The caller must hold no partition's lock.
    pub fn complete(&mut self, done: Completion<'_>) {
        self.recorder.complete(&self.session, done);
        self.recorder.show();
    }

    /// Writes and counts an error that dispatch itself found, before the command began.
    pub fn write_error(&self, rejection: &Rejection, args: Args<'_>, out: &mut ReplyBuffer) {
        let mark = out.len();
        rejection.write(args, out);
        self.recorder.count_refusal(&out.as_slice()[mark..]);
    }

    /// Removes the output from `mark` on if CLIENT REPLY turned replies off.
    pub fn drop_silenced_reply(&self, mark: usize, out: &mut ReplyBuffer) {
        if self.session.reply_mode.is_silent() {
            out.truncate(mark);
        }
    }

    /// A cheap command for the local replica of a partition, which may be a follower.
    #[inline(always)]
    pub fn local_work<'a>(&'a self, command: DataCommand<'a>, options: CommandOptions) -> ClientCommand<'a> {
        ClientCommand { command, options, map: &self.cached.map, reads_at_followers: true, needs_estimate: false }
    }

    /// The port whose rules say which keys the scripts for a partition may reach.
    pub fn port_for(&self, partition: PartitionId, writes: bool) -> PortKind {
        let is_confined = self.session.port.is_cluster()
            && (writes || !self.session.readonly)
            && self.cached.map.has_own_slots(partition);
        if is_confined { self.session.port } else { PortKind::Client }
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
