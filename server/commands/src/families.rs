//! Every command that clients can call, by family.

use crate::generic::{self, migrated, scan};
use crate::{
    bitmap, bloom, cache, cluster, connection, geo, hash, hyperloglog, json, list, memcached, pubsub, scripting,
    search, server, set, sorted_set, stream, string, transactions,
};
use larder_engine::CommandSpec;
use larder_engine::exec::{evict, settle};
use larder_engine::internal::transaction::{self, reads, store};
use larder_engine::internal::{expire, merge, migration, pieces, request_id};
use larder_engine::services::transactional;

/// All top-level commands, grouped by family.
pub static FAMILIES: &[&[&CommandSpec]] = &[
    generic::COMMANDS,
    string::COMMANDS,
    cache::COMMANDS,
    memcached::COMMANDS,
    bitmap::COMMANDS,
    hyperloglog::COMMANDS,
    geo::COMMANDS,
    hash::COMMANDS,
    list::COMMANDS,
    set::COMMANDS,
    sorted_set::COMMANDS,
    stream::COMMANDS,
    json::COMMANDS,
    bloom::COMMANDS,
    search::COMMANDS,
    connection::COMMANDS,
    server::COMMANDS,
    cluster::COMMANDS,
    transactions::COMMANDS,
    pubsub::COMMANDS,
    scripting::COMMANDS,
];

/// The internal commands, indexed by `id - FIRST_INTERNAL_ID`.
pub static MUTATIONS: &[&CommandSpec] = &[
    &evict::EVICT,
    &expire::REMOVE_EXPIRED,
    &migrated::MIGRATED,
    &settle::SETTLE,
    &merge::MERGE_OR_SPLIT,
    &request_id::REQUEST_ID,
    &transactional::MESSAGE,
    &transactional::NODE_MESSAGE,
    &transactional::SHARD_MESSAGE,
    &scan::ATOMIC_SCAN,
    &transaction::PREPARE,
    &transaction::PREPARE_GROWTH,
    &transaction::COMMIT,
    &transaction::APPLY,
    &transaction::ABORT,
    &transaction::RESOLVE,
    &transaction::FORGET,
    &reads::FETCH,
    &reads::DRY_RUN,
    &reads::AGE,
    &reads::AWAIT,
    &store::STORE,
    &migration::LOCK_RANGE,
    &migration::LIST_RANGE,
    &migration::EXPORT,
    &migration::IMPORT,
    &migration::REMOVE_MOVED,
    &migration::SET_MAP,
    &migration::REPAIR_MAP,
    &migration::GET_MAP,
    &migration::RULE_SIZES,
    &cache::steps::PROBE,
    &cache::steps::CLAIM,
    &cache::steps::AWAIT_LEASE,
    &cache::steps::INVALIDATE,
    &cache::steps::CLOSE,
    &cache::steps::SET_FEED,
    &larder_engine::internal::digest::CHECK_DIGEST,
    &migration::RESTORE_MOVED,
    &cluster::larder::changes::LIST_CHANGES,
    &cluster::larder::changes::MARK_CHANGES,
    &cluster::larder::changes::DUMP_ITEMS,
    &search::step::SEARCH_STEP,
    &search::documents::TOUCH_DOCUMENTS,
    &search::documents::LIST_DOCUMENTS,
    &search::documents::DELETE_DOCUMENT,
    &cluster::larder::changes::FETCH_ITEMS,
    &cluster::larder::changes::READ_SLICE,
    &larder_engine::internal::blocked::DEFERRED,
    &larder_engine::internal::blocked::AWAITED,
    &larder_engine::internal::key_history::KEY_HISTORY,
    &evict::EVICT_VOLATILE,
    &evict::EVICT_CACHED,
    &transactional::PUBLISHED,
    &expire::RELEASE_TTLS,
    &expire::STEP_BACK,
    &migration::BEGIN_RESTORE,
    &generic::flush::FLUSH_SLOTS,
    &merge::CONSOLIDATE,
    &pieces::EXPORT_PIECE,
    &pieces::STAGE,
    &pieces::IMPORT_STAGED,
    &pieces::DEPART,
];

#[cfg(test)]
mod tests {
    use super::*;
    use larder_engine::Handler;
    use larder_engine::spec::table::{all, by_id, named};
    use larder_protocol::{Flags, KeySpec};
    use std::collections::{BTreeSet, HashMap, HashSet};

