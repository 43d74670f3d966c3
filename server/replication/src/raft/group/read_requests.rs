//! The follower's side of follower reads: renews its read lease, asks for the read index, and reports accesses.

use super::Group;
use crate::partition::Role;
use crate::partition::follower_reads::Grant;
use crate::raft::codec::Reader;
use crate::raft::network::{Address, Kind, STATUS_OK};
use crate::raft::read_messages::{LeaseAction, ReadRequest, ReadResponse};
use bytes::BytesMut;
use larder_base::clock::ms_of;
use larder_base::ids::ReplicaId;
use larder_base::planted::{Bug, planted};
use larder_keyspace::{AccessReport, Horizon, LeaderView};
use openraft::AsyncRuntime;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_millis(500);
/// How long a replica that stops waits for the leader to end its lease.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(50);
/// A lease is renewed after this time, or earlier together with a report of accesses.
const RENEWAL_NS: u64 = 70_000_000;
/// How often a replica without readers looks for deferred reads. It may have kept some while it led, or have got them
/// with the items of another partition.
const IDLE_CHECK_NS: u64 = 1_000_000_000;
/// A link counts as slow after so many slow round trips in a row. A busy CPU delays most of them, but not all.
const SLOW_ROUND_TRIPS: u32 = 16;
/// How often, a millisecond apart, a read checks whether the read index is applied before it goes to the leader.
const APPLY_POLLS: u32 = 20;
/// How far the leader's wall clock may gain on its boot time during a lease.
const CLOCK_SLACK_MS: u64 = 100;

/// The settings `follower-reads` and `read-lease-max-latency`.
#[derive(Debug, Default)]
pub struct FollowerReads {
    is_enabled: AtomicBool,
    latency_ns_max: AtomicU64,
}

impl FollowerReads {
    pub fn set(&self, is_enabled: bool, latency_max: Duration) {
        self.latency_ns_max.store(latency_max.as_nanos() as u64, Ordering::Relaxed);
        self.is_enabled.store(is_enabled, Ordering::Relaxed);
    }

    pub(super) fn latency_ns_max(&self) -> u64 {
        self.latency_ns_max.load(Ordering::Relaxed)
    }
}

#[derive(Default)]
pub(super) struct Renewal {
    /// Whether the replica may hold a lease, or have accesses to report.
    is_active: bool,
    due_ns: u64,
    /// When to look for deferred reads even if the replica is not active.
    check_ns: u64,
    /// How many more slow round trips make the link count as slow. At first it does.
    credit: u32,
}

pub(super) struct Requests {
    session: u64,
    renewal: Mutex<Renewal>,
    /// Held while a renewal, and so a report of accesses, is in flight.
    in_flight: Arc<tokio::sync::Mutex<()>>,
}

impl Requests {
    pub fn new(session: u64) -> Self {
        Self { session, renewal: Mutex::default(), in_flight: Arc::default() }
    }
}

impl<RT: AsyncRuntime> Group<RT> {
    /// Renews the read lease and reports accesses, while clients read here or reads are deferred. Called about every
    /// 25 ms.
    pub fn renew_read_lease(self: &Arc<Self>, now_ns: u64) {
        let hints = &self.partition.read_hints;
        let is_wanted = hints.is_wanted(now_ns)
            && self.host.follower_reads.is_enabled.load(Ordering::Relaxed)
            && (!self.host.avoided.contains(self.me.node) || planted(Bug::AvoidedNodeKeepsReadLease));
        let mut renewal = self.requests.renewal.lock();
        if !is_wanted && !renewal.is_active && now_ns < renewal.check_ns || self.stopped.load(Ordering::SeqCst) {
            return;
        }
        let Ok(in_flight) = Arc::clone(&self.requests.in_flight).try_lock_owned() else { return };
        let Some(mut state) = self.partition.enter() else {
            return;
        };
        let was_active = std::mem::replace(&mut renewal.is_active, is_wanted);
        if was_active && !is_wanted {
            state.read_lease.give_up();
            hints.uses_read_index.store(false, Ordering::Relaxed);
        }
        let has_deferred = matches!(state.role, Role::Follower(_)) && state.keyspace.sweeper().has_deferred_reads();
        renewal.check_ns = if has_deferred { 0 } else { now_ns + IDLE_CHECK_NS };
        let may_serve = is_wanted && !state.has_uncommitted();
        if !has_deferred && !state.keyspace.has_accesses() && (now_ns < renewal.due_ns || !may_serve) {
            return;
        }
        let action = if may_serve && renewal.credit > 0 { LeaseAction::Renew } else { LeaseAction::None };
        let (mut report, slices) = (state.keyspace.take_accesses(), state.keyspace.sweeper().slices());
        drop((state, renewal));
        let group = Arc::clone(self);
        drop(RT::spawn(async move {
            for _ in 0..slices {
                group
                    .partition
                    .enter()
                    .into_iter()
                    .for_each(|mut state| state.keyspace.sweeper().sweep(&mut report.accesses));
                tokio::task::yield_now().await;
            }
            group.renew(action, report).await;
            drop(in_flight);
        }));
    }

