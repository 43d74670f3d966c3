//! The published tables. A publication that could hide a change from the feed is refused.

use crate::postgres::Connection;
use crate::{Error, Settings};
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use sha2::{Digest, Sha256};
use std::collections::HashMap;
use std::str::FromStr;

/// Describes the publication `$name` as JSON. `version` and `types` only serve to notice changes. `to_jsonb` reads the
/// columns that Postgres has since version 15.
const DESCRIBE: &str = "
SELECT json_build_object(
  'version', (p.xmin::text, ARRAY(SELECT oid FROM pg_publication_rel WHERE prpubid = p.oid ORDER BY 1))::text,
  'is_complete', pubinsert AND pubupdate AND pubdelete AND pubtruncate,
  'filtered', ARRAY(SELECT prrelid::regclass::text FROM pg_publication_rel r WHERE prpubid = p.oid
    AND coalesce(to_jsonb(r) ->> 'prqual', to_jsonb(r) ->> 'prattrs') IS NOT NULL ORDER BY 1),
  'tables', ARRAY(SELECT json_build_object(
      'id', c.oid::int8,
      'sql_name', c.oid::regclass::text,
      'name', CASE n.nspname WHEN 'public' THEN '' ELSE n.nspname || '.' END || root.relname,
      'is_partitioned', c.relkind = 'p',
      'is_logged', c.relkind <> 'f' AND c.relpersistence = 'p',
      'identity', c.relreplident,
      'columns', a.names,
      'types', a.types,
      'indexes', ARRAY(SELECT json_build_object(
          'is_primary', indisprimary,
          'is_identity', indimmediate AND (indisreplident OR indisprimary AND c.relreplident = 'd'),
          'columns', ARRAY(SELECT attname FROM unnest(indkey) WITH ORDINALITY k (number, place)
            JOIN pg_attribute ON attrelid = c.oid AND attnum = number WHERE place <= indnkeyatts ORDER BY place))
        FROM pg_index WHERE indrelid = c.oid AND (indisprimary OR indisreplident) ORDER BY indisprimary DESC))
    FROM pg_class c
    JOIN pg_class root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
    JOIN pg_namespace n ON n.oid = root.relnamespace,
    LATERAL (SELECT coalesce(array_agg(attname ORDER BY attnum) FILTER (WHERE attgenerated = ''), '{}') AS names,
        array_agg((attnum, atttypid, atttypmod) ORDER BY attnum)::text AS types
      FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) a
    WHERE c.oid IN (SELECT relid FROM pg_get_publication_tables($name)) ORDER BY c.oid))
FROM pg_publication p WHERE pubname = $name";

/// `TABLE.COLUMN=PREFIX`: a change of a row also invalidates `PREFIX:value`, for the column's old and new value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mapping {
    table: String,
    column: String,
    prefix: String,
}

impl FromStr for Mapping {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let read = || {
            let (place, prefix) = text.split_once('=')?;
            let (table, column) = place.rsplit_once('.')?;
            let parts = [table.strip_prefix("public.").unwrap_or(table), column, prefix.trim_end_matches(':')];
            let [table, column, prefix] = parts.map(str::to_owned);
            (!parts.contains(&"")).then_some(Self { table, column, prefix })
        };
        read().ok_or("give TABLE.COLUMN=PREFIX, such as orders.user_id=users")
    }
}

#[derive(Deserialize)]
struct Publication {
    /// Whether it publishes all four operations.
    is_complete: bool,
    /// The tables with a row filter or a column list.
    filtered: Vec<String>,
    tables: Vec<Table>,
}

#[derive(Deserialize)]
struct Table {
    id: u32,
    sql_name: String,
    /// The name in tags. A partition has that of its root.
    name: String,
    is_partitioned: bool,
    is_logged: bool,
    /// `pg_class.relreplident`.
    identity: char,
    /// Without generated columns, which Postgres does not send.
    columns: Vec<String>,
    /// The primary key, and then the index of the replica identity.
    indexes: Vec<Index>,
}

#[derive(Deserialize)]
struct Index {
    is_primary: bool,
    is_identity: bool,
    columns: Vec<String>,
}

/// A tag that consists of a prefix and the values of columns, joined by colons.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Rule {
    pub prefix: String,
    pub columns: Vec<String>,
}

/// The rules of the published tables, by their ids.
pub(crate) type Rules = HashMap<u32, Vec<Rule>>;

/// The publication as Postgres describes it. The text changes with every definition that affects tags.
#[derive(PartialEq, Eq)]
pub(crate) struct Catalog(String);

impl Catalog {
    pub async fn read(connection: &mut Connection, settings: &Settings) -> Result<Self, Error> {
        let sql = DESCRIBE.replace("$name", &escape_literal(&settings.publication));
        let Some(row) = connection.query(&sql).await?.pop() else {
            let (name, database) = (escape_identifier(&settings.publication), &settings.source.database);
            return Err(Error::Refused(format!(
                "the database {database} has no publication {name}. Name another with --publication, or run: \
                 CREATE PUBLICATION {name} FOR TABLE ..."
            )));
        };
        row.get(0).map(Self)
    }

