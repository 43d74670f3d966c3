//! The proposer: packs the waiting sub-batches of all connections into log entries (group commit). A sub-batch is one
//! connection's commands for one partition in a batch.
//!
//! ```text
//! connections --> inbox --> write gate --> admission --> speculative execution --> Raft --apply--> replies
//! ```
//! A log entry costs about the same however much it holds, so entries are made as full as the load allows: while one is
//! in flight, sub-batches accumulate in the inbox. Several entries are in flight only if network latency is high
//! (`raft::in_flight`).
//!
//! This file has the loop, and all that calls openraft. [`admission`] has the steps before that, which are not generic
//! and so are compiled once. [`decisions`] has the rules that both follow, as pure functions.

mod admission;
mod decisions;

use super::group::GroupHost;
use super::inbox::Inbox;
use super::machine::Machine;
use super::resync::Resync;
use super::types::{GroupTypes, SubBatchResponder};
use crate::partition::entry::{LeaderId, Mutations};
use crate::partition::proposals::Proposals;
use crate::partition::speculation::SpeculationOutcome;
use crate::partition::{Partition, Refusal};
use crate::persistence_hooks::checkpoint_reader::ReaderPurpose;
use crate::persistence_hooks::write_gate;
use admission::{Admission, Proposal};
use decisions::{Flow, FollowUp, Pause, SpeculativeProposal};
use larder_base::clock::tick_of;
use larder_engine::exec::encoded_batch::BatchError;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{AsyncRuntime, Instant, Raft};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// How often the proposer yields to other tasks before it makes an entry, so that connections with commands ready can
/// add their sub-batches.
const GATHERING_TURNS: usize = 3;
/// A turn of the event loop that is shorter than this has served no connection.
const IDLE_TURN_NS: u64 = 5_000;
/// Retry interval for entries that wait for memory, or for a speculative entry.
const POLL_PERIOD: Duration = Duration::from_millis(2);
/// How long lazy sub-batches wait for another one, while an entry could leave.
const LINGER: Duration = Duration::from_millis(1);
/// Twice the interval at which a checkpoint polls a busy replica.
const CHECKPOINT_PAUSE: Duration = Duration::from_millis(20);
/// How often the running time of a script is checked.
const BUSY_CHECK_PERIOD: Duration = Duration::from_millis(100);

/// Proposes what arrives in `inbox` for the group `raft`.
pub(super) struct Proposer<RT: AsyncRuntime> {
    pub raft: Raft<GroupTypes<RT>, Machine>,
    pub partition: Arc<Partition>,
    pub inbox: Arc<Inbox>,
    pub host: Arc<GroupHost>,
    pub resync: Arc<Resync>,
    pub seed: u64,
}

/// What a proposer remembers from one entry to the next.
struct State<I> {
    admission: Admission,
    /// The last speculatively executed entry, until it is committed or another leader is elected.
    speculated: Option<SpeculativeProposal>,
    /// The last term in which `min-replicas-to-write` was checked, and when it first was.
    checked_term: Option<(u64, I)>,
}

/// Proposes until the inbox is closed. Each round fills the in-flight window as far as it can, and then pauses.
pub(super) async fn run<RT: AsyncRuntime>(proposer: Proposer<RT>) {
    let Proposer { partition, inbox, host, seed, .. } = &proposer;
    partition.set_proposer_thread();
    let mut state =
        State { admission: Admission::new(partition, inbox, host, *seed), speculated: None, checked_term: None };
    let mut lingering_since = None;
    while !inbox.is_closed() {
        state.admission.begin_round();
        if inbox.window.has_room() && inbox.has_eager() {
            gather(host.env.boot_ns).await;
        }
        while inbox.window.has_room() && proposer.step(&mut state).await == Flow::Continue {}
        let lingers = inbox.has_only_lazy() && inbox.window.has_room();
        lingering_since = lingers.then(|| lingering_since.unwrap_or_else(RT::Instant::now));
        match state.admission.end_round() {
            _ if lingering_since.is_some_and(|since| since.elapsed() >= LINGER) => inbox.hurry(),
            _ if lingers => _ = RT::timeout(LINGER, inbox.wake.notified()).await,
            Pause::UntilWoken => inbox.wake.notified().await,
            Pause::Poll | Pause::EvictAndPoll => _ = RT::timeout(POLL_PERIOD, inbox.wake.notified()).await,
        }
    }
    state.admission.refuse_all();
}

/// Yields to other tasks while they have work.
async fn gather(boot_ns: fn() -> u64) {
    let mut begun_ns = boot_ns();
    for _ in 0..GATHERING_TURNS {
        tokio::task::yield_now().await;
        if std::mem::replace(&mut begun_ns, boot_ns()) + IDLE_TURN_NS > begun_ns {
            return;
        }
    }
}

