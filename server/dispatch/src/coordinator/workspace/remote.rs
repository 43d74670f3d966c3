//! Calls on large values, which are answered by dry runs in their partitions.
//!
//! A dry run has to replay the earlier writes to its key. So it also runs the calls predicted next, in batches that
//! grow while the predictions hold. A value is fetched once its dry runs have cost more than fetching it would.

use super::calls::only_key;
use super::{Call, Run, Stop, is_error};
use crate::coordinator::supply::Demand;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_base::random::mix;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::program::Step;
use larder_engine::long_replies::is_over_limit;
use larder_protocol::Flags;
use std::collections::{BTreeMap, HashMap, VecDeque};

/// A round costs about as much as fetching this many bytes.
pub(super) const ROUND_BYTES: usize = 32 * 1024;
/// Replaying one byte of writes costs about as much as fetching this many bytes.
const REPLAY_FACTOR: usize = 4;
/// Minimum number of calls to run ahead: of a script's predicted calls, and of a transaction's queued commands.
const EXPECTED_CALLS_MIN: usize = 8;
const QUEUED_CALLS_MIN: usize = 256;
/// Limits for a batch of further calls: their number, and about the length of them or their replies.
const CALLS_AHEAD_MAX: usize = 64 * 1024;
const BYTES_AHEAD_MAX: usize = 4 * 1024 * 1024;

/// A key that stays in its partition.
#[derive(Default)]
pub(super) struct Remote {
    /// Whether the key must never be fetched.
    pub is_pinned: bool,
    /// Whether `writes` are those of its whole partition, so that no other key can share its dry runs.
    runs_alone: bool,
    /// The program that brings the key to its present state.
    pub writes: BytesMut,
    /// Whether `writes` may have removed the key.
    pub may_be_gone: bool,
    calls: u64,
    /// The replies to the calls that are expected next, with the hashes of those calls.
    ahead: VecDeque<(u64, Bytes)>,
    /// The cost of its dry runs, in bytes that could have been fetched instead.
    cost: usize,
}

impl Remote {
    pub fn after(writes: &[u8]) -> Self {
        Self { writes: writes.into(), runs_alone: !writes.is_empty(), ..Self::default() }
    }

    pub fn pinned(self) -> Self {
        Self { is_pinned: true, may_be_gone: true, ..self }
    }

    pub fn is_used(&self) -> bool {
        self.calls > 0
    }
}