    /// A hash of all that determines the tags.
    pub fn fingerprint(&self, mappings: &[Mapping]) -> String {
        let (mut hash, mut mappings) = (Sha256::new_with_prefix(&self.0), mappings.to_vec());
        mappings.sort();
        for Mapping { table, column, prefix } in mappings {
            hash.update(format!("\0{table}\0{column}\0{prefix}"));
        }
        hash.finalize()[..16].iter().map(|byte| format!("{byte:02x}")).collect()
    }

    pub fn rules(&self, publication: &str, mappings: &[Mapping]) -> Result<Rules, Error> {
        let described: Publication = serde_json::from_str(&self.0).map_err(|_| Error::malformed())?;
        described.rules(&escape_identifier(publication), mappings).map_err(Error::Refused)
    }
}

impl Publication {
    fn rules(&self, name: &str, mappings: &[Mapping]) -> Result<Rules, String> {
        let alter = format!("ALTER PUBLICATION {name}");
        if !self.is_complete {
            return Err(format!(
                "the publication omits some operations. Run: {alter} SET (publish = 'insert, update, delete, truncate')"
            ));
        }
        if let Some(table) = self.filtered.first() {
            return Err(format!(
                "a row filter or a column list hides changes of {table}. Run: {alter} DROP TABLE {table}; \
                 {alter} ADD TABLE {table}"
            ));
        }
        if self.tables.iter().any(|table| table.is_partitioned) {
            return Err(format!(
                "the publication hides the TRUNCATE of a partition. Run: {alter} SET (publish_via_partition_root = false)"
            ));
        }
        if self.tables.is_empty() {
            return Err(format!("the publication has no tables. Run: {alter} ADD TABLE ..."));
        }
        if let Some(Mapping { table, .. }) = mappings.iter().find(|it| self.tables.iter().all(|t| t.name != it.table)) {
            return Err(format!("--tag names {table}, which is not published. Run: {alter} ADD TABLE {table}"));
        }
        self.tables.iter().map(|table| Ok((table.id, table.rules(mappings)?))).collect()
    }
}

impl Table {
    fn rules(&self, mappings: &[Mapping]) -> Result<Vec<Rule>, String> {
        let name = &self.sql_name;
        if !self.is_logged {
            return Err(format!("{name} is unlogged or foreign, so Postgres sends no changes. Make it a logged table"));
        }
        let key = self.indexes.iter().find(|index| index.is_primary || index.is_identity).ok_or_else(|| {
            format!(
                "{name} has no primary key. Remove it from the publication, or run: \
                 ALTER TABLE {name} ADD PRIMARY KEY (...)"
            )
        })?;
        let mut rules = vec![
            Rule { prefix: self.name.clone(), columns: Vec::new() },
            Rule { prefix: self.name.clone(), columns: key.columns.clone() },
        ];
        let mapped = mappings.iter().filter(|mapping| mapping.table == self.name);
        rules.extend(mapped.map(|it| Rule { prefix: it.prefix.clone(), columns: vec![it.column.clone()] }));
        for column in rules.iter().flat_map(|rule| &rule.columns) {
            if !self.columns.contains(column) {
                return Err(format!("{name} has no column {column}, or it is generated. Tags need ordinary columns"));
            }
            let is_identity = |index: &Index| index.is_identity && index.columns.contains(column);
            if self.identity != 'f' && !self.indexes.iter().any(is_identity) {
                return Err(format!(
                    "Postgres does not send the old value of {name}.{column}. Run: \
                     ALTER TABLE {name} REPLICA IDENTITY FULL"
                ));
            }
        }
        Ok(rules)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_read() {
        let read = |text: &str| text.parse().map(|it: Mapping| format!("{} {} {}", it.table, it.column, it.prefix));
        assert_eq!(read("public.orders.user_id=users:").unwrap(), "orders user_id users");
        assert_eq!(read("sales.orders.day=a.b:c").unwrap(), "sales.orders day a.b:c");
        assert!(["orders=users", "orders.id", "orders.=a", ".id=a", "a.b="].iter().all(|text| read(text).is_err()));
    }

    #[test]
    fn the_fingerprint_covers_the_mappings_in_any_order() {
        let of = |texts: &[&str]| {
            Catalog("{}".into()).fingerprint(&texts.iter().map(|text| text.parse().unwrap()).collect::<Vec<_>>())
        };
        assert_eq!(of(&["a.b=c", "d.e=f"]), of(&["d.e=f", "a.b=c"]));
        assert_ne!(of(&["a.b=c"]), of(&["a.b=d"]));
    }
}
