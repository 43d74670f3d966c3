//! The publication and its tables, as the system catalogs describe them.

use crate::Error;
use crate::postgres::Connection;
use crate::server::Server;
use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Describes as JSON the `publication`, the relations that it publishes or that are `wanted`, and their relatives.
/// It returns NULL, for a fraction of the work, if all that the description depends on has the `known` hash.
///
/// It reads only catalogs, because functions such as `pg_get_publication_tables` lock the tables. `to_jsonb` reads the
/// columns that older versions lack. The versions contain the `xmin` of catalog rows, which also shows a change that
/// was undone. The row type stands for the table's name, since the row in `pg_class` changes with each GRANT.
/// `labels` covers the enums of a row type, also through arrays, domains and composite types.
///
/// No subquery looks up `inhparent`: where few tables have many partitions, each lookup scans all of `pg_inherits`.
const DESCRIBE: &str = "
relations AS (
  SELECT c.oid, relnamespace, relkind, relpersistence, relispartition, relhassubclass, relreplident, relfilenode,
    reltype, c.xmin AS row_version, n.xmin AS schema_version, format('%I.%I', nspname, relname) AS sql_name,
    CASE nspname WHEN 'public' THEN '' ELSE nspname || '.' END || relname AS name
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
  WHERE c.oid >= 16384 AND relkind IN ('r', 'p', 'f', 'v', 'm') AND relpersistence <> 't'),
publishable AS (SELECT oid, relnamespace FROM relations WHERE relkind IN ('r', 'p') AND relpersistence = 'p'),
entries (id, publication, relation, details) AS (
  SELECT oid, prpubid, prrelid, to_jsonb(r) FROM pg_publication_rel r
  UNION ALL SELECT s.id, s.publication, c.oid, NULL FROM schemas s JOIN publishable c ON relnamespace = s.namespace
  UNION ALL SELECT p.oid, p.oid, c.oid, NULL FROM pg_publication p, publishable c WHERE puballtables),
family (oid) AS (
  SELECT relation FROM entries e JOIN publication p ON p.oid = e.publication
  UNION SELECT oid FROM relations JOIN wanted USING (name)
  UNION SELECT relative FROM family JOIN (SELECT inhparent, inhrelid FROM pg_inherits
    UNION ALL SELECT inhrelid, inhparent FROM pg_inherits) links (oid, relative) USING (oid)),
enum_uses (type, enum) AS (
  SELECT DISTINCT enumtypid, enumtypid FROM pg_enum
  UNION SELECT coalesce(reltype, objid), enum FROM enum_uses
    JOIN pg_depend ON (refclassid, refobjid) = ('pg_type'::regclass, type)
    LEFT JOIN pg_class c ON (classid, objid) = ('pg_class'::regclass, c.oid)
    WHERE classid IN ('pg_type'::regclass, 'pg_class'::regclass)),
labels (reltype, versions) AS (
  SELECT type, string_agg(e.xmin::text, ',' ORDER BY e.oid) FROM enum_uses JOIN pg_enum e ON enumtypid = enum
  GROUP BY type),
described AS (
  SELECT c.*, (oid, relfilenode, relhassubclass, schema_version, (SELECT xmin FROM pg_type WHERE oid = reltype),
    ARRAY(SELECT xmin FROM pg_inherits WHERE inhrelid = c.oid ORDER BY inhseqno),
    ARRAY(SELECT xmin FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 ORDER BY attnum))::text
    || coalesce(versions, '') AS version
  FROM relations c LEFT JOIN labels USING (reltype) WHERE oid IN (TABLE family)),
summary (hash) AS MATERIALIZED (SELECT encode(sha256(convert_to((
  ARRAY(SELECT (oid, xmin) FROM pg_publication ORDER BY oid),
  ARRAY(SELECT DISTINCT id FROM entries ORDER BY id),
  ARRAY(SELECT (version, row_version, ARRAY(SELECT xmin FROM pg_index WHERE indrelid = c.oid ORDER BY indexrelid))
    FROM described c ORDER BY oid))::text, 'UTF8')), 'hex'))
