//! The unblock task, which proposes attempts for the commands blocked at a leader. It runs while there are any.

use super::NodeProbe;
use super::queue::Waiters;
use crate::partition::Refusal;
use crate::partition::reply_guard::ReplyGuard;
use crate::partition::{ANY_TERM, Partition, PartitionState, Replies, Role, SubBatch, SubBatchOutcome};
use bytes::BytesMut;
use futures::FutureExt;
use futures::future::join_all;
use larder_base::clock::UnixMs;
use larder_base::env::Env;
use larder_base::ids::{ClientId, NodeNo};
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::request_id::{Answer, RequestId};
use larder_engine::spec::blocking;
use larder_keyspace::Scope;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Most attempts in a round.
const ROUND_COMMANDS_MAX: usize = 256;
/// Pause after a round was refused, so that it is not proposed again and again while this replica still counts as the
/// leader.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// Interval at which the log gets the shared request ids of the commands that are still blocked.
const RENEWAL_PERIOD: Duration = Duration::from_secs(5);
/// Most request ids in a sub-batch.
const RENEWAL_COMMANDS_MAX: usize = 2048;

/// How long a node may take to answer before its clients are skipped, and the pause before it is asked again.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const SILENCE_PAUSE: Duration = Duration::from_millis(50);

/// Starts the unblock task of `partition` if there is none, and wakes it. `waiters` belongs to that partition, whose
/// lock is held.
pub(crate) fn attend(partition: &Arc<Partition>, waiters: &mut Waiters) {
    if let Some(wake) = waiters.register_unblock_task() {
        let env = *waiters.env;
        (env.spawn)(Box::pin(run(Arc::clone(partition), wake, env)));
    }
    waiters.wake();
}

/// The unblock task's next action.
enum Step {
    /// End: no command is blocked.
    Exit,
    /// Wait until it is woken.
    Wait,
    /// Propose these attempts.
    Round {
        ids: Vec<u64>,
        /// Origin nodes that must answer a probe first.
        homes: Vec<(NodeNo, NodeProbe)>,
        sub_batch: SubBatch,
        outcome: oneshot::Receiver<SubBatchOutcome>,
    },
}

async fn run(partition: Arc<Partition>, wake: Arc<Notify>, env: Env) {
    let (mut renewal, mut is_renewal_due) = ((env.sleep)(RENEWAL_PERIOD), false);
    // The sub-batches that have waited since before the current round was chosen.
    let mut held = Vec::new();
    loop {
        if std::mem::take(&mut is_renewal_due) || (&mut renewal).now_or_never().is_some() {
            renew_request_ids(&partition).await;
            renewal = (env.sleep)(RENEWAL_PERIOD);
        }
        let (step, has_open_turns) = {
            let mut state = partition.locked().await;
            held.append(&mut state.waiters.pipelines.held);
            (next_step(&mut state, &partition), state.waiters.has_open_turns())
        };
        if !matches!(step, Step::Round { .. }) {
            held.drain(..).for_each(|sub_batch| partition.propose(sub_batch));
        }
        match step {
            Step::Exit => return,
            Step::Wait if has_open_turns => _ = env.timeout(super::queue::TURN, wake.notified()).await,
            Step::Wait => tokio::select! {
                biased;
                () = wake.notified() => {}
                () = &mut renewal => is_renewal_due = true,
            },
            Step::Round { ids, homes, sub_batch, outcome } => {
                if !homes.is_empty() && !is_still_wanted(&partition, &ids, &homes, env).await {
                    continue;
                }
                partition.propose(sub_batch);
                let outcome = outcome.await.unwrap_or(SubBatchOutcome::Uncertain);
                let refused = matches!(outcome, SubBatchOutcome::Refused(why) if why != Refusal::Locked);
                {
                    let mut guard = partition.locked().await;
                    let state = &mut *guard;
                    state.waiters.end_round(&ids, outcome, &mut state.keyspace);
                }
                held.drain(..).for_each(|sub_batch| partition.propose(sub_batch));
                if refused {
                    (env.sleep)(REFUSED_PAUSE).await;
                }
            }
        }
    }
}