impl Run<'_> {
    /// Identifies a call. The hash is keyed, so clients cannot make collisions.
    pub(super) fn hash_call(&self, Call { spec, options, args }: Call<'_>) -> u64 {
        let head = u64::from(spec.id) << 32 | u64::from(options.database.0) << 16 | options.version as u64;
        args.iter().skip(1).fold(head, |hash, arg| mix(hash) ^ self.setup.hash_seed.hash(arg))
    }

    /// The step for a call that follows `number` others on its key.
    fn step_on(&self, name: &Name, number: u64, call: Call<'_>) -> Step {
        let seed = mix(mix(self.setup.seed ^ self.setup.hash_seed.hash(&name.1)) ^ number);
        let options = CommandOptions { database: name.0, ..call.options };
        Step { spec: call.spec, options, seed, now: self.inputs.now, wants_reply: false }
    }

    pub(super) fn has_reply_ahead(&self, name: &Name) -> bool {
        self.places.remote.get(name).is_some_and(|remote| !remote.ahead.is_empty())
    }

    /// The reply that a call on a large key would have now. `None` if the value was fetched instead.
    pub(super) async fn try_remotely(&mut self, call: Call<'_>, name: &Name) -> Result<Option<Bytes>, Stop> {
        let (hash, bytes) = (self.hash_call(call), self.remote_bytes(name).unwrap_or(usize::MAX));
        let remote = self.places.remote.entry(name.clone()).or_default();
        if remote.ahead.front().is_some_and(|(expected, _)| *expected != hash) {
            remote.ahead.clear();
        }
        let is_cheaper = remote.cost > 2 * ROUND_BYTES && bytes <= remote.cost.min(self.setup.bytes_max / 8);
        if is_cheaper && remote.ahead.len() <= 1 {
            self.load_whole(call, &[(call.options.database, &name.1)]).await?;
            return Ok(None);
        }
        if remote.ahead.is_empty() {
            let least = if self.foresight.is_some() { EXPECTED_CALLS_MIN } else { QUEUED_CALLS_MIN };
            let count = least + 3 * std::mem::take(&mut self.places.replies_used);
            let count = count.min(CALLS_AHEAD_MAX).min(BYTES_AHEAD_MAX / self.places.reply_bytes.max(1));
            let upcoming = self.upcoming(if self.writes.is_decomposing { 0 } else { count });
            let calls: Vec<_> = [call].into_iter().chain(upcoming.iter().map(|command| command.call())).collect();
            self.run_ahead(&calls, true).await?;
        }
        let front = self.places.remote.get(name).and_then(|remote| remote.ahead.front());
        front.filter(|(_, reply)| !is_over_limit(reply)).map(|(_, reply)| Some(reply.clone())).ok_or(Stop::TooLarge)
    }

    /// Makes a call on a large key. `None`, with nothing done, if the value was fetched instead.
    pub(super) async fn call_remotely(&mut self, call: Call<'_>, name: Name) -> Result<Option<Bytes>, Stop> {
        let Some(reply) = self.try_remotely(call, &name).await? else { return Ok(None) };
        let mut remote = self.places.remote.remove(&name).unwrap_or_default();
        let step = self.step_on(&name, remote.calls, call);
        remote.ahead.pop_front();
        remote.calls += 1;
        (self.places.replies_used, self.places.reply_bytes) = (self.places.replies_used + 1, reply.len());
        if call.writes() {
            // SET and RESTORE take expiry times in the past, and HSETEX does for fields.
            let may_expire = matches!(call.spec.name, "set" | "restore" | "hsetex");
            remote.may_be_gone |= may_expire || !call.spec.flags.contains(Flags::DENYOOM);
            if remote.may_be_gone {
                self.databases.keys_outside.clear();
            }
            step.encode(&mut remote.writes, call.args);
            self.record(self.partition_of(&name.1), call, step.seed)?;
        }
        if matches!(call.spec.name, "del" | "unlink") && !remote.is_pinned && !is_error(&reply) {
            self.places.local.insert(name, true);
        } else {
            self.places.remote.insert(name, remote);
        }
        Ok(Some(reply))
    }

    /// Gets the replies to those of `calls` that are on one large key, in one round. Nothing is changed. If the first
    /// call `is_certain`, its reply is kept even if it is an error.
    pub(super) async fn run_ahead(&mut self, calls: &[Call<'_>], is_certain: bool) -> Result<(), Stop> {
        let (mut demand, mut bytes) = (Demand::default(), 0);
        let mut asked: BTreeMap<PartitionId, Vec<(Name, u64, bool)>> = BTreeMap::new();
        // For each key, the number of its calls in this round. None if it has replies ahead already.
        let mut counts: HashMap<Name, Option<u64>> = HashMap::new();
        for (at, call) in calls.iter().enumerate() {
            let is_certain = is_certain && at == 0;
            let name = match only_key(*call) {
                _ if bytes > BYTES_AHEAD_MAX => break,
                Some(key) => self.name_of((call.options.database, key)),
                None if call.writes() => break,
                None => None,
            };
            let Some(name) = name.filter(|name| self.remote_bytes(name).is_some()) else { continue };
            let (partition, hash) = (self.partition_of(&name.1), self.hash_call(*call));
            let remote = self.places.remote.entry(name.clone()).or_default();
            let count = counts.entry(name.clone()).or_insert_with(|| {
                (remote.ahead.is_empty() && (is_certain || !remote.runs_alone)).then(|| {
                    demand.dry_run(partition).extend_from_slice(&remote.writes);
                    remote.cost += REPLAY_FACTOR * remote.writes.len() + if asked.is_empty() { ROUND_BYTES } else { 0 };
                    0
                })
            });
            let Some(count) = count else { continue };
            let (number, runs_alone) = (remote.calls + *count, remote.runs_alone);
            Step { wants_reply: true, ..self.step_on(&name, number, *call) }
                .encode(demand.dry_run(partition), call.args);
            asked.entry(partition).or_default().push((name, hash, is_certain));
            (*count, bytes) = (*count + 1, bytes + call.args.span_bytes());
            if runs_alone {
                break;
            }
        }
        if demand.is_empty() {
            return Ok(());
        }
        let mut replies = self.demand(demand).await?;
        for (partition, asked) in asked {
            for ((name, hash, is_certain), reply) in
                asked.into_iter().zip(replies.remove(&partition).unwrap_or_default())
            {
                // Earlier replies may have used up the size limit, so the error of a predicted call is not trusted.
                if is_error(&reply) && !is_certain {
                    counts.remove(&name);
                } else if counts.contains_key(&name) {
                    self.places.remote.entry(name).or_default().ahead.push_back((hash, reply));
                }
            }
        }
        Ok(())
    }
}