    async fn renew(self: &Arc<Self>, action: LeaseAction, report: AccessReport) {
        let asked_ns = (self.host.env.boot_ns)();
        let answer = self.ask_leader(action, report, TIMEOUT).await;
        let is_fast = (self.host.env.boot_ns)() - asked_ns < self.host.follower_reads.latency_ns_max();
        let view = answer.as_ref().map(|(response, _)| LeaderView {
            now: response.tick,
            cold_before: response.cold_before,
            tap_threshold: response.tap_threshold,
        });
        self.partition.run_or_defer(move |state| state.keyspace.sweeper().settle_report(view));
        let mut renewal = self.requests.renewal.lock();
        let is_far = answer.is_some() && !is_fast && renewal.credit <= 1;
        self.partition.read_hints.uses_read_index.store(is_far && renewal.is_active, Ordering::Relaxed);
        let Some((response, grant)) = answer else { return };
        renewal.credit = if is_fast { SLOW_ROUND_TRIPS } else { renewal.credit.saturating_sub(1) };
        renewal.due_ns = if is_fast && action == LeaseAction::None { 0 } else { asked_ns + RENEWAL_NS };
        let group = Arc::clone(self);
        self.partition.run_or_defer(move |state| {
            if !group.stopped.load(Ordering::SeqCst) {
                state.read_lease.accept(response.leader, grant);
            }
        });
    }

    /// See [`Partition::sync_with_leader`](crate::partition::Partition::sync_with_leader).
    pub(super) async fn sync(&self) {
        if !self.requests.renewal.lock().is_active {
            return;
        }
        let hints = &self.partition.read_hints;
        if !hints.uses_read_index() {
            drop(self.requests.in_flight.lock().await);
        }
        let report = match self.partition.enter() {
            Some(mut state) if state.keyspace.has_accesses() || hints.uses_read_index() => {
                state.keyspace.take_accesses()
            }
            _ => return,
        };
        let asked_ns = (self.host.env.boot_ns)();
        if let Some((response, grant)) = self.ask_leader(LeaseAction::None, report, TIMEOUT).await {
            for _ in 0..APPLY_POLLS {
                if let Some(mut state) = self.partition.enter()
                    && (state.applied.is_some_and(|id| id.index >= response.read_index)
                        || planted(Bug::ReadIndexIsNotAwaited))
                {
                    if !self.stopped.load(Ordering::SeqCst) && state.read_lease.accept(response.leader, grant) {
                        state.read_lease.confirm(asked_ns);
                    }
                    return;
                }
                RT::sleep(Duration::from_millis(1)).await;
            }
        }
        hints.uses_read_index.store(false, Ordering::Relaxed);
    }

    /// Waits briefly until this follower has applied every write that is acknowledged by now.
    pub async fn catch_up(&self) {
        let Some((response, _)) = self.ask_leader(LeaseAction::None, AccessReport::default(), TIMEOUT).await else {
            return;
        };
        let applied = async {
            while self.partition.last_applied().is_none_or(|id| id.index < response.read_index) {
                RT::sleep(Duration::from_millis(1)).await;
            }
        };
        self.host.env.timeout(TIMEOUT, applied).await;
    }

    /// Ends the lease of a replica that has stopped, so that no write waits for it.
    pub(super) async fn release_read_lease(&self) {
        self.partition.run_or_defer(|state| state.read_lease.give_up());
        self.partition.read_hints.uses_read_index.store(false, Ordering::Relaxed);
        let Renewal { is_active, due_ns, .. } = std::mem::take(&mut *self.requests.renewal.lock());
        if is_active || due_ns > 0 && (self.host.env.boot_ns)() < due_ns + TIMEOUT.as_nanos() as u64 {
            self.ask_leader(LeaseAction::Release, AccessReport::default(), RELEASE_TIMEOUT).await;
        }
    }

    async fn ask_leader(
        &self,
        action: LeaseAction,
        AccessReport { mut accesses, unlogged }: AccessReport,
        timeout: Duration,
    ) -> Option<(ReadResponse, Grant)> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader;
        let to = leader.map(ReplicaId::unpack).filter(|leader| *leader != self.me)?;
        if planted(Bug::FollowerAccessesAreLost) {
            accesses.clear();
        }
        let (mut body, env) = (BytesMut::with_capacity(64), self.host.env);
        Address { partition: self.partition.id(), generation: self.generation, from: self.me, to }
            .write(&mut body, Kind::Read);
        ReadRequest { action, session: self.requests.session, accesses, unlogged }.write(&mut body);
        let (asked_ns, asked_tick) = ((env.boot_ns)(), (env.tick)());
        let mut reply = Reader(self.host.rpc.call(to.node, body.freeze(), timeout).await.ok()?);
        reply.u8().ok().filter(|status| *status == STATUS_OK)?;
        let response = ReadResponse::read(&mut reply).ok()?;
        let begun_ns = if planted(Bug::ReadLeaseCountsFromGrant) { (env.boot_ns)() } else { asked_ns };
        let expiry = ms_of(response.tick) + response.lease_ns / 1_000_000 + CLOCK_SLACK_MS;
        let grant = Grant {
            // As for the leader's lease, clock rates may differ by 20 %.
            until_ns: if response.lease_ns == 0 { 0 } else { begun_ns + response.lease_ns / 5 * 4 },
            since_index: response.since_index,
            horizon: Horizon { expiry, eviction: response.cold_before },
            leader_tick: response.tick,
            // The clocks count as equal as far as the round trip can explain their difference.
            offset: response.tick.wrapping_sub(response.tick.max(asked_tick).min((env.tick)())) as i64,
        };
        Some((response, grant))
    }
}
