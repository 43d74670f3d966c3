"""The lease protocol, for threads and for asyncio.

The callers of one key share their lookups, so a stampede needs one connection. A caller accepts only the reply to a
lookup that was sent after its own call began. Callers never share a computed value directly: it may be older than an
invalidation that the later caller has seen, and only the server knows that.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, TypeVar, cast

import redis
import redis.asyncio

from ._commands import Command, Reply, Request, Serializer

T = TypeVar("T")

logger = logging.getLogger("larder_cache")

WAIT_SECONDS_MAX = 0.5
POLL_SECONDS_MIN = 0.005
POLL_SECONDS_MAX = 0.05

# Orders the starts of calls and of lookups.
_order = itertools.count()


@dataclass(frozen=True)
class Blocking:
    """How many connections may block in WAIT, and for how long at a time. Other callers poll."""

    connections: int = 0
    seconds: float = WAIT_SECONDS_MAX

    @classmethod
    def of(cls, client: redis.Redis | redis.asyncio.Redis) -> Blocking:
        """A quarter of the pool and of the socket timeout. The rest is for other commands, and for failovers."""
        if client.connection is not None or getattr(client, "single_connection_client", False):
            return cls()
        pool = client.connection_pool
        timeout = pool.connection_kwargs.get("socket_timeout") or math.inf
        return cls(pool.max_connections // 4, min(WAIT_SECONDS_MAX, timeout / 4))

    def wait_ms(self, lookups: int, deadline: float) -> int:
        """The WAIT of a lookup that is one of `lookups` in progress."""
        seconds = min(self.seconds, deadline - time.monotonic())
        return math.ceil(seconds * 1000) if lookups <= self.connections and seconds > 0 else 0


def _poll_seconds(request: Request, deadline: float) -> float:
    """The pause before the next lookup. It grows with the time that the caller has waited."""
    left = deadline - time.monotonic()
    waited = request.wait_ms / 1000 - left
    return max(0, min(max(waited / 4, POLL_SECONDS_MIN), POLL_SECONDS_MAX, left))


def _has_too_many_waiters(error: redis.ResponseError) -> bool:
    return "cache-max-waiters" in str(error)


class Leases:
    """Runs requests for threads."""

    def __init__(self, execute: Callable[[Command], Any], blocking: Blocking, serializer: Serializer) -> None:
        self._execute = execute
        self._blocking = blocking
        self._serializer = serializer
        self._lookups: dict[Hashable, tuple[int, Future[Reply | None]]] = {}

    def run(self, request: Request, compute: Callable[[], T]) -> T:
        reply = self._acquire(request)
        if reply.token is not None and request.declines(reply):
            self._release(request, reply.token)
            reply = reply._replace(token=None)
        if reply.token is None:
            return compute() if reply.value is None else cast(T, self._serializer.loads(reply.value))
        try:
            value = compute()
        except BaseException as error:
            self._release(request, reply.token)
            if (fallback := request.fallback(reply, error)) is None:
                raise
            logger.warning("Cannot refresh %r; using the cached value", request.key, exc_info=True)
            return cast(T, self._serializer.loads(fallback))
        try:
            self._execute(request.set(self._serializer.dumps(value), reply.token))
        except BaseException as error:
            self._release(request, reply.token)
            if not isinstance(error, redis.RedisError) or isinstance(error, redis.DataError):
                raise
            logger.warning("Cannot store %r", request.key, exc_info=True)
        return value

    def _acquire(self, request: Request) -> Reply:
        """Returns a value or a token, or neither when the time to wait is over."""
        began, deadline = next(_order), time.monotonic() + request.wait_ms / 1000
        # A forked process does not have the threads that would finish its parent's lookups.
        name = (os.getpid(), request.key, request.lease_ms, request.wait_ms)
        while True:
            reply: Reply | None
            own: Future[Reply | None] = Future()
            sent, lookup = self._lookups.setdefault(name, (next(_order), own))
            if lookup is own:
                reply = self._lead(name, own, request, deadline)
            elif sent < began:
                # That lookup is older than this call. Wait for its end, and ignore its outcome.
                lookup.exception()
                continue
            else:
                reply = lookup.result()
            if reply is not None and (not reply.must_wait or time.monotonic() >= deadline):
                return reply

    def _lead(self, name: Hashable, shared: Future[Reply | None], request: Request, deadline: float) -> Reply:
        """Runs a lookup, and passes its reply to the other callers, without the token."""
        try:
            try:
                reply = self._look_up(request, deadline)
            finally:
                del self._lookups[name]
        except Exception as error:
            shared.set_exception(error)
            raise
        except BaseException:
            # An interrupt concerns only this thread. The others try again.
            shared.set_result(None)
            raise
        shared.set_result(reply._replace(token=None))
        return reply

    def _look_up(self, request: Request, deadline: float) -> Reply:
        if wait_ms := self._blocking.wait_ms(len(self._lookups), deadline):
            try:
                return Reply(*self._execute(request.get(wait_ms)))
            except redis.ResponseError as error:
                if not _has_too_many_waiters(error):
                    raise
        reply = Reply(*self._execute(request.get(0)))
        if reply.must_wait:
            time.sleep(_poll_seconds(request, deadline))
        return reply

    def _release(self, request: Request, token: bytes) -> None:
        try:
            self._execute(request.release(token))
        except redis.RedisError:
            logger.warning("Cannot release the lease of %r; it ends by itself", request.key, exc_info=True)


class AsyncLeases:
    """Runs requests for asyncio. Lookups and releases are tasks of their own, so that they outlive a cancellation."""

    def __init__(
        self, execute: Callable[[Command], Awaitable[Any]], blocking: Blocking, serializer: Serializer
    ) -> None:
        self._execute = execute
        self._blocking = blocking
        self._serializer = serializer
        self._lookups: dict[Hashable, tuple[int, asyncio.Task[Reply]]] = {}
        self._tasks: set[asyncio.Task[Any]] = set()

    async def run(self, request: Request, compute: Callable[[], Awaitable[T]]) -> T:
        reply = await self._acquire(request)
        if reply.token is not None and request.declines(reply):
            await self._release(request, reply.token)
            reply = reply._replace(token=None)
        if reply.token is None:
            return await compute() if reply.value is None else cast(T, self._serializer.loads(reply.value))
        try:
            value = await compute()
        except BaseException as error:
            await self._release(request, reply.token)
            if (fallback := request.fallback(reply, error)) is None:
                raise
            logger.warning("Cannot refresh %r; using the cached value", request.key, exc_info=True)
            return cast(T, self._serializer.loads(fallback))
        try:
            await self._execute(request.set(self._serializer.dumps(value), reply.token))
        except BaseException as error:
            await self._release(request, reply.token)
            if not isinstance(error, redis.RedisError) or isinstance(error, redis.DataError):
                raise
            logger.warning("Cannot store %r", request.key, exc_info=True)
        return value

    async def _acquire(self, request: Request) -> Reply:
        """Returns a value or a token, or neither when the time to wait is over."""
        began, deadline = next(_order), time.monotonic() + request.wait_ms / 1000
        name = (asyncio.get_running_loop(), request.key, request.lease_ms, request.wait_ms)
        while True:
            sent, lookup = self._lookups.get(name, (0, None))
            if lookup is None or lookup.done():
                reply = await self._lead(name, request, deadline)
            else:
                await asyncio.wait([lookup])
                if sent < began or lookup.cancelled():
                    continue
                reply = lookup.result()._replace(token=None)
            if not reply.must_wait or time.monotonic() >= deadline:
                return reply

    async def _lead(self, name: Hashable, request: Request, deadline: float) -> Reply:
        lookup = self._start(self._look_up(request, deadline))
        entry = self._lookups[name] = (next(_order), lookup)

        def forget(_: object) -> None:
            if self._lookups.get(name) is entry:
                del self._lookups[name]

        def abandon(_: object) -> None:
            if not lookup.cancelled() and lookup.exception() is None and (token := lookup.result().token):
                self._start(self._send_release(request, token))

        lookup.add_done_callback(forget)
        try:
            await asyncio.wait([lookup])
        except asyncio.CancelledError:
            lookup.add_done_callback(abandon)
            raise
        return lookup.result()

    async def _look_up(self, request: Request, deadline: float) -> Reply:
        if wait_ms := self._blocking.wait_ms(len(self._lookups), deadline):
            try:
                return Reply(*await self._execute(request.get(wait_ms)))
            except redis.ResponseError as error:
                if not _has_too_many_waiters(error):
                    raise
        reply = Reply(*await self._execute(request.get(0)))
        if reply.must_wait:
            await asyncio.sleep(_poll_seconds(request, deadline))
        return reply

    async def _release(self, request: Request, token: bytes) -> None:
        await asyncio.shield(self._start(self._send_release(request, token)))

    async def _send_release(self, request: Request, token: bytes) -> None:
        try:
            await self._execute(request.release(token))
        except redis.RedisError:
            logger.warning("Cannot release the lease of %r; it ends by itself", request.key, exc_info=True)

    def _start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        # The event loop keeps only weak references to its tasks.
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
