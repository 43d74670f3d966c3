"""The tags of models and of their rows. The catalog decides, since a model need not know its schema or its types."""

from __future__ import annotations

import asyncio
import ipaddress
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from django.db import connections, router
from django.db.models import Model

from .._commands import Name
from .._tags import float_text, interval_text, row_tag
from ._catalog import Column, UntaggableError, are_published, key_columns, parts_of, relations

_NO_KEY: Any = object()

_CONVERSIONS: dict[str, Callable[[Any], object]] = {
    **dict.fromkeys(["int2", "int4", "int8", "oid"], int),
    **dict.fromkeys(["text", "varchar", "name", "citext"], str),
    "bpchar": lambda value: str(value).rstrip(" "),
    "numeric": lambda value: Decimal(str(value)),
    "float4": lambda value: float_text(float(value), "f"),
    "float8": float,
    "uuid": lambda value: UUID(str(value)),
    "inet": ipaddress.ip_interface,
    "cidr": ipaddress.ip_network,
}
_PLAIN_TYPES: dict[str, type | tuple[type, ...]] = {
    "bool": bool,
    "bytea": (bytes, bytearray, memoryview),
    "date": date,
    "time": time,
    "timetz": time,
}


class _Table(NamedTuple):
    name: str
    key: list[Column]
    # Whether the model's table has namesakes, between which the connection's search_path chooses.
    is_ambiguous: bool


_tables: dict[tuple[str, str, str], _Table] = {}


def model_tags(model: Model | type[Model], pk: Any = _NO_KEY, *, using: str | None = None) -> list[Name]:
    """The tags of a model's table, of an instance's row, or of the model's row with the primary key `pk`.

    A model that inherits from concrete models has one tag for each of its tables.
    """
    instance = model if isinstance(model, Model) else None
    kind: Any = model if instance is None else instance.__class__
    is_model = isinstance(kind, type) and issubclass(kind, Model) and not kind._meta.abstract
    if not is_model or (instance is not None and pk is not _NO_KEY):
        raise TypeError("model_tags takes a model, an instance, or a model and a primary key")
    alias = using or (None if instance is None else instance._state.db) or router.db_for_read(kind)
    given = {} if pk is _NO_KEY else _key_fields(kind, pk)
    tags, concrete = [], kind._meta.concrete_model
    for each in (concrete, *concrete._meta.get_parent_list()):
        if each._meta.proxy:
            continue
        table = _table(alias, each._meta.db_table)
        by_column = {field.column: field for field in each._meta.local_concrete_fields}
        fields: list[Any] = [by_column.get(column.name) for column in table.key]
        if instance is not None:
            given = {field: getattr(instance, field.attname) for field in fields if field}
        # If the table's key is not known, its own tag covers the row.
        known = zip(table.key, fields, strict=True) if all(field in given for field in fields) else ()
        tags.append(row_tag(table.name, *(_stored(alias, column, field, given[field]) for column, field in known)))
    return tags


def _key_fields(model: Any, pk: Any) -> dict[Any, Any]:
    """The values that a primary key gives to the fields of a model and of its parents."""
    field = model._meta.pk
    if hasattr(field, "fields"):
        if not isinstance(pk, (tuple, list)) or len(pk) != len(field.fields):
            raise ValueError(f"the primary key of {model._meta.label} has {len(field.fields)} values")
        return dict(zip(field.fields, pk, strict=True))
    is_link = field.remote_field and field.remote_field.parent_link
    return {field: pk, **(_key_fields(field.related_model, pk) if is_link else {})}


def _stored(alias: str, column: Column, field: Any, value: Any) -> object:
    """Converts the value of a field to the type of its column."""
    if value is None or hasattr(value, "resolve_expression") or isinstance(value, Model):
        raise ValueError(f"{field} needs the value of a saved row, not {value!r}")
    value, kind = field.to_python(value), column.base_type
    if kind == "timetz" and type(connections[alias]).Database.__name__ == "psycopg2":  # type: ignore[attr-defined]
        raise UntaggableError(f"with psycopg2, Django loses the offset of {field}, of type timetz: use the table's tag")
    # Django would shift the naive value that it has read from a timestamp without time zone.
    if kind != "timestamp":
        value = field.get_prep_value(value)
    if isinstance(value, Enum):
        value = value.value
    if kind in _CONVERSIONS:
        value = _CONVERSIONS[kind](value)
        return value.lower() if column.ignores_case else value
    if isinstance(value, datetime):
        zone = ZoneInfo(connections[alias].timezone_name)
        moment = value.replace(tzinfo=zone) if value.utcoffset() is None else value.astimezone(zone)
        if kind in ("timestamp", "timestamptz"):
            return moment.replace(tzinfo=None) if kind == "timestamp" else moment
    elif kind == "interval" and isinstance(value, timedelta):
        return interval_text(value)
    elif isinstance(value, _PLAIN_TYPES.get(kind, ())) and (kind == "timetz") == bool(getattr(value, "tzinfo", None)):
        return value
    raise UntaggableError(f"cannot make a tag for {field}, of type {kind}, from a {type(value).__name__}")


def _table(alias: str, db_table: str) -> _Table:
    key = (alias, connections[alias].settings_dict["NAME"], db_table)
    if key not in _tables and _is_in_event_loop():
        # Django refuses queries in an event loop. This blocks it once for each table.
        with ThreadPoolExecutor(1) as thread:
            described = thread.submit(_describe, alias, db_table)
            thread.submit(connections.close_all)
        _tables[key] = described.result()
    if key not in _tables or _tables[key].is_ambiguous:
        table = _tables[key] = _describe(alias, db_table)
        return table
    return _tables[key]


def _is_in_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


def _describe(alias: str, db_table: str) -> _Table:
    connection = connections[alias]
    if connection.vendor != "postgresql":
        raise UntaggableError(f"the tags of models need PostgreSQL, not {connection.display_name}: use row_tag")
    parts = parts_of(connection.ops.quote_name(db_table))
    namesakes = relations(connection, parts[-1:])
    for relation in namesakes:
        if relation.is_visible if len(parts) == 1 else relation.schema == parts[-2]:
            relation.check()
            # The application may invalidate these tags itself, so this only warns.
            if (alias, connection.settings_dict["NAME"], db_table) not in _tables:
                are_published(connection, [relation])
            return _Table(relation.table, key_columns(connection, relation), len(parts) == 1 and len(namesakes) > 1)
    raise UntaggableError(f"the table {db_table} does not exist")
