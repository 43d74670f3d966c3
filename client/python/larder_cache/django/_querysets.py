"""The key and the tags of a queryset. The tags come from the statements that it runs, including its prefetches."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import connections
from django.db.models import QuerySet

from .._commands import Name
from .._keys import digest
from .._tags import row_tag
from ._catalog import UntaggableError, are_published, session_of, tables_of, warn_once
from ._prefetches import UnpredictableError, database_of, given_querysets, managers_querysets

_NESTING_MAX = 16


class Key(NamedTuple):
    name: str
    # The aliases of the databases whose sessions it covers.
    databases: set[str]


class Result(NamedTuple):
    rows: list[Any]
    tags: list[Name]
    may_be_stored: bool


def key_of(queryset: Any) -> Key | None:
    """Returns None if no key covers all that the results depend on."""
    if not isinstance(queryset, QuerySet):
        raise TypeError(f"fetch takes a QuerySet, not a {type(queryset).__name__}")
    label, databases = queryset.model._meta.label_lower, set[str]()
    try:
        identity = _identity(queryset, queryset.db, databases)
    except UnpredictableError as error:
        warn_once(f"fetch does not cache a queryset of {label}, since {error}: use get_or_set with tags")
        return None
    sessions = [session_of(connections[alias]) for alias in sorted(databases)]
    return Key(f"larder.queryset:{label}:{digest([identity, sessions])}", databases)


def _check_vendor(connection: Any) -> None:
    if connection.vendor != "postgresql":
        raise UntaggableError(f"fetch needs PostgreSQL, not {connection.display_name}: use get_or_set with tags")


def _identity(queryset: Any, alias: str, databases: set[str], outer: tuple[object, ...] = ()) -> object:
    """All but the sessions that decides which results a queryset has, and in which form. Adds to `databases`."""
    connection: Any = connections[alias]
    _check_vendor(connection)
    if queryset.query.select_for_update:
        raise UntaggableError("a cached result locks no rows: remove select_for_update()")
    compiler = queryset.query.chain().get_compiler(connection=connection)
    try:
        sql, parameters = compiler.as_sql()
    except EmptyResultSet:
        return None
    try:
        statement = digest([sql, parameters])
    except TypeError:
        # Only the driver can print its adapters, such as that of JSON. It needs a connection for that.
        statement = connection.ops.compose_sql(sql, parameters)
    databases.add(alias)
    address = [str(connection.settings_dict[name]) for name in ("HOST", "PORT", "NAME")]
    lookups = queryset._prefetch_related_lookups
    own = [
        [alias, address, queryset.model._meta.label, statement],
        [queryset._iterable_class.__qualname__, queryset._fields],
        [type(column.output_field).__qualname__ for column, _, _ in compiler.select],
        [each if isinstance(each, str) else [each.prefetch_through, each.prefetch_to] for each in lookups],
    ]
    given = [given_querysets(lookup) for lookup in lookups]
    if any(each._known_related_objects for querysets in given for each in querysets):
        raise UntaggableError("the queryset of a Prefetch holds an instance that was read earlier: use filter()")
    inner = (*outer, own)
    return [
        own,
        [[_identity(each, database_of(each, alias), databases, inner) for each in querysets] for querysets in given],
        # Managers may prefetch each other's models.
        None if own in outer else _managers_identity(queryset, alias, databases, inner),
    ]


def _managers_identity(queryset: Any, alias: str, databases: set[str], outer: tuple[object, ...]) -> object:
    if len(outer) > _NESTING_MAX:
        raise UnpredictableError("its managers prefetch each other's models without end")
    try:
        return [_identity(each, database, databases, outer) for each, database in managers_querysets(queryset, alias)]
    except UntaggableError as error:
        # The prefetch may never get to that manager.
        raise UnpredictableError(f"a manager's queryset has no key ({error})") from error


def evaluate(queryset: Any, key: Key | None = None) -> Result:
    """Runs a copy of the queryset. `key` is where the result is to be stored."""
    statements: dict[Any, set[str]] = {}

    def collect(execute: Callable[..., Any], sql: str, parameters: Any, many: bool, context: dict[str, Any]) -> Any:
        _check_vendor(context["connection"])
        statements.setdefault(context["connection"], set()).add(sql)
        return execute(sql, parameters, many, context)

    copy = queryset._chain()
    # The results of `author.books.all()` would refer to that author, who was read before the lease.
    copy._known_related_objects = {}
    # A new connection may run statements of its own.
    connections[copy.db].ensure_connection()
    with contextlib.ExitStack() as stack:
        for connection in connections.all():
            # As the first wrapper, it sees the SQL before others add comments.
            connection.execute_wrappers.insert(0, collect)
            stack.callback(connection.execute_wrappers.remove, collect)
        rows = list(copy)
    tables = {connection: tables_of(connection, ";".join(texts)) for connection, texts in statements.items()}
    tags = [row_tag(name) for name in sorted({table.table for each in tables.values() for table in each})]
    if key is None:
        return Result(rows, tags, False)
    if others := sorted({connection.alias for connection in tables} - key.databases):
        label = queryset.model._meta.label_lower
        warn_once(f"fetch does not cache a queryset of {label}, since its rows lead to the database {others[0]}")
    return Result(rows, tags, not others and all(are_published(*each) for each in tables.items()))
