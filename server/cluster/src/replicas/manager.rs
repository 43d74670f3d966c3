//! The replica manager: starts, stops and reconfigures the replicas of this node.
//!
//! [`ReplicaManager::follow`] applies the metadata state; [`ReplicaManager::order`] executes orders of the metadata
//! leader. A partition is solo (it has no Raft group) while this node is its only voter and it never had another
//! replica. The first order that adds a second replica turns it into a group. A generation that must hold writes back
//! until it has more voters is a group from the start.

use super::assignment::Assignment;
use super::recovery::plan::{MemoryState, Plan, Source, plan};
use crate::disks::Retention;
use crate::routing::routes::Routes;
use bytes::Bytes;
use futures::future::BoxFuture;
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{NodeNo, PartitionId, ReplicaId};
use larder_base::planted::{Bug, planted};
use larder_persist::checkpoint::StartupCheckpoint;
use larder_replication::partition::{Partition, Role};
use larder_replication::raft::codec::Reader;
use larder_replication::raft::{AlignedTickRuntime, Group, GroupHost, Start, read_address, refusal, send_accesses};
use openraft::{AsyncRuntime, Instant};
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{self, AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, SetOnce, oneshot};

/// Sends a message to all peers.
pub type Broadcast = Arc<dyn Fn(&Bytes) + Send + Sync>;

/// Period of the lease samples.
const SAMPLE_PERIOD: Duration = Duration::from_millis(25);
/// Maximum number of recently used items that a node reports to its followers per maintenance period. At a few tenths
/// of a microsecond per item on both ends, this costs a few percent of a core.
const RECENCY_ITEMS_MAX: usize = 3072;
/// Period of the reports of recently used items. Logs are checked four times as often, and leaders are announced again
/// after about five periods.
pub(crate) const MAINTENANCE_PERIOD: Duration = Duration::from_millis(100);
/// Difference between the boot clock and the monotonic clock, in nanoseconds, that reveals a suspension of the machine.
const JUMP_NS: u64 = 5_000_000;

pub(crate) struct ReplicaCell<RT: AsyncRuntime> {
    pub(crate) group: RwLock<Option<Arc<Group<RT>>>>,
    /// Serializes starting, stopping and sealing the replica.
    pub(crate) turn: tokio::sync::Mutex<()>,
    pub(crate) generation: AtomicU64,
    /// The feature level last applied to the partition.
    level: AtomicU8,
    /// The generation and id of the last replica that this node started.
    pub(crate) begun: Mutex<Option<(u32, ReplicaId)>>,
    /// The generation and id of the replica that is being loaded from disk.
    pub(crate) loading: Mutex<Option<(u32, ReplicaId)>>,
}

/// All replicas that this node holds.
pub struct ReplicaManager<RT: AsyncRuntime = AlignedTickRuntime> {
    pub(crate) me: ReplicaId,
    pub(crate) host: Arc<GroupHost>,
    pub(crate) routes: Arc<Routes>,
    pub(crate) slots: Vec<ReplicaCell<RT>>,
    pub(crate) cores: Vec<Spawn>,
    /// The state that this node found on disk at startup.
    pub(crate) startup_checkpoint: OnceLock<Arc<StartupCheckpoint>>,
    pub retention: Arc<Retention>,
    /// Whether a background checkpoint must abort.
    pub(crate) aborts_checkpoint: AtomicBool,
    /// Limits the number of partitions that load concurrently.
    pub(crate) loads: Semaphore,
    /// The highest metadata term seen in any order. Orders with a lower term are refused.
    pub(crate) metadata_term: AtomicU64,
    /// Replicas that have ended although this node should hold their partitions. Each needs a new id before it can
    /// restart.
    over: Mutex<BTreeMap<PartitionId, ReplicaId>>,
    ended_changed: Notify,
    /// Whether the node is stopping, so that no replica may start.
    is_stopped: AtomicBool,
}

/// Spawns a task on a specific core.
pub type Spawn = Box<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

