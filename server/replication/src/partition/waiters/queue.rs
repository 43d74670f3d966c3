//! The queues of blocked commands: one for each key, in order of arrival.

use super::pipelines::Pipelines;
use super::{Awaited, BlockedCommand, NodeProbe};
use crate::partition::{Refusal, Replies, SubBatchOutcome};
use larder_base::env::Env;
use larder_base::ids::NodeNo;
use larder_base::planted::{Bug, planted};
use larder_engine::exec::encoded_batch;
use larder_engine::internal::request_id::RequestId;
use larder_engine::internal::transaction::claims;
use larder_engine::spec::blocking;
use larder_engine::spec::blocking::AttemptsFn;
use larder_keyspace::Keyspace;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio::sync::{Notify, oneshot};

/// Bytes that a command in the queues takes besides its own and its keys'.
const WAITER_BYTES: usize = 320;

/// How long a coordinator has to use its turn.
pub const TURN: std::time::Duration = std::time::Duration::from_millis(50);

/// A blocked command.
struct Waiter {
    wanted: Arc<BlockedCommand>,
    done: oneshot::Sender<SubBatchOutcome>,
    /// An attempt is pending, whatever its keys hold.
    pending: bool,
    /// An attempt is in flight.
    under_way: bool,
    /// It has timed out: if the next attempt yields null, that is the reply.
    last: bool,
    /// An attempt has found nothing since it arrived. Only then may it time out.
    was_in_vain: bool,
    /// Its client does not wait for the outcome any more.
    gone: bool,
}

/// The commands that wait for a key, in one line for each kind of value that can serve them. Mostly there is one.
type Queue = SmallVec<(AttemptsFn, BTreeSet<u64>), 1>;

fn line(queue: &mut Queue, worth: AttemptsFn) -> &mut BTreeSet<u64> {
    let at = queue.iter().position(|(other, _)| std::ptr::fn_addr_eq(*other, worth));
    let at = at.unwrap_or_else(|| {
        queue.push((worth, BTreeSet::new()));
        queue.len() - 1
    });
    &mut queue[at].1
}

/// The blocked commands of a partition.
#[derive(Default)]
pub struct Waiters {
    /// Ids grow: their order is the order of arrival.
    next_id: u64,
    waiting: BTreeMap<u64, Waiter>,
    queues: HashMap<Awaited, Queue>,
    /// Commands with a pending attempt, whatever their keys hold.
    pending: BTreeSet<u64>,
    /// Those of them that have had no attempt yet.
    fresh: BTreeSet<u64>,
    bytes: usize,
    /// Whether a round of attempts is in progress.
    round: bool,
    /// Nodes that did not answer a probe. Nothing is popped for their clients.
    silent: BTreeSet<NodeNo>,
    /// Keys that the next round must check again, because their attempts were cancelled.
    untaken: Vec<Awaited>,
    /// Commands whose attempts wait for a lock, and the number of locks that were released before.
    parked: BTreeSet<u64>,
    releases: u64,
    /// The version of the key map by which all commands belong here.
    map_version: u64,
    /// Keys for which a coordinator was woken, and the boot time from which its turn passes on if it is unused.
    offered: Vec<Awaited>,
    offered_until_ns: u64,
    /// Wakes the unblock task, where there is one.
    unblock_task: Option<Arc<Notify>>,
    pub(super) pipelines: Box<Pipelines>,
    pub(crate) env: Box<Env>,
}

