//! Carries the definitions of search indexes between servers and files, for all tools.
//!
//! ```text
//! Larder: LARDER INDEXES ----+
//! Redis: FT._LIST, FT.INFO --+--> Indexes --plan--> steps --execute--> FT.CREATE, FT.DROPINDEX, FT.ALIAS*
//! a backup or checkpoint ----+
//! ```

mod copy;
mod ft_info;
mod listing;
#[cfg(test)]
mod tests;

pub(crate) use copy::{add, execute, is_absent, plan};
pub(crate) use listing::{Channel, list};

use larder_base::text::Text;
use larder_protocol::{ProtocolVersion, ReplyBuffer};
use larder_search::schema::{CursorCounts, FieldKind, KeyType, Schema, Totals, write_info};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The indexes of a server or a file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes {
    pub all: Vec<Index>,
    /// The error of a server that may have indexes, and does not list them.
    pub unlisted: Option<String>,
    /// Whether the server lacks the search commands.
    pub lacks_search: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub database: u16,
    pub name: Text,
    /// The arguments of FT.CREATE after the name.
    pub arguments: Vec<Text>,
    /// The index's aliases; `None` if the server cannot list them.
    pub aliases: Option<Vec<Text>>,
    #[serde(skip)]
    pub fidelity: Fidelity,
}

/// How well the arguments describe an index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Fidelity {
    #[default]
    Verbatim,
    /// The arguments are reconstructed from FT.INFO.
    Derived,
    /// Larder cannot hold the index, for this reason.
    Unsupported(String),
}

impl fmt::Display for Index {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.name.0.escape_ascii())?;
        if self.database == 0 { Ok(()) } else { write!(f, " in database {}", self.database) }
    }
}

impl Indexes {
    /// The index with the same name and database as `other`.
    pub fn namesake(&self, other: &Index) -> Option<&Index> {
        self.all.iter().find(|it| it.has_name_of(other))
    }

    /// The warning about what derived definitions may lack.
    pub fn caveat(&self) -> Option<String> {
        let derived = self.all.iter().find(|index| index.fidelity == Fidelity::Derived)?;
        let aliases = if derived.aliases.is_none() { "aliases, " } else { "" };
        Some(format!(
            "search indexes are recreated from FT.INFO, which may not show {aliases}PHONETIC, TEMPORARY, EF_RUNTIME \
             and EPSILON. If the source uses these, they are left out"
        ))
    }
}

impl Index {
    fn schema(&self) -> larder_search::Result<Schema> {
        Schema::parse(&Vec::from_iter(self.arguments.iter().map(|word| &word.0[..])))
    }

    pub fn has_name_of(&self, other: &Self) -> bool {
        self.database == other.database && self.name == other.name
    }

    /// Why Larder does not support the index, if it does not.
    pub fn obstacle(&self) -> Option<&str> {
        if let Fidelity::Unsupported(reason) = &self.fidelity { Some(reason) } else { None }
    }

    /// The key prefixes that the index covers; the empty prefix if its definition cannot be parsed.
    pub fn prefixes(&self) -> Vec<Vec<u8>> {
        self.schema().map_or_else(|_| vec![Vec::new()], |schema| schema.prefixes)
    }

    fn has_alias(&self, database: u16, alias: &Text) -> bool {
        self.database == database && self.aliases.as_ref().is_some_and(|all| all.contains(alias))
    }

    /// Whether the definitions mean the same, and the aliases are equal as far as they are known.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        self.has_same_definition(other) && self.aliases.as_ref().zip(other.aliases.as_ref()).is_none_or(|(a, b)| a == b)
    }

    pub fn has_same_definition(&self, other: &Self) -> bool {
        let is_exact = self.fidelity == Fidelity::Verbatim && other.fidelity == Fidelity::Verbatim;
        self.obstacle().or(other.obstacle()).is_none()
            && (self.arguments == other.arguments
                || self.normal_form(is_exact).is_some_and(|form| Some(form) == other.normal_form(is_exact)))
    }

    /// The definition as Larder's FT.INFO, which spells out defaults. Unless `is_exact`, it omits the options that
    /// servers report differently.
    fn normal_form(&self, is_exact: bool) -> Option<bytes::Bytes> {
        let mut schema = self.schema().ok()?;
        schema.hints.retain(|_| is_exact);
        for field in schema.fields.iter_mut().filter(|_| !is_exact) {
            let folds = matches!(field.kind, FieldKind::Text { .. } | FieldKind::Tag { is_case_sensitive: false, .. });
            field.is_unnormalized &= folds && schema.key_type == KeyType::Hash;
            if let FieldKind::Vector(vector) = &mut field.kind {
                (vector.ef_runtime, vector.tuning) = (0, Vec::new());
            }
        }
        let mut reply = ReplyBuffer::new(ProtocolVersion::Resp2);
        write_info(b"", &schema, &Totals::default(), CursorCounts::default(), &mut reply);
        Some(reply.take())
    }
}
