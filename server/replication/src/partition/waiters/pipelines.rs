//! Serves blocked commands between the requests of a pipeline, as Redis does: after `LPUSH q a` and `DEL q`, a client
//! that waits for `q` has the element.
//!
//! A solo partition pauses the sub-batch. A leader needs a round of attempts for that:
//!
//! ```text
//! LPUSH q a | DEL q  -->  log: LPUSH q a | DEFERRED      round: BRPOP q      log: DEL q
//!                                 '--> the client's node sends DEL q again: it is held until the round is over
//! ```
//! Rounds are slow, so a leader defers only for the commands that were blocked when the pipeline arrived, and lets
//! pushes follow each other.

use super::{Awaited, unblock_task};
use crate::partition::{Partition, PartitionState, Role, SubBatch};
use bytes::{Bytes, BytesMut};
use larder_base::feature_level::FeatureLevel;
use larder_base::ids::ClientId;
use larder_engine::exec::encoded_batch::{self, BatchReader, CommandOptions};
use larder_engine::internal::blocked::{DEFERRED, may_feed, only_adds};
use larder_engine::internal::transaction;
use larder_engine::internal::transaction::claims::{self, Claim};
use larder_engine::requests::requests;
use larder_engine::spec::key_positions::key_positions;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Most pipelines that a leader remembers. Those of clients that have gone are never completed.
const PIPELINES_MAX: usize = 1024;

/// What a leader keeps for the pipelines that give way to blocked commands.
#[derive(Default)]
pub(crate) struct Pipelines {
    /// For each client with deferred commands, the id of the first command that blocked after its pipeline arrived.
    horizons: BTreeMap<ClientId, u64>,
    /// The sub-batches that are proposed after the next round.
    pub(super) held: Vec<SubBatch>,
}

/// The offsets in a solo partition's sub-batch at which blocked commands are served, the first last.
#[inline]
pub fn pauses(state: &PartitionState, batch: &[u8]) -> Vec<usize> {
    if state.waiters.is_empty() || transaction::is_step(batch) {
        return Vec::new();
    }
    let mut offsets: Vec<usize> = requests(batch).skip(1).map(|request| request.start).collect();
    offsets.reverse();
    offsets
}

/// Serves the blocked commands of a solo partition at one of its [`pauses`], also during offloaded work.
pub fn serve_between_requests(state: &mut PartitionState) {
    if state.role == Role::Solo && state.keyspace.has_touched() {
        state.serve_alone();
        state.log_changes();
    }
}

/// Prepares a sub-batch for a leader's log. Returns it, unless it is held until the next round of attempts is over.
#[inline]
pub fn give_way(partition: &Arc<Partition>, state: &mut PartitionState, sub_batch: SubBatch) -> Option<SubBatch> {
    if state.waiters.is_empty() && state.waiters.pipelines.horizons.is_empty() {
        return Some(sub_batch);
    }
    defer_and_hold(partition, state, sub_batch)
}

#[inline(never)]
fn defer_and_hold(partition: &Arc<Partition>, state: &mut PartitionState, mut sub_batch: SubBatch) -> Option<SubBatch> {
    if state.level < FeatureLevel::DEFERRED_COMMANDS {
        return Some(sub_batch);
    }
    if transaction::is_step(&sub_batch.encoded) {
        let takes = step_takes(&sub_batch.encoded, |key| state.waiters.has_older(key, u64::MAX));
        return if takes { hold(partition, state, sub_batch) } else { Some(sub_batch) };
    }
    let waiters = &mut state.waiters;
    let horizon = waiters.pipelines.horizons.remove(&sub_batch.client).unwrap_or(waiters.next_id());
    if waiters.is_empty() {
        return Some(sub_batch);
    }
    let Plan { takes, defers_from } = Plan::of(&sub_batch.encoded, |key| waiters.has_older(key, horizon));
    if let Some(offset) = defers_from {
        sub_batch.encoded = deferred_from(&sub_batch.encoded, offset);
        if waiters.pipelines.horizons.len() == PIPELINES_MAX {
            waiters.pipelines.horizons.pop_first();
        }
        waiters.pipelines.horizons.extend((sub_batch.client != ClientId::NONE).then_some((sub_batch.client, horizon)));
    }
    if takes { hold(partition, state, sub_batch) } else { Some(sub_batch) }
}

