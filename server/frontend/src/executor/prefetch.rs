//! Looks ahead in a batch: prefetches the memory that its next commands need, before the first of them runs.
//!
//! This is group prefetching, as in MemC3 (Fan, Andersen, Kaminsky 2013) and Valkey 8: first the hash table's buckets
//! for all keys, then the records of the pages that hold the items, then the items. A lookup among a million keys waits
//! for memory twice, among more keys three times, and twice more if the value is long. The waits of a group overlap.

use super::keyed::Cursor;
use super::runner::Runner;
use larder_engine::Family;
use larder_engine::spec::lookup::{CommandEntry, Lookup};
use larder_keyspace::key_map::Place;
use larder_keyspace::{PrefetchQueue, PrefetchStep};
use larder_protocol::{Args, CommandBatch, Slot};
use larder_replication::partition::Partition;
use std::num::NonZeroU64;

/// Commands whose memory is prefetched together: enough to keep every line fill buffer of a core busy, and few enough
/// for the memory to be still in its first-level cache when they run.
const GROUP: usize = 32;
/// Where EVAL, FCALL and their variants have their first key, if they have any.
const FIRST_KEY_OF_SCRIPTS: usize = 3;

/// The lookup result and key hashes of a command, computed before it runs.
#[derive(Clone, Copy)]
pub(super) struct PrefetchedCommand {
    pub entry: &'static CommandEntry,
    /// The place of its key, if it has exactly one, and its hash if the command is likely to run here.
    pub key: Option<(Place, Option<NonZeroU64>)>,
}

/// The prefetched commands, from batch position `begin` on.
#[derive(Default)]
pub(super) struct Prefetcher {
    begin: usize,
    /// `None` for an unknown command.
    prefetched: Vec<Option<PrefetchedCommand>>,
    /// Whether values are likely to be stored outside of their items' chunks, judging by the last batch.
    values_are_long: bool,
}

/// Mean size of a command with its reply from which values are assumed to be long. Many such values are still inside
/// their chunks, but a useless prefetch costs little compared with handling that many bytes.
const LONG_BYTES_MIN: usize = 768;

impl Prefetcher {
    /// Forgets all commands, at the beginning of a batch.
    pub fn clear(&mut self) {
        self.begin = 0;
        self.prefetched.clear();
    }

    /// Judges by a finished batch whether values are long.
    pub fn learn(&mut self, bytes: usize, commands: usize) {
        self.values_are_long = bytes >= commands * LONG_BYTES_MIN;
    }

    #[inline]
    pub fn of(&self, index: usize) -> Option<PrefetchedCommand> {
        *self.prefetched.get(index.checked_sub(self.begin)?)?
    }

    /// Prefetches for the group of commands that starts at `rest`, unless that was done already or only one command is
    /// left.
    #[inline]
    pub(super) fn prefetch_if_needed(&mut self, runner: &Runner, rest: &Cursor<'_>) {
        if rest.at >= self.begin + self.prefetched.len() && rest.batch.len() - rest.at > 1 {
            self.prefetch_group(runner, rest.input, rest.batch, rest.at);
        }
    }

