"""A Django cache backend: Django's RedisCache, with leases and tags."""

from __future__ import annotations

import functools
import inspect
import os.path
from collections.abc import Iterable
from typing import Any, cast

import redis
from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT
from django.core.cache.backends.redis import RedisCache
from django.core.exceptions import ImproperlyConfigured

from ._cache import execute
from ._commands import (
    LEASE_SECONDS,
    Command,
    Duration,
    Name,
    Request,
    Serializer,
    invalidations,
    lease_and_wait_ms,
    set_options,
)
from ._leases import AsyncLeases, Blocking, Leases

__all__ = ["LarderCache"]


class LarderCache(RedisCache):
    """Takes the settings of RedisCache, and `lease` and `wait` in OPTIONS."""

    def __init__(self, server: str | list[str], params: dict[str, Any]) -> None:
        options = dict(params.get("OPTIONS", {}))
        if options.get("decode_responses"):
            raise ImproperlyConfigured("LarderCache stores bytes: remove decode_responses from OPTIONS")
        self._lease_and_wait_ms = lease_and_wait_ms(options.pop("lease", LEASE_SECONDS), options.pop("wait", None))
        super().__init__(server, {**params, "OPTIONS": options})

    @functools.cached_property
    def _client(self) -> redis.Redis:
        return self._cache.get_client(write=True)

    @property
    def _serializer(self) -> Serializer:
        return cast(Serializer, vars(self._cache)["_serializer"])

    def _execute(self, command: Command) -> Any:
        return execute(self._client, command)

    @functools.cached_property
    def _leases(self) -> Leases:
        return Leases(self._execute, Blocking.of(self._client), self._serializer)

    @functools.cached_property
    def _async_leases(self) -> AsyncLeases:
        # Async callers poll. A WAIT would occupy a thread, which the holder may need for its computation.
        return AsyncLeases(sync_to_async(self._execute, thread_sensitive=False), Blocking(), self._serializer)

    def _request(
        self, key: Any, default: Any, timeout: float | None, version: int | None, tags: Iterable[Name], stale: Duration
    ) -> Request | None:
        """The request of a `get_or_set`, or None if it needs no lease."""
        ttl = self.get_backend_timeout(timeout)
        if ttl == 0 or not (callable(default) or tags or stale):
            return None
        # Django's get_or_set never replaces a live value, which may be a counter. `stale` declares it replaceable.
        return Request(
            self.make_and_validate_key(key, version),
            set_options(ttl, stale, tags),
            *self._lease_and_wait_ms,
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
        stale: Duration = 0,
    ) -> Any:
        """Returns the value of `key`. If it is missing, one caller among all clients calls `default`."""
        request = self._request(key, default, timeout, version, tags, stale)
        if request is None:
            return super().get_or_set(key, default, timeout, version)
        return self._leases.run(request, default if callable(default) else lambda: default)

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: float | None = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        tags: Iterable[Name] = (),
        stale: Duration = 0,
    ) -> Any:
        """Like `get_or_set`. `default` may be an async function."""

        async def compute() -> Any:
            value = default() if callable(default) else default
            return await value if inspect.isawaitable(value) else value

        request = self._request(key, default, timeout, version, tags, stale)
        if request is not None:
            return await self._async_leases.run(request, compute)
        value = await self.aget(key, self._missing_key, version)
        if value is self._missing_key:
            value = await compute()
            await self.aadd(key, value, timeout, version)
            return await self.aget(key, value, version)
        return value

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
        else:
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
        if not tags or ttl == 0:
            return super().set_many(data, timeout, version)
        options, pipeline = set_options(ttl, 0, tags), self._client.pipeline(transaction=len(data) > 1)
        for key, value in data.items():
            key = self.make_and_validate_key(key, version)
            execute(pipeline, ("CACHE.SET", key, self._serializer.dumps(value), *options))
        pipeline.execute()
        return []

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Renames the key, so that it keeps its tags and its TTL."""
        old = self.version if version is None else version
        try:
            self._client.rename(self.make_and_validate_key(key, old), self.make_and_validate_key(key, old + delta))
        except redis.ResponseError as error:
            if "no such key" in str(error):
                raise ValueError(f"Key '{key}' not found") from None
            raise
        return old + delta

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
            return self._cache.clear()
        # KEY_FUNCTION decides where the prefix goes, and what separates it from the rest.
        common = os.path.commonprefix([self.make_key(str(number), number) for number in range(1, 10)])
        before, found, after = common.partition(self.key_prefix)
        if not found:
            raise ImproperlyConfigured("clear() needs a KEY_FUNCTION that puts KEY_PREFIX before the version and key")
        self._execute(("CACHE.INVALIDATE", "PREFIX", before + found + after))
        return True

    # The async forms call the methods above. Those of BaseCache take no tags, and its aincr is not atomic.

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
