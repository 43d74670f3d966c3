//! CACHE.INVALIDATE and CACHE.FEED: steps for all partitions.
//!
//! The first phase of an invalidation hides the values and refuses their tokens. The second, once all partitions have
//! the first, accepts new tokens again. With one phase, a new token of one partition could store what was computed from
//! an old value of another.

use super::Sender;
use crate::dispatch::Dispatcher;
use crate::dispatch::merge::integer;
use crate::dispatch::route::Failure;
use bytes::{Bytes, BytesMut};
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_commands::cache::steps::{CLOSE, INVALIDATE, SET_FEED};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_keyspace::Scope;
use larder_keyspace::cache::{Invalidation, Target};
use larder_protocol::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

/// How often a command starts again because keys have moved, or its first phase has taken too long.
const ATTEMPTS_MAX: usize = 16;

/// Why not all partitions have run a step.
pub(crate) enum Setback {
    Failed(Failure),
    /// A partition's error reply.
    Refused(Bytes),
}

/// The partitions that hold keys, as this node knows them.
struct Holders {
    count: u16,
    scope: Scope,
}

impl Holders {
    /// Whether a partition's reply to a step confirms them. One that knows of more may have sent keys there.
    fn are_all(&self, known: i64) -> bool {
        (1..=self.count.into()).contains(&known)
    }
}

impl Dispatcher {
    fn holders(&self) -> Holders {
        match self.routes.is_merged() {
            true => Holders { count: 1, scope: Scope::All },
            false => Holders { count: self.routes.key_map().partition_count(), scope: Scope::OwnOnly },
        }
    }

    /// Runs a step in some partitions, and returns their replies, which are numbers. That of a partition whose keys
    /// have been merged or split is 0.
    async fn ask_partitions<'a, W: IntoIterator<Item = &'a [u8], IntoIter: Clone>>(
        &self,
        (sender, scope): (Sender, Scope),
        spec: &CommandSpec,
        steps: impl Iterator<Item = (PartitionId, W)>,
    ) -> Result<Vec<i64>, Setback> {
        let encode = |(id, words)| {
            let mut bytes = BytesMut::new();
            encoded_batch::encode_words(&mut bytes, spec, CommandOptions { scope, ..sender.options }, words);
            (id, bytes)
        };
        let number = |result: Result<larder_replication::partition::Replies, Failure>| match result {
            Ok(replies) => integer(&replies.bytes).ok_or(Setback::Refused(replies.bytes)),
            Err(Failure::KeysMoved) => Ok(0),
            Err(failure) => Err(Setback::Failed(failure)),
        };
        self.run_steps(sender, steps.map(encode).collect()).await.into_iter().map(number).collect()
    }

    /// The encoded invalidation for each partition that it concerns.
    fn divide(&self, invalidation: &Invalidation, holders: &Holders) -> Vec<(PartitionId, Bytes)> {
        let encode = |invalidation: &Invalidation| {
            let mut bytes = Vec::new();
            invalidation.encode(&mut bytes);
            Bytes::from(bytes)
        };
        let (Target::Keys(keys), true) = (&invalidation.target, holders.count > 1) else {
            return (0..holders.count).map(PartitionId).zip(std::iter::repeat(encode(invalidation))).collect();
        };
        let (map, mut owners) = (self.routes.key_map(), BTreeMap::<PartitionId, BTreeSet<Vec<u8>>>::new());
        keys.iter().for_each(|key| _ = owners.entry(map.partition_of(key)).or_default().insert(key.clone()));
        let part = |keys| encode(&Invalidation { target: Target::Keys(keys), ..*invalidation });
        owners.into_iter().map(|(id, keys)| (id, part(keys))).collect()
    }

    pub(crate) async fn invalidate(&self, sender: Sender, invalidation: &Invalidation) -> Result<(), Setback> {
        let mut id = 0;
        for _ in 0..ATTEMPTS_MAX {
            let holders = self.holders();
            let (parts, from) = (self.divide(invalidation, &holders), (sender, holders.scope));
            if id == 0 && parts.len() > 1 && !planted(Bug::InvalidationHasOnePhase) {
                id = self.next_seed().max(1);
            }
            let word = id.to_le_bytes();
            let first: Vec<_> = parts.iter().map(|(to, part)| (*to, [&word[..], &part[..]])).collect();
            let known = self.ask_partitions(from, &INVALIDATE, first.into_iter()).await;
            // Also after a failure, so that the other partitions accept tokens again.
            let second: Vec<_> = parts.iter().filter(|_| id != 0).map(|(to, _)| (*to, [&word[..]])).collect();
            let closed = self.ask_partitions(from, &CLOSE, second.into_iter()).await;
            let mut replies = parts.iter().zip(known?).chain(parts.iter().zip(closed?));
            match replies.find(|(_, known)| !holders.are_all(*known)) {
                Some(((partition, _), _)) => _ = self.refresh_key_map(*partition).await,
                None => {
                    self.stats.cache_invalidations.fetch_add(1, Relaxed);
                    return Ok(());
                }
            }
        }
        Err(Setback::Failed(Failure::Down))
    }

    /// Runs CACHE.FEED, whose arguments are valid.
    pub(crate) async fn set_feed(&self, sender: Sender, args: Args<'_>) -> Result<(), Setback> {
        let words: Vec<&[u8]> = args.iter().skip(1).collect();
        for _ in 0..ATTEMPTS_MAX {
            let holders = self.holders();
            let steps: Vec<_> = (0..holders.count).map(|id| (PartitionId(id), words.clone())).collect();
            let known = self.ask_partitions((sender, holders.scope), &SET_FEED, steps.into_iter()).await?;
            let Some(at) = known.into_iter().position(|known| !holders.are_all(known)) else { return Ok(()) };
            _ = self.refresh_key_map(PartitionId(at as u16)).await;
        }
        Err(Setback::Failed(Failure::Down))
    }
}
