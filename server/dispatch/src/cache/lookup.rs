//! CACHE.GET with a cache lease: a read, a claim if the lease is free, and a wait while another client holds it.

use super::{CacheSteps, Sender};
use crate::batch::{Delivery, Failure};
use crate::waits::{Wait, WaitResult};
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_commands::cache::reader::Reader;
use larder_commands::cache::steps::{AWAIT_LEASE, Advice, CLAIM, PROBE};
use larder_engine::CommandSpec;
use larder_engine::client::{Client, Unblock};
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_engine::spec::blocking::WaitFor;
use larder_replication::partition::{BlockedCommand, Replies};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The reply for one key. It has no advice if it is an error.
pub struct Answer {
    pub advice: Option<Advice>,
    pub reply: Bytes,
}

/// A step on one key, with its numeric arguments.
type Step<'a> = (&'a [u8], smallvec::SmallVec<u64, 3>);

/// What a client asks for at each key.
#[derive(Clone, Copy)]
pub struct Request {
    pub lease_ms: Option<u64>,
    pub wait_ms: u64,
    pub reader: Reader,
}

impl Request {
    fn step<'a>(self, key: &'a [u8], numbers: &[u64]) -> Step<'a> {
        (key, numbers.iter().copied().chain(self.reader.number()).collect())
    }
}

/// Counts a waiting client until it is dropped.
pub struct Waiter(Arc<CacheSteps>);

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.router.stats.cache_waiters.fetch_sub(1, Relaxed);
    }
}

