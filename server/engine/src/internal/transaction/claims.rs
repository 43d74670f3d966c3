//! Claims: what a command may touch, and whether any of it is locked or in another partition.

use super::{ABORT, APPLY, COMMIT, FORGET, Intent, READ_KEYS_AT, RESOLVE, is_prepare, program, reads};
use crate::exec::encoded_batch::{BatchReader, Confinement};
use crate::exec::evict::is_eviction;
use crate::exec::settle::{self, SETTLE};
use crate::internal::digest::CHECK_DIGEST;
use crate::internal::expire::{RELEASE_TTLS, REMOVE_EXPIRED, STEP_BACK};
use crate::internal::merge::{CONSOLIDATE, MERGE_OR_SPLIT};
use crate::internal::migration::REPAIR_MAP;
use crate::internal::pieces::{DEPART, STAGE};
use crate::internal::request_id::REQUEST_ID;
use crate::internal::{LIST_CHANGES_ID, MARK_CHANGES_ID, SEARCH_STEP_ID};
use crate::spec::key_positions::{can_find_keys, key_positions};
use crate::spec::table::FIRST_INTERNAL_ID;
use crate::{CommandSpec, Handler};
use larder_base::planted::{Bug, planted};
use larder_keyspace::Scope;
use larder_keyspace::key_map::Ownership;
use larder_keyspace::transactions::{LockMode, TransactionId, Transactions};
use larder_protocol::{Args, Flags, KeySpec, Slot, slot_of};

/// Keys that a command may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Claim<'a> {
    Key(&'a [u8]),
    /// Any key of a slot: that of a script, which may use keys that it has not declared.
    Slot(Slot),
    All,
}

/// Visits the claims of a command until `visit` returns true, and returns whether it did.
pub fn any(spec: &CommandSpec, args: Args<'_>, visit: &mut dyn FnMut(Claim<'_>) -> bool) -> bool {
    if spec.id >= FIRST_INTERNAL_ID {
        let (program, first_key): (&[u8], _) = match spec.id {
            _ if is_prepare(spec) => (&args[3], 4),
            id if id == COMMIT.id => (&[], READ_KEYS_AT.min(args.len())),
            id if id == reads::AWAIT.id => (&args[1], 2),
            id if id == reads::AGE.id => (&[], 1),
            id if id == SETTLE.id => (&[], 2),
            id if [MERGE_OR_SPLIT.id, CONSOLIDATE.id, REPAIR_MAP.id].contains(&id) => return visit(Claim::All),
            LIST_CHANGES_ID if planted(Bug::ChangesPassLocks) => return false,
            SEARCH_STEP_ID if planted(Bug::SearchPassesLocks) => return false,
            // These skip locked keys.
            id if is_eviction(spec) || [REMOVE_EXPIRED.id, RELEASE_TTLS.id, STEP_BACK.id].contains(&id) => {
                return false;
            }
            _ => return any_by_row(spec, args, visit),
        };
        if Intent::of(spec, args).is_some_and(|intent| intent.mode != LockMode::Keys) {
            return visit(Claim::All);
        }
        return args.from(first_key).iter().any(|key| visit(Claim::Key(key)))
            || program::any_step(program, |step, args| any_by_row(step.spec, args, visit));
    }
    any_by_row(spec, args, visit)
}

/// Visits what a command of a log entry may change or lock. Keys that are locked already are left out.
#[inline]
pub fn each_changed(spec: &CommandSpec, args: Args<'_>, mut visit: impl FnMut(Claim<'_>)) {
    match spec.id {
        _ if !spec.handler.data().is_some_and(|(_, writes)| writes) => {}
        _ if spec.keys != KeySpec::None && !spec.runs_scripts => {
            key_positions(spec.keys, args).filter_map(|at| args.get(at)).for_each(|key| visit(Claim::Key(key)));
        }
        id if [REQUEST_ID.id, APPLY.id, ABORT.id, RESOLVE.id, FORGET.id, CHECK_DIGEST.id].contains(&id) => {}
        id if [MARK_CHANGES_ID, STAGE.id, DEPART.id].contains(&id) => {}
        id if is_prepare(spec) || id == COMMIT.id || id == SETTLE.id => {
            any(spec, args, &mut |claim| {
                visit(claim);
                false
            });
        }
        _ => visit(Claim::All),
    }
}

fn any_by_row(spec: &CommandSpec, args: Args<'_>, visit: &mut dyn FnMut(Claim<'_>) -> bool) -> bool {
    if is_everywhere(spec) {
        return visit(Claim::All);
    }
    let is_open = is_open(spec, args);
    let mut keys = key_positions(spec.keys, args).filter_map(|at| args.get(at));
    keys.any(|key| visit(Claim::Key(key)) || is_open && visit(Claim::Slot(slot_of(key))))
}

/// Whether a command may use keys that it has not declared.
#[inline]
pub fn is_open(spec: &CommandSpec, args: Args<'_>) -> bool {
    spec.runs_scripts || spec.reads_by_pattern.is_some_and(|reads| reads(args))
}

