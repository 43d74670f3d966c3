//! Where the keys of a run are: in the scratch keyspace, or still in their partitions.

use super::remote::Remote;
use super::{Call, Run, Stop, accesses};
use crate::coordinator::supply::{Demand, Item, Need};
use crate::key_positions;
use crate::watched_keys::Name;
use bytes::Bytes;
use larder_base::clock::UnixMs;
use larder_base::ids::{DatabaseNo, PartitionId};
use larder_base::limits::TRANSACTION_KEYS_MAX;
use larder_engine::exec::cost::Cost;
use larder_engine::exec::encoded_batch::CommandOptions;
use larder_engine::internal::transaction::program::any_step;
use larder_engine::spec::key_positions::can_find_keys;
use std::collections::{BTreeSet, HashMap};

/// Maximum missing keys of a call that triggers prediction. A call with more already fetches a batch.
const ANTICIPATING_KEYS_MAX: usize = 4;
/// Limits for the large values that are fetched for upcoming commands in one round.
const WHOLE_AHEAD_COMMANDS: usize = 1024;
const WHOLE_AHEAD_BYTES_MAX: usize = 4 * 1024 * 1024;

/// A key of a call, in the database that the call names.
pub(super) type Key<'a> = (DatabaseNo, &'a [u8]);

/// The keys that a run has used, by the databases in which they were before the transaction.
#[derive(Default)]
pub(super) struct Places {
    /// The keys in the scratch keyspace, each with whether it may have changed.
    pub local: HashMap<Name, bool>,
    pub remote: HashMap<Name, Remote>,
    pub deadline: Option<UnixMs>,
    /// How many replies of dry runs were used since the last one, and the length of the latest.
    pub replies_used: usize,
    pub reply_bytes: usize,
    /// The bytes of the large values that were needed whole.
    whole_bytes: usize,
}

