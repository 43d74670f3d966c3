//! The definitions of a cluster's search indexes, as the metadata group keeps them.

use crate::feature_level::FeatureLevel;
use crate::ids::DatabaseNo;
use crate::text::Text;
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::sync::{Arc, OnceLock};

pub const INDEXES_MAX: usize = 1024;
pub const ALIASES_MAX: usize = 4096;
/// The maximum total size of all definitions and aliases, since every node stores them.
pub const BYTES_MAX: usize = 4 * 1024 * 1024;
/// What an argument counts for beside its bytes, so that empty ones are not free.
const ARGUMENT_BYTES: usize = 4;
/// How many of the latest changes are recognized when their proposer retries them.
const REMEMBERED_REQUESTS: usize = 256;

/// The definition of one index. It never changes: FT.ALTER replaces it by one with another id.
#[derive(Debug)]
pub struct IndexRecord {
    /// Never reused, not even by an index of the same name.
    pub id: u64,
    pub database: DatabaseNo,
    pub name: Vec<u8>,
    /// The arguments of FT.CREATE after the name.
    pub arguments: Vec<Vec<u8>>,
    parsed: OnceLock<Box<dyn Any + Send + Sync>>,
}

impl IndexRecord {
    pub fn new(id: u64, database: DatabaseNo, name: Vec<u8>, arguments: Vec<Vec<u8>>) -> Self {
        Self { id, database, name, arguments, parsed: OnceLock::new() }
    }

    /// The parsed form of the arguments, which `init` computes at the first call.
    ///
    /// # Panics
    /// If an earlier call asked for another type.
    pub fn parsed<T: Any + Send + Sync>(&self, init: impl FnOnce() -> T) -> &T {
        self.parsed.get_or_init(|| Box::new(init())).downcast_ref().expect("a definition has one parsed form")
    }
}

impl PartialEq for IndexRecord {
    fn eq(&self, other: &Self) -> bool {
        (self.id, self.database, &self.name, &self.arguments)
            == (other.id, other.database, &other.name, &other.arguments)
    }
}

impl Eq for IndexRecord {}

/// An [`IndexRecord`] without its id, as it is proposed and stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    database: u16,
    name: Text,
    arguments: Vec<Text>,
}

impl Definition {
    pub fn new(database: DatabaseNo, name: &[u8], arguments: Vec<Vec<u8>>) -> Self {
        Self { database: database.0, name: Text(name.to_vec()), arguments: arguments.into_iter().map(Text).collect() }
    }

    fn into_record(self, id: u64) -> Arc<IndexRecord> {
        let arguments = self.arguments.into_iter().map(|argument| argument.0).collect();
        Arc::new(IndexRecord::new(id, DatabaseNo(self.database), self.name.0, arguments))
    }
}

/// One change of a [`Catalog`]. It is judged when it is applied, so concurrent changes need no common version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    Create(Definition),
    /// Drops an index and its aliases.
    Drop {
        id: u64,
    },
    /// Drops the indexes of one database, or of all.
    Flush {
        database: Option<u16>,
    },
    SetAlias {
        alias: Text,
        id: u64,
        may_replace: bool,
    },
    DeleteAlias {
        database: u16,
        alias: Text,
    },
    /// Takes over the catalog of another cluster's checkpoint, unless this one was ever changed.
    Adopt(Catalog),
    /// Has all replicas index all TEXT fields of an index. It occurs only in logs that version 0.4 wrote.
    IndexWords {
        id: u64,
    },
    /// Has all replicas index a TEXT field, since queries use it regularly.
    IndexField {
        id: u64,
        field: usize,
    },
    /// Replaces an index by one whose definition ends with these further arguments.
    Alter {
        id: u64,
        arguments: Vec<Text>,
    },
    /// Changes nothing. It succeeds once the proposer has all earlier changes.
    Barrier,
}

impl CatalogChange {
    pub fn level(&self) -> FeatureLevel {
        match self {
            Self::IndexField { .. } | Self::Alter { .. } => FeatureLevel::SEARCH_FIELDS,
            _ => FeatureLevel::SEARCH,
        }
    }
}

/// Why a change was refused. Client libraries match the texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogError {
    IndexExists,
    UnknownIndex,
    AliasExists,
    AliasIsIndex,
    UnknownAlias,
    TooManyIndexes,
    TooManyAliases,
    TooLarge,
}

