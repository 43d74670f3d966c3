//! The unblock task, which proposes attempts for the commands blocked at a leader. It runs while there are any.

use super::AskNode;
use super::queue::Waiters;
use crate::partition::{ANY_TERM, Partition, PartitionState, Role, Share, ShareOutcome};
use bytes::BytesMut;
use futures::future::join_all;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_base::world::World;
use larder_engine::exec::block;
use larder_engine::internal::receipt::{Answer, Receipt};
use larder_engine::spec::blocking;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};

/// Most attempts in a round.
const ROUND_COMMANDS_MAX: usize = 256;
/// Pause after a round was refused, so that it is not proposed again and again while this replica still counts as the
/// leader.
const REFUSED_PAUSE: Duration = Duration::from_millis(10);

/// How long a node may take to answer before its clients are skipped, and the pause before it is asked again.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
const SILENCE_PAUSE: Duration = Duration::from_millis(50);

/// Starts the unblock task of `partition` if there is none, and wakes it. `waiters` belongs to that partition, whose
/// lock is held.
pub(crate) fn attend(partition: &Arc<Partition>, waiters: &mut Waiters) {
    if let Some(wake) = waiters.appoint() {
        let world = waiters.world;
        (world.spawn)(Box::pin(run(Arc::clone(partition), wake, world)));
    }
    waiters.wake();
}

/// The unblock task's next action.
enum Step {
    /// End: no command is blocked.
    Go,
    /// Wait until it is woken.
    Rest,
    /// Propose these attempts.
    Round {
        ids: Vec<u64>,
        /// Origin nodes that must answer a probe first.
        homes: Vec<(NodeNo, AskNode)>,
        share: Share,
        outcome: oneshot::Receiver<ShareOutcome>,
    },
}

async fn run(partition: Arc<Partition>, wake: Arc<Notify>, world: World) {
    loop {
        let step = partition.locked().await.next_step(&partition);
        match step {
            Step::Go => return,
            Step::Rest => wake.notified().await,
            Step::Round { ids, homes, share, outcome } => {
                if !homes.is_empty() && !is_still_wanted(&partition, &ids, &homes, world).await {
                    continue;
                }
                partition.propose(share);
                let outcome = outcome.await.unwrap_or(ShareOutcome::Uncertain);
                let refused = matches!(outcome, ShareOutcome::Refused(_));
                {
                    let mut guard = partition.locked().await;
                    let state = &mut *guard;
                    state.waiters.end_round(&ids, outcome, &mut state.keyspace);
                }
                if refused {
                    (world.sleep)(REFUSED_PAUSE).await;
                }
            }
        }
    }
}

/// Probes the origin nodes of a round. Cancels the round if a node does not answer, or has reported that a client is
/// gone.
async fn is_still_wanted(partition: &Arc<Partition>, ids: &[u64], homes: &[(NodeNo, AskNode)], world: World) -> bool {
    let silent = silent(homes, world).await;
    let nodes: Vec<NodeNo> = silent.iter().map(|(no, _)| *no).collect();
    {
        let sure = partition.lease_holds((world.boot_ns)());
        let mut guard = partition.locked().await;
        let state = &mut *guard;
        if nodes.is_empty() && !(sure && state.waiters.has_any_ended(ids)) {
            return true;
        }
        state.waiters.call_off(ids, &nodes, sure, &mut state.keyspace);
    }
    for (no, ask) in silent {
        (world.spawn)(Box::pin(until_heard(Arc::clone(partition), no, ask, world)));
    }
    false
}

/// Probes the nodes, and returns those that do not answer.
async fn silent(homes: &[(NodeNo, AskNode)], world: World) -> Vec<(NodeNo, AskNode)> {
    let asked = homes.iter().map(|(_, ask)| world.timeout(ANSWER_TIMEOUT, ask()));
    let answers = join_all(asked).await;
    homes.iter().zip(answers).filter(|(_, answer)| *answer != Some(true)).map(|(home, _)| home.clone()).collect()
}