impl<RT: AsyncRuntime> ReplicaManager<RT> {
    /// Creates the manager with no replicas. `me` is this node's incarnation; groups are assigned to `cores`
    /// round-robin.
    pub fn new(me: ReplicaId, host: Arc<GroupHost>, routes: Arc<Routes>, cores: Vec<Spawn>) -> Arc<Self> {
        let retention = routes.disks().map_or_else(Arc::default, |disks| Arc::clone(&disks.local));
        let slots = (0..routes.partitions().capacity()).map(|_| ReplicaCell {
            group: RwLock::new(None),
            turn: tokio::sync::Mutex::new(()),
            generation: AtomicU64::new(0),
            level: AtomicU8::new(FeatureLevel::FIRST.0),
            begun: Mutex::default(),
            loading: Mutex::default(),
        });
        let slots = slots.collect();
        let (metadata_term, over, ended_changed) = (AtomicU64::new(0), Mutex::default(), Notify::new());
        let loads = Semaphore::new(larder_base::cpus::count());
        let (startup_checkpoint, aborts_checkpoint) = (OnceLock::new(), AtomicBool::new(false));
        Arc::new(Self {
            me,
            host,
            routes,
            slots,
            cores,
            startup_checkpoint,
            retention,
            aborts_checkpoint,
            loads,
            metadata_term,
            over,
            ended_changed,
            is_stopped: AtomicBool::new(false),
        })
    }

    pub(crate) fn partition(&self, id: PartitionId) -> &Arc<Partition> {
        self.routes.partitions().by_id(id)
    }

    /// The cells of the partitions that exist.
    pub(crate) fn cells(&self) -> &[ReplicaCell<RT>] {
        &self.slots[..self.routes.partitions().len()]
    }

    /// The number of partitions that the cluster was founded with. Only these take part in a merge.
    pub(crate) fn initial_count(&self) -> u16 {
        self.routes.partitions().initial().len() as u16
    }

    pub(crate) fn core_of(&self, id: PartitionId) -> usize {
        id.index() % self.cores.len()
    }

