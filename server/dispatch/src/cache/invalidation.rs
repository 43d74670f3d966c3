//! CACHE.INVALIDATE and CACHE.FEED: steps for all partitions.
//!
//! The first phase of an invalidation hides the values and refuses their tokens. The second, once all partitions have
//! the first, accepts new tokens again. With one phase, a new token of one partition could store what was computed from
//! an old value of another.
//!
//! An invalidation of keys goes only to their owners, and restarts if one of the keys migrates. Among thousands of keys
//! that happens at every step of a migration, so later attempts go to all partitions.
//!
//! Invalidations of tags skip a partition whose only replica has shut down. The metadata group records that between the
//! phases, and the partition drops its tagged items when it starts again.

use super::{CacheSteps, Sender};
use crate::batch::Failure;
use crate::fragment_replies::integer;
use bytes::{Bytes, BytesMut};
use futures::future::{Either, select};
use larder_base::ids::PartitionId;
use larder_base::planted::{Bug, planted};
use larder_commands::cache::steps::{CLOSE, INVALIDATE, SET_FEED};
use larder_engine::CommandSpec;
use larder_engine::exec::encoded_batch::{self, CommandOptions};
use larder_keyspace::Scope;
use larder_keyspace::cache::{Invalidation, Progress, Target};
use larder_metadata::{MetadataCommand, MetadataError};
use larder_protocol::Args;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

/// Maximum attempts of a command. It restarts if keys have moved, or if its first phase has taken too long.
const ATTEMPTS_MAX: usize = 16;
/// The attempts that go only to the owners of keys. The first may fail merely because this node's key map is outdated.
const ATTEMPTS_AT_OWNERS: usize = 2;
/// The time that this node gets to learn that a stopped partition has started again.
const RESTART_PAUSE: Duration = Duration::from_millis(50);

/// Why not all partitions have run a step.
pub enum StepFailure {
    Failed(Failure),
    /// A partition's error reply.
    Refused(Bytes),
}

/// The partitions that hold keys, as this node knows them.
struct Holders {
    count: u16,
    /// The most partitions that one of them may know of, including emptied ones.
    known_max: u16,
    scope: Scope,
    /// The partitions whose only replica has shut down.
    stopped: Vec<u16>,
}

impl Holders {
    /// Whether the partition count in a step's reply confirms this list. A partition that knows of more partitions may
    /// have migrated keys to them.
    fn are_all(&self, known: i64) -> bool {
        (1..=self.known_max.into()).contains(&known)
    }
}

impl CacheSteps {
    fn holders(&self) -> Holders {
        match self.router.routes.is_switched() {
            true => Holders { count: 1, known_max: 1, scope: Scope::All, stopped: Vec::new() },
            false => {
                let stopped =
                    self.router.routes.metadata().map(|it| it.state().stopped_partitions()).unwrap_or_default();
                let count = self.router.routes.sharded_map().partition_count();
                Holders { count, known_max: count, scope: Scope::OwnOnly, stopped }
            }
        }
    }

    /// The holders without those that a merge has emptied. They still get the feeds, for the next split.
    fn holders_with_keys(&self) -> Holders {
        let all = self.holders();
        match all.count > 1 && all.stopped.is_empty() && self.router.routes.is_single_partition() {
            true => Holders { count: 1, known_max: u16::MAX, scope: Scope::All, ..all },
            false => all,
        }
    }

    /// Called when a partition knows of more holders.
    async fn learn_holders(&self, known: &Holders, from: PartitionId) {
        let _ = self.router.refresh_key_map(from).await;
        if known.scope == Scope::All {
            // The switch back is announced by the leader, and is in no key map.
            (self.router.env.sleep)(RESTART_PAUSE).await;
        }
    }

