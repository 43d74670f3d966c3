//! The state of a partition.

use super::entry::{LogId, SnapshotMeta, StoredMembership};
use super::memory::quota::DatabaseQuota;
use super::profile::Profile;
use super::role::Role;
use super::speculation::SpeculativeResults;
use super::tracked_requests::TrackedRequests;
use super::waiters::Waiters;
use crate::persistence_hooks::solo_log::SoloLog;
use larder_base::clock::{Tick, UnixMs};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_base::map_epoch::PartitionMapEpoch;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::exec::events::{self, KeyEvent, PendingMessage};
use larder_engine::exec::key_samples::Sample;
use larder_engine::exec::keyspace_ref::KeyspaceRef;
use larder_engine::exec::run::RunOutcome;
use larder_engine::node::node_of;
use larder_engine::scripts::Scripts;
use larder_engine::services::observers::Observers;
use larder_engine::services::transactional;
use larder_engine::{CommandSpec, Context};
use larder_keyspace::{DatabaseStats, Keyspace, KeyspaceShape, reclaim};
use larder_protocol::Args;
use larder_telemetry::{CommandSampler, Stats};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

/// Everything that a partition's lock guards.
pub struct PartitionState {
    pub(super) id: PartitionId,
    /// The items.
    pub keyspace: Keyspace,
    /// Per-database quotas, if any are set.
    pub(crate) database_quotas: Option<Arc<[DatabaseQuota]>>,
    /// This node's role. Read it under the same hold of the lock in which the command runs.
    pub role: Role,
    /// Whether this was a solo partition until its node began to shut down. It serves nothing, but its items are still
    /// to be saved.
    pub is_stopped_solo: bool,
    /// The group's term as last observed; 0 without a group.
    pub term: u64,
    pub(crate) read_lease: super::follower_reads::ReadLease,
    /// The latest time of an entry since the clock has last [stepped back](super::clock).
    pub clock: UnixMs,
    pub(super) pace: super::clock::Pace,
    /// The feature level at which commands execute: the cluster's, or that of the entry being applied.
    pub level: FeatureLevel,
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// The membership of the last entry applied that had one.
    pub membership: Box<StoredMembership>,
    /// The applied state from before a resync, kept while the items are ahead of the entries that openraft has
    /// delivered.
    pub(crate) before_resync: Option<Box<SnapshotMeta>>,
    /// If the items were [discarded](Self::discard_items): the last entry of the snapshot that was arriving then.
    pub(crate) discarded_for: Option<u64>,
    /// The last merge or split that it has [made up for](super::Partition::make_up_for) after a loss.
    pub(crate) missed_epoch: Option<PartitionMapEpoch>,
    /// The number of snapshot readers that were closed. A reader that finds it changed was revoked.
    pub(super) readers_closed: u64,
    /// The log index of the open snapshot reader; `None` if none is open.
    pub(crate) reader_index: Option<u64>,
    /// Set if the snapshot reader is that of a backup.
    pub(super) export: Option<super::export::Export>,
    /// Where a solo partition logs what it changes.
    pub solo_log: Option<Box<SoloLog>>,
    /// Speculative effects, executed here or received in a snapshot, whose entry is not committed yet.
    pub(crate) uncommitted: Option<SpeculativeResults>,
    pub(crate) quarantine: Box<super::quarantine::Quarantine>,
    /// The sub-batches that this node has sent to leaders elsewhere.
    pub(crate) tracked_requests: Box<TrackedRequests>,
    /// Blocked commands, such as BLPOP.
    pub(crate) waiters: Waiters,
    /// Sub-batches that wait for locks of distributed transactions.
    pub(super) lock_queue: super::lock_queue::LockQueue,
    /// Whether offloaded work is unfinished: no blocked command is served before it is done.
    pub(super) offload_in_progress: bool,
    /// Set while a solo partition's lock passes to an offload thread, whose work is atomic with what was done so far.
    pub(super) passes_to_offload: bool,
    /// The observers of commands.
    pub observers: Observers,
    /// The seeds of this leader's latest entries, each with the sender of every sub-batch, if applying needs that.
    pub(crate) senders: VecDeque<(u64, Vec<super::sub_batch::Sender>)>,
    /// Keyspace notifications that were noted since the lock was taken. They are published when it is released.
    pub(crate) events: Vec<KeyEvent>,
    /// Messages of transactions and scripts, which are sent together with the keyspace notifications.
    pub(crate) messages: Vec<PendingMessage>,
    /// The stats of the databases before this leader's last speculative execution.
    pub(super) committed_stats: Option<Vec<(DatabaseNo, DatabaseStats)>>,
    /// Samples commands for key statistics.
    pub(crate) sampling: CommandSampler,
    /// Present while this node leads the partition, and it is busy.
    pub profile: Option<Box<Mutex<Profile>>>,
    /// Counts the lookups that log entries and blocked commands make.
    pub(crate) stats: Option<Arc<Stats>>,
    /// The scripts that may run on this partition.
    pub(crate) scripts: Option<Arc<Scripts>>,
}

