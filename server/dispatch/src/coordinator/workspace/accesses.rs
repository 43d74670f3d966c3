//! Gives reads in the scratch keyspace the side effects of ordinary reads: access times, and `keymiss` notifications.
//!
//! Which keys a script accesses is known only afterwards. So a fetch does not count as an access, and the coordinator
//! touches the keys that were read once the transaction has succeeded. Writes touch their keys when they are applied.

use super::keys::Key;
use super::{Call, Command, Run, Stop};
use crate::batch::own_keys;
use crate::coordinator::supply::{Demand, Item};
use crate::router::Router;
use crate::watched_keys::Name;
use bytes::{Bytes, BytesMut};
use futures::FutureExt;
use futures::future::join_all;
use larder_base::clock::Tick;
use larder_base::ids::{ClientId, DatabaseNo, PartitionId};
use larder_commands::search::documents::TOUCH_DOCUMENTS;
use larder_engine::exec::encoded_batch::{CommandOptions, encode_words};
use larder_engine::exec::events::KeyEvent;
use larder_engine::internal::transaction::program::Step;
use larder_engine::services::key_events;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[derive(Default)]
pub(in crate::coordinator) struct Accesses {
    /// The keys that were fetched without a touch, each with its database and its access time in the scratch keyspace.
    copies: BTreeMap<Name, (DatabaseNo, Option<Tick>)>,
    /// The partitions' replies to OBJECT IDLETIME and FREQ, by the name of the subcommand.
    reports: BTreeMap<&'static str, BTreeMap<Name, Bytes>>,
    /// Whether the running call only reads, and notifications are on.
    pub(super) notes_misses: bool,
    pub(super) misses: Vec<KeyEvent>,
    /// See [`note_idle_write`].
    read_before_write: BTreeSet<Name>,
    read: BTreeMap<(PartitionId, DatabaseNo), Vec<Bytes>>,
}

impl Accesses {
    /// Publishes the misses, and touches the keys that were read. The reply does not wait for that.
    pub fn publish(&self, router: &Arc<Router>) {
        key_events::notify(&*router.node, &self.misses);
        if self.read.is_empty() {
            return;
        }
        let steps = self.read.iter().map(|((partition, database), keys)| {
            let mut bytes = BytesMut::new();
            encode_words(&mut bytes, &TOUCH_DOCUMENTS, own_keys(*database), keys.iter().map(|key| &key[..]));
            let mut step = router.step(*partition, bytes, ClientId::NONE);
            step.batch.is_brief = true;
            step
        });
        let (steps, own) = (Vec::from_iter(steps), Arc::clone(router));
        router.detach(async move { drop(join_all(steps.iter().map(|it| own.deliver(it, own.now()))).await) }.boxed());
    }
}

/// Whether fetching a key for these commands must not count as an access.
pub(in crate::coordinator) fn are_deferred(commands: &[Arc<Command>]) -> bool {
    commands.iter().any(|it| it.spec.runs_scripts || it.spec.reports_accesses || it.options.no_touch)
}

fn last_access(run: &mut Run<'_>, (database, key): Key<'_>) -> Option<Tick> {
    run.scratch.select(database);
    run.scratch.peek(key, 0).map(|item| item.last_access)
}

/// Notes a key that was just put into the scratch keyspace.
pub(super) fn note_copy(run: &mut Run<'_>, database: DatabaseNo, name: &Name) {
    if run.setup.defers_accesses {
        let tick = last_access(run, (database, &name.1));
        run.accesses.copies.insert(name.clone(), (database, tick));
    }
}

/// Whether a key was read in the scratch keyspace. `None` if it is not there, or was written.
fn was_read(run: &mut Run<'_>, name: &Name) -> Option<bool> {
    let (database, tick) = *run.accesses.copies.get(name).filter(|_| run.places.local.get(name) == Some(&false))?;
    Some(last_access(run, (database, &name.1)) != tick)
}

/// Notes a write that has changed nothing. Applying it may not touch its key, as with SETNX.
pub(super) fn note_idle_write(run: &mut Run<'_>, key: Key<'_>) {
    let name = run.name_of(key).filter(|name| was_read(run, name) == Some(true));
    run.accesses.read_before_write.extend(name);
}

/// The reply to OBJECT IDLETIME or FREQ, if only the key's partition knows it. One round asks for all fetched keys.
pub(super) async fn report(run: &mut Run<'_>, call: Call<'_>, key: Key<'_>) -> Result<Option<Bytes>, Stop> {
    let Some(name) = run.name_of(key).filter(|name| was_read(run, name) == Some(false)) else { return Ok(None) };
    let mut known = run.accesses.reports.remove(call.spec.name).unwrap_or_default();
    if !known.contains_key(&name) {
        let copied = run.inputs.items.iter().filter(|(_, (item, _))| matches!(item, Item::Exported(_)));
        let (mut demand, mut asked) = (Demand::default(), BTreeMap::<PartitionId, Vec<Name>>::new());
        for name in BTreeSet::from_iter(copied.map(|(name, _)| name).filter(|name| !known.contains_key(*name))) {
            let (partition, options) = (run.partition_of(&name.1), CommandOptions { database: name.0, ..call.options });
            let step = Step { spec: call.spec, options, seed: 0, now: run.inputs.now, wants_reply: true };
            step.encode_words(demand.dry_run(partition), [&call.args[1], &name.1[..]]);
            asked.entry(partition).or_default().push(name.clone());
        }
        for (partition, replies) in run.demand(demand).await? {
            known.extend(asked.remove(&partition).into_iter().flatten().zip(replies));
        }
    }
    let reply = known.get(&name).cloned();
    run.accesses.reports.insert(call.spec.name, known);
    Ok(reply)
}

/// The accesses of a run that has ended.
pub(super) fn take(run: &mut Run<'_>) -> Accesses {
    for name in Vec::from_iter(run.accesses.copies.keys().cloned()) {
        if was_read(run, &name) == Some(true) || run.accesses.read_before_write.contains(&name) {
            let place = (run.partition_of(&name.1), name.0);
            run.accesses.read.entry(place).or_default().push(name.1);
        }
    }
    std::mem::take(&mut run.accesses)
}
