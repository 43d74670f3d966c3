"""Resolves the names in SQL to the tables that `larder follow` knows, by PostgreSQL's catalog."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from typing import Any, NamedTuple

from .._protocol import logger
from .._transactions import query


class UntaggableError(ValueError):
    """No tag covers all changes of a queryset or model."""


_IDENTIFIER = r'"(?:[^"]|"")+"|[^\W\d][\w$]*'
_TOKEN = re.compile(
    rf"""(?P<unreadable>--|/\*|\$|\bU&|\bE')
    | '[^']*' | %s | \bAS\s+"(?:[^"]|"")+" | \b(?:ORDER|GROUP)\s+BY\b
    | (?P<name>(?:{_IDENTIFIER})(?:\s*\.\s*(?:{_IDENTIFIER}))*) (?P<call>\s*\()?""",
    re.VERBOSE | re.IGNORECASE,
)
_NAME_BYTES_MAX = 63
_CLOCK = {"current_date", "current_time", "current_timestamp", "localtime", "localtimestamp"}

_RELATIONS = """
SELECT c.oid::int8, n.nspname, c.relname, pg_table_is_visible(c.oid), rn.nspname || '.' || root.relname,
  c.relkind IN ('r', 'p') AND c.relpersistence = 'p' AND n.nspname <> 'pg_catalog', row_security_active(c.oid)
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
  JOIN pg_class root ON root.oid = coalesce(pg_partition_root(c.oid), c.oid)
  JOIN pg_namespace rn ON rn.oid = root.relnamespace
WHERE c.relname = ANY(%s::name[]) AND c.relkind NOT IN ('i', 'I', 'c')"""

# Most stable functions that are written in C depend only on settings, such as the time zone.
_OPAQUE_FUNCTIONS = """
SELECT proname FROM pg_proc p JOIN pg_language l ON l.oid = prolang
WHERE proname = ANY(%s::name[]) AND provolatile <> 'i' AND (provolatile = 'v'
  OR proname ~ '^(now|(statement|transaction)_timestamp|current_setting|connectby)$|_to_xml|^crosstab'
  OR pronamespace <> 'pg_catalog'::regnamespace AND lanname NOT IN ('c', 'internal'))"""

# The last condition alone would do, but it lists all published tables.
_UNPUBLISHED = """
SELECT id FROM unnest(%s::int8[]) id WHERE CASE
  WHEN EXISTS (SELECT FROM pg_publication WHERE puballtables) THEN false
  WHEN EXISTS (SELECT FROM pg_publication_rel WHERE prrelid = id::oid) THEN false
  ELSE NOT EXISTS (SELECT FROM pg_publication, pg_get_publication_tables(pubname::text) t
    WHERE id::oid IN (t.relid, pg_partition_root(t.relid))) END"""

_SESSION = "SELECT current_user::text, pg_catalog.current_schemas(false)::text"

_KEY = """
WITH RECURSIVE key AS (
  SELECT place, attname, atttypid AS type, attcollation
  FROM (SELECT * FROM pg_index WHERE indrelid = %s::oid AND (indisprimary OR indisreplident)
      ORDER BY indisprimary DESC LIMIT 1) i,
    unnest(indkey::int2[]) WITH ORDINALITY k(number, place), pg_attribute
  WHERE attrelid = indrelid AND attnum = number AND place <= indnkeyatts
  UNION ALL
  SELECT place, attname, typbasetype, attcollation FROM key JOIN pg_type t ON t.oid = type AND typtype = 'd')
SELECT attname, CASE typtype WHEN 'e' THEN 'text' ELSE typname END, typname = 'citext' OR collisdeterministic IS FALSE
FROM key JOIN pg_type t ON t.oid = type AND typtype <> 'd' LEFT JOIN pg_collation c ON c.oid = attcollation
ORDER BY place"""


class Relation(NamedTuple):
    oid: int
    schema: str
    name: str
    is_visible: bool
    # The qualified name in its tags, which for a partition is that of the root.
    table: str
    is_table: bool
    has_row_security: bool

    def is_named_by(self, parts: tuple[str, ...]) -> bool:
        return (self.schema, self.name) in (parts[:2], parts[1:3]) or (self.is_visible and parts[0] == self.name)

    def check(self) -> None:
        if not self.is_table:
            raise UntaggableError(f"{self.table} is a view, or another relation whose changes cannot be published")


class Column(NamedTuple):
    name: str
    base_type: str
    ignores_case: bool


def parts_of(name: str) -> tuple[str, ...]:
    """Splits a qualified name into identifiers, as the catalog spells them."""
    parts = (it[1:-1].replace('""', '"') if it[0] == '"' else it.lower() for it in re.findall(_IDENTIFIER, name))
    return tuple(part.encode()[:_NAME_BYTES_MAX].decode(errors="ignore") for part in parts)


def relations(connection: Any, names: Iterable[str]) -> list[Relation]:
    """The relations with these names in all schemas."""
    return [Relation(*row) for row in query(connection, _RELATIONS, list(names))]


@functools.lru_cache(maxsize=4096)
def warn_once(message: str) -> None:
    logger.warning("%s", message)


def are_published(connection: Any, tables: list[Relation]) -> bool:
    """Whether a feed can see the changes of all these tables. Logs the remedy for the others."""
    missing = {oid for (oid,) in query(connection, _UNPUBLISHED, [it.oid for it in tables])} if tables else set()
    for table in tables:
        if table.oid in missing:
            warn_once(
                f"{table.table} is in no publication, so no feed invalidates its tags, and fetch does not cache it: "
                "add it to the publication of `larder follow`, or use get_or_set and invalidate it yourself"
            )
    return not missing


def session_of(connection: Any) -> list[str]:
    """The role and the schemas with which the application's next statement would run.

    They cannot be remembered: functions and the driver's own cursors change them unseen. Libraries for tenants set them
    when Django makes a cursor or calls its wrappers, so this query takes that way, except for the query log.
    """
    with connection.cursor() as cursor, connection.wrap_database_errors:
        driver = connection.connection
        # A snapshot from before the lease would keep the result from being stored. So the query does not begin the
        # transaction, unless a wrapper other than the package's own may need that for a SET LOCAL.
        is_ahead = not (driver.autocommit or driver.info.transaction_status or len(connection.execute_wrappers) > 1)
        if is_ahead:
            driver.autocommit = True
        try:
            connection.make_cursor(cursor.cursor).execute(_SESSION)
            return list(cursor.fetchone())
        finally:
            if is_ahead and not driver.closed:
                driver.autocommit = False


def key_columns(connection: Any, relation: Relation) -> list[Column]:
    return [Column(*row) for row in query(connection, _KEY, relation.oid)]


def tables_of(connection: Any, sql: str) -> list[Relation]:
    """The tables that SQL may read. Every name that could be a table counts, wherever it stands."""
    names, functions = set(), set()
    for token in _TOKEN.finditer(sql):
        if token["unreadable"]:
            raise UntaggableError(f"cannot find the tables in SQL that contains {token['unreadable']}")
        if token["call"]:
            functions.add(parts_of(token["name"])[-1])
        elif token["name"]:
            if token["name"].lower() in _CLOCK:
                raise UntaggableError(f"no tag covers the result of {token['name']}")
            names.add(parts_of(token["name"]))
    if functions and (opaque := query(connection, _OPAQUE_FUNCTIONS, list(functions))):
        raise UntaggableError(f"no tag covers the result of {opaque[0][0]}()")
    tables = []
    for relation in relations(connection, {part for parts in names for part in parts}):
        if any(map(relation.is_named_by, names)):
            relation.check()
            if relation.has_row_security:
                raise UntaggableError(f"{relation.table} has row security, so its rows depend on the session")
            tables.append(relation)
    return tables