    fn prefetch_group(&mut self, runner: &Runner, input: &[u8], batch: &CommandBatch, at: usize) {
        let Prefetcher { begin, prefetched, values_are_long } = self;
        *begin = at;
        prefetched.clear();
        let (routes, lookup) = (&runner.dispatcher.routes, Lookup::for_clients());
        let Some(first_partition) = routes.partitions().first().map(|partition| &**partition) else { return };
        let boot_ns = runner.cached.now.boot_ns;
        let (mut keys, mut count, mut has_rows) = ([(first_partition, 0, 0); GROUP], 0, false);
        let mut previous: Option<(&[u8], &CommandEntry)> = None;
        for index in at..batch.len().min(at + GROUP) {
            let args = batch.args(input, index);
            let Some(entry) = find_entry(lookup, args, &mut previous) else {
                prefetched.push(None);
                continue;
            };
            let only = entry.only_key(args);
            let first = if entry.spec.runs_scripts { FIRST_KEY_OF_SCRIPTS } else { only };
            let Some(key) = args.get(first).filter(|_| first != 0) else {
                prefetched.push(Some(PrefetchedCommand { entry, key: None }));
                continue;
            };
            let place = runner.cached.map.place(key);
            let partition = runner.dispatcher.partition(place.partition);
            let hash = partition.is_likely_local(entry.is_write(), boot_ns).then(|| partition.seed().hash(key));
            let key = (only != 0).then_some((place, hash.and_then(NonZeroU64::new)));
            prefetched.push(Some(PrefetchedCommand { entry, key }));
            match hash {
                // For commands in a row on one key, its memory is prefetched once.
                Some(hash) if count > 0 && keys[count - 1].2 == hash => has_rows = true,
                Some(hash) => {
                    keys[count] = (partition, place.slot, hash);
                    count += 1;
                }
                None => {}
            }
        }
        let keys = &keys[..count];
        prefetch_step(keys, PrefetchStep::Bucket);
        prefetch_step(keys, PrefetchStep::Page);
        prefetch_step(keys, PrefetchStep::Item);
        if *values_are_long {
            prefetch_step(keys, PrefetchStep::Overflow);
            prefetch_step(keys, PrefetchStep::Value);
        }
        if has_rows {
            self.prefetch_collection_members(runner, input, batch);
        }
    }

    /// Several commands in a row on one key are likely to work on members of one collection: prefetches those members.
    fn prefetch_collection_members(&self, runner: &Runner, input: &[u8], batch: &CommandBatch) {
        let Prefetcher { begin, prefetched, .. } = self;
        let key = |prefetched: &Option<PrefetchedCommand>| prefetched.and_then(|prefetched| prefetched.key);
        let mut end = *begin;
        for row in prefetched.chunk_by(|one, next| key(one).is_some() && key(one) == key(next)) {
            let positions = end..end + row.len();
            end = positions.end;
            let (Some(PrefetchedCommand { entry, key: Some((place, Some(hash))) }), 2..) = (row[0], row.len()) else {
                continue;
            };
            let Some(member_at) = member_position(entry) else { continue };
            let partition = runner.dispatcher.partition(place.partition);
            let members = positions.filter_map(|at| batch.args(input, at).get(member_at));
            partition.prefetch(|keyspace| keyspace.prefetch_members(place.slot, hash.get(), members));
        }
    }
}

/// Looks a command up. `previous` is the last name that was found, with its row.
#[inline(always)]
fn find_entry<'a>(
    lookup: &'static Lookup,
    args: Args<'a>,
    previous: &mut Option<(&'a [u8], &'static CommandEntry)>,
) -> Option<&'static CommandEntry> {
    let name = args.get(0)?;
    let named = match *previous {
        // Names are too short to be worth a call of `memcmp`.
        Some((same, entry)) if same.len() == name.len() && same.iter().zip(name).all(|(a, b)| a == b) => entry,
        _ => lookup.command(name)?,
    };
    *previous = Some((name, named));
    if named.has_one_form() { Some(named) } else { lookup.find(args).ok() }
}

/// Runs one step of prefetching for all keys. Consecutive keys of one partition share a lock hold.
#[inline(always)]
fn prefetch_step(keys: &[(&Partition, Slot, u64)], step: PrefetchStep) {
    let mut queue = PrefetchQueue::default();
    for run in keys.chunk_by(|one, next| std::ptr::eq(one.0, next.0)) {
        // Inlined, so that each step has a loop of its own without a branch on the step.
        run[0].0.prefetch(
            #[inline(always)]
            |keyspace| {
                for (_, slot, hash) in run {
                    keyspace.prefetch(step, (*slot, *hash), &mut queue);
                }
            },
        );
    }
    queue.issue();
}

/// The position of the first member, or field, that a command names.
fn member_position(entry: &CommandEntry) -> Option<usize> {
    match entry.spec.family {
        Family::Hash | Family::Set | Family::SortedSet => Some(entry.spec.member),
        _ => None,
    }
}