impl Waiters {
    pub fn within(env: Env) -> Self {
        Self { env: Box::new(env), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Approximate bytes that they take.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The id that the next command will get.
    pub fn next_id(&self) -> u64 {
        self.next_id
    }

    /// Whether a command with a lower id than `horizon` waits for a key.
    pub fn has_older(&self, key: &Awaited, horizon: u64) -> bool {
        let is_older = |(_, line): &(_, BTreeSet<u64>)| line.first().is_some_and(|id| *id < horizon);
        self.queues.get(key).is_some_and(|queue| queue.iter().any(is_older))
    }

    /// The keys that are waited for.
    pub fn keys(&self) -> impl Iterator<Item = &Awaited> {
        self.queues.keys()
    }

    /// How many of them are waited for by a command that is worth an attempt even if the key does not exist
    /// (XREADGROUP).
    pub fn keys_that_may_go(&self) -> usize {
        self.queues.values().filter(|queue| queue.iter().any(|(worth, _)| worth(None) > 0)).count()
    }

    /// Adds a command. With `pending`, its first attempt is still to be made.
    pub fn add(
        &mut self,
        wanted: BlockedCommand,
        pending: bool,
        done: oneshot::Sender<SubBatchOutcome>,
        keyspace: &mut Keyspace,
    ) -> u64 {
        if let Some((home, _)) = wanted.home.as_ref().filter(|(home, _)| self.silent.contains(home)) {
            // A new command shows that its node is reachable.
            self.mark_responsive(*home);
        }
        let id = self.next_id;
        self.next_id += 1;
        keyspace.select(wanted.database);
        for key in &wanted.keys {
            keyspace.expect(key);
            let awaited = (wanted.database, Arc::clone(key));
            line(self.queues.entry(awaited).or_default(), wanted.blocking.worth).insert(id);
        }
        if pending {
            self.pending.insert(id);
            self.fresh.insert(id);
        }
        self.bytes += bytes_of(&wanted);
        let wanted = Arc::new(wanted);
        let was_in_vain = !pending;
        self.waiting
            .insert(id, Waiter { wanted, done, pending, under_way: false, last: false, was_in_vain, gone: false });
        id
    }

    fn take(&mut self, id: u64, keyspace: &mut Keyspace) -> Option<Waiter> {
        let waiter = self.waiting.remove(&id)?;
        keyspace.select(waiter.wanted.database);
        for key in &waiter.wanted.keys {
            let awaited = (waiter.wanted.database, Arc::clone(key));
            if let Some(queue) = self.queues.get_mut(&awaited) {
                line(queue, waiter.wanted.blocking.worth).remove(&id);
                queue.retain(|(_, line)| !line.is_empty());
                if queue.is_empty() {
                    self.queues.remove(&awaited);
                    keyspace.remove_awaited(key);
                }
            }
        }
        self.pending.remove(&id);
        self.fresh.remove(&id);
        self.parked.remove(&id);
        self.bytes -= bytes_of(&waiter.wanted);
        Some(waiter)
    }

    /// Removes a command and sends it its outcome.
    pub fn answer(&mut self, id: u64, outcome: SubBatchOutcome, keyspace: &mut Keyspace) {
        if let Some(waiter) = self.take(id, keyspace) {
            if waiter.wanted.is_turn && matches!(outcome, SubBatchOutcome::Applied(_)) {
                if self.offered.is_empty() {
                    self.offered_until_ns = (self.env.boot_ns)() + TURN.as_nanos() as u64;
                }
                self.offered.extend(waiter.wanted.keys.iter().map(|key| (waiter.wanted.database, Arc::clone(key))));
            }
            let _ = waiter.done.send(outcome);
        }
    }

    /// Lets the next round check the keys again whose turns are over.
    pub fn pass_turns_on(&mut self) {
        if !self.offered.is_empty() && (self.is_empty() || (self.env.boot_ns)() >= self.offered_until_ns) {
            let awaited = std::mem::take(&mut self.offered).into_iter().filter(|key| self.queues.contains_key(key));
            self.untaken.extend(awaited);
        }
    }

    pub fn has_open_turns(&self) -> bool {
        !self.offered.is_empty()
    }

    /// Sets a command aside until a lock is released. If it has timed out, it is refused instead.
    pub fn park(&mut self, id: u64, keyspace: &mut Keyspace) {
        let Some(waiter) = self.waiting.get_mut(&id) else { return };
        if waiter.last {
            return self.answer(id, SubBatchOutcome::Refused(Refusal::Locked), keyspace);
        }
        waiter.pending = !waiter.was_in_vain;
        self.pending.remove(&id);
        self.parked.insert(id);
    }

    /// Gives the parked commands another attempt, if the number of released locks has changed.
    pub fn unpark(&mut self, releases: u64, is_solo: bool) {
        if std::mem::replace(&mut self.releases, releases) == releases {
            return;
        }
        for id in std::mem::take(&mut self.parked) {
            let Some(waiter) = self.waiting.get_mut(&id).filter(|waiter| !waiter.under_way) else { continue };
            if is_solo {
                self.untaken.extend(waiter.wanted.keys.iter().map(|key| (waiter.wanted.database, Arc::clone(key))));
            } else {
                waiter.pending = true;
                self.pending.insert(id);
            }
        }
    }

    /// Removes a command whose client does not wait for the outcome any more.
    pub fn forget(&mut self, id: u64, keyspace: &mut Keyspace) {
        match self.waiting.get_mut(&id) {
            // It keeps its place until it is known what the attempt did.
            Some(waiter) if waiter.under_way => waiter.gone = true,
            Some(_) if planted(Bug::TimedOutWaiterIsServed) => {}
            Some(_) => drop(self.take(id, keyspace)),
            None => {}
        }
    }

    /// The shared request ids of the commands that have no attempt in flight, oldest first.
    pub fn shared_request_ids(&self) -> impl Iterator<Item = RequestId> {
        let idle = self.waiting.values().filter(|waiter| !waiter.under_way);
        idle.filter_map(|waiter| waiter.wanted.request_id).filter(|request_id| request_id.is_shared())
    }

    /// Removes the commands whose request ids their node has abandoned. An attempt in flight is the last one.
    pub fn shut_out(&mut self, is_given_up: impl Fn(RequestId) -> bool, keyspace: &mut Keyspace) {
        let is_given_up = |waiter: &Waiter| waiter.wanted.request_id.is_some_and(&is_given_up);
        let ids: Vec<u64> = self.waiting.iter().filter(|(_, waiter)| is_given_up(waiter)).map(|(id, _)| *id).collect();
        for id in ids {
            match self.waiting.get_mut(&id) {
                Some(waiter) if waiter.under_way => waiter.gone = true,
                _ => self.answer(id, SubBatchOutcome::Refused(Refusal::Unreachable), keyspace),
            }
        }
    }

    /// Removes a command that has timed out, and returns its outcome. Returns `None` if the command already has an
    /// outcome, if an attempt is in flight or pending, or if this replica is not `sure` of its state: one more attempt
    /// then decides.
    pub fn withdraw(&mut self, id: u64, sure: bool, keyspace: &mut Keyspace) -> Option<SubBatchOutcome> {
        let waiter = self.waiting.get_mut(&id)?;
        let nothing = SubBatchOutcome::Applied(waiter.wanted.nothing());
        if planted(Bug::NullOvertakesAttempt) && waiter.under_way {
            return Some(nothing);
        }
        let is_passed_over =
            !waiter.under_way && waiter.wanted.home.as_ref().is_some_and(|(no, _)| self.silent.contains(no));
        if !is_passed_over && (waiter.under_way || waiter.pending || !sure) {
            waiter.last = true;
            if !waiter.under_way {
                waiter.pending = true;
                self.pending.insert(id);
            }
            return None;
        }
        if !planted(Bug::TimedOutWaiterIsServed) {
            self.take(id, keyspace);
        }
        // The key may have elements. If the origin node is alive after all, it retries.
        Some(if is_passed_over { SubBatchOutcome::Refused(Refusal::Unreachable) } else { nothing })
    }

    /// The lines of a key's queue. Each is named by the function that says what a value is worth to it.
    pub fn lines(&self, key: &Awaited) -> SmallVec<AttemptsFn, 1> {
        self.queues.get(key).map_or_else(SmallVec::new, |queue| queue.iter().map(|(worth, _)| *worth).collect())
    }

    /// The first command in a line of a key's queue with an id of `from` or more.
    pub fn next_in_line(&self, key: &Awaited, worth: AttemptsFn, from: u64) -> Option<u64> {
        let queue = self.queues.get(key)?;
        let (_, line) = queue.iter().find(|(other, _)| std::ptr::fn_addr_eq(*other, worth))?;
        line.range(from..).next().copied()
    }

    /// The command with this id. `None` if an attempt for it is in progress, its client does not wait any more, or its
    /// node does not answer.
    pub fn wanted(&self, id: u64) -> Option<Arc<BlockedCommand>> {
        let waiter = self.waiting.get(&id)?;
        let waits = !waiter.done.is_closed() || planted(Bug::TimedOutWaiterIsServed);
        let is_silent = |(no, _): &(NodeNo, NodeProbe)| self.silent.contains(no);
        let is_passed_over = !self.silent.is_empty() && waiter.wanted.home.as_ref().is_some_and(is_silent);
        (!waiter.under_way && waits && !is_passed_over).then(|| Arc::clone(&waiter.wanted))
    }

    /// Whether any pending attempt can be made now.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty() && (self.silent.is_empty() || self.pending.iter().any(|id| self.wanted(*id).is_some()))
    }

    /// The commands with a pending attempt, in order of arrival.
    pub fn pending(&self) -> impl Iterator<Item = u64> {
        self.pending.iter().copied()
    }

    /// Refuses all commands without an attempt in progress: certainly nothing was done for them here.
    pub fn dismiss(&mut self, refusal: Refusal, keyspace: &mut Keyspace) {
        let idle: Vec<u64> = self.waiting.iter().filter(|(_, waiter)| !waiter.under_way).map(|(id, _)| *id).collect();
        for id in idle {
            self.answer(id, SubBatchOutcome::Refused(refusal), keyspace);
        }
        if self.is_empty() {
            self.wake();
        }
    }

    /// Refuses the commands whose keys have migrated, or that need all keys, each once it has no attempt in progress.
    pub fn dismiss_misrouted(&mut self, keyspace: &mut Keyspace) {
        let Some(own) = keyspace.ownership().filter(|own| own.map.version != self.map_version) else { return };
        let is_misrouted =
            |batch: &[u8]| !keyspace.serves(encoded_batch::scope(batch)) || claims::is_misrouted(Some(own), batch);
        let misrouted = self.waiting.iter().filter(|(_, waiter)| is_misrouted(&waiter.wanted.batch));
        let misrouted: Vec<(u64, bool)> = misrouted.map(|(id, waiter)| (*id, waiter.under_way)).collect();
        if misrouted.is_empty() {
            self.map_version = own.map.version;
        }
        for (id, _) in misrouted.into_iter().filter(|(_, under_way)| !under_way) {
            self.answer(id, SubBatchOutcome::Refused(Refusal::Misrouted), keyspace);
        }
    }

    /// Whether a pending attempt is the first of its command.
    pub fn is_first(&self, id: u64) -> bool {
        self.fresh.contains(&id)
    }

    /// Whether a round may begin.
    pub fn is_between_rounds(&self) -> bool {
        !self.round
    }

    /// Notes that attempts for these commands are in progress.
    pub fn begin_round(&mut self, ids: &[u64]) {
        self.round = true;
        for id in ids {
            self.pending.remove(id);
            self.fresh.remove(id);
            if let Some(waiter) = self.waiting.get_mut(id) {
                waiter.under_way = true;
                waiter.pending = false;
            }
        }
    }

    /// Leaves the attempt for a command to the next round.
    pub fn postpone(&mut self, id: u64) {
        self.fresh.remove(&id);
        if let Some(waiter) = self.waiting.get_mut(&id) {
            waiter.pending = true;
            self.pending.insert(id);
        }
    }

    /// Notes that an attempt without a proposal yielded null.
    pub fn note_empty_attempt(&mut self, id: u64, keyspace: &mut Keyspace) {
        let Some(waiter) = self.waiting.get_mut(&id) else { return };
        waiter.pending = false;
        waiter.was_in_vain = true;
        self.pending.remove(&id);
        self.fresh.remove(&id);
        if waiter.last {
            let nothing = SubBatchOutcome::Applied(waiter.wanted.nothing());
            self.answer(id, nothing, keyspace);
        }
    }

    /// Whether any of these commands has ended while a round was being prepared: its time is over, or its client has
    /// gone.
    pub fn has_any_ended(&self, ids: &[u64]) -> bool {
        ids.iter().filter_map(|id| self.waiting.get(id)).any(|waiter| waiter.last && waiter.was_in_vain || waiter.gone)
    }

    /// Cancels a round before it is proposed, because some of its commands have ended or the `silent` nodes do not
    /// answer. The other commands become pending again. `sure`: whether this replica knows that no other leader has
    /// served the keys.
    pub fn cancel_round(&mut self, ids: &[u64], silent: &[NodeNo], sure: bool, keyspace: &mut Keyspace) {
        self.round = false;
        self.silent.extend(silent);
        let (waiting, now_silent) = (&self.waiting, &self.silent);
        let home = |id: &u64| Some(waiting.get(id)?.wanted.home.as_ref()?.0);
        // The commands of an unresponsive node are skipped until it answers.
        self.pending.retain(|id| home(id).is_none_or(|no| !now_silent.contains(&no)));
        for id in ids {
            let Some(waiter) = self.waiting.get_mut(id) else { continue };
            waiter.under_way = false;
            let is_silent = waiter.wanted.home.as_ref().is_some_and(|(no, _)| self.silent.contains(no));
            waiter.pending = !is_silent;
            self.pending.extend((!is_silent).then_some(*id));
            let has_ended = waiter.gone || waiter.last && (sure && waiter.was_in_vain || is_silent);
            if is_silent || has_ended {
                let (database, keys) = (waiter.wanted.database, waiter.wanted.keys.iter());
                self.untaken.extend(keys.map(|key| (database, Arc::clone(key))));
            }
            if waiter.gone {
                drop(self.take(*id, keyspace));
            } else if has_ended {
                // It timed out meanwhile, and nothing was done for it. See `withdraw`.
                let outcome = match is_silent {
                    true => SubBatchOutcome::Refused(Refusal::Unreachable),
                    false => SubBatchOutcome::Applied(waiter.wanted.nothing()),
                };
                self.answer(*id, outcome, keyspace);
            }
        }
    }

    /// Takes the keys whose attempts were cancelled.
    pub fn take_untaken(&mut self) -> Vec<Awaited> {
        std::mem::take(&mut self.untaken)
    }

    /// Whether any command from this node is blocked here.
    pub fn has_any_of(&self, node: NodeNo) -> bool {
        self.waiting.values().any(|waiter| waiter.wanted.home.as_ref().is_some_and(|(no, _)| *no == node))
    }

    /// Marks a node as responsive, because it answered or has no commands here. All its commands get an attempt, since
    /// elements may have arrived.
    pub fn mark_responsive(&mut self, node: NodeNo) {
        self.silent.remove(&node);
        for (id, waiter) in &mut self.waiting {
            if !waiter.under_way && waiter.wanted.home.as_ref().is_some_and(|(no, _)| *no == node) {
                waiter.pending = true;
                self.pending.insert(*id);
            }
        }
        self.wake();
    }

    /// Applies the outcome of a round of attempts.
    pub fn end_round(&mut self, ids: &[u64], outcome: SubBatchOutcome, keyspace: &mut Keyspace) {
        self.round = false;
        for (at, id) in ids.iter().enumerate() {
            let Some(waiter) = self.waiting.get_mut(id) else { continue };
            waiter.under_way = false;
            let answer = match &outcome {
                SubBatchOutcome::Applied(replies) if replies.len() == ids.len() => {
                    let reply = reply_of(replies, at);
                    let null = blocking::is_null(&reply.bytes);
                    waiter.was_in_vain |= null;
                    match (null, waiter.last) {
                        (true, true) => Some(SubBatchOutcome::Applied(waiter.wanted.nothing())),
                        (true, false) => None,
                        (false, _) => Some(SubBatchOutcome::Applied(reply)),
                    }
                }
                SubBatchOutcome::Refused(Refusal::OutOfMemory) if waiter.wanted.grows => {
                    Some(SubBatchOutcome::Refused(Refusal::OutOfMemory))
                }
                SubBatchOutcome::Refused(refusal @ (Refusal::DiskFull | Refusal::TooFewReplicas)) => {
                    Some(SubBatchOutcome::Refused(*refusal))
                }
                // Nothing was appended, and the command has timed out: the origin node looks for another leader, for a
                // limited time.
                SubBatchOutcome::Refused(refusal) if waiter.last && *refusal != Refusal::OutOfMemory => {
                    Some(SubBatchOutcome::Refused(*refusal))
                }
                // Another attempt is needed, here or at the node that `dismiss` sends them to.
                SubBatchOutcome::Refused(_) => {
                    waiter.pending = true;
                    self.pending.insert(*id);
                    None
                }
                SubBatchOutcome::Applied(_) | SubBatchOutcome::Dirty | SubBatchOutcome::Uncertain => {
                    Some(SubBatchOutcome::Uncertain)
                }
            };
            let gone = waiter.gone;
            match answer {
                Some(answer) => self.answer(*id, answer, keyspace),
                None if gone => drop(self.take(*id, keyspace)),
                None => {}
            }
        }
    }

    /// Registers an unblock task if there is none, and returns its wake-up signal.
    pub fn register_unblock_task(&mut self) -> Option<Arc<Notify>> {
        if self.unblock_task.is_some() {
            return None;
        }
        let wake = Arc::new(Notify::new());
        self.unblock_task = Some(Arc::clone(&wake));
        Some(wake)
    }

    /// Notes that the unblock task ends.
    pub fn unregister_unblock_task(&mut self) {
        self.unblock_task = None;
    }

    /// Wakes the unblock task, if there is one.
    pub fn wake(&self) {
        if let Some(wake) = &self.unblock_task {
            wake.notify_one();
        }
    }
}

fn reply_of(replies: &Replies, at: usize) -> Replies {
    let start = if at == 0 { 0 } else { replies.ends[at - 1] as usize };
    Replies::one(replies.bytes.slice(start..replies.ends[at] as usize))
}

fn bytes_of(wanted: &BlockedCommand) -> usize {
    WAITER_BYTES + wanted.batch.len() + wanted.keys.iter().map(|key| key.len() + 64).sum::<usize>()
}