    /// Runs `work`, but returns `None` if the set of stopped partitions changes first: `work` might never finish.
    async fn unless_stops_change<T>(&self, holders: &Holders, work: impl Future<Output = T>) -> Option<T> {
        let changed = async {
            let Some(metadata) = self.router.routes.metadata() else { return std::future::pending().await };
            let mut state = metadata.state();
            while holders.count == 1 || state.stopped_partitions() == holders.stopped {
                metadata.changed(&state).await;
                state = metadata.state();
            }
        };
        match select(pin!(work), pin!(changed)).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// Records that partitions miss a step. Returns false if one of them has started again.
    async fn skip(&self, partitions: &[u16]) -> Result<bool, StepFailure> {
        let Some(metadata) = self.router.routes.metadata().filter(|_| !partitions.is_empty()) else { return Ok(true) };
        match metadata.propose(MetadataCommand::SkipInvalidation { partitions: partitions.into() }).await {
            Ok(_) => Ok(true),
            Err(MetadataError::Refused(_)) => {
                (self.router.env.sleep)(RESTART_PAUSE).await;
                Ok(false)
            }
            Err(_) => Err(StepFailure::Failed(Failure::Down)),
        }
    }

    /// Runs a step in some partitions, and returns their integer replies; 0 where the mode has changed.
    async fn ask_partitions<'a, W: IntoIterator<Item = &'a [u8], IntoIter: Clone>>(
        &self,
        sender: Sender,
        scope: Scope,
        spec: &CommandSpec,
        steps: impl Iterator<Item = (PartitionId, W)>,
    ) -> Result<Vec<i64>, StepFailure> {
        let encode = |(id, words)| {
            let mut bytes = BytesMut::new();
            encoded_batch::encode_words(&mut bytes, spec, CommandOptions { scope, ..sender.options }, words);
            (id, bytes)
        };
        let number = |result: Result<larder_replication::partition::Replies, Failure>| match result {
            Ok(replies) => integer(&replies.bytes).ok_or(StepFailure::Refused(replies.bytes)),
            Err(Failure::KeysMoved) => Ok(0),
            Err(failure) => Err(StepFailure::Failed(failure)),
        };
        self.run_steps(sender, steps.map(encode).collect()).await.into_iter().map(number).collect()
    }

    /// Whether an invalidation of keys goes to all partitions at this attempt.
    fn is_broadcast(invalidation: &Invalidation, holders: &Holders, attempt: usize) -> bool {
        attempt >= ATTEMPTS_AT_OWNERS && matches!(invalidation.target, Target::Keys(_)) && holders.stopped.is_empty()
    }

    /// The encoded invalidation for each partition that it concerns.
    fn divide(&self, invalidation: &Invalidation, holders: &Holders, is_broadcast: bool) -> Vec<(PartitionId, Bytes)> {
        let encode = |invalidation: &Invalidation| {
            let mut bytes = Vec::new();
            invalidation.encode(&mut bytes);
            Bytes::from(bytes)
        };
        let to_all = |part| (0..holders.count).map(PartitionId).zip(std::iter::repeat(part)).collect();
        let (Target::Keys(keys), true) = (&invalidation.target, holders.count > 1) else {
            return to_all(encode(invalidation));
        };
        if is_broadcast {
            return to_all(encode(&Invalidation { is_broadcast, ..invalidation.clone() }));
        }
        let (map, mut owners) = (self.router.routes.sharded_map(), BTreeMap::<PartitionId, BTreeSet<Vec<u8>>>::new());
        keys.iter().for_each(|key| _ = owners.entry(map.partition_of(key)).or_default().insert(key.clone()));
        let part = |keys| encode(&Invalidation { target: Target::Keys(keys), ..*invalidation });
        owners.into_iter().map(|(id, keys)| (id, part(keys))).collect()
    }

    pub async fn invalidate(&self, sender: Sender, invalidation: &Invalidation) -> Result<(), StepFailure> {
        let mut id = 0;
        for attempt in 0..ATTEMPTS_MAX {
            let holders = self.holders_with_keys();
            let is_broadcast = Self::is_broadcast(invalidation, &holders, attempt);
            // No partition refuses these for a key that is yet to be restored. Tagged items are never restored.
            if is_broadcast || invalidation.target.is_broad() {
                Box::pin(self.placement.until_repaired()).await.map_err(StepFailure::Failed)?;
            }
            let mut parts = self.divide(invalidation, &holders, is_broadcast);
            if id == 0 && parts.len() > 1 && !planted(Bug::InvalidationHasOnePhase) {
                id = self.router.next_seed().max(1);
            }
            let of_tags = matches!(invalidation.target, Target::Tags(_) | Target::Tagged);
            let (word, skipped) = (id.to_le_bytes(), if of_tags { &holders.stopped[..] } else { &[] });
            parts.retain(|(to, _)| !skipped.contains(&to.0));
            let first: Vec<_> = parts.iter().map(|(to, part)| (*to, [&word[..], &part[..]])).collect();
            let known = self.ask_partitions(sender, holders.scope, &INVALIDATE, first.into_iter());
            let Some(known) = self.unless_stops_change(&holders, known).await else { continue };
            let is_skipped = self.skip(skipped).await;
            // Also after a failure, so that the other partitions accept tokens again.
            let second: Vec<_> = parts.iter().filter(|_| id != 0).map(|(to, _)| (*to, [&word[..]])).collect();
            let closed = self.ask_partitions(sender, holders.scope, &CLOSE, second.into_iter());
            let (Some(closed), true) = (self.unless_stops_change(&holders, closed).await, is_skipped?) else {
                continue;
            };
            let mut replies = parts.iter().zip(known?).chain(parts.iter().zip(closed?));
            match replies.find(|(_, known)| !holders.are_all(*known)) {
                Some(((partition, _), _)) => self.learn_holders(&holders, *partition).await,
                None => {
                    self.router.stats.cache_invalidations.add(1);
                    return Ok(());
                }
            }
        }
        Err(StepFailure::Failed(Failure::Down))
    }

    /// Runs CACHE.FEED, whose arguments are valid. A partition that misses `progress` only lags further. One that
    /// missed the end of a feed would lag for ever.
    pub async fn set_feed(
        &self,
        sender: Sender,
        args: Args<'_>,
        progress: Option<Progress>,
    ) -> Result<(), StepFailure> {
        let words: Vec<&[u8]> = args.iter().skip(1).collect();
        for _ in 0..ATTEMPTS_MAX {
            let holders = self.holders();
            let skipped = if progress.is_some() { &holders.stopped[..] } else { &[] };
            let ids: Vec<_> = (0..holders.count).filter(|id| !skipped.contains(id)).map(PartitionId).collect();
            let steps: Vec<_> = ids.iter().map(|id| (*id, words.clone())).collect();
            let known = self.ask_partitions(sender, holders.scope, &SET_FEED, steps.into_iter());
            let Some(known) = self.unless_stops_change(&holders, known).await else { continue };
            match known?.into_iter().position(|known| !holders.are_all(known)) {
                Some(at) => self.learn_holders(&holders, ids[at]).await,
                // A feed at position 0 marks values as possibly stale, so stopped partitions must not miss it.
                None if progress.is_some_and(|it| it.position > 0) || self.skip(skipped).await? => return Ok(()),
                None => {}
            }
        }
        Err(StepFailure::Failed(Failure::Down))
    }
}