impl<RT: AsyncRuntime> Proposer<RT> {
    /// Proposes at most one entry.
    async fn step(&self, state: &mut State<RT::Instant>) -> Flow {
        let leader = self.raft.server_metrics().borrow_watched().vote.leader_id;
        state.speculated.take_if(|speculated| speculated.leader != leader);
        if let Some(speculated) = &mut state.speculated {
            match speculated.follow_up(!self.inbox.window.is_empty()) {
                FollowUp::AwaitOutcome => return Flow::EndRound,
                FollowUp::ProposeAgain => {
                    self.propose_again(speculated).await;
                    return Flow::Continue;
                }
                FollowUp::CheckCommit if self.is_committed(speculated).await => {
                    state.speculated = None;
                    self.yield_to_checkpoint().await;
                }
                FollowUp::CheckCommit => {
                    state.admission.retry(Pause::Poll);
                    return Flow::EndRound;
                }
            }
        }
        let Some(mut builder) = state.admission.next_entry(leader.term) else { return Flow::EndRound };
        // A leader that resyncs is about to hand over, and could not answer what it appends.
        if self.resync.is_waiting() {
            builder.refuse_writes(Refusal::NotLeader(None));
        }
        if leader.node_id == *self.raft.node_id()
            && let Some(refusal) =
                write_gate::refusal::<RT>(&self.host, &self.raft, &self.partition, builder.bytes, builder.is_order())
        {
            builder.refuse_writes(refusal);
        }
        if self.host.budget.min_replicas.followers() > 0 && leader.node_id == *self.raft.node_id() {
            state.checked_term.take_if(|(term, _)| *term != leader.term);
            let led = state.checked_term.get_or_insert_with(|| (leader.term, RT::Instant::now())).1.elapsed();
            if let Some(refusal) = write_gate::too_few_followers::<RT>(&self.host, &self.raft, led) {
                builder.refuse_client_writes(refusal);
            }
        }
        match state.admission.admit(builder).await {
            Ok(proposal) => {
                self.propose(state, proposal, leader).await;
                Flow::Continue
            }
            Err(flow) => flow,
        }
    }

    /// Appends an admitted entry to the log, after its speculative execution if it needs one.
    async fn propose(&self, state: &mut State<RT::Instant>, mut proposal: Proposal, leader: LeaderId) {
        proposal.mutations.tick = (self.host.env.tick)().max(tick_of(proposal.time_min));
        // Keeps the leadership here until the entry is in flight.
        let handover_guard;
        if proposal.is_speculative {
            handover_guard = self.inbox.handover.prevent(leader.term).await;
            let may_lead = handover_guard.is_some();
            let outcome = match may_lead && self.raft.is_leader() {
                true => self.speculate(&mut state.admission, &mut proposal, leader).await,
                false => Ok(SpeculationOutcome::NotYet),
            };
            let leads = may_lead && self.raft.is_leader();
            let Some(executed) = state.admission.end_speculation(proposal, outcome, leads) else { return };
            proposal = executed;
        }
        let bytes = proposal.bytes();
        let (mutations, responder, speculated) = state.admission.seal(proposal, leader);
        state.speculated = speculated;
        self.append(mutations, responder, leader).await;
        let rest = self.host.throttle.writers_rest(self.partition.id(), bytes);
        if !rest.is_zero() {
            RT::sleep(rest).await;
        }
    }

    /// Executes an entry speculatively. While one of its scripts is busy, the commands behind it are refused.
    async fn speculate(
        &self,
        admission: &mut Admission,
        proposal: &mut Proposal,
        leader: LeaderId,
    ) -> Result<SpeculationOutcome, BatchError> {
        let speculation = proposal.speculation();
        let cutoff = Arc::clone(&speculation.cutoff);
        let mut execution = pin!(self.partition.execute_speculatively(leader, speculation, self.host.env.boot_ns));
        loop {
            tokio::select! {
                biased;
                outcome = &mut execution => return outcome,
                () = async { RT::sleep(BUSY_CHECK_PERIOD).await } => admission.refuse_if_busy(proposal, &cutoff),
            }
        }
    }

    /// Proposes a speculative entry that did not enter the log. A leader that has lost its quorum for a while refuses
    /// entries, and may still go on in the same term. Until this one is in the log, nothing else may be.
    async fn propose_again(&self, speculated: &mut SpeculativeProposal) {
        RT::sleep(POLL_PERIOD).await;
        speculated.reset();
        let (inbox, boot_ns) = (Arc::clone(&self.inbox), self.host.env.boot_ns);
        let begun_ns = boot_ns();
        inbox.window.begin();
        let responder =
            SubBatchResponder::new(Default::default(), Box::new(move || inbox.finish_entry(begun_ns, boot_ns())));
        let responder = responder.of_speculated(speculated.leader.node_id, &speculated.refused);
        self.append(Arc::clone(&speculated.mutations), responder, speculated.leader).await;
    }

    /// Whether a speculative entry that is no longer in flight was committed. If not, this counts towards its loss.
    async fn is_committed(&self, speculated: &mut SpeculativeProposal) -> bool {
        let (is_committed, applied) = {
            let state = self.partition.locked().await;
            // A quarantine begins only once the speculative entry is committed.
            (!state.has_uncommitted() || state.panic_mark().is_some(), state.applied)
        };
        if !is_committed {
            let last = self.raft.data_metrics().borrow_watched().last_log;
            speculated.note_uncommitted(last == applied);
        }
        is_committed
    }

    /// Pauses between two speculative entries for a checkpoint that has to close a WAL gap. It cannot begin during one,
    /// and their commits may be waiting for it.
    async fn yield_to_checkpoint(&self) {
        if self.partition.is_reader_requested(ReaderPurpose::Saving)
            && self.host.wal.get().is_some_and(|wal| wal.has_gaps())
            && !self.partition.has_open_reader()
        {
            RT::sleep(CHECKPOINT_PAUSE).await;
        }
    }

    async fn append(&self, mutations: Arc<Mutations>, responder: SubBatchResponder, leader: LeaderId) {
        // An error means that the group has stopped; the dropped responder answers.
        let _ = self.raft.write(mutations).with_leader(leader).responder(responder).await;
    }
}