/// Keyspace notifications and messages that were taken from a partition until their log entry is committed.
#[derive(Debug)]
pub(super) struct Outbox {
    events: Vec<KeyEvent>,
    messages: Vec<PendingMessage>,
}

impl Outbox {
    pub const EMPTY: Self = Self { events: Vec::new(), messages: Vec::new() };
}

impl PartitionState {
    /// Takes the notifications and messages that would be sent when the lock is released.
    pub(super) fn take_outbox(&mut self) -> Outbox {
        Outbox { events: std::mem::take(&mut self.events), messages: std::mem::take(&mut self.messages) }
    }

    /// Queues notifications and messages to be sent when the lock is released.
    pub(super) fn append_outbox(&mut self, mut outbox: Outbox) {
        outbox.messages.iter_mut().for_each(|message| message.events_before += self.events.len());
        self.events.append(&mut outbox.events);
        self.messages.append(&mut outbox.messages);
    }

    /// The stats of the databases that have items, without the changes of a leader's uncommitted entry.
    pub fn database_stats(&self, now: UnixMs) -> Vec<(DatabaseNo, DatabaseStats)> {
        match &self.committed_stats {
            Some(stats) if self.has_uncommitted() => stats.clone(),
            _ => self.keyspace.stats(now),
        }
    }

    /// Counts the lookups and changes of a blocked command.
    pub(crate) fn count(&self, ran: RunOutcome) {
        if let Some(stats) = &self.stats {
            ran.count_into(stats);
        }
    }

    /// Runs maintenance on the items, and emits the keyspace notifications of the command `spec`.
    pub(super) fn run_maintenance<R>(&mut self, spec: &CommandSpec, work: impl FnOnce(&mut Keyspace) -> R) -> R {
        if !self.observers.events {
            return work(&mut self.keyspace);
        }
        let now = self.clock;
        events::noting(spec, Args::new(&[], &[]), ClientId::NONE, &mut self.keyspace, now, &mut self.events, work)
    }

    /// Whether keyspace notifications are wanted.
    #[inline]
    pub fn emits_events(&self) -> bool {
        self.observers.events
    }

    /// Publishes the keyspace notifications and messages of the commands that have run.
    #[inline]
    pub(super) fn publish_events(&mut self) {
        if !self.events.is_empty() || !self.messages.is_empty() {
            self.send_outbox();
        }
    }

    #[cold]
    fn send_outbox(&mut self) {
        if let Some(node) = self.scripts.as_ref().and_then(|scripts| node_of(scripts)) {
            transactional::send(&*node, &self.events, &self.messages);
        }
        self.events.clear();
        self.messages = Vec::new();
    }

    pub(crate) fn stats(&self) -> Option<Arc<Stats>> {
        self.stats.clone()
    }

    /// Counts a resync.
    pub(crate) fn count_resync(&self) {
        if let Some(stats) = &self.stats {
            stats.replicas_resynced.add(1);
        }
    }

