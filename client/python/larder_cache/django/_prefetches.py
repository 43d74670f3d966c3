"""Predicts the querysets from which prefetches start. Their managers may filter by something like a tenant."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.apps import apps
from django.db import router
from django.db.models import Manager
from django.db.models.constants import LOOKUP_SEP


class UnpredictableError(Exception):
    """Only running a prefetch would show what it reads."""


def database_of(queryset: Any, parent: str) -> str:
    """The database of a prefetch for instances that were read from `parent`."""
    routed = (it.db_for_read(queryset.model) for it in router.routers if hasattr(it, "db_for_read"))
    return queryset._db or next(filter(None, routed), parent)


def given_querysets(lookup: Any) -> list[Any]:
    if isinstance(lookup, str):
        return []
    return [each.all() for each in getattr(lookup, "querysets", [lookup.queryset]) if each is not None]


def _relation(model: Any, name: str) -> Any:
    """The field or reverse relation behind an attribute, or None."""
    for field in model._meta.get_fields():
        is_reverse = field.auto_created and not field.concrete and hasattr(field, "get_accessor_name")
        if field.is_relation and name == (field.get_accessor_name() if is_reverse else field.name):
            return field
    return None


def _start(manager: Any) -> Any:
    try:
        return manager.get_queryset()
    except Exception as error:
        # The prefetch may never get to this manager. If it does, it raises the error itself.
        raise UnpredictableError(f"the manager of {manager.model._meta.label} has raised {error!r}") from error


def _targets(field: Any) -> tuple[list[Any], list[Any]]:
    """The models that a relation may lead to, and the querysets that may filter them."""
    if (model := field.related_model) is not None:
        is_single = field.many_to_one or field.one_to_one
        return [model], [_start(model._base_manager if is_single else model._default_manager)]
    # A generic foreign key leads to any model.
    models = apps.get_models()
    return models, [_start(each._base_manager) for each in models if type(each._base_manager) is not Manager]


def managers_querysets(queryset: Any, alias: str) -> Iterator[tuple[Any, str]]:
    """The querysets, with their databases, for each step of a lookup that has no queryset of its own."""
    reached: dict[tuple[str, ...], set[tuple[Any, str]]] = {(): {(queryset.model, alias)}}
    for lookup in queryset._prefetch_related_lookups:
        through = getattr(lookup, "prefetch_through", lookup).split(LOOKUP_SEP)
        to = tuple(getattr(lookup, "prefetch_to", lookup).split(LOOKUP_SEP))
        for level, name in enumerate(through, 1):
            if to[:level] in reached:
                continue
            parents = sorted(reached[to[: level - 1]], key=lambda it: (it[0]._meta.label, it[1]))
            fields = [(field, parent) for model, parent in parents if (field := _relation(model, name))]
            if not fields:
                raise UnpredictableError(f"{name} is not a relation of a model")
            found = reached[to[:level]] = set()
            given = given_querysets(lookup) if level == len(through) else []
            for field, parent in fields:
                if given and field.related_model is not None:
                    found.update((each.model, database_of(each, parent)) for each in given)
                    continue
                models, querysets = _targets(field)
                found.update((model, database_of(model._base_manager, parent)) for model in models)
                for each in querysets:
                    yield each, database_of(each, parent)