impl Run<'_> {
    pub(super) fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.setup.map.partition_of(key)
    }

    pub(super) fn is_in_scope(&self, key: &[u8]) -> bool {
        !self.setup.is_node_wide || self.setup.partitions.contains(&self.partition_of(key))
    }

    /// A key's name before the transaction. `None` if its database was flushed, so that it is in the scratch keyspace.
    pub(super) fn name_of(&self, (database, key): Key<'_>) -> Option<Name> {
        Some((self.databases.origin(database)?, Bytes::copy_from_slice(key)))
    }

    /// The size of a fetched key that is still in its partition.
    pub(super) fn remote_bytes(&self, name: &Name) -> Option<usize> {
        match self.inputs.items.get(name)? {
            _ if self.places.local.contains_key(name) => None,
            _ if self.places.remote.get(name).is_some_and(|remote| remote.is_pinned) => Some(usize::MAX),
            (Item::Large(bytes), _) => Some(*bytes),
            (Item::Absent | Item::Exported(_), _) => None,
        }
    }

    /// Fetches the keys that are not known yet, and puts those that are small into the scratch keyspace.
    pub(super) async fn load(&mut self, keys: &[Key<'_>]) -> Result<(), Stop> {
        let named = keys.iter().filter_map(|key| Some((key.0, self.name_of(*key)?)));
        let new: Vec<_> = named.filter(|(_, name)| !self.places.local.contains_key(name)).collect();
        let missing = new.iter().map(|(_, name)| name).filter(|name| !self.inputs.items.contains_key(*name));
        let missing: BTreeSet<Name> = missing.cloned().collect();
        if !missing.is_empty() {
            Box::pin(self.fetch(missing)).await?;
        }
        new.into_iter().try_for_each(|(database, name)| self.admit(database, name))
    }

    async fn fetch(&mut self, missing: BTreeSet<Name>) -> Result<(), Stop> {
        let room = TRANSACTION_KEYS_MAX.checked_sub(self.inputs.items.len() + missing.len()).ok_or(Stop::TooLarge)?;
        let mut anticipated = BTreeSet::new();
        let may_anticipate = self.setup.anticipates && missing.len() <= ANTICIPATING_KEYS_MAX;
        if let Some(foresight) = self.foresight.as_mut().filter(|_| may_anticipate) {
            let Places { local, remote, .. } = &self.places;
            let is_used = |name: &Name| local.contains_key(name) || remote.get(name).is_some_and(Remote::is_used);
            missing.iter().for_each(|name| anticipated.extend(foresight.next_keys(name, is_used)));
        }
        anticipated.retain(|name| !missing.contains(name) && !self.inputs.items.contains_key(name));
        let (mut demand, map) = (Demand::default(), &self.setup.map);
        for name in anticipated.into_iter().filter(|(_, key)| self.is_in_scope(key)).take(room / 2) {
            demand.fetch(map, name, Need::Anticipated);
        }
        missing.into_iter().for_each(|name| demand.fetch(map, name, Need::Key));
        self.demand(demand).await.map(drop)
    }

    /// Puts a fetched key into the scratch keyspace, unless it stays in its partition.
    fn admit(&mut self, database: DatabaseNo, name: Name) -> Result<(), Stop> {
        let (item, deadline) = self.inputs.items.get(&name).ok_or(Stop::Cancelled)?;
        self.places.deadline = Some(self.places.deadline.map_or(*deadline, |nearest| nearest.min(*deadline)));
        if self.places.local.contains_key(&name) || self.remote_bytes(&name).is_some() {
            return Ok(());
        }
        let keys_before = self.scratch.len_of(database);
        if let Item::Exported(exported) = item {
            let exported = exported.clone();
            self.spend(exported.len() as Cost)?;
            self.scratch.select(database);
            // Set the access time just before `tick`, so that an access by a call is detectable.
            self.scratch.import(&name.1, &exported, Some(self.tick - 1)).ok_or(Stop::TooLarge)?;
            accesses::note_copy(self, database, &name);
        }
        // Replay the earlier writes to this key, which have run only in dry runs.
        let writes = self.places.remote.remove(&name).map(|remote| remote.writes).unwrap_or_default();
        let (partition, mut result) = (self.partition_of(&name.1), Ok(()));
        any_step(&writes, |step, args| {
            let call = Call { spec: step.spec, options: CommandOptions { database, ..step.options }, args };
            result = self.execute(call, &[partition], step.seed, None).map(drop);
            result.is_err()
        });
        if let Some(outside) = self.databases.keys_outside.get_mut(&database) {
            *outside = (*outside + keys_before).saturating_sub(self.scratch.len_of(database));
        }
        self.places.local.insert(name, !writes.is_empty());
        result
    }

    /// Puts loaded keys of a call into the scratch keyspace, whatever their size.
    pub(super) async fn load_whole(&mut self, call: Call<'_>, keys: &[Key<'_>]) -> Result<(), Stop> {
        let named = keys.iter().filter_map(|key| Some((key.0, self.name_of(*key)?)));
        let large: Vec<_> = named.filter(|(_, name)| self.remote_bytes(name).is_some()).collect();
        if large.is_empty() {
            return Ok(());
        }
        let mut names: BTreeSet<Name> = large.iter().map(|(_, name)| name.clone()).collect();
        let bytes = names.iter().filter_map(|name| self.remote_bytes(name)).fold(0, usize::saturating_add);
        let room = self.bytes_left().and_then(|left| left.checked_sub(bytes)).ok_or(Stop::TooLarge)?;
        // Later calls of the same command will need their keys at the same positions.
        let is_needed = |at: &usize| large.iter().take(ANTICIPATING_KEYS_MAX).any(|(_, it)| it.1 == call.args[*at]);
        let positions = key_positions(call.spec.keys, call.args).filter(|at| *at < call.args.len());
        let positions: Vec<usize> = positions.filter(is_needed).collect();
        let mut credit = (2 * self.places.whole_bytes).min(WHOLE_AHEAD_BYTES_MAX).min(room / 4);
        for command in self.upcoming(if credit > 0 { WHOLE_AHEAD_COMMANDS } else { 0 }) {
            let Call { spec, options, args } = command.call();
            if spec.id != call.spec.id || args.len() != call.args.len() || !can_find_keys(spec.keys, args) {
                continue;
            }
            for name in positions.iter().filter_map(|at| self.name_of((options.database, &args[*at]))) {
                if let Some(left) = self.remote_bytes(&name).and_then(|bytes| credit.checked_sub(bytes))
                    && names.insert(name)
                {
                    credit = left;
                }
            }
        }
        self.places.whole_bytes += bytes;
        let mut demand = Demand::default();
        names.into_iter().for_each(|name| demand.fetch(&self.setup.map, name, Need::Whole));
        self.demand(demand).await?;
        large.into_iter().try_for_each(|(database, name)| self.admit(database, name))
    }

    /// Keeps a loaded key in its partition for the rest of the run, since a call needs its cache lease or token there.
    pub(super) fn pin(&mut self, key: Key<'_>) -> Result<(), Stop> {
        let (Some(name), partition) = (self.name_of(key), self.partition_of(key.1)) else { return Ok(()) };
        let remote = match self.places.local.remove(&name) {
            Some(has_changed) => {
                self.store_changed(partition)?;
                self.databases.keys_outside.clear();
                self.scratch.select(key.0);
                self.scratch.remove(key.1);
                // The key's writes may have involved other keys, so dry runs must replay the partition's whole program.
                let written = if has_changed { self.writes_in(partition).len() } else { 0 };
                self.charge(written)?;
                Remote::after(&self.writes_in(partition)[..written])
            }
            None => self.places.remote.remove(&name).unwrap_or_default(),
        };
        self.places.remote.insert(name, remote.pinned());
        Ok(())
    }
}
