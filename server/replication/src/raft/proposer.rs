//! Group commit: the waiting sub-batches of all connections go into one log entry. (A sub-batch is one connection's
//! commands for one partition in a batch.)
//!
//! ```text
//! connections --sub-batch--> inbox --(one entry after another)--> Raft --apply--> each sub-batch's `done`
//! ```
//! A log entry costs about the same however much it holds, so entries are made as full as the load allows: while one is
//! in flight, sub-batches gather in the inbox. Only where an entry takes long to arrive are there several in flight
//! (`raft::flights`).

use super::entry_builder::Queue;
use super::group::GroupHost;
use super::in_flight::ENTRIES_MAX;
use super::inbox::Inbox;
use super::machine::Machine;
use super::planted_replies;
use super::types::{GroupTypes, SubBatchResponder};
use crate::partition::entry::{LeaderId, Mutations};
use crate::partition::memory::wait::{MemoryWait, Verdict};
use crate::partition::speculation::SpeculationOutcome;
use crate::partition::{Partition, SubBatchOutcome, sub_batch};
use crate::persistence_hooks::write_gate;
use larder_base::clock::{Tick, UnixMs, tick_of, ticks_in};
use larder_base::planted::{Bug, planted};
use larder_keyspace::collections::limits::Limits;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant, Raft};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often the proposer yields to other tasks before it makes an entry, so that connections with commands ready can
/// add their sub-batches. On an idle core that takes no time; on a busy one it gathers more.
const GATHERING_TURNS: usize = 3;
/// Retry interval for writes that wait for memory.
const MEMORY_POLL_PERIOD: Duration = Duration::from_millis(2);

/// Consecutive checks after which an entry that is not in the log counts as lost.
const CHECKS_UNTIL_LOST: u32 = 50;

/// The partition's clock as its leader advances it: the wall clock, but never backwards, and by monotonic time where
/// the wall clock is behind.
struct EntryClock<I> {
    last: Tick,
    at: I,
}

impl<I: Instant> EntryClock<I> {
    fn next(&mut self, applied: UnixMs, wall: Tick) -> Tick {
        let now = I::now();
        let steady = self.last + ticks_in(now - self.at);
        let next = wall.max(tick_of(applied)).max(if self.last == 0 { 0 } else { steady });
        (self.last, self.at) = (next, now);
        next
    }
}

/// Proposes what arrives in `inbox` for the group `raft`.
pub(super) struct Proposer<RT: AsyncRuntime> {
    pub raft: Raft<GroupTypes<RT>, Machine>,
    pub partition: Arc<Partition>,
    pub inbox: Arc<Inbox>,
    pub host: Arc<GroupHost>,
    pub seed: u64,
}

/// A speculatively executed entry that has been proposed.
struct SpeculativeProposal {
    leader: LeaderId,
    mutations: Arc<Mutations>,
    /// Set if it was certainly not appended.
    refused: Arc<AtomicBool>,
    /// Consecutive checks that did not find it in the log.
    looks: u32,
}

