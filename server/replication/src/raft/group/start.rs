//! Starts a replica: empty, as the only voter of a new group, or with the Raft state that it had before a restart.

use super::{Group, GroupHost, Timing, quarantine};
use crate::partition::entry::{Membership, StoredMembership};
use crate::partition::proposals::Followers;
use crate::partition::{Partition, Role};
use crate::persistence_hooks::raft_state::RaftState;
use crate::persistence_hooks::recorder::{Origin, Recorder, first_log_id};
use crate::raft::inbox::Inbox;
use crate::raft::lease::LeaseSampler;
use crate::raft::log::MemoryLog;
use crate::raft::machine::Machine;
use crate::raft::network::Network;
use crate::raft::proposer::{self, Proposer};
use crate::raft::queue::HANDOFF_CAPACITY;
use crate::raft::receiver::Receiver;
use crate::raft::types::Vote;
use larder_base::ids::{PartitionId, ReplicaId};
use openraft::{AsyncRuntime, Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

/// The initial state of a replica.
#[derive(Debug)]
pub enum Start {
    /// Nothing: it waits for a leader to send it the partition.
    Empty,
    /// What the partition holds now, as the group's only voter: a solo partition that becomes a group, or the replica
    /// that a new generation begins with.
    Alone,
    /// What the partition holds now, with the log and the vote that belong to it.
    Stored(Box<RaftState>),
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Starts a replica. Must be called on the runtime that it is to run on.
    ///
    /// # Errors
    /// If openraft does not start, as text.
    pub async fn start(
        host: Arc<GroupHost>,
        partition: Arc<Partition>,
        generation: u32,
        me: ReplicaId,
        start: Start,
    ) -> Result<Arc<Self>, String> {
        let is_alone = matches!(start, Start::Alone);
        let log = Self::open_log(&host, &partition, me, generation, start).await;
        partition.locked().await.read_lease = Default::default();
        partition.announced_index.store(0, Ordering::Release);
        partition.applied_index.store(0, Ordering::Release);
        let requests = super::read_requests::Requests::new((host.env.boot_ns)());
        let machine = Machine::new(Arc::clone(&partition), host.env.tick, log.recorder().cloned());
        let (life, resync) = (machine.life(), Arc::clone(&machine.resync));
        let network = Network::<RT>::new(Arc::clone(&host), Arc::clone(&partition), log.clone(), generation, me);
        let own = Arc::clone(&network.group);
        let config = config(partition.id(), host.timing)?;
        let raft = Raft::new(me.pack(), config, network, log.clone(), machine).await.map_err(|e| e.to_string())?;
        let inbox = Arc::new(Inbox::default());
        let proposals: Arc<Inbox> = Arc::clone(&inbox);
        partition.set_proposals(Some(proposals));
        let group = Arc::new(Self {
            partition,
            generation,
            me,
            raft,
            log,
            inbox,
            host,
            receiver: Mutex::new(Receiver::new(me.node)),
            sampler: LeaseSampler::default(),
            grants: Default::default(),
            requests,
            stopped: AtomicBool::new(false),
            sealed: AtomicBool::new(false),
            failed: AtomicBool::new(false),
            cut_off_checks: AtomicU32::new(0),
            reshapes: AtomicU64::new(0),
            learners_kept_ns: AtomicU64::new(0),
            resyncing: Mutex::default(),
            is_sending_accesses: AtomicBool::new(false),
            machine: life,
            resync,
            retention: Mutex::default(),
            needed_after: u64::MAX.into(),
        });
        let _ = own.set(Arc::downgrade(&group));
        let followers: Weak<dyn Followers> = Arc::<Self>::downgrade(&group);
        group.partition.set_followers(followers);
        // Dropping a handle does not end its task: they live as long as the group.
        let seed = u64::from(generation) << 32 ^ me.pack() ^ (group.host.env.tick)();
        let proposer = Proposer {
            raft: group.raft.clone(),
            partition: Arc::clone(&group.partition),
            inbox: Arc::clone(&group.inbox),
            host: Arc::clone(&group.host),
            resync: Arc::clone(&group.resync),
            seed,
        };
        drop(RT::spawn(proposer::run(proposer)));
        drop(RT::spawn(Arc::clone(&group).observe()));
        drop(RT::spawn(quarantine::end_quarantines(Arc::clone(&group))));
        if is_alone {
            // The only voter: no reason to wait for an election timeout.
            let _ = group.raft.trigger().elect(false).await;
        }
        Ok(group)
    }

    /// The log with which the replica starts.
    async fn open_log(
        host: &GroupHost,
        partition: &Partition,
        me: ReplicaId,
        generation: u32,
        start: Start,
    ) -> MemoryLog {
        let recorder = host.wal.get().map(|log| Recorder::new(Arc::clone(log), partition.id(), generation, me));
        let continues = !matches!(start, Start::Empty);
        let log = match start {
            Start::Empty => MemoryLog::new(partition.log_account(), recorder),
            Start::Alone => Self::begin_alone(partition, me, generation, recorder).await,
            Start::Stored(mut stored) => {
                let spare = host.budget.absent_bytes_max(partition);
                stored.compact(host.budget.log_bytes_max(partition.memory_bytes()) + spare);
                MemoryLog::restored(*stored, partition.log_account(), recorder)
            }
        };
        log.record_start(&partition.locked().await.membership, continues);
        log
    }

    /// Makes the present content of the partition the initial state of a group with one voter, as if its log had been
    /// compacted at this point. From here on writes wait until the group has its leader.
    async fn begin_alone(
        partition: &Partition,
        me: ReplicaId,
        generation: u32,
        recorder: Option<Recorder>,
    ) -> MemoryLog {
        let first = first_log_id(me);
        let (last, membership) = {
            let mut state = partition.locked().await;
            let last = match (state.solo_log.take(), state.applied, &recorder) {
                (Some(log), Some(last), _) if log.generation() == generation => last,
                (Some(log), last, Some(recorder)) => {
                    recorder.begin(Origin::earlier(log.generation(), last));
                    first
                }
                _ => first,
            };
            state.applied = Some(last);
            // The items as they are now begin the new generation, committed or not.
            (state.uncommitted, state.before_resync) = (None, None);
            state.tracked_requests.recent.clear();
            let members = Membership::new(vec![BTreeSet::from([me.pack()])], []);
            *state.membership = StoredMembership::new(Some(first), members);
            state.role = Role::Follower(None);
            (last, (*state.membership).clone())
        };
        let vote = Some(Vote { leader_id: first.leader_id, committed: false });
        let stored = RaftState { replica: me, vote, applied: last, membership, purged: last, entries: Vec::new() };
        MemoryLog::restored(stored, partition.log_account(), recorder)
    }
}

fn config(id: PartitionId, timing: Timing) -> Result<Arc<Config>, String> {
    let (min, max) = timing.election_ms;
    Config {
        cluster_name: format!("partition-{id}"),
        // It counts from just after a timer tick, so a full interval would miss the tick at its end.
        heartbeat_interval: timing.heartbeat_ms * 19 / 20,
        election_timeout_min: min,
        election_timeout_max: max,
        // Acknowledged entries count as heartbeats.
        heartbeat_min_interval: Some(timing.heartbeat_ms / 2),
        max_payload_entries: 256,
        replication_lag_threshold: u64::MAX / 2,
        // The log is compacted by bytes, by `compact_log`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX / 2,
        purge_batch_size: 1,
        // The proposer has batched the writes already.
        api_batch_capacity: Some(1),
        state_machine_channel_size: Some(HANDOFF_CAPACITY as u64),
        install_snapshot_timeout: 30_000,
        removed_leader_step_down: openraft::StepDownPolicy::Never,
        quorum_loss_probe_interval: Some(2 * max),
        enable_pre_vote: Some(true),
        // Followers may have entries of its term that never reached its own disk.
        enable_leader_restore: Some(false),
        backoff: Some("20ms 50ms 100ms ...300ms".into()),
        ..Config::default()
    }
    .validate()
    .map(Arc::new)
    .map_err(|error| error.to_string())
}