    /// A context for a read, or for a write to a solo partition, at wall-clock time `now`. Selects the command's
    /// database. Items that the command uses get `tick` as their last access.
    #[inline(always)]
    pub fn context(&mut self, now: UnixMs, tick: Tick, options: CommandOptions, seed: u64) -> Context<'_> {
        let follows = matches!(self.role, Role::Follower(_));
        let (now, tick) = self.leader_time(now, tick);
        let now = if now < self.clock { self.time_while_ahead() } else { now };
        let mut context = self.context_at(now, tick, options, seed);
        context.keyspace.record_accesses(follows);
        context
    }

    /// The time of a command outside the log, while the wall clock is behind the partition's. In a group, only entries
    /// advance it: the next leader would not know of anything else.
    #[cold]
    fn time_while_ahead(&self) -> UnixMs {
        if self.role == Role::Solo { super::clock::paced_clock(self) } else { self.clock }
    }

    /// Converts this node's time to that of the leader's node.
    #[inline(always)]
    pub(super) fn leader_time(&self, now: UnixMs, tick: Tick) -> (UnixMs, Tick) {
        if matches!(self.role, Role::Follower(_)) { self.read_lease.leader_time(tick) } else { (now, tick) }
    }

    /// The context for a command in a log entry: `now` is the partition's clock.
    #[inline(always)]
    pub(super) fn context_at(&mut self, now: UnixMs, tick: Tick, options: CommandOptions, seed: u64) -> Context<'_> {
        self.keyspace.select(options.database);
        self.keyspace.record_accesses(false);
        let sampled = if self.sampling.count(tick) { self.choose(tick, seed) } else { 0 };
        let (mut now, mut effects) = (now, None);
        if let Some(log) = &mut self.solo_log {
            now = log.prepare(now, tick, options);
            effects = Some(&mut log.effects);
        }
        Context {
            keyspace: KeyspaceRef::Exclusive(&mut self.keyspace),
            now,
            touch: (!options.no_touch).then_some(tick),
            databases: options.databases,
            level: self.level,
            seed,
            key_hash: None,
            scripts: self.scripts.as_deref(),
            effects,
            events: self.observers.events.then_some(&mut self.events),
            messages: Some(&mut self.messages),
            hot_keys: self.observers.hot_keys.as_deref(),
            sample: Sample::of(sampled, self.stats.as_deref()),
            interceptor: None,
            client: ClientId::NONE,
            user: options.user,
            confinement: options.confinement,
            may_restart_offloaded: false,
            is_full: options.full,
            held_ttls: self.observers.held_ttls,
            hits: 0,
            misses: 0,
            changes: None,
            spent: 0,
        }
    }

    /// Returns how many commands the next one stands for.
    #[cold]
    fn choose(&mut self, tick: Tick, seed: u64) -> u32 {
        let a_second = self.stats.as_ref().map_or(1, |stats| stats.key_use.samples_per_second());
        self.sampling.choose(tick, seed, a_second)
    }

    /// Empties the state, as if there had never been a replica here. Returns the old items, to be dropped after the
    /// lock is released.
    pub fn reset(&mut self) -> Keyspace {
        self.applied = None;
        self.solo_log = None;
        *self.membership = StoredMembership::default();
        (self.uncommitted, self.discarded_for, self.before_resync) = (None, None, None);
        (self.clock, self.pace) = (0, Default::default());
        self.replace_keyspace(Keyspace::new(self.keyspace.seed()))
    }

    /// Gives up the items of a stale replica, for a snapshot that ends at the entry `index`. Returns them, to be
    /// dropped after the lock is released.
    pub(crate) fn discard_items(&mut self, index: u64) -> Keyspace {
        self.read_lease.give_up();
        self.lose_track();
        self.discarded_for = Some(index);
        self.stats.iter().for_each(|stats| _ = stats.replicas_discarded.add(1));
        self.replace_keyspace(Keyspace::of_shape(self.keyspace.seed(), self.keyspace.shape()))
    }

    /// Whether the keyspace lacks the items of the applied entries, until a snapshot is installed.
    #[inline]
    pub fn has_discarded_items(&self) -> bool {
        self.discarded_for.is_some()
    }

    /// Makes a solo partition refuse all commands, also those that other nodes forward.
    pub fn stop_solo(&mut self) {
        if self.role == Role::Solo {
            (self.role, self.is_stopped_solo) = (Role::Absent, true);
        }
    }

    /// Sets the shape of an empty partition.
    pub fn begin_with(&mut self, shape: KeyspaceShape) {
        if self.keyspace.shape() != shape && self.keyspace.total_len() == 0 {
            drop(self.replace_keyspace(Keyspace::of_shape(self.keyspace.seed(), shape)));
        }
    }

    /// Starts with items from a checkpoint, and with the partition's clock at that time.
    pub fn begin_with_items(&mut self, keyspace: Keyspace, clock: UnixMs) {
        reclaim::later(self.replace_keyspace(keyspace));
        self.clock = self.clock.max(clock);
    }

    fn replace_keyspace(&mut self, mut fresh: Keyspace) -> Keyspace {
        self.keyspace.abandon_watches();
        self.tracked_requests.lose_track();
        fresh.inherit_settings(&self.keyspace);
        let old = std::mem::replace(&mut self.keyspace, fresh);
        self.register_awaited_keys();
        old
    }

    /// Whether there are effects that may never be committed, of speculative execution or of a panic. Clients must not
    /// read them.
    #[inline]
    pub fn has_uncommitted(&self) -> bool {
        self.uncommitted.is_some()
    }

    /// Whether a script may take long, as far as is known.
    pub fn is_slow_script(&self, args: Args<'_>) -> bool {
        let Some(scripts) = &self.scripts else { return false };
        scripts.is_slow(&args[1])
    }

    /// The last entry applied to this replica.
    pub fn applied(&self) -> Option<LogId> {
        self.applied
    }

    /// The last entry and the membership of a snapshot that is taken now.
    pub(crate) fn snapshot_meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: (*self.membership).clone() }
    }
}