impl CacheSteps {
    /// Encodes steps for the partitions of their keys. Also returns the positions of the steps in each.
    fn encode_by_key(
        &self,
        spec: &CommandSpec,
        options: CommandOptions,
        steps: &[Step<'_>],
    ) -> BTreeMap<PartitionId, (BytesMut, Vec<usize>)> {
        let map = self.router.routes.key_map();
        let options = CommandOptions { scope: map.scope(), ..options };
        let mut batches = BTreeMap::<_, (BytesMut, Vec<usize>)>::new();
        for (at, (key, numbers)) in steps.iter().enumerate() {
            let (bytes, positions) = batches.entry(map.partition_of(key)).or_default();
            let numbers: smallvec::SmallVec<[u8; 8], 3> = numbers.iter().map(|it| it.to_le_bytes()).collect();
            encoded_batch::encode_words(
                bytes,
                spec,
                options,
                [*key].into_iter().chain(numbers.iter().map(|it| &it[..])),
            );
            positions.push(at);
        }
        batches
    }

    async fn ask_keys(&self, sender: Sender, spec: &CommandSpec, steps: &[Step<'_>]) -> Result<Vec<Answer>, Failure> {
        let batches = self.encode_by_key(spec, sender.options, steps).into_iter();
        let (batches, positions): (Vec<_>, Vec<_>) = batches.map(|(id, (bytes, all))| ((id, bytes), all)).unzip();
        let mut answers: Vec<_> = steps.iter().map(|_| Answer { advice: None, reply: Bytes::new() }).collect();
        for (replies, positions) in self.run_steps(sender, batches).await.into_iter().zip(positions) {
            let replies = replies?;
            for (number, at) in positions.into_iter().enumerate() {
                let whole = replies.get(number);
                let (advice, reply) = Advice::read(whole).map_or((None, whole), |(advice, rest)| (Some(advice), rest));
                answers[at] = Answer { advice, reply: replies.bytes.slice_ref(reply) };
            }
        }
        Ok(answers)
    }

    /// Reads keys, and claims the cache leases of the keys whose values must be computed.
    pub async fn look_up(&self, sender: Sender, keys: &[&[u8]], request: Request) -> Result<Vec<Answer>, Failure> {
        let probes: Vec<Step<'_>> = keys.iter().map(|key| request.step(key, &[])).collect();
        let mut answers = self.ask_keys(sender, &PROBE, &probes).await?;
        let Some(lease_ms) = request.lease_ms else { return Ok(answers) };
        let claim = |(at, answer): (usize, &Answer)| match answer.advice {
            Some(Advice::Claim(deadline)) => Some(((at, deadline), request.step(keys[at], &[lease_ms, deadline]))),
            _ => None,
        };
        let (claimed, claims): (Vec<_>, Vec<Step<'_>>) = answers.iter().enumerate().filter_map(claim).unzip();
        if !claims.is_empty() {
            let granted = match self.ask_keys(sender, &CLAIM, &claims).await {
                // If only early refreshes were claimed, return the values, which are still fresh, instead of the error.
                Err(_) if claimed.iter().all(|(_, deadline)| *deadline != 0) => Vec::new(),
                granted => granted?,
            };
            for ((at, deadline), answer) in claimed.into_iter().zip(granted) {
                let is_granted = answer.advice == Some(Advice::Granted);
                self.router.stats.cache_leases.add(is_granted.into());
                self.router.stats.cache_early_refreshes.add((is_granted && deadline != 0).into());
                if answer.advice.is_some() || deadline == 0 {
                    answers[at] = answer;
                }
            }
        }
        let stale = answers.iter().filter(|answer| answer.advice == Some(Advice::Stale)).count();
        if stale > 0 {
            self.router.stats.cache_computations_saved.add(stale as u64);
        }
        Ok(answers)
    }

    /// Counts a client as waiting, unless `max` wait already.
    pub fn admit_waiter(self: &Arc<Self>, max: u64) -> Option<Waiter> {
        let (before, waiter) = (self.router.stats.cache_waiters.fetch_add(1, Relaxed), Waiter(Arc::clone(self)));
        (before < max).then_some(waiter)
    }

    /// Waits until the key has a stored or shared value, the client gets the cache lease, or the wait times out.
    pub async fn wait_for_value(
        Waiter(this): &Waiter,
        sender: Sender,
        client: Arc<Client>,
        key: &[u8],
        mut request: Request,
    ) -> WaitResult {
        let deadline_ns = this.router.deadline_ns(WaitFor::Ms(request.wait_ms));
        loop {
            let step =
                this.encode_by_key(&AWAIT_LEASE, sender.options, &[request.step(key, &[request.wait_ms])]).pop_first();
            let (id, (bytes, _)) = step.expect("there is a step");
            let wanted = BlockedCommand::read(bytes.freeze()).ok().flatten().expect("it was encoded here");
            let (partition, client) = (Arc::clone(this.router.partition(id)), Arc::clone(&client));
            let mut wait = Wait { partition, wanted, deadline_ns, client };
            let ended = this.waits.run_waiting(&mut wait).await;
            drop(wait);
            if let (Delivery::Applied(replies), _) = &ended
                && let Some((_, shared)) = Advice::read(&replies.bytes)
            {
                this.router.stats.cache_computations_saved.add(1);
                return (Delivery::Applied(Replies::one(replies.bytes.slice_ref(shared))), None);
            }
            let why = match ended {
                (
                    Delivery::Applied(_) | Delivery::Failed(Failure::KeysSpread),
                    why @ (None | Some(Unblock::Timeout)),
                ) => why,
                ended => return ended,
            };
            let is_over = why.is_some() || deadline_ns.is_some_and(|ns| this.router.now().boot_ns >= ns);
            match this.look_up(sender, &[key], request).await.map(|mut answers| answers.remove(0)) {
                Ok(Answer { advice: Some(Advice::Wait(ticket)), .. }) if !is_over => request.reader.since = ticket,
                Ok(Answer { advice, reply }) => {
                    this.router.stats.cache_computations_saved.add((advice == Some(Advice::Hit)).into());
                    return (Delivery::Applied(Replies::one(reply)), None);
                }
                Err(failure) => return (Delivery::Failed(failure), None),
            }
        }
    }
}