impl fmt::Display for CatalogError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::IndexExists => f.write_str("Index already exists"),
            Self::UnknownIndex => f.write_str("Unknown index name: no such index"),
            Self::AliasExists => f.write_str("Alias already exists"),
            Self::AliasIsIndex => f.write_str("Alias conflicts with the name of an index"),
            Self::UnknownAlias => f.write_str("Alias does not exist"),
            Self::TooManyIndexes => write!(f, "ERR a cluster may have at most {INDEXES_MAX} indexes"),
            Self::TooManyAliases => write!(f, "ERR a cluster may have at most {ALIASES_MAX} aliases"),
            Self::TooLarge => write!(f, "ERR all index definitions together may have at most {BYTES_MAX} bytes"),
        }
    }
}

/// The name of an index, or an alias. Both share one namespace in each database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Name {
    database: u16,
    text: Text,
    id: u64,
    is_alias: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Default)]
struct Contents {
    version: u64,
    indexes: BTreeMap<u64, Arc<IndexRecord>>,
    /// Sorted by database and text.
    names: Vec<Name>,
    /// The indexes of which all replicas index all TEXT fields.
    with_words: BTreeSet<u64>,
    /// Single such fields: the id of the index, and the position in its schema.
    text_fields: BTreeSet<(u64, usize)>,
    /// The ids of the latest requests that took effect.
    requests: VecDeque<u64>,
}

/// All index definitions and aliases. Clones share their contents.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(into = "Stored", from = "Stored")]
pub struct Catalog(Arc<Contents>);

impl Catalog {
    /// Grows by one with every change.
    pub fn version(&self) -> u64 {
        self.0.version
    }

    /// Whether there never was an index.
    pub fn is_default(&self) -> bool {
        self.0.version == 0
    }

    pub fn is_empty(&self) -> bool {
        self.0.indexes.is_empty()
    }

    /// The indexes, ordered by database and name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<IndexRecord>> {
        self.0.names.iter().filter(|name| !name.is_alias).filter_map(|name| self.by_id(name.id))
    }

    pub fn find(&self, database: DatabaseNo, name_or_alias: &[u8]) -> Option<&Arc<IndexRecord>> {
        self.by_id(self.0.names[self.0.position(database.0, name_or_alias).ok()?].id)
    }

    pub fn by_id(&self, id: u64) -> Option<&Arc<IndexRecord>> {
        self.0.indexes.get(&id)
    }

    /// Whether all replicas index a TEXT field.
    pub fn indexes_words(&self, id: u64, field: usize) -> bool {
        self.0.with_words.contains(&id) || self.0.text_fields.contains(&(id, field))
    }

    /// The aliases of an index, in order.
    pub fn aliases_of(&self, id: u64) -> impl Iterator<Item = &[u8]> {
        self.0.names.iter().filter(move |name| name.is_alias && name.id == id).map(|name| &name.text.0[..])
    }

    /// Applies a change, unless this `request` was applied before. The request's id must be unique, and becomes that
    /// of the index which it creates. A refused change leaves the catalog as it was.
    pub fn apply(&mut self, request: u64, change: CatalogChange) -> Result<(), CatalogError> {
        let is_void = match change {
            CatalogChange::IndexWords { id } => self.0.with_words.contains(&id) || self.by_id(id).is_none(),
            CatalogChange::IndexField { id, field } => self.indexes_words(id, field) || self.by_id(id).is_none(),
            _ => change == CatalogChange::Barrier,
        };
        if is_void || self.0.requests.contains(&request) || self.0.indexes.contains_key(&request) {
            return Ok(());
        }
        let mut next = Contents::clone(&self.0);
        next.change(request, change)?;
        next.check_limits()?;
        next.version = self.0.version + 1;
        next.requests.push_front(request);
        next.requests.truncate(REMEMBERED_REQUESTS);
        self.0 = Arc::new(next);
        Ok(())
    }
}

impl Contents {
    fn position(&self, database: u16, text: &[u8]) -> Result<usize, usize> {
        self.names.binary_search_by_key(&(database, text), |name| (name.database, &name.text.0))
    }