SELECT CASE WHEN hash <> (TABLE known) THEN json_build_object(
  'hash', hash,
  'sql_name', quote_ident(pubname),
  'version', (p.oid, p.version)::text,
  'is_complete', pubinsert AND pubupdate AND pubdelete AND pubtruncate,
  'is_via_root', pubviaroot,
  'sends_stored', to_jsonb(p) ->> 'pubgencols' = 's',
  'entries', (SELECT coalesce(json_object_agg(relation, list ORDER BY relation), '{}') FROM (
    SELECT relation, json_agg(json_build_object(
      'id', e.id::int8,
      'is_own', o.oid = p.oid,
      'has_row_filter', details ->> 'prqual' IS NOT NULL,
      'has_column_list', details ->> 'prattrs' IS NOT NULL,
      'sends_stored', to_jsonb(o) ->> 'pubgencols' IS NOT DISTINCT FROM 's') ORDER BY e.id) AS list
    FROM entries e JOIN pg_publication o ON o.oid = e.publication
    WHERE relation IN (TABLE family) AND (o.oid = p.oid OR o.pubupdate OR o.pubdelete) GROUP BY relation) lists),
  'children', (SELECT coalesce(json_object_agg(inhparent, list), '{}') FROM (
    SELECT inhparent, json_agg(inhrelid::int8 ORDER BY inhrelid) AS list FROM pg_inherits GROUP BY inhparent) lists),
  'relations', (SELECT coalesce(json_object_agg(c.oid, json_build_object(
      'id', c.oid::int8,
      'sql_name', sql_name,
      'name', name,
      'version', c.version,
      'is_partitioned', relkind = 'p',
      'is_logged', relkind = 'p' OR relkind = 'r' AND relpersistence = 'p',
      'is_parent', relkind = 'p' OR relhassubclass,
      'has_full_identity', relreplident = 'f',
      'partition_of', (SELECT inhparent::int8 FROM pg_inherits WHERE inhrelid = c.oid AND relispartition),
      'columns', ARRAY(SELECT json_build_object(
          'name', attname,
          'generated', nullif(attgenerated, ''),
          'output', (SELECT proname FROM pg_proc WHERE oid = (SELECT typoutput FROM pg_type WHERE oid = atttypid)),
          'is_nondeterministic', attcollation = ANY (ARRAY(SELECT oid FROM pg_collation WHERE NOT collisdeterministic)))
        FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum),
      'indexes', ARRAY(SELECT json_build_object(
          'is_primary', indisprimary,
          'is_identity', indimmediate AND (indisreplident OR indisprimary AND relreplident = 'd'),
          'columns', ARRAY(SELECT attname FROM unnest(indkey) WITH ORDINALITY k (number, place)
            JOIN pg_attribute ON attrelid = c.oid AND attnum = number WHERE place <= indnkeyatts ORDER BY place))
        FROM pg_index WHERE indrelid = c.oid AND (indisprimary OR indisreplident) ORDER BY indisprimary DESC))
    ORDER BY c.oid), '{}') FROM described c)) END
FROM publication p, summary";

#[derive(Deserialize)]
pub(crate) struct Catalog {
    pub hash: String,
    /// The name of the publication.
    pub sql_name: String,
    pub version: String,
    /// Whether it publishes all four operations.
    pub is_complete: bool,
    pub is_via_root: bool,
    /// Whether it publishes stored generated columns. Before version 18, there is no such option.
    pub sends_stored: Option<bool>,
    entries: BTreeMap<u32, Vec<Entry>>,
    children: BTreeMap<u32, Vec<u32>>,
    pub relations: BTreeMap<u32, Relation>,
}

/// What puts a table into the feed's publication, or into another one that publishes updates or deletes.
#[derive(Deserialize)]
pub(crate) struct Entry {
    pub id: u32,
    pub is_own: bool,
    pub has_row_filter: bool,
    pub has_column_list: bool,
    pub sends_stored: bool,
}

#[derive(Deserialize)]
pub(crate) struct Relation {
    pub id: u32,
    pub sql_name: String,
    /// The name as tags have it.
    pub name: String,
    /// Changes with its name, its columns and its parents, and when it is rewritten.
    pub version: String,
    pub is_partitioned: bool,
    /// False for views, and for unlogged and foreign tables.
    pub is_logged: bool,
    /// Whether it has partitions or children, or may have had some recently.
    pub is_parent: bool,
    pub has_full_identity: bool,
    pub partition_of: Option<u32>,
    pub columns: Vec<Attribute>,
    /// The primary key, and then the index of the replica identity.
    indexes: Vec<Index>,
}