    /// Runs `work` on the partition's core, where its group's tasks live. `None` if the task did not finish.
    pub(crate) async fn on_core<T: Send + 'static>(
        &self,
        id: PartitionId,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (done, result) = oneshot::channel();
        (self.cores[self.core_of(id)])(Box::pin(async move {
            let _ = done.send(work.await);
        }));
        result.await.ok()
    }

    /// The partition's Raft group, if this node holds a replica that belongs to one.
    pub fn group(&self, id: PartitionId) -> Option<Arc<Group<RT>>> {
        self.slots.get(id.index())?.group.read().clone()
    }

    pub fn groups(&self) -> Vec<Arc<Group<RT>>> {
        self.cells().iter().filter_map(|slot| slot.group.read().clone()).collect()
    }

    /// Reconciles this node's replica of one partition with its assignment.
    pub async fn follow(self: &Arc<Self>, id: PartitionId, assignment: &Assignment) {
        let slot = &self.slots[id.index()];
        let _turn = slot.turn.lock().await;
        if self.is_stopped() {
            return;
        }
        let known = slot.generation.swap(u64::from(assignment.generation), atomic::Ordering::AcqRel);
        if known > u64::from(assignment.generation) {
            // Stale metadata state.
            slot.generation.store(known, atomic::Ordering::Release);
            return;
        }
        let is_new_generation = known != 0 && known < u64::from(assignment.generation);
        if is_new_generation {
            self.routes.forget_leader(id, assignment.emptied == Some(assignment.generation));
            *slot.loading.lock() = None;
        }
        if assignment.voters.is_empty() && !assignment.is_forfeited {
            // The partition's first replica has not been chosen yet.
            return;
        }
        self.configure(id, assignment);
        let replica = assignment.replica;
        self.over.lock().retain(|over, old| *over != id || *old == replica);
        let plan = plan(assignment, self.me, self.memory_state(id), || self.disk_state(id));
        let old = self.group(id);
        if plan != Plan::Keep && (old.is_some() || self.partition(id).role() == Role::Solo) {
            larder_base::debug!(partition = id.0, ?plan, "replica stops");
            self.stop(id, plan != Plan::NewGeneration(Source::Survivor)).await;
        }
        match (plan, old) {
            // The next call tries again.
            (Plan::Keep | Plan::AwaitDisk | Plan::Resume, _) => {}
            (Plan::Discard, _) => {
                *slot.loading.lock() = None;
                self.over.lock().remove(&id);
            }
            (Plan::NewGeneration(Source::Survivor), Some(old)) => self.begin_from_survivor(id, assignment, &old).await,
            (Plan::NewGeneration(source), _) => self.begin_without_survivor(id, assignment, source).await,
            (Plan::Empty, _) => self.start(id, assignment.generation, replica, Start::Empty).await,
            (Plan::NewId, _) => self.request_new_id(id, replica),
        }
    }

    /// A group counts even if it has ended by a fault, or because the node is stopping.
    fn memory_state(&self, id: PartitionId) -> MemoryState {
        let slot = &self.slots[id.index()];
        let loading = *slot.loading.lock();
        match (self.group(id), loading) {
            (Some(group), _) if planted(Bug::EndedReplicaBeginsAgain) && !group.is_running() && !group.is_sealed() => {
                MemoryState::Group { generation: 0, replica: group.replica() }
            }
            (Some(group), _) => MemoryState::Group { generation: group.generation(), replica: group.replica() },
            _ if self.partition(id).role() == Role::Solo => MemoryState::Solo,
            (None, Some((generation, replica))) => MemoryState::Loading { generation, replica },
            (None, None) => MemoryState::Nothing { last: slot.begun.lock().map(|(_, replica)| replica) },
        }
    }

    /// Applies the feature level to a partition, and sets whether it may acknowledge writes.
    pub(crate) fn configure(&self, id: PartitionId, assignment: &Assignment) {
        let (partition, level) = (self.partition(id), assignment.level);
        partition.set_rebuilding(assignment.is_rebuilding);
        partition.is_new.store(assignment.is_new, atomic::Ordering::Relaxed);
        partition.is_unassigned.store(assignment.has_left(), atomic::Ordering::Relaxed);
        if self.slots[id.index()].level.swap(level.0, atomic::Ordering::Relaxed) != level.0 {
            partition.run_or_defer(move |state| {
                state.level = level;
                let limits = state.keyspace.limits().at(level);
                state.keyspace.set_limits(limits);
            });
        }
    }

    /// The id of this node's replica of a partition, or of the last replica that it had.
    pub fn replica(&self, id: PartitionId) -> ReplicaId {
        self.slots[id.index()].begun.lock().map_or(self.me, |(_, replica)| replica)
    }

    /// Replicas that have ended although their partitions are still assigned to this node.
    pub fn over(&self) -> Vec<(PartitionId, ReplicaId)> {
        self.over.lock().iter().map(|(id, replica)| (*id, *replica)).collect()
    }

    /// Requests a new id for a replica whose state is lost.
    pub(crate) fn request_new_id(&self, id: PartitionId, replica: ReplicaId) {
        self.over.lock().insert(id, replica);
        self.ended_changed.notify_one();
    }

    /// Resolves when there may be more replicas in [`ReplicaManager::over`].
    pub async fn until_ended(&self) {
        self.ended_changed.notified().await;
    }

    /// Adds the replicas that have failed to `over`.
    fn collect_failed(&self) {
        if planted(Bug::EndedReplicaBeginsAgain) {
            return;
        }
        for group in self.groups().into_iter().filter(|group| group.has_failed()) {
            let id = group.partition().id();
            if self.over.lock().insert(id, group.replica()).is_none() {
                self.ended_changed.notify_one();
            }
        }
    }

    pub(crate) async fn start(&self, id: PartitionId, generation: u32, replica: ReplicaId, start: Start) {
        let previous = self.slots[id.index()].begun.lock().replace((generation, replica));
        let is_empty = matches!(start, Start::Empty);
        debug_assert!(
            !is_empty
                || previous.is_none_or(|(_, last)| last != replica)
                || planted(Bug::EndedReplicaBeginsAgain)
                || planted(Bug::ReplicaBeginsUnderItsOldId),
            "a replica that has lost its log uses its Raft id again"
        );
        debug_assert!(
            !is_empty || self.partition(id).last_applied().is_none(),
            "an empty replica begins with the entries of an earlier one"
        );
        self.startup_checkpoint().filter(|_| !is_empty).inspect(|stored| stored.outlive(id));
        let begun =
            Group::<RT>::start(Arc::clone(&self.host), Arc::clone(self.partition(id)), generation, replica, start);
        // On the partition's core, since the group's tasks stay where they are started.
        match self.on_core(id, begun).await {
            Some(Ok(group)) => {
                larder_base::debug!(partition = id.0, generation, is_empty, "replica started");
                *self.slots[id.index()].group.write() = Some(group);
            }
            Some(Err(error)) => tracing::error!(partition = id.0, generation, error, "replica cannot be started"),
            None => tracing::error!(partition = id.0, generation, "replica cannot be started: its task has failed"),
        }
    }

    /// Stops all replicas permanently. They keep their items and logs for the final checkpoint.
    pub async fn stop_all(&self) {
        self.is_stopped.store(true, atomic::Ordering::SeqCst);
        for (slot, partition) in self.cells().iter().zip(self.routes.partitions().iter()) {
            let _turn = slot.turn.lock().await;
            // A script that never ends must not hold up the shutdown.
            partition.run_or_defer(|state| state.stop_solo());
            let group = slot.group.read().clone();
            if let Some(group) = group {
                group.stop().await;
            }
        }
        for group in self.groups() {
            group.until_machine_ends().await;
        }
    }

    pub fn follower_reads(&self) -> &larder_replication::raft::FollowerReads {
        &self.host.follower_reads
    }

    /// Whether [`ReplicaManager::stop_all`] was called.
    pub fn is_stopped(&self) -> bool {
        self.is_stopped.load(atomic::Ordering::SeqCst)
    }

    /// Set once a group lacks entries that this node has committed: see [`GroupHost::diverged`].
    pub fn diverged(&self) -> &SetOnce<PartitionId> {
        &self.host.diverged
    }

    pub(crate) async fn stop(&self, id: PartitionId, clear: bool) {
        let group = self.slots[id.index()].group.write().take();
        if let Some(group) = group {
            group.stop().await;
            if clear {
                group.detach().await;
            }
        }
        let partition = self.partition(id);
        let cleared = {
            let mut state = partition.locked().await;
            (state.role, state.solo_log) = (Role::Absent, None);
            clear.then(|| state.reset())
        };
        if let Some(cleared) = cleared {
            // Dropping a large keyspace takes long, so it must not block this core.
            (self.host.env.work)(Box::new(move || drop(cleared)));
        }
    }

    /// Answers a Raft message of another replica.
    pub fn handle(&self, body: Bytes) -> BoxFuture<'static, Bytes> {
        let mut reader = Reader(body);
        if let Ok((id, generation, from, to, kind)) = read_address(&mut reader)
            && let Some(group) = self.group(id).filter(|it| it.generation() == generation && it.replica() == to)
        {
            return Box::pin(group.handle(kind, from, reader));
        }
        Box::pin(async { refusal() })
    }

    /// Spawns the background tasks: lease sampling, log compaction and leader announcements. `hint` broadcasts a
    /// message to all peers.
    pub fn run(self: &Arc<Self>, hint: Broadcast) {
        for (core, spawn) in self.cores.iter().enumerate() {
            let replicas = Arc::clone(self);
            spawn(Box::pin(async move { replicas.sample_leases(core).await }));
        }
        let replicas = Arc::clone(self);
        (self.cores[0])(Box::pin(async move { replicas.announce_leaders(hint).await }));
        let replicas = Arc::clone(self);
        (self.cores[0])(Box::pin(async move {
            for turn in 0..=u64::MAX {
                RT::sleep((replicas.host.env.until_relaxed_tick)(MAINTENANCE_PERIOD / 4)).await;
                let groups = replicas.groups();
                for group in &groups {
                    group.run_housekeeping().await;
                }
                replicas.collect_failed();
                if turn.is_multiple_of(4) {
                    // Rotate the first group, so that none is starved.
                    let first = (turn / 4) as usize % groups.len().max(1);
                    let mut left = RECENCY_ITEMS_MAX;
                    for group in groups[first..].iter().chain(&groups[..first]) {
                        left -= send_accesses(group, left);
                    }
                }
            }
        }));
    }

    async fn sample_leases(self: Arc<Self>, core: usize) {
        let mut base = (RT::Instant::now(), (self.host.env.boot_ns)());
        loop {
            RT::sleep((self.host.env.until_relaxed_tick)(SAMPLE_PERIOD)).await;
            let (now, boot_ns) = (RT::Instant::now(), (self.host.env.boot_ns)());
            let drift = (boot_ns - base.1).abs_diff((now - base.0).as_nanos() as u64);
            let jumped = drift > JUMP_NS;
            if jumped {
                base = (now, boot_ns);
            }
            for (index, slot) in self.cells().iter().enumerate() {
                if self.core_of(PartitionId(index as u16)) == core
                    && let Some(group) = slot.group.read().clone()
                {
                    group.sample_lease(boot_ns, jumped);
                    group.renew_read_lease(boot_ns);
                }
            }
        }
    }

    /// Transfers every leadership that another voter can take. Returns true once no such leadership is left.
    pub async fn hand_over(&self) -> bool {
        let mut done = true;
        for group in self.groups().into_iter().filter(|group| group.leads()) {
            if group.voters().0.len() > 1 {
                done = false;
                group.hand_over().await;
            }
        }
        done
    }

    /// Transfers leaderships to replicas outside the `avoided` nodes, where possible.
    pub async fn hand_over_avoiding(&self, avoided: &BTreeSet<NodeNo>) {
        for group in self.groups().into_iter().filter(|group| group.leads()) {
            group.hand_over_avoiding(avoided).await;
        }
    }
}
