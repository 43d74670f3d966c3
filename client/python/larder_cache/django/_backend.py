"""A Django cache backend: Django's RedisCache, with leases and tags."""

from __future__ import annotations

import contextlib
import functools
import inspect
import os.path
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar, cast

import redis
from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.cache.backends.redis import RedisCache
from django.core.exceptions import ImproperlyConfigured

from .._cache import execute
from .._commands import (
    BYPASS,
    LEASE_SECONDS,
    Command,
    Duration,
    Name,
    Reply,
    Request,
    ResultTags,
    Serializer,
    counted,
    expiry_and_tags,
    invalidations,
    lease_and_wait_ms,
)
from .._inputs import add_tags, enclosing, record, record_stale
from .._leases import AsyncLeases, Blocking, Leases, Lookups
from .._transactions import watched
from . import _pages, _querysets
from ._nodes import Nodes, OutageLog, is_outage

if TYPE_CHECKING:
    from django.db.models import QuerySet

T = TypeVar("T")

# Django makes a backend for each thread, and under ASGI for each request. Those with equal settings share lookups.
_lookups: dict[str, Lookups] = {}
_outage_logs: dict[str, OutageLog] = {}


class LarderCache(RedisCache):
    """Takes the settings of RedisCache, and `lease`, `wait`, `lease_pages` and `ignore_outages` in OPTIONS."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        options = dict(params.get("OPTIONS", {}))
        if options.get("decode_responses"):
            raise ImproperlyConfigured("LarderCache stores bytes: remove decode_responses from OPTIONS")
        for name in ("lease_pages", "ignore_outages"):
            if not isinstance(options.get(name, False), bool):
                raise ImproperlyConfigured(f"{name} must be True or False, not {options[name]!r}")
        self._lease_and_wait_ms = lease_and_wait_ms(options.pop("lease", LEASE_SECONDS), options.pop("wait", None))
        self._leases_pages = options.pop("lease_pages", True)
        self._lookups = _lookups.setdefault(repr((server, options)), Lookups())
        self._outage_log = _outage_logs.setdefault(repr(server), OutageLog())
        super().__init__(server, {**params, "OPTIONS": options})
        self._class = Nodes
        watched()

    @property
    def _nodes(self) -> Nodes:
        return cast(Nodes, self._cache)

    @functools.cached_property
    def _client(self) -> redis.Redis:
        return self._cache.get_client(write=True)

    @property
    def _serializer(self) -> Serializer:
        return cast(Serializer, vars(self._cache)["_serializer"])

    @contextlib.contextmanager
    def _tolerating(self, operation: object) -> Iterator[None]:
        """With `ignore_outages`, logs an outage and continues after the block."""
        try:
            yield
        except redis.RedisError as error:
            if not (self._nodes.ignores_outages and is_outage(error)):
                raise
            self._outage_log.add(operation, error)

    def _execute(self, command: Command) -> Any:
        # A holder that fails to store logs that itself, and has to release its lease.
        with contextlib.nullcontext() if command[0] == "CACHE.SET" else self._tolerating(command[0]):
            return execute(self._client, command)
        return (BYPASS, None, None) if command[0] == "CACHE.GET" else None

    @functools.cached_property
    def _leases(self) -> Leases:
        return Leases(self._execute, Blocking.of(self._client), self._serializer, self._lookups)

    @functools.cached_property
    def _async_leases(self) -> AsyncLeases:
        # Async callers poll. A WAIT would occupy a thread, which the holder may need for its computation.
        send = sync_to_async(self._execute, thread_sensitive=False)
        return AsyncLeases(send, Blocking(), self._serializer, self._lookups)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        if self._leases_pages and (visit := _pages.visit_of(key)):
            request = Request(self.make_and_validate_key(key, version), (), (), *self._lease_and_wait_ms)
            # The page cache also works for a user who may not take leases.
            with contextlib.suppress(redis.exceptions.NoPermissionError):
                return _pages.look_up(visit, self._leases, request)
        with self._tolerating("get"):
            found = self._get_inputs([key], version)
            return super().get(key, default, version) if found is None else found[0][1] if found else default
        return default

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        keys = list(keys)
        with self._tolerating("get_many"):
            found = self._get_inputs(keys, version)
            return super().get_many(keys, version) if found is None else dict(found)
        return {}

    def _get_inputs(self, keys: list[Any], version: int | None) -> list[tuple[Any, Any]] | None:
        """Reads keys with their lineages. Returns None if no computation needs these, or the user may not."""
        if not (keys and enclosing()):
            return None
        names = [self.make_and_validate_key(key, version) for key in keys]
        try:
            replies = execute(self._cache.get_client(), (*counted("CACHE.MGET", names), "DETAILS"))
        except redis.exceptions.NoPermissionError:
            return None
        hits = {name: it for name, it in zip(names, map(Reply._make, replies), strict=True) if it.state == b"hit"}
        # CACHE.MGET is not atomic.
        values = execute(self._client, ("MGET", *names)) if len(names) > 1 else [it.value for it in hits.values()]
        found = []
        for key, name, value in zip(keys, names, values, strict=False):
            if value is not None:
                if (hit := hits.get(name)) and (hit.value == value or hit.lineage is None):
                    record(hit)
                else:
                    record_stale()
                found.append((key, self._serializer.loads(value)))
        return found

    def _request(
        self,
        key: Any,
        default: Any,
        timeout: float | None,
        version: int | None,
        tags: Iterable[Name],
        result_tags: ResultTags | None,
        stale: Duration,
    ) -> Request | None:
        """The request of a `get_or_set`, or None if it needs no lease."""
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0 or not (callable(default) or tags or result_tags or stale):
            add_tags(tags or ())
            return None
        # Django's get_or_set never replaces a live value, which may be a counter. `stale` declares it replaceable.
        return Request(
            self.make_and_validate_key(key, version),
            *expiry_and_tags(ttl, stale, tags),
            *self._lease_and_wait_ms,
            result_tags=result_tags,
            refreshes_early=bool(stale),
        )

    def get_or_set(
        self,
        key: Any,
        default: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
        result_tags: ResultTags | None = None,
        stale: Duration = 0,
    ) -> Any:
        """Returns the value of `key`. If it is missing, one caller among all clients calls `default`."""
        request = self._request(key, default, timeout, version, tags, result_tags, stale)
        if request is None:
            value = super().get_or_set(key, default, timeout, version)
            add_tags(result_tags(value) if result_tags else ())
            return value
        return self._leases.run(request, default if callable(default) else lambda: default)

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
        result_tags: ResultTags | None = None,
        stale: Duration = 0,
    ) -> Any:
        """Like `get_or_set`. `default` may be an async function."""

        async def compute() -> Any:
            value = default() if callable(default) else default
            return await value if inspect.isawaitable(value) else value

        request = self._request(key, default, timeout, version, tags, result_tags, stale)
        if request is not None:
            return await self._async_leases.run(request, compute)
        value = await self.aget(key, self._missing_key, version)
        if value is self._missing_key:
            value = await compute()
            await self.aadd(key, value, timeout, version)
            value = await self.aget(key, value, version)
        add_tags(result_tags(value) if result_tags else ())
        return value

    def fetch(
        self, queryset: QuerySet[Any, T], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[T]:
        """Returns the results of a queryset, cached with the tags of all the tables that it reads."""
        transactions, key = watched(), _querysets.key_of(queryset)
        # A transaction reads its own writes.
        has_written = any(each.may_have_written and each.has_written() for each in transactions)
        if key is None or has_written or self.get_backend_timeout(timeout) == 0:
            uncached = _querysets.evaluate(queryset)
            add_tags(uncached.tags)
            return uncached.rows

        def compute() -> tuple[list[T], list[Name]]:
            result = _querysets.evaluate(queryset, key)
            if not result.may_be_stored:
                # The innermost computation is this one. Those around it have their own timeouts and tags.
                enclosing()[-1].is_private = True
            return result.rows, result.tags

        rows, _ = self.get_or_set(key.name, compute, timeout, version, result_tags=lambda result: result[1])
        return cast("list[T]", rows)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
    ) -> None:
        if tags:
            self.set_many({key: value}, timeout, version, tags=tags)
        elif (writes := _pages.deferred_writes(key)) is not None:
            ttl = self.get_backend_timeout(timeout)
            writes.append(_pages.Write(self.make_and_validate_key(key, version), self._serializer.dumps(value), ttl))
        else:
            with self._tolerating("set"):
                super().set(key, value, timeout, version)

    def set_many(
        self,
        data: dict[Any, Any],
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
    ) -> list[Any]:
        ttl = self.get_backend_timeout(timeout)
        with self._tolerating("set_many"):
            if not tags or ttl == 0:
                return super().set_many(data, timeout, version)
            expiry, tags = expiry_and_tags(ttl, 0, tags)
            # The invalidation of a stale input has already happened.
            if any(inputs.is_stale for inputs in enclosing()):
                super().delete_many(data, version)
                return list(data)
            dumps, options = self._serializer.dumps, (*expiry, *counted("TAGS", tags))
            values = {self.make_and_validate_key(key, version): dumps(value) for key, value in data.items()}
            for transaction in watched():
                if transaction.has_written():
                    transaction.at_end(functools.partial(self._retract, list(values), tags))
            self._nodes.write([("CACHE.SET", key, value, *options) for key, value in values.items()])
            return []
        return list(data)

    def _retract(self, keys: Iterable[Name], tags: Iterable[Name], has_committed: bool) -> None:
        """After a rollback, invalidates what the transaction has set, and what has been computed from that."""
        if not has_committed:
            # The keys come first, since the user may lack the permission for the tags.
            for command in reversed(invalidations(tags, keys, None, stale=False)):
                self._execute(command)

    def add(self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        with self._tolerating("add"):
            return super().add(key, value, timeout, version)
        return False

    def touch(self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        with self._tolerating("touch"):
            return super().touch(key, timeout, version)
        return False

    def has_key(self, key: Any, version: int | None = None) -> bool:
        with self._tolerating("has_key"):
            return super().has_key(key, version)
        return False

    def delete(self, key: Any, version: int | None = None) -> bool:
        with self._tolerating("delete"):
            return super().delete(key, version)
        return False

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        with self._tolerating("delete_many"):
            super().delete_many(keys, version)

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        with self._tolerating("incr"):
            return super().incr(key, delta, version)
        raise ValueError(f"Key '{key}' not found")

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Renames the key, so that it keeps its tags and its TTL."""
        old = self.version if version is None else version
        try:
            with self._tolerating("incr_version"):
                self._client.rename(self.make_and_validate_key(key, old), self.make_and_validate_key(key, old + delta))
                return old + delta
        except redis.ResponseError as error:
            if "no such key" not in str(error):
                raise
        raise ValueError(f"Key '{key}' not found")

    def invalidate(
        self, *, tags: Iterable[Name] = (), keys: Iterable[Any] = (), version: int | None = None, stale: bool = False
    ) -> None:
        """Invalidates values, and the computations of them in progress. KEY_PREFIX does not apply to tags."""
        if isinstance(keys, (str, bytes)):
            raise TypeError("keys must be a list, not a single string")
        for command in invalidations(tags, [self.make_and_validate_key(key, version) for key in keys], None, stale):
            self._execute(command)

    def clear(self) -> bool:  # type: ignore[override]  # RedisCache returns a bool, too.
        """Removes the keys with KEY_PREFIX. Without one, flushes the database, as RedisCache does."""
        if not self.key_prefix:
            return bool(self._execute(("FLUSHDB",)))
        # KEY_FUNCTION decides where the prefix goes, and what separates it from the rest.
        common = os.path.commonprefix([self.make_key(str(number), number) for number in range(1, 10)])
        before, found, after = common.partition(self.key_prefix)
        if not found:
            raise ImproperlyConfigured("clear() needs a KEY_FUNCTION that puts KEY_PREFIX before the version and key")
        return bool(self._execute(("CACHE.INVALIDATE", "PREFIX", before + found + after)))

    # The async forms call the methods above. Those of BaseCache take no tags, and its aincr is not atomic.

    async def afetch(
        self, queryset: QuerySet[Any, T], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[T]:
        return await sync_to_async(lambda: self.fetch(queryset, timeout, version))()

    async def aset(
        self,
        key: Any,
        value: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
    ) -> None:
        await sync_to_async(self.set)(key, value, timeout, version, tags=tags)

    async def aset_many(
        self,
        data: dict[Any, Any],
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version, tags=tags)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)

    async def ahas_key(self, key: Any, version: int | None = None) -> bool:
        return await sync_to_async(self.has_key)(key, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def ainvalidate(
        self, *, tags: Iterable[Name] = (), keys: Iterable[Any] = (), version: int | None = None, stale: bool = False
    ) -> None:
        await sync_to_async(self.invalidate)(tags=tags, keys=keys, version=version, stale=stale)