/// Probes a node until it answers, or none of its clients is blocked here any more.
async fn until_heard(partition: Arc<Partition>, node: NodeNo, ask: AskNode, world: World) {
    loop {
        (world.sleep)(SILENCE_PAUSE).await;
        let is_needed = partition.locked().await.waiters.has_any_of(node);
        if !is_needed || world.timeout(ANSWER_TIMEOUT, ask()).await == Some(true) {
            return partition.locked().await.waiters.is_heard(node);
        }
    }
}

impl PartitionState {
    fn next_step(&mut self, partition: &Partition) -> Step {
        if self.waiters.is_empty() {
            self.waiters.retire();
            return Step::Go;
        }
        if self.role != Role::Leader || !self.waiters.is_between_rounds() {
            return Step::Rest;
        }
        let clocks = self.waiters.world;
        let now = clocks.unix_ms().max(self.clock);
        let mut chosen: BTreeSet<u64> = BTreeSet::new();
        let pending: Vec<u64> = self.waiters.pending().collect();
        let mut touched = self.keyspace.take_touched();
        touched.extend(self.waiters.take_untaken());
        // If a command's first attempt is due, those that came earlier are tried before it, on each of its keys.
        for id in pending {
            if let Some(wanted) = self.waiters.wanted(id) {
                chosen.insert(id);
                if self.waiters.is_first(id) {
                    touched.extend(wanted.keys.iter().map(|key| (wanted.database, Arc::clone(key))));
                }
            }
        }
        for awaited in touched {
            for worth in self.waiters.lines(&awaited) {
                // Each command takes at least one element.
                let mut left = self.worth_of(&awaited, worth, now);
                let mut from = 0;
                while let Some(id) = self.waiters.next_in_line(&awaited, worth, from).filter(|_| left > 0) {
                    from = id + 1;
                    if self.waiters.wanted(id).is_some() {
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
        let alone = partition.lease_holds((clocks.boot_ns)());
        let (mut ids, mut bytes, mut grows) = (Vec::new(), BytesMut::new(), false);
        let mut homes: Vec<(NodeNo, AskNode)> = Vec::new();
        let mut signed = false;
        for id in chosen {
            let Some(wanted) = self.waiters.wanted(id) else { continue };
            if ids.len() == ROUND_COMMANDS_MAX {
                // They go into the next round.
                self.waiters.postpone(id);
                continue;
            }
            if alone && !wanted.writes {
                // Under the lease, a read can be attempted without a proposal.
                let reply = wanted.attempt(self, now, id);
                if !blocking::is_null(&reply) {
                    let reply = ShareOutcome::Applied(super::one_reply(reply));
                    self.waiters.answer(id, reply, &mut self.keyspace);
                } else {
                    self.waiters.in_vain(id, &mut self.keyspace);
                }
                continue;
            }
            if wanted.receipt.is_some() || signed {
                let receipt = wanted.receipt.unwrap_or(Receipt::NOBODYS);
                receipt.encode(&mut bytes, block::scope(&wanted.block), Answer::Follows);
                signed = true;
            }
            bytes.extend_from_slice(&wanted.block);
            grows |= wanted.grows;
            // A command that has just arrived needs no probe.
            if let Some(home) = wanted.home.as_ref().filter(|_| !self.waiters.is_first(id))
                && !homes.iter().any(|(no, _)| *no == home.0)
            {
                homes.push(home.clone());
            }
            ids.push(id);
        }
        if ids.is_empty() {
            return Step::Rest;
        }
        self.waiters.begin_round(&ids);
        let (done, outcome) = oneshot::channel();
        let share = Share {
            block: bytes.freeze(),
            count: ids.len() as u32,
            grows,
            scripts: false,
            watch: None,
            by: 0,
            // With this term, an origin node that has lost the response can decide whether its client may still be
            // served (`partition::receipts`).
            term_max: if signed { self.term } else { ANY_TERM },
            done,
        };
        Step::Round { ids, homes, share, outcome }
    }
}
