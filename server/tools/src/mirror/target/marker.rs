//! The value of the marker key, and the rules by which a mirror may take a target.

use super::ledger::{Evidence, LONG_ABSENCE, Ledger, Objection, Reading};
use super::tracking::Coverage;
use crate::endpoint::model::{Error, Identity, Key, Position, Result, Scope, Store};
use crate::endpoint::{Cursor, Endpoint};
use larder_base::clock;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Maximum downtime after which a mirror may resume although the target has counted fewer writes than its ledger, as
/// it has if the last mirror was killed before it sent those that it had announced.
const UNPROVEN_AGE_MAX: Duration = Duration::from_secs(60);

/// The source, scope and flags with which a mirror claims its target.
#[derive(Debug, Clone)]
pub struct Claim {
    pub source: Identity,
    /// The source's start time, if it reports its uptime.
    pub source_started_ms: Option<u64>,
    pub scope: Scope,
    pub is_protected_only: bool,
    pub replace: bool,
    pub accept_loss: bool,
}

/// The value of the marker key, stored as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Marker {
    pub source: String,
    pub losses: u64,
    pub database: Option<u16>,
    pub prefix: String,
    /// The function libraries that the target had before, and that must not be replaced.
    pub foreign_libraries: Vec<String>,
    /// The mirror process that may write, and how often it has fenced its earlier connections.
    pub holder: String,
    pub fences: u64,
    pub writes: Ledger,
    /// Whether clients may use other keys of the target.
    pub is_shared: bool,
    /// `None` if the counters show all writes of clients, so that nothing needs to be tracked.
    pub coverage: Option<Coverage>,
    /// Whether a mirror has stopped because clients wrote, or may have written, to the target.
    pub is_in_use: bool,
    /// When the mirror lease was last renewed, and the time before which the target has all writes of the source.
    pub renewed_ms: u64,
    pub synced_ms: Option<u64>,
    /// Whether the target lacks keys regardless of lag, and whether only protected keys are copied.
    pub is_incomplete: bool,
    pub is_protected_only: bool,
    /// The source's position when the mirror last advanced it.
    pub position: Position,
}

impl Marker {
    pub fn scope(&self) -> Scope {
        Scope { database: self.database, prefix: self.prefix.clone().into() }
    }

    /// Why clients may have moved here, if the source or the mirror was away.
    pub(super) fn objection(&self, reading: &Reading, is_absence_long: bool) -> Option<Objection> {
        self.writes.judge(reading).objection(self.is_shared, is_absence_long)
    }

    /// Time since a mirror last renewed the marker, by this machine's clock.
    pub fn age(&self) -> Duration {
        Duration::from_millis(clock::unix_ms().saturating_sub(self.renewed_ms))
    }
}

/// The fatal error with which a mirror stops because clients use, or may use, its target.
pub(super) fn in_use(target: &Endpoint, objection: Objection) -> Error {
    let why = match objection {
        Objection::Writes => "clients have written there",
        Objection::Doubt => "clients may have written there",
    };
    Error::Fatal(format!(
        "{target} is left as it is: {why}. To keep it as the primary, run `larder promote` with its URL. To overwrite \
         it, stop those clients, and start again with --replace"
    ))
}

impl Claim {
    /// Why clients may have moved to the target since an earlier mirror has left `found` there.
    fn objection(&self, found: &Marker, reading: &Reading) -> Option<Objection> {
        // A source that has restarted since may have been down with the mirror.
        let has_restarted = found.renewed_ms > 0 && self.source_started_ms > Some(found.renewed_ms);
        let could_have_proof = !found.is_shared && !found.writes.is_empty();
        // The counters of a process that is gone may have shown a client's writes, however short the time was.
        let is_unproven = !found.writes.is_covered_by(reading) || found.age() >= UNPROVEN_AGE_MAX;
        let is_long = has_restarted && found.age() >= LONG_ABSENCE || could_have_proof && is_unproven;
        found.objection(reading, is_long).or(found.is_in_use.then_some(Objection::Doubt))
    }

