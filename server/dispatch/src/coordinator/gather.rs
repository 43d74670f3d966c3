//! Coordinator-run transactions: scripts, and commands whose values flow between partitions.
//!
//! The coordinator locks the keys, fetches their values, and runs the commands in a [`Workspace`]. If that run needed
//! more, it gets that and starts again, so Lua never waits for the network. The writes of the last run are committed.

use super::missing_inputs::MissingInputs;
use super::validated_read::Read;
use super::workspace::{Setup, Workspace};
use super::{AttemptHistory, Coordinator, Request};
use crate::batch::{Failure, own_keys};
use crate::commit::attempt::Attempt;
use crate::commit::{AbortReason, STEP_BYTES};
use crate::key_positions;
use crate::replies::reply_at;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::limits::{TRANSACTION_KEYS_MAX, TRANSACTION_ROUNDS_MAX};
use larder_engine::client::PortKind;
use larder_engine::exec::budget::request_bytes_max;
use larder_engine::exec::encoded_batch::{self, BatchReader};
use larder_engine::internal::transaction::reads::{DRY_RUN, FETCH};
use larder_engine::internal::transaction::{Intent, claims};
use larder_engine::spec::key_positions::can_find_keys;
use larder_keyspace::key_map::KeyMap;
use larder_keyspace::transactions::LockMode;
use larder_replication::partition::{Replies, Role};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::oneshot;

/// After more conflicts than this, a transaction locks whole partitions, where it cannot meet another one.
pub(crate) const CONFLICTS_MAX: u32 = 4;
/// How often a transaction that only reads fetches its keys without locks.
const UNLOCKED_ROUNDS_MAX: usize = 3;
/// After this many rounds, a database is fetched whole if it has at most this many keys and bytes. All other
/// clients wait for that.
const PREFETCH_ROUNDS: usize = 128;
const PREFETCH_KEYS_MAX: usize = 32 * 1024;
const PREFETCH_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Longer programs are prepared, which reserves their memory, and not copied into the decision.
pub(crate) const DECIDED_BYTES_MAX: usize = 64 * 1024;

const TOO_LARGE: AbortReason = AbortReason::Failed(Failure::TooLarge);

/// The keys to fetch from one partition, by database and by whether their values are needed whole.
type Fetches = BTreeMap<(DatabaseNo, bool), Vec<Bytes>>;

fn fetches(
    map: &KeyMap,
    keys: &BTreeSet<Name>,
    whole: &BTreeSet<Name>,
) -> Result<BTreeMap<PartitionId, Fetches>, AbortReason> {
    if keys.len() + whole.len() > TRANSACTION_KEYS_MAX {
        return Err(TOO_LARGE);
    }
    let mut all: BTreeMap<PartitionId, Fetches> = BTreeMap::new();
    for name @ (database, key) in keys.union(whole) {
        let fetches = all.entry(map.partition_of(key)).or_default();
        fetches.entry((*database, whole.contains(name))).or_default().push(key.clone());
    }
    Ok(all)
}

fn encode_fetches(out: &mut BytesMut, id: &[u8], fetches: &Fetches) {
    for ((database, is_whole), keys) in fetches {
        let words = [id, if *is_whole { b"1" } else { b"0" }].into_iter().chain(keys.iter().map(|key| &key[..]));
        encoded_batch::encode_words(out, &FETCH, own_keys(*database), words);
    }
}

/// Passes the replies to [`encode_fetches`] to the workspace.
fn absorb(
    workspace: &mut Workspace,
    partition: PartitionId,
    fetches: Fetches,
    replies: &mut impl Iterator<Item = Bytes>,
) -> Result<(), AbortReason> {
    fetches.into_iter().try_for_each(|((database, _), keys)| {
        replies.next().and_then(|reply| workspace.absorb_items(partition, database, keys, &reply)).ok_or(TOO_LARGE)
    })
}