/// Whether a command needs a key that the partition does not own. Unless it is a script that can be rolled back, that
/// includes the undeclared keys with its hash tags.
pub fn command_is_misrouted(own: &Ownership, spec: &CommandSpec, args: Args<'_>, confinement: Confinement) -> bool {
    if planted(Bug::FormerOwnerAnswers) && spec.flags.contains(Flags::READONLY) {
        return false;
    }
    match spec.id {
        id if id == reads::FETCH.id => args.from(3).iter().any(|key| !own.owns(key)),
        id if id == SETTLE.id => {
            settle::command(args).is_some_and(|inner| command_is_misrouted(own, inner, args.from(1), confinement))
        }
        _ if !can_find_keys(spec.keys, args) => false,
        _ => {
            let needs_tag = confinement != Confinement::Tentative && is_open(spec, args);
            let is_elsewhere = |key: &[u8]| !own.owns(key) || needs_tag && own.map.divides_tag(key);
            any(spec, args, &mut |claim| matches!(claim, Claim::Key(key) if is_elsewhere(key)))
        }
    }
}

/// [`command_is_misrouted`] for any command of a sub-batch.
#[inline]
pub fn is_misrouted(own: Option<&Ownership>, batch: &[u8]) -> bool {
    own.is_some_and(|own| !own.owns_all() && any_misrouted(own, batch))
}

fn any_misrouted(own: &Ownership, batch: &[u8]) -> bool {
    let mut reader = BatchReader::new(batch);
    while let Ok(Some(command)) = reader.next_command() {
        if command_is_misrouted(own, command.spec, command.args, command.options.confinement) {
            return true;
        }
    }
    false
}

/// Whether a command works on a whole database.
pub fn is_everywhere(spec: &CommandSpec) -> bool {
    matches!(spec.handler, Handler::ReadAll(..) | Handler::WriteAll(..) | Handler::Scan(..))
}

/// Whether a command may touch what a transaction other than `own` has locked.
pub fn command_conflicts(locks: &Transactions, spec: &CommandSpec, args: Args<'_>, own: Option<TransactionId>) -> bool {
    if planted(Bug::ReadsPassLocks) && spec.flags.contains(Flags::READONLY) {
        return false;
    }
    if let Some(holder) = locks.holder(LockMode::Barrier) {
        return Some(holder) != own
            && (Intent::of(spec, args).is_some() || [MERGE_OR_SPLIT.id, CONSOLIDATE.id].contains(&spec.id));
    }
    if let Some(holder) = locks.holder(LockMode::Exclusive).filter(|_| is_prepare(spec)) {
        return Some(holder) != own;
    }
    any(spec, args, &mut |claim| match claim {
        Claim::Key(key) => locks.is_locked(key, own),
        Claim::Slot(slot) => locks.is_slot_locked(slot),
        Claim::All => locks.lock_ids().any(|id| Some(id) != own),
    })
}

/// Whether a command that may use undeclared keys could meet a locked one, in a partition that holds all keys.
pub fn may_reach_locks(locks: &Transactions, spec: &CommandSpec, args: Args<'_>) -> bool {
    locks.has_locked_keys() && is_open(spec, args)
}

/// Whether a sub-batch may touch what is locked. A step of a transaction exempts the commands behind it from that
/// transaction's lock.
#[inline]
pub fn conflicts(locks: &Transactions, batch: &[u8]) -> bool {
    locks.has_locks() && any_conflict(locks, batch)
}

fn any_conflict(locks: &Transactions, batch: &[u8]) -> bool {
    let (mut reader, mut own) = (BatchReader::new(batch), None);
    while let Ok(Some(command)) = reader.next_command() {
        if is_prepare(command.spec) || [COMMIT.id, APPLY.id, ABORT.id].contains(&command.spec.id) {
            own = TransactionId::from_bytes(&command.args[1]);
        }
        if command_conflicts(locks, command.spec, command.args, own)
            || command.options.scope == Scope::All && may_reach_locks(locks, command.spec, command.args)
        {
            return true;
        }
    }
    false
}

/// How a sub-batch relates to locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// It takes locks for this transaction.
    Acquires(TransactionId),
    /// It is one partition's part of a DBSIZE, KEYS, RANDOMKEY or SCAN outside of a transaction. Such a command takes
    /// no locks, and waits only for the transactions that may have committed before it arrived.
    Lists,
    Other,
}

impl Access {
    pub fn of(batch: &[u8]) -> Self {
        let mut reader = BatchReader::new(batch);
        while let Ok(Some(command)) = reader.next_command() {
            return match command.spec.handler {
                _ if command.spec.id == REQUEST_ID.id => continue,
                _ if is_prepare(command.spec) => {
                    TransactionId::from_bytes(&command.args[1]).map_or(Self::Other, Self::Acquires)
                }
                _ if planted(Bug::ChangesPassLocks) && command.spec.id == LIST_CHANGES_ID => Self::Other,
                _ if planted(Bug::SearchPassesLocks) && command.spec.id == SEARCH_STEP_ID => Self::Other,
                Handler::ReadAll(..) | Handler::Scan(..) if command.options.scope == Scope::OwnOnly => Self::Lists,
                _ => Self::Other,
            };
        }
        Self::Other
    }
}