/// Holds a sub-batch until the next round is over, unless no blocked command can be served.
fn hold(partition: &Arc<Partition>, state: &mut PartitionState, sub_batch: SubBatch) -> Option<SubBatch> {
    let waiters = &mut state.waiters;
    if !state.keyspace.has_touched() && !waiters.has_pending() && waiters.is_between_rounds() {
        return Some(sub_batch);
    }
    waiters.pipelines.held.push(sub_batch);
    unblock_task::attend(partition, waiters);
    None
}

/// Whether a step of a distributed transaction locks or changes an awaited key. Steps that release locks never wait.
fn step_takes(batch: &[u8], is_awaited: impl Fn(&Awaited) -> bool) -> bool {
    let (mut reader, mut takes) = (BatchReader::new(batch), false);
    while let Ok(Some(command)) = reader.next_command() {
        claims::each_changed(command.spec, command.args, |claim| {
            takes |= match claim {
                Claim::Key(key) => is_awaited(&(command.options.database, Arc::from(key))),
                Claim::Slot(_) => false,
                Claim::All => true,
            };
        });
    }
    takes
}

/// What a sub-batch means to blocked commands.
#[derive(Debug, Default, PartialEq, Eq)]
struct Plan {
    /// Whether a request that is not deferred may see or remove what they are about to be served.
    takes: bool,
    /// The offset of the first request that may do so with what an earlier one has added.
    defers_from: Option<usize>,
}

impl Plan {
    fn of(batch: &[u8], is_awaited: impl Fn(&Awaited) -> bool) -> Self {
        let (mut plan, mut fed) = (Self::default(), Vec::new());
        for request in requests(batch) {
            let (mut reader, fed_before, mut takes) = (BatchReader::new(&batch[request.clone()]), fed.len(), false);
            while let Ok(Some(command)) = reader.next_command() {
                let (spec, args) = (command.spec, command.args);
                let mut is_deferred = claims::is_everywhere(spec) && fed_before > 0;
                for key in key_positions(spec.keys, args).filter_map(|at| args.get(at)) {
                    let key = (command.options.database, Arc::from(key));
                    if is_awaited(&key) {
                        takes |= !only_adds(spec, args);
                        is_deferred |= !only_adds(spec, args) && fed[..fed_before].contains(&key);
                        fed.extend((may_feed(spec) && !fed.contains(&key)).then_some(key));
                    }
                }
                if is_deferred {
                    return Self { defers_from: Some(request.start), ..plan };
                }
                takes |= claims::is_everywhere(spec) && spec.needs_durability();
            }
            plan.takes |= takes;
        }
        plan
    }
}

/// The sub-batch with DEFERRED in the place of each command from `offset` on.
fn deferred_from(batch: &[u8], offset: usize) -> Bytes {
    let (mut out, mut reader) = (BytesMut::from(&batch[..offset]), BatchReader::starting_at(batch, offset));
    let options = CommandOptions { scope: encoded_batch::scope(batch), ..CommandOptions::default() };
    while let Ok(Some(_)) = reader.next_command() {
        encoded_batch::encode_words(&mut out, &DEFERRED, options, []);
    }
    out.freeze()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::testing::encode;

    /// Whether the pipeline takes from `q`, and its first deferred command. `+` continues a transaction.
    fn plan(pipeline: &str) -> (bool, Option<usize>) {
        let (mut batch, mut offsets) = (Vec::new(), Vec::new());
        for line in pipeline.split(';') {
            offsets.push(batch.len());
            let mut command = encode(&line.trim_start_matches('+').split(' ').collect::<Vec<_>>()).to_vec();
            if line.starts_with('+') {
                encoded_batch::mark_continued(&mut command);
            }
            batch.extend(command);
        }
        let plan = Plan::of(&batch, |(_, key)| &**key == b"q");
        (plan.takes, plan.defers_from.map(|offset| offsets.binary_search(&offset).unwrap()))
    }

    #[test]
    fn what_follows_a_push_to_an_awaited_key_is_deferred() {
        for (pipeline, expected) in [
            ("lpush q a;del q", (false, Some(1))),
            ("lpush q a;set k v;lpush q b;ltrim q 0 0;get k", (false, Some(3))),
            ("lpush q a;flushdb", (false, Some(1))),
            ("xadd q * f v;xadd q maxlen 1 * f v", (false, Some(1))),
            ("lpush q a;set k v;+del q", (false, Some(1))),
            ("lpush q a;+del q", (true, None)),
            ("lpush q a;lpush q b", (false, None)),
            ("lpush other a;del other", (false, None)),
            ("del q;lpop q;lpush q a", (true, None)),
        ] {
            assert_eq!(plan(pipeline), expected, "{pipeline}");
        }
    }
}