    fn change(&mut self, request: u64, change: CatalogChange) -> Result<(), CatalogError> {
        match change {
            CatalogChange::Create(definition) => {
                let (database, text) = (definition.database, definition.name.clone());
                let at = self.position(database, &text.0).err().ok_or(CatalogError::IndexExists)?;
                self.names.insert(at, Name { database, text, id: request, is_alias: false });
                self.indexes.insert(request, definition.into_record(request));
            }
            CatalogChange::Drop { id } => {
                self.indexes.remove(&id).ok_or(CatalogError::UnknownIndex)?;
                self.names.retain(|name| name.id != id);
            }
            CatalogChange::Flush { database } => {
                self.indexes.retain(|_, record| database.is_some_and(|flushed| flushed != record.database.0));
                self.names.retain(|name| self.indexes.contains_key(&name.id));
            }
            CatalogChange::SetAlias { alias, id, may_replace } => {
                let database = self.indexes.get(&id).ok_or(CatalogError::UnknownIndex)?.database.0;
                match self.position(database, &alias.0) {
                    Err(at) => self.names.insert(at, Name { database, text: alias, id, is_alias: true }),
                    Ok(at) if !self.names[at].is_alias => return Err(CatalogError::AliasIsIndex),
                    Ok(at) if may_replace => self.names[at].id = id,
                    Ok(_) => return Err(CatalogError::AliasExists),
                }
            }
            CatalogChange::DeleteAlias { database, alias } => {
                let at = self.position(database, &alias.0).ok().filter(|at| self.names[*at].is_alias);
                self.names.remove(at.ok_or(CatalogError::UnknownAlias)?);
            }
            CatalogChange::Adopt(catalog) if self.version == 0 => *self = Arc::unwrap_or_clone(catalog.0),
            CatalogChange::Adopt(_) | CatalogChange::Barrier => {}
            CatalogChange::IndexWords { id } => _ = self.with_words.insert(id),
            CatalogChange::IndexField { id, field } => _ = self.text_fields.insert((id, field)),
            CatalogChange::Alter { id, arguments } => self.alter(id, request, arguments)?,
        }
        self.with_words.retain(|id| self.indexes.contains_key(id));
        self.text_fields.retain(|(id, _)| self.indexes.contains_key(id));
        Ok(())
    }

    fn alter(&mut self, id: u64, new_id: u64, further: Vec<Text>) -> Result<(), CatalogError> {
        let old = self.indexes.remove(&id).ok_or(CatalogError::UnknownIndex)?;
        let arguments = old.arguments.iter().cloned().chain(further.into_iter().map(|it| it.0)).collect();
        self.indexes.insert(new_id, Arc::new(IndexRecord::new(new_id, old.database, old.name.clone(), arguments)));
        self.names.iter_mut().filter(|name| name.id == id).for_each(|name| name.id = new_id);
        if self.with_words.contains(&id) {
            self.with_words.insert(new_id);
        }
        let fields = Vec::from_iter(self.text_fields.range((id, 0)..=(id, usize::MAX)).map(|it| (new_id, it.1)));
        self.text_fields.extend(fields);
        Ok(())
    }

    fn check_limits(&self) -> Result<(), CatalogError> {
        let arguments = self.indexes.values().flat_map(|record| &record.arguments);
        let texts = arguments.chain(self.names.iter().map(|name| &name.text.0));
        if self.indexes.len() > INDEXES_MAX {
            Err(CatalogError::TooManyIndexes)
        } else if self.names.len() > self.indexes.len() + ALIASES_MAX {
            Err(CatalogError::TooManyAliases)
        } else if texts.map(|text| text.len() + ARGUMENT_BYTES).sum::<usize>() > BYTES_MAX {
            Err(CatalogError::TooLarge)
        } else {
            Ok(())
        }
    }
}

/// The serialized form of a [`Catalog`].
#[derive(Serialize, Deserialize)]
struct Stored {
    version: u64,
    indexes: Vec<(u64, Definition)>,
    names: Vec<Name>,
    #[serde(default)]
    with_words: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    text_fields: BTreeSet<(u64, usize)>,
    requests: Vec<u64>,
}

impl From<Catalog> for Stored {
    fn from(catalog: Catalog) -> Self {
        let Contents { version, indexes, names, with_words, text_fields, requests } = Arc::unwrap_or_clone(catalog.0);
        let indexes = indexes.values().map(|it| (it.id, Definition::new(it.database, &it.name, it.arguments.clone())));
        Self { version, indexes: indexes.collect(), names, with_words, text_fields, requests: requests.into() }
    }
}

impl From<Stored> for Catalog {
    fn from(Stored { version, indexes, names, with_words, text_fields, requests }: Stored) -> Self {
        let indexes = indexes.into_iter().map(|(id, definition)| (id, definition.into_record(id))).collect();
        Self(Arc::new(Contents { version, indexes, names, with_words, text_fields, requests: requests.into() }))
    }
}