impl Coordinator {
    /// Makes one attempt. Also returns whether it has taken locks.
    pub(crate) async fn run_gathered(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(Replies, bool), AbortReason> {
        match self.gather(request, history).await {
            // A script runs all the same, since it may be one that frees memory.
            Err(AbortReason::Failed(Failure::OutOfMemory)) if !request.batch.denyoom && !history.is_full => {
                history.is_full = true;
                Err(AbortReason::Restart)
            }
            result => result,
        }
    }

    async fn gather(&self, request: Request<'_>, history: &mut AttemptHistory) -> Result<(Replies, bool), AbortReason> {
        if !std::mem::replace(&mut history.has_read, true) {
            declare(request, history);
            self.router.fetch_scripts(request.batch).await;
            let unlocked = match request.batch.writes {
                _ if !request.watches.is_empty() => None,
                true => self.try_optimistic(request, history).await.transpose()?,
                false => self.gather_unlocked(request, history).await?,
            };
            if let Some(replies) = unlocked {
                return Ok((replies, request.batch.writes));
            }
        }
        Box::pin(self.gather_locked(request, history)).await
    }

    pub(crate) fn has_contended_key(&self, history: &AttemptHistory) -> bool {
        let now_ns = self.router.now().boot_ns;
        history.keys.iter().take(16).any(|(_, key)| self.is_contended([key], now_ns))
    }

    /// Answers commands that only read from validated reads, if those suffice.
    async fn gather_unlocked(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<Option<Replies>, AbortReason> {
        for _ in 0..UNLOCKED_ROUNDS_MAX {
            if history.is_exclusive {
                break;
            }
            let fetches = fetches(&history.map, &history.keys, &history.whole)?;
            let keys: Vec<Vec<Bytes>> = fetches.values().map(|all| all.values().flatten().cloned().collect()).collect();
            let reads = fetches.iter().zip(&keys).map(|((partition, all), keys)| {
                let (mut commands, database) =
                    (BytesMut::new(), all.keys().next().map(|(it, _)| *it).unwrap_or_default());
                encode_fetches(&mut commands, b"", all);
                Read { partition: *partition, commands, database, keys }
            });
            let Some(all) = self.read_validated(reads.collect(), false).await? else { break };
            let mut workspace = Workspace::new(self.setup(request, history));
            for ((partition, fetches), replies) in fetches.into_iter().zip(all) {
                absorb(&mut workspace, partition, fetches, &mut replies.into_iter())?;
            }
            let (mut workspace, needs) = self.run_workspace(workspace, history).await?;
            if needs.is_empty() && workspace.messages().is_empty() {
                return Ok(Some(workspace.finish(&self.router.stats)));
            }
            if needs.keys.is_empty() && needs.whole.is_empty() {
                break;
            }
        }
        Ok(None)
    }

    async fn gather_locked(
        &self,
        request: Request<'_>,
        history: &mut AttemptHistory,
    ) -> Result<(Replies, bool), AbortReason> {
        let setup = self.setup(request, history);
        let (writes, partitions, grows) = (request.batch.writes, setup.partitions.clone(), history.grows(request));
        let first = history.keys.first().map(|(_, key)| history.map.partition_of(key));
        let commit_partition = first.or(partitions.first().copied()).unwrap_or(PartitionId(0));
        let waits = history.is_ordered || self.has_contended_key(history);
        let mode = if history.is_exclusive { LockMode::Exclusive } else { LockMode::Keys };
        let intent = Intent { commit_partition, waits, mode, writes };
        let (mut attempt, mut workspace) = (Attempt::begin(&self.resolver, intent), Workspace::new(setup));
        let mut needs =
            MissingInputs { keys: history.keys.clone(), whole: history.whole.clone(), ..MissingInputs::default() };
        let (growing, known_keys) = (grows.then(|| workspace.first_database()), history.keys.len());
        if history.is_exclusive {
            self.router.until_free(&partitions, None).await.map_err(AbortReason::Failed)?;
            if writes {
                Box::pin(self.placement.until_repaired()).await.map_err(AbortReason::Failed)?;
            }
            attempt.lock_partitions(&partitions, growing).await?;
            // No key can migrate now, but some may have done so.
            if request.port == PortKind::Client {
                history.map = self.router.current_key_map().await.map_err(|_| AbortReason::Aborted)?;
                if usize::from(history.map.partition_count()) > partitions.len()
                    || request.watches.iter().any(|watch| watch.has_moved(&history.map))
                {
                    return Err(AbortReason::Restart);
                }
                workspace.setup.map = Arc::clone(&history.map);
            }
            attempt.intent.waits = false;
        }
        for round in 0.. {
            self.supply(&mut attempt, &mut workspace, &needs, grows).await?;
            attempt.intent.waits = false;
            if round == 0 {
                self.watches.check_watches(request.watches, attempt.id).await?;
                // Only its own partition may find that a key has expired: its clock may be behind, or the key watched.
                if history.checks_expiry() && workspace.fix_time() >= Some(attempt.deadline) {
                    return Err(AbortReason::Aborted);
                }
            }
            (workspace, needs) = self.run_workspace(workspace, history).await?;
            if round == PREFETCH_ROUNDS && !history.prefetches && self.is_prefetch_small(workspace.first_database()) {
                (history.is_exclusive, history.prefetches) = (true, true);
                return Err(AbortReason::Restart);
            }
            if needs.is_empty() {
                break;
            } else if needs.exclusive || round == TRANSACTION_ROUNDS_MAX {
                return Err(if needs.exclusive { AbortReason::Restart } else { TOO_LARGE });
            }
        }
        let (mut programs, messages) = (workspace.take_programs(), workspace.messages());
        let has_locked = attempt.has_locks();
        if has_locked || !messages.is_empty() {
            // Nothing can be evicted under whole locks, so waiting for memory would be in vain.
            let long = programs.extract_if(.., |_, program| program.len() > DECIDED_BYTES_MAX).collect();
            attempt.prepare_programs(long, growing.filter(|_| !history.is_exclusive)).await?;
            // The transaction's time is that of its first round. Only keys that it has locked later were seen later.
            if history.keys.len() == known_keys || !history.checks_expiry() {
                attempt.deadline = UnixMs::MAX;
            }
            // Even without writes: the commit proves that no lock was released in between.
            attempt.commit(programs, &messages, request.batch.client).await?;
        }
        Ok((workspace.finish(&self.router.stats), has_locked))
    }

    /// Judged by the replicas of this node.
    fn is_prefetch_small(&self, database: DatabaseNo) -> bool {
        let partitions = self.router.routes.partitions();
        let held = partitions.iter().filter_map(|partition| partition.enter()).filter(|it| it.role != Role::Absent);
        let (count, keys, bytes) = held.fold((0, 0, 0), |(count, keys, bytes), state| {
            (count + 1, keys + state.keyspace.len_of(database), bytes + state.keyspace.plain_bytes_of(database))
        });
        keys * partitions.len() < PREFETCH_KEYS_MAX * count && bytes * partitions.len() < PREFETCH_BYTES_MAX * count
    }

    pub fn setup(&self, request: Request<'_>, history: &AttemptHistory) -> Setup {
        let all = &self.router.routes.partitions()[..history.map.partition_count().into()];
        let is_node_wide = request.port == PortKind::Cluster;
        let own = first_key(&request.batch.bytes);
        let in_scope = all.iter().filter(|partition| {
            !is_node_wide
                || matches!(partition.role(), Role::Solo | Role::Leader)
                || own.as_ref().is_some_and(|key| history.map.may_hold_tag_of(partition.id(), key))
        });
        Setup {
            commands: request.batch.bytes.clone(),
            scripts: Arc::clone(&self.router.node.clients().scripts),
            scratch_pool: Arc::clone(&self.scratch_pool),
            client: request.batch.client,
            read_clock: self.router.env.tick,
            hash_seed: all[0].seed(),
            seed: self.router.next_seed(),
            level: self.router.node.level(),
            map: Arc::clone(&history.map),

            partitions: in_scope.map(|partition| partition.id()).collect(),
            is_node_wide,
            is_exclusive: history.is_exclusive,
            prefetches: history.prefetches,
            is_full: history.is_full,
            bytes_max: request_bytes_max(self.router.node.settings().live()),
        }
    }

    /// Locks and fetches keys, and makes dry runs, in one round.
    pub(crate) async fn supply(
        &self,
        attempt: &mut Attempt<'_>,
        workspace: &mut Workspace,
        needs: &MissingInputs,
        grows: bool,
    ) -> Result<(), AbortReason> {
        let mut all = fetches(&workspace.setup.map, &needs.keys, &needs.whole)?;
        // Under whole locks only the first keys are prepared, among which are the watched ones.
        let prepares_keys = !workspace.setup.is_exclusive || workspace.is_new();
        needs.calls.keys().for_each(|partition| _ = all.entry(*partition).or_default());
        if workspace.setup.is_exclusive && workspace.is_new() {
            // A FETCH without keys returns the conditions.
            for partition in &workspace.setup.partitions {
                all.entry(*partition).or_default().entry((DatabaseNo::FIRST, false)).or_default();
            }
        }
        let (id, mut requests, mut prepares) = (attempt.id.to_bytes(), Vec::new(), Vec::new());
        for (partition, fetches) in &all {
            let (mut bytes, mut count) = (BytesMut::with_capacity(STEP_BYTES), 0);
            for ((database, _), keys) in fetches.iter().filter(|_| prepares_keys) {
                let new: Vec<Bytes> = keys.iter().filter(|key| !workspace.has(*database, key)).cloned().collect();
                if !new.is_empty() {
                    attempt.encode_prepare(&mut bytes, *database, grows, b"", &new);
                    count += 1;
                }
            }
            encode_fetches(&mut bytes, &id, fetches);
            if needs.calls.contains_key(partition) {
                let words = [&id[..], workspace.preview(*partition)];
                encoded_batch::encode_words(&mut bytes, &DRY_RUN, own_keys(workspace.first_database()), words);
            }
            requests.push((*partition, bytes));
            prepares.push(count);
        }
        let answers = attempt.ask(requests).await?;
        for (((partition, fetches), replies), skipped) in all.into_iter().zip(answers).zip(prepares) {
            (0..skipped).try_for_each(|at| attempt.note_prepared(&reply_at(&replies, at)).map(drop))?;
            let mut replies = (skipped..replies.len()).map(|at| reply_at(&replies, at));
            absorb(workspace, partition, fetches, &mut replies)?;
            if let Some(calls) = needs.calls.get(&partition) {
                replies.next().and_then(|reply| workspace.absorb_replies(calls, &reply)).ok_or(TOO_LARGE)?;
            }
        }
        Ok(())
    }

    /// Runs the commands: on this thread, or on another one if they take long. Notes what they need in `history`.
    async fn run_workspace(
        &self,
        mut workspace: Workspace,
        history: &mut AttemptHistory,
    ) -> Result<(Workspace, MissingInputs), AbortReason> {
        let tick = self.router.now().tick;
        let mut needs = if history.is_offloaded { None } else { workspace.run(tick, false) };
        if needs.is_none() {
            history.is_offloaded = true;
            let (done, ran) = oneshot::channel();
            (self.router.env.work)(Box::new(move || {
                let needs = workspace.run(tick, true);
                let _ = done.send((workspace, needs));
            }));
            (workspace, needs) = ran.await.map_err(|_| AbortReason::Failed(Failure::Down))?;
        }
        let needs = needs.filter(|needs| !needs.is_too_large).ok_or(TOO_LARGE)?;
        history.is_exclusive |= needs.exclusive;
        // Under whole locks, keys need not be known in advance.
        if !history.is_exclusive {
            history.keys.extend(needs.keys.iter().cloned());
            history.whole.extend(needs.whole.iter().cloned());
        }
        Ok((workspace, needs))
    }
}

/// The first key that a batch declares.
fn first_key(batch: &Bytes) -> Option<Bytes> {
    let mut reader = BatchReader::new(batch);
    let command = reader.next_command().ok()??;
    let at = key_positions(command.spec.keys, command.args).next()?;
    command.args.get(at).filter(|_| can_find_keys(command.spec.keys, command.args)).map(|key| batch.slice_ref(key))
}

/// Notes the keys that are known before the commands run.
fn declare(request: Request<'_>, history: &mut AttemptHistory) {
    let batch = &request.batch.bytes;
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        let (spec, args) = (command.spec, command.args);
        history.is_exclusive |= claims::is_everywhere(spec);
        if can_find_keys(spec.keys, args) {
            let keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
            history.keys.extend(keys.map(|key| (command.options.database, batch.slice_ref(key))));
        }
    }
    history.keys.extend(request.watches.iter().flat_map(|watch| watch.names.iter().cloned()));
}