    /// Every command and subcommand under its full name.
    fn everything() -> Vec<(String, &'static CommandSpec)> {
        // A subcommand without a name shares the container's.
        let everything: Vec<_> = named().iter().filter(|(_, spec)| !spec.name.is_empty()).cloned().collect();
        assert!(everything.iter().any(|(name, _)| name == "memory|usage"));
        everything
    }

    /// Whether a handler works on a partition, and whether it changes it.
    fn changes_data(spec: &CommandSpec) -> Option<bool> {
        match spec.handler {
            Handler::Read(_) | Handler::ReadFanout(..) | Handler::ReadAll(..) | Handler::Scan(..) => Some(false),
            Handler::Write(_) | Handler::WriteFanout(..) | Handler::WriteAll(..) => Some(true),
            Handler::Container(_) | Handler::Connection(_) | Handler::Control(_) => None,
        }
    }

    #[test]
    fn names_and_ids_are_unique() {
        let (mut names, mut ids) = (HashSet::new(), HashSet::new());
        for (name, spec) in everything() {
            assert_eq!(name, name.to_ascii_lowercase());
            assert!(names.insert(name.clone()), "{name} is there twice");
            if changes_data(spec).is_some() {
                assert_ne!(spec.id, 0, "{name} travels and needs an id");
            }
            assert!(spec.id == 0 || ids.insert(spec.id), "the id of {name} is given twice");
            assert!(!spec.summary.is_empty() && !spec.complexity.is_empty() && !spec.since.is_empty(), "{name}");
        }
    }

    #[test]
    fn data_commands_say_what_they_touch() {
        for (name, spec) in everything() {
            // What EVAL changes is known only when its script has run.
            let Some(writes) = changes_data(spec).filter(|_| !spec.runs_scripts) else { continue };
            assert_eq!(spec.flags.contains(Flags::WRITE), writes, "{name}");
            assert_eq!(spec.flags.contains(Flags::READONLY), !writes, "{name}");
            let whole_keyspace =
                matches!(spec.handler, Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(..));
            assert_eq!(spec.keys == KeySpec::None, whole_keyspace, "{name}");
        }
    }

    #[test]
    fn ids_lead_to_their_rows() {
        for (name, spec) in everything() {
            if spec.id != 0 {
                assert!(by_id(spec.id).is_some_and(|found| std::ptr::eq(found, spec)), "{name}");
            }
        }
        for mutation in MUTATIONS {
            assert!(by_id(mutation.id).is_some_and(|found| std::ptr::eq(found, *mutation)), "{}", mutation.name);
            assert!(all().all(|spec| spec.name != mutation.name), "{} has a name for clients", mutation.name);
        }
        assert!(by_id(0).is_none() && by_id(u16::MAX).is_none());
    }

    /// COMMAND reports the same to cluster clients as redis-server. Flags that Larder has no use for are left out.
    #[test]
    fn rows_say_what_redis_says() {
        let known: HashSet<&str> = Flags::NAMED.iter().map(|(_, name)| *name).collect();
        let redis: HashMap<&str, Vec<&str>> = include_str!("../../tests/golden/command_info.txt")
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(|line| line.split(' ').collect::<Vec<_>>())
            .map(|fields| (fields[0], fields[1..].to_vec()))
            .collect();
        // The commands with a dot are Larder's own, or those of modules, which redis-server does not come with.
        let ours = |name: &str| name.split('|').next() == Some("larder") || name.contains('.');
        // BLESS is newer than the recorded version.
        let is_later = |name: &str| name.starts_with("bless") || name == "object|protection";
        for (name, spec) in everything().into_iter().filter(|(name, _)| !ours(name) && !is_later(name)) {
            let Some(theirs) = redis.get(name.as_str()) else { panic!("{name} is no command of Redis") };
            let (first, last, step) = spec.keys.wire();
            let numbers = [spec.arity.wire(), first, last, step].map(|number| number.to_string());
            assert_eq!(numbers.as_slice(), &theirs[..4], "arity and keys of {name}");
            let theirs: BTreeSet<&str> = theirs[4..].iter().copied().filter(|flag| known.contains(flag)).collect();
            assert_eq!(spec.flags.names().collect::<BTreeSet<_>>(), theirs, "flags of {name}");
        }
    }
}