/// Logs the shared request ids of blocked commands, without the commands: each replica records that they are not served
/// yet. A command may wait for days, longer than a replica exists or remembers (`partition::recent_outcomes`). No round
/// may overtake this, so the unblock task waits for it.
async fn renew_request_ids(partition: &Partition) {
    let (request_ids, term_max): (Vec<RequestId>, _) = {
        let state = partition.locked().await;
        (state.waiters.shared_request_ids().filter(|_| state.role == Role::Leader).collect(), state.term)
    };
    let propose = |request_ids: &[RequestId]| {
        // Speculative execution leaves out a leading request id that has no effects.
        let mut encoded = BytesMut::new();
        for request_id in [RequestId::UNTRACKED].iter().chain(request_ids) {
            request_id.encode(&mut encoded, Scope::Nothing, Answer::Follows);
        }
        let (done, outcome) = oneshot::channel();
        let (encoded, client) = (encoded.freeze(), ClientId::NONE);
        partition.propose(SubBatch {
            encoded,
            count: 0,
            grows: false,
            scripts: false,
            watch: None,
            client,
            reply_bytes_max: None,
            term_max,
            done,
        });
        outcome
    };
    join_all(request_ids.chunks(RENEWAL_COMMANDS_MAX).map(propose)).await;
}

/// Probes the origin nodes of a round. Cancels the round if a node does not answer, or has reported that a client is
/// gone.
async fn is_still_wanted(partition: &Arc<Partition>, ids: &[u64], homes: &[(NodeNo, NodeProbe)], env: Env) -> bool {
    let silent = silent(homes, env).await;
    let nodes: Vec<NodeNo> = silent.iter().map(|(no, _)| *no).collect();
    {
        let has_lease = partition.lease_holds((env.boot_ns)());
        let mut guard = partition.locked().await;
        let state = &mut *guard;
        if nodes.is_empty() && !(has_lease && state.waiters.has_any_ended(ids)) {
            return true;
        }
        state.waiters.cancel_round(ids, &nodes, has_lease, &mut state.keyspace);
    }
    for (no, ask) in silent {
        (env.spawn)(Box::pin(until_responsive(Arc::clone(partition), no, ask, env)));
    }
    false
}

/// Probes the nodes, and returns those that do not answer.
async fn silent(homes: &[(NodeNo, NodeProbe)], env: Env) -> Vec<(NodeNo, NodeProbe)> {
    let asked = homes.iter().map(|(_, ask)| env.timeout(ANSWER_TIMEOUT, ask()));
    let answers = join_all(asked).await;
    homes.iter().zip(answers).filter(|(_, answer)| *answer != Some(true)).map(|(home, _)| home.clone()).collect()
}

/// Probes a node until it answers, or none of its clients is blocked here any more.
async fn until_responsive(partition: Arc<Partition>, node: NodeNo, ask: NodeProbe, env: Env) {
    loop {
        (env.sleep)(SILENCE_PAUSE).await;
        let is_needed = partition.locked().await.waiters.has_any_of(node);
        if !is_needed || env.timeout(ANSWER_TIMEOUT, ask()).await == Some(true) {
            return partition.locked().await.waiters.mark_responsive(node);
        }
    }
}