/// Proposes until the inbox is closed.
pub(super) async fn run<RT: AsyncRuntime>(proposer: Proposer<RT>) {
    let Proposer { raft, partition, inbox, host, seed } = proposer;
    let (room, tick, boot_ns) = (Arc::clone(&host.room), host.env.tick, host.env.boot_ns);
    partition.set_proposer_thread();
    let me = *raft.node_id();
    let mut clock = EntryClock { last: 0, at: RT::Instant::now() };
    let mut number = 0u64;
    let mut queue = Queue::default();
    // The waits for memory of ordinary sub-batches (first) and of a long one.
    let mut memory_wait: [Option<MemoryWait>; 2] = [None, None];
    // The last speculatively executed entry.
    let mut speculated: Option<SpeculativeProposal> = None;
    while !inbox.closed.load(Ordering::Acquire) {
        let (mut short, mut early) = (false, false);
        queue.set_entry_bytes_max(room.entry_bytes_max(boot_ns()));
        queue.begin_round();
        if inbox.flights.has_room() {
            for _ in 0..GATHERING_TURNS {
                tokio::task::yield_now().await;
            }
        }
        while inbox.flights.has_room() {
            let leader = raft.server_metrics().borrow_watched().vote.leader_id;
            speculated.take_if(|before| before.leader != leader);
            // No other entry may be proposed while a speculative one is in flight.
            if speculated.is_some() && !inbox.flights.none() {
                break;
            }
            if let Some(before) = &mut speculated
                && before.refused.load(Ordering::Acquire)
            {
                // A leader that has lost its quorum for a while refuses entries, and may still go on in the same term.
                // Until this one is in the log, nothing else may be.
                RT::sleep(MEMORY_POLL_PERIOD).await;
                before.refused.store(false, Ordering::Release);
                before.looks = 0;
                let begun_ns = boot_ns();
                inbox.flights.begin();
                let finished = {
                    let inbox = Arc::clone(&inbox);
                    move || inbox.finish_entry(begun_ns, boot_ns())
                };
                let responder = SubBatchResponder::new(Vec::new(), Box::new(finished));
                let responder = responder.of_speculated(leader.node_id, &before.refused);
                let write = raft.write(Arc::clone(&before.mutations)).with_leader(leader);
                let _ = write.responder(responder).await;
                continue;
            }
            if let Some(before) = &mut speculated {
                let (is_settled, applied) = {
                    let state = partition.locked().await;
                    (!state.has_uncommitted(), state.applied)
                };
                if !is_settled {
                    // openraft has reported no outcome. If the whole log stays applied for a while, the entry is not in
                    // it.
                    let last = raft.data_metrics().borrow_watched().last_log;
                    before.looks = if last == applied { before.looks + 1 } else { 0 };
                    before.refused.store(before.looks > CHECKS_UNTIL_LOST, Ordering::Release);
                    early = true;
                    break;
                }
                speculated = None;
            }
            let Some(mut draft) = queue.next(&inbox) else { break };
            draft.refuse_outdated(leader.term, &partition.fences);
            if leader.node_id == me
                && let Some(refusal) = write_gate::refusal::<RT>(&host, &raft, &partition, draft.bytes).await
            {
                draft.refuse_unless(|sub_batch| !write_gate::writes(&sub_batch.block), refusal);
            }
            if draft.sub_batches.is_empty() {
                continue;
            }
            // A database that has outrun its evictions must not block the others.
            if draft.grows()
                && queue.hold_back(&mut draft, |sub_batch| room.database_quotas.hold_back(&sub_batch.block, boot_ns()))
            {
                short = true;
                if draft.sub_batches.is_empty() {
                    continue;
                }
            }
            // WATCH checks and speculative execution must see all earlier entries applied.
            if !inbox.flights.none() && (draft.goes_alone() || partition.locked().await.stores_events()) {
                queue.defer(draft);
                break;
            }
            let mut expects = None;
            if let Some(token) = draft.sub_batches[0].watch.clone()
                && !planted(Bug::WatchIsCheckedTooEarly)
            {
                // Everything before it is applied, since no entry is in flight.
                let state = partition.locked().await;
                if token.load(Ordering::Acquire) {
                    drop(state);
                    let _ = draft.sub_batches.remove(0).done.send(SubBatchOutcome::Dirty);
                    continue;
                }
                expects = state.applied;
            }
            let needs = (draft.bytes, draft.commands);
            let scripts = draft.sub_batches.iter().any(|sub_batch| sub_batch.scripts);
            let mut is_full = false;
            let verdict = if draft.grows() || scripts {
                room.judge(&partition, needs, &mut memory_wait[usize::from(draft.is_long)], boot_ns())
            } else {
                let cost = room.cost(draft.bytes, draft.commands);
                room.take_anyway(cost);
                Verdict::Goes(cost)
            };
            let cost = match verdict {
                Verdict::Goes(cost) => cost,
                Verdict::Waits => {
                    short = true;
                    queue.put_back(draft);
                    continue;
                }
                Verdict::Refused if draft.grows() => {
                    queue.refuse_growth(draft);
                    continue;
                }
                // A script runs nevertheless, since it may be one that frees memory.
                Verdict::Refused => {
                    is_full = true;
                    let cost = room.cost(draft.bytes, draft.commands);
                    room.take_anyway(cost);
                    cost
                }
            };
            number += 1;
            let begun_ns = boot_ns();
            inbox.flights.begin();
            let (applied_clock, limits, level, stores_events) = {
                let mut state = partition.locked().await;
                if state.observers.events {
                    state.senders.truncate(ENTRIES_MAX as usize - 1);
                    state
                        .senders
                        .push_front((seed ^ number, draft.sub_batches.iter().map(|sub_batch| sub_batch.by).collect()));
                }
                (state.clock, *state.keyspace.limits(), state.level, state.stores_events())
            };
            // Keyspace notifications are stored in the same entry, so the commands have to run before it is proposed.
            let speculates = scripts || stores_events && !draft.is_order();
            let limits = (limits != Limits::DEFAULT).then(|| Box::new(limits));
            let tick = clock.next(applied_clock, tick());
            let mut mutations = Mutations { tick, seed: seed ^ number, expects, limits, level, blocks: Vec::new() };
            // Held until the entry is in flight.
            let mut _stays = None;
            let mut is_speculated = speculates;
            if speculates {
                _stays = inbox.handover.prevent(leader.term).await;
                mutations.expects = None;
                mutations.blocks = draft.sub_batches.iter().map(|sub_batch| sub_batch.block.clone()).collect();
                let commands = Arc::new(mutations.clone());
                let first = match _stays.is_some() && raft.is_leader() {
                    true => partition.execute_speculatively(leader, (commands, is_full), boot_ns).await,
                    false => Ok(SpeculationOutcome::NotYet),
                };
                match first {
                    Ok(SpeculationOutcome::Propose(changes)) => mutations.blocks = changes,
                    Err(error) => {
                        tracing::error!(partition = partition.id().0, %error, "speculative execution of a script was aborted");
                        draft.give_up();
                        is_speculated = false;
                    }
                    other => {
                        room.give_back(cost);
                        inbox.flights.cancel();
                        match other {
                            Ok(SpeculationOutcome::Answered(applied)) => sub_batch::answer(draft.sub_batches, &applied),
                            Ok(_) if _stays.is_some() && raft.is_leader() => {
                                early = true;
                                queue.put_back(draft);
                            }
                            _ => draft.refuse(),
                        }
                        continue;
                    }
                }
            }
            let (blocks, mut done) = sub_batch::split(draft.sub_batches);
            if !is_speculated {
                mutations.blocks = blocks;
                planted_replies::answer(&partition, &mutations.blocks, &mut done);
            }
            let finished = {
                let (inbox, room) = (Arc::clone(&inbox), Arc::clone(&room));
                move || {
                    if !planted(Bug::ReservedMemoryLeaks) {
                        room.give_back(cost);
                    }
                    inbox.finish_entry(begun_ns, boot_ns());
                }
            };
            // An error means that the group has stopped; the dropped responder answers.
            let mutations = Arc::new(mutations);
            let write = raft.write(Arc::clone(&mutations)).with_leader(leader);
            let mut responder = SubBatchResponder::new(done, Box::new(finished));
            if is_speculated {
                let refused = Arc::default();
                responder = responder.of_speculated(leader.node_id, &refused);
                speculated = Some(SpeculativeProposal { leader, mutations, refused, looks: 0 });
            } else {
                responder = responder.of_entry(&partition, mutations.seed, leader.term);
            }
            inbox.note(responder.waiting());
            let _ = write.responder(responder).await;
            let rest = host.pace.writers_rest(partition.id(), needs.0);
            if !rest.is_zero() {
                RT::sleep(rest).await;
            }
        }
        if short || early {
            if short {
                room.request_eviction();
            }
            let _ = RT::timeout(MEMORY_POLL_PERIOD, inbox.wake.notified()).await;
        } else {
            inbox.wake.notified().await;
        }
    }
    queue.refuse_all();
    inbox.refuse_all();
}