#[derive(Deserialize)]
pub(crate) struct Attribute {
    pub name: String,
    pub generated: Option<Generated>,
    /// The output function of its type. A domain has that of its base type.
    pub output: String,
    pub is_nondeterministic: bool,
}

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
pub(crate) enum Generated {
    #[serde(rename = "s")]
    Stored,
    #[serde(rename = "v")]
    Virtual,
}

#[derive(Deserialize)]
struct Index {
    is_primary: bool,
    is_identity: bool,
    columns: Vec<String>,
}

/// Reads the catalog, including the relations with the `wanted` names. Returns `None` if it has the `known` hash.
pub(crate) async fn read(
    queries: &mut Connection,
    server: &Server,
    publication: &str,
    wanted: &[&String],
    known: &str,
) -> Result<Option<Catalog>, Error> {
    let schemas = match server.version {
        150_000.. => "SELECT oid, pnpubid, pnnspid FROM pg_publication_namespace",
        _ => "SELECT 0::oid, 0::oid, 0::oid WHERE false",
    };
    let wanted = wanted.iter().map(|name| escape_literal(name)).collect::<Vec<_>>().join(",");
    let sql = format!(
        "WITH RECURSIVE publication AS (SELECT xmin AS version, * FROM pg_publication WHERE pubname = {}), \
         wanted (name) AS (SELECT unnest(ARRAY[{wanted}]::text[])), known AS (SELECT {}), \
         schemas (id, publication, namespace) AS ({schemas}), {DESCRIBE}",
        escape_literal(publication),
        escape_literal(known)
    );
    let Some(row) = queries.query(&sql).await?.pop() else {
        let (name, database) = (escape_identifier(publication), &server.database);
        return Err(Error::Refused(format!(
            "the database {database} has no publication {name}. Name another with --publication, or publish tables \
             that have a primary key: CREATE PUBLICATION {name} FOR TABLE ..."
        )));
    };
    let text: String = row.get(0)?;
    (!text.is_empty()).then(|| serde_json::from_str(&text).map_err(|_| Error::malformed())).transpose()
}

impl Catalog {
    /// The relation, and all partitions or children whose rows a query of it returns.
    pub fn family<'a>(&'a self, head: &'a Relation) -> Vec<&'a Relation> {
        let (mut family, mut seen, mut next) = (Vec::new(), BTreeSet::new(), vec![head]);
        while let Some(relation) = next.pop() {
            family.push(relation);
            let children = self.children.get(&relation.id).into_iter().flatten().rev().filter(|id| seen.insert(**id));
            next.extend(children.filter_map(|id| self.relations.get(id)));
        }
        family
    }

    /// The entries that publish a table. A partition is published with its parent; a child by INHERITS is not.
    pub fn entries<'a>(&'a self, table: &'a Relation) -> impl Iterator<Item = &'a Entry> {
        let ancestry = std::iter::successors(Some(table), |table| self.relations.get(&table.partition_of?));
        ancestry.filter_map(|table| self.entries.get(&table.id)).flatten()
    }

    pub fn publishes(&self, table: &Relation) -> bool {
        self.entries(table).any(|entry| entry.is_own)
    }

    pub fn filters(&self, table: &Relation) -> bool {
        self.entries(table).any(|entry| entry.is_own && (entry.has_row_filter || entry.has_column_list))
    }

    pub fn sends(&self, column: &Attribute) -> bool {
        column.generated.is_none_or(|kind| kind == Generated::Stored && self.sends_stored == Some(true))
    }
}

impl Relation {
    /// The columns whose values make the tag of a row.
    pub fn key(&self) -> Option<&[String]> {
        self.indexes.iter().find(|index| index.is_primary || index.is_identity).map(|index| &index.columns[..])
    }

    /// Whether the column is part of the replica identity, so that Postgres sends its old value.
    pub fn is_identity(&self, column: &String) -> bool {
        self.has_full_identity || self.indexes.iter().any(|index| index.is_identity && index.columns.contains(column))
    }
}