fn next_step(state: &mut PartitionState, partition: &Partition) -> Step {
    state.waiters.pass_turns_on();
    if state.waiters.is_empty() {
        state.waiters.unregister_unblock_task();
        return Step::Exit;
    }
    if state.role != Role::Leader || !state.waiters.is_between_rounds() {
        return Step::Wait;
    }
    let clocks = *state.waiters.env;
    let now = clocks.unix_ms().max(state.clock);
    let chosen = choose_attempts(state, now);
    let has_lease = partition.lease_holds((clocks.boot_ns)());
    let (mut ids, mut bytes, mut grows) = (Vec::new(), BytesMut::new(), false);
    let mut homes: Vec<(NodeNo, NodeProbe)> = Vec::new();
    let mut has_request_ids = false;
    for id in chosen {
        let Some(wanted) = state.waiters.wanted(id) else { continue };
        if wanted.is_locked(state) {
            state.waiters.park(id, &mut state.keyspace);
            continue;
        }
        if ids.len() == ROUND_COMMANDS_MAX {
            // They go into the next round.
            state.waiters.postpone(id);
            continue;
        }
        if has_lease && !wanted.writes {
            attempt_read(state, id, &wanted, now);
            continue;
        }
        if wanted.request_id.is_some() || has_request_ids {
            let request_id = wanted.request_id.unwrap_or(RequestId::UNTRACKED);
            request_id.encode(&mut bytes, encoded_batch::scope(&wanted.batch), Answer::Follows);
            has_request_ids = true;
        }
        bytes.extend_from_slice(&wanted.batch);
        grows |= wanted.grows;
        // A command that has just arrived needs no probe.
        if let Some(home) = wanted.home.as_ref().filter(|_| !state.waiters.is_first(id))
            && !homes.iter().any(|(no, _)| *no == home.0)
        {
            homes.push(home.clone());
        }
        ids.push(id);
    }
    if ids.is_empty() {
        return Step::Wait;
    }
    state.waiters.begin_round(&ids);
    let (done, outcome) = oneshot::channel();
    let sub_batch = SubBatch {
        scripts: ReplyGuard::of(state, &bytes).is_needed(),
        encoded: bytes.freeze(),
        count: ids.len() as u32,
        grows,
        watch: None,
        client: ClientId::NONE,
        // With this term, an origin node that has lost the response can decide whether its client may still be
        // served (`partition::tracked_requests`).
        reply_bytes_max: None,
        term_max: if has_request_ids { state.term } else { ANY_TERM },
        done,
    };
    Step::Round { ids, homes, sub_batch, outcome }
}

/// Attempts a read without a proposal, which the lease allows.
fn attempt_read(state: &mut PartitionState, id: u64, wanted: &super::BlockedCommand, now: UnixMs) {
    let reply = wanted.attempt(state, now, id);
    if blocking::is_null(&reply) {
        state.waiters.note_empty_attempt(id, &mut state.keyspace);
    } else {
        state.waiters.answer(id, SubBatchOutcome::Applied(Replies::one(reply)), &mut state.keyspace);
    }
}

/// The blocked commands that are worth an attempt now, in the order of their arrival.
fn choose_attempts(state: &mut PartitionState, now: UnixMs) -> Vec<u64> {
    let mut chosen: BTreeSet<u64> = BTreeSet::new();
    let pending: Vec<u64> = state.waiters.pending().collect();
    let mut touched = state.keyspace.take_touched();
    touched.extend(state.waiters.take_untaken());
    // If a command's first attempt is due, those that came earlier are tried before it, on each of its keys.
    for id in pending {
        if let Some(wanted) = state.waiters.wanted(id) {
            chosen.insert(id);
            if state.waiters.is_first(id) {
                touched.extend(wanted.keys.iter().map(|key| (wanted.database, Arc::clone(key))));
            }
        }
    }
    // After a failover, thousands of commands name the same key.
    for awaited in BTreeSet::from_iter(touched) {
        for worth in state.waiters.lines(&awaited) {
            // Each command takes at least one element.
            let mut left = state.worth_of(&awaited, worth, now);
            let mut from = 0;
            while let Some(id) = state.waiters.next_in_line(&awaited, worth, from).filter(|_| left > 0) {
                from = id + 1;
                if state.waiters.wanted(id).is_some() {
                    left -= 1;
                    chosen.insert(id);
                }
            }
        }
    }
    let mut chosen: Vec<u64> = chosen.into_iter().collect();
    if planted(Bug::LastWaiterFirst) {
        chosen.reverse();
    }
    chosen
}