    /// The coverage with which this mirror starts. The time since an earlier one's end is a gap, unless the counters
    /// show that no client has written at all.
    fn coverage(&self, found: Option<&Marker>, reading: &Reading) -> Coverage {
        let Some(found) = found.filter(|_| !self.replace) else { return Coverage::after_write_at(clock::unix_ms()) };
        let earlier = found.coverage.unwrap_or_else(|| Coverage::after_write_at(found.renewed_ms));
        Coverage { has_gap: earlier.has_gap || found.writes.judge(reading) != Evidence::OnlyOwnWrites, ..earlier }
    }

    /// Checks, without writing, that the target may be claimed. Returns the marker that replaces `found`, without a
    /// holder. `reading` has the target's counters.
    pub(super) async fn admit(
        &self,
        target: &mut Endpoint,
        found: Option<&Marker>,
        reading: Reading,
    ) -> Result<Marker> {
        let Identity { id: source, mut losses } = self.source.clone();
        if let Some(found) = found {
            let is_same = found.source == source;
            if !self.accept_loss && (!is_same || found.losses < losses) {
                let why = match is_same {
                    true => "was copied before the source counted a possible loss of writes",
                    false => "is a copy of another cluster, or of a server that has restarted since",
                };
                return Err(Error::Fatal(format!(
                    "{target} {why}. To keep it, run `larder promote` with its URL. To overwrite it all the same, give \
                     --accept-loss"
                )));
            }
            if let Some(objection) = self.objection(found, &reading).filter(|_| !self.replace) {
                return Err(in_use(target, objection));
            }
            losses = losses.max(if is_same { found.losses } else { 0 });
        }
        let (owned, mut foreign_libraries) = (found.map(Marker::scope), Vec::new());
        if !self.replace {
            let takes_libraries = self.scope == Scope::default() && owned != Some(Scope::default());
            foreign_libraries = match found {
                Some(found) if !takes_libraries => found.foreign_libraries.clone(),
                _ => target.shard_libraries().await?.into_iter().flatten().map(|library| library.0).collect(),
            };
            let library = foreign_libraries.first().filter(|_| takes_libraries);
            let key = first_key(target, &self.scope, owned.as_ref()).await?.map(|key| format!("key {key}"));
            let mut indexes = target.indexes().await?.all.into_iter().filter(|it| self.scope.encloses(it));
            let index = indexes.find(|it| owned.as_ref().is_none_or(|owned| !owned.encloses(it)));
            let index = index.map(|index| format!("search index {index}"));
            if let Some(example) = key.or(index).or(library.map(|name| format!("function library {name}"))) {
                return Err(Error::Fatal(format!(
                    "{target} is not empty: it has the {example}, and may be in use, as after a takeover. \
                     --replace overwrites it, and removes what the source lacks"
                )));
            }
        }
        // Many URLs select database 0 of a server that has no other.
        let is_shared = match self.scope.database {
            _ if !self.scope.prefix.is_empty() => true,
            Some(only) => target.databases_without_markers().await?.iter().any(|it| it.number != only),
            None => false,
        };
        let (database, prefix) = (self.scope.database, String::from_utf8_lossy(&self.scope.prefix).into_owned());
        let resumed = found.filter(|_| !self.accept_loss).map(|found| found.position);
        Ok(Marker {
            position: resumed.filter(|position| position.number > 0).unwrap_or_else(Position::first),
            source,
            losses,
            database,
            prefix,
            foreign_libraries,
            is_shared,
            coverage: (is_shared || reading.calls.is_empty()).then(|| self.coverage(found, &reading)),
            is_protected_only: self.is_protected_only,
            writes: Ledger::new(reading),
            ..Marker::default()
        })
    }
}

/// Any key that is in `scope` and not in `except`.
pub async fn first_key(endpoint: &mut Endpoint, scope: &Scope, except: Option<&Scope>) -> Result<Option<Key>> {
    let (mut cursor, mut has_more) = (Cursor::default(), except.is_none_or(|except| except.hull(scope) != *except));
    while has_more {
        let keys;
        (keys, has_more) = endpoint.scan(scope, &mut cursor).await?;
        if let Some(key) = keys.into_iter().find(|key| except.is_none_or(|except| !except.contains(key))) {
            return Ok(Some(key));
        }
    }
    Ok(None)
}
