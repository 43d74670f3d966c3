"""The lease protocol, for threads and for asyncio.

The callers of one key that have the same ticket share their lookups, so a stampede needs few connections. A caller
accepts only the reply to a lookup that was sent after its own call began. Callers never share a computed value
directly: it may be older than an invalidation that the later caller has seen, and only the server knows that.
"""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from concurrent.futures import Future
from dataclasses import dataclass, replace
from typing import Any, NamedTuple, TypeVar, cast

import redis
import redis.asyncio

from ._commands import BYPASS, Command, Name, Reply, Request, Serializer
from ._inputs import order
from ._locks import LOCK_CHECK_SECONDS
from ._protocol import Call, Computation, Steps, get, release, sees_private_data

T = TypeVar("T")

WAIT_SECONDS_MAX = 0.5
POLL_SECONDS_MIN = 0.005
POLL_SECONDS_MAX = 0.05
# The server accepts a token for a minute after its lease.
SPARE_SECONDS = 50
SPARES_MAX = 10_000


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

    def wait_ms(self, lookups: int, call: Call) -> int:
        """The WAIT of a lookup that is one of `lookups` in progress."""
        seconds = min(self.seconds, call.deadline - time.monotonic())
        if call.locks.may_hold:
            seconds = min(seconds, LOCK_CHECK_SECONDS)
        return math.ceil(seconds * 1000) if call.is_waiting and lookups <= self.connections and seconds > 0 else 0


def _pause_seconds(call: Call, reply: Reply, sent_at: float) -> float:
    """The pause after a lookup that has not blocked. It grows with the time that the caller has waited."""
    if not (call.is_waiting and reply.must_wait):
        return 0
    left = call.deadline - sent_at
    waited = call.request.wait_ms / 1000 - left
    return max(0, sent_at + min(max(waited / 4, POLL_SECONDS_MIN), POLL_SECONDS_MAX, left) - time.monotonic())


def _group(call: Call) -> Hashable:
    """What the calls that share a lookup have in common."""
    request = call.request
    return request.key, request.lease_ms, request.wait_ms, call.is_waiting, call.ticket, call.locks.may_hold


class Spare(NamedTuple):
    """A token without a lease, for a later transaction."""

    reply: Reply
    received: int
    expires_at: float


class Lookups:
    """The lookups in progress at one database of one cluster, each with its place in `order`."""

    def __init__(self) -> None:
        self.spares: dict[Name, Spare] = {}
        self.of_threads: dict[Hashable, tuple[int, Future[Reply | None]]] = {}
        self.of_tasks: dict[Hashable, tuple[int, asyncio.Task[Reply]]] = {}


class Leases:
    """Runs requests for threads."""

    def __init__(
        self, execute: Callable[[Command], Any], blocking: Blocking, serializer: Serializer, lookups: Lookups
    ) -> None:
        self.execute = execute
        self.serializer = serializer
        self._cache = lookups
        self._blocking = blocking
        self._lookups = lookups.of_threads
        self._spares = lookups.spares

    def run(self, request: Request, compute: Callable[[], T]) -> T:
        call = self.acquire(request)
        if call.reply.is_final:
            return cast(T, call.cached_value(self.serializer))
        computation, has_value = Computation(call), False
        try:
            value, has_value = compute(), True
            self.perform(computation.store(request, call.reply, computation.conclude(value, self.serializer)))
        except BaseException as error:
            self.perform(computation.abandon(error))
            if has_value or not call.survives(error):
                raise
            return cast(T, call.cached_value(self.serializer))
        return value

    def acquire(self, request: Request) -> Call:
        """Gets a value or a token, or neither if the caller is to compute without a lease."""
        # A release would void the spare tokens of all processes, so this lease ends by itself.
        is_brief = request.key in self._spares and sees_private_data(next(order))
        call = self._wait(replace(request, lease_ms=1) if is_brief else request)
        if call.reply.state == b"hit":
            self._spares.pop(request.key, None)
        if call.declines:
            if call.reply.state != b"hit" and (is_brief or not sees_private_data()):
                self.perform(self._exchange_token(call, is_brief=is_brief))
            else:
                self.perform(call.decline())
        return call

    def _exchange_token(self, call: Call, *, is_brief: bool) -> Steps[None]:
        """A token must be older than the snapshot. So a transaction uses an earlier one, and leaves its own."""
        key, own = call.request.key, call.reply
        if not is_brief:
            yield from call.decline()
            own = yield from get(replace(call.request, lease_ms=1).get(0))
        call.reply = call.reply._replace(state=BYPASS, token=None)
        if (spare := self._spares.get(key)) and time.monotonic() < spare.expires_at:
            if sees_private_data(spare.received):
                return
            call.reply, call.is_private = spare.reply._replace(state=BYPASS, value=call.reply.value), False
        if len(self._spares) >= SPARES_MAX:
            self._spares.clear()
        self._spares[key] = Spare(own._replace(value=None), next(order), time.monotonic() + SPARE_SECONDS)

    def _wait(self, request: Request) -> Call:
        call, began = Call(request, self._cache), next(order)
        while True:
            # A forked process does not have the threads that would finish its parent's lookups.
            name = (os.getpid(), _group(call))
            reply: Reply | None
            own: Future[Reply | None] = Future()
            sent, lookup = self._lookups.setdefault(name, (next(order), own))
            if lookup is own:
                reply = self._lead(name, own, call)
            elif sent < began:
                # That lookup is older than this call. Wait for its end, and ignore its outcome.
                lookup.exception()
                continue
            else:
                reply = lookup.result()
            if reply is not None and call.accepts(reply, is_own=lookup is own):
                return call
            call.locks.check()
            if call.locks.blocks:
                return call

    def _lead(self, name: Hashable, shared: Future[Reply | None], call: Call) -> Reply:
        """Runs a lookup, and passes its reply to the other callers."""
        try:
            try:
                reply = self._look_up(call)
            finally:
                del self._lookups[name]
        except Exception as error:
            shared.set_exception(error)
            raise
        except BaseException:
            # An interrupt concerns only this thread. The others try again.
            shared.set_result(None)
            raise
        shared.set_result(reply)
        return reply

    def _look_up(self, call: Call) -> Reply:
        sent_at = time.monotonic()
        reply = self.perform(call.look_up(self._blocking.wait_ms(len(self._lookups), call)))
        if seconds := _pause_seconds(call, reply, sent_at):
            time.sleep(seconds)
        return reply

    def perform(self, steps: Steps[T]) -> T:
        try:
            command = next(steps)
            while True:
                try:
                    reply = self.execute(command)
                except redis.RedisError as error:
                    command = steps.throw(error)
                else:
                    command = steps.send(reply)
        except StopIteration as end:
            return cast(T, end.value)


class AsyncLeases:
    """Runs requests for asyncio. Lookups and releases are tasks of their own, so that they outlive a cancellation."""

    def __init__(
        self, execute: Callable[[Command], Awaitable[Any]], blocking: Blocking, serializer: Serializer, lookups: Lookups
    ) -> None:
        self._execute = execute
        self._serializer = serializer
        self._cache = lookups
        self._blocking = blocking
        self._lookups = lookups.of_tasks
        self._tasks: set[asyncio.Task[Any]] = set()

    async def run(self, request: Request, compute: Callable[[], Awaitable[T]]) -> T:
        call = await self._acquire(request)
        if call.reply.is_final:
            return cast(T, call.cached_value(self._serializer))
        computation, has_value = Computation(call), False
        try:
            value, has_value = await compute(), True
            await self._perform(computation.store(request, call.reply, computation.conclude(value, self._serializer)))
        except BaseException as error:
            await asyncio.shield(self._start(self._perform(computation.abandon(error))))
            if has_value or not call.survives(error):
                raise
            return cast(T, call.cached_value(self._serializer))
        return value

    async def _acquire(self, request: Request) -> Call:
        call, began = Call(request, self._cache), next(order)
        checks = None
        try:
            while not (await self._take_reply(call, began) or call.locks.blocks):
                if checks is None and call.is_waiting and call.locks.may_hold:
                    checks = self._start(call.locks.keep_checking())
        finally:
            if checks:
                checks.cancel()
        if call.declines:
            await asyncio.shield(self._start(self._perform(call.decline())))
        return call

    async def _take_reply(self, call: Call, began: int) -> bool:
        """Runs or shares one lookup, and tells whether that was the last."""
        name = (asyncio.get_running_loop(), _group(call))
        sent, lookup = self._lookups.get(name, (0, None))
        if lookup is None or lookup.done():
            return call.accepts(await self._lead(name, call), is_own=True)
        await asyncio.wait([lookup])
        return sent > began and not lookup.cancelled() and call.accepts(lookup.result(), is_own=False)

    async def _lead(self, name: Hashable, call: Call) -> Reply:
        lookup = self._start(self._look_up(call))
        entry = self._lookups[name] = (next(order), lookup)

        def forget(_: object) -> None:
            if self._lookups.get(name) is entry:
                del self._lookups[name]

        def abandon(_: object) -> None:
            if not lookup.cancelled() and lookup.exception() is None and (token := lookup.result().token):
                self._start(self._perform(release(call.request, token)))

        lookup.add_done_callback(forget)
        try:
            await asyncio.wait([lookup])
        except asyncio.CancelledError:
            lookup.add_done_callback(abandon)
            raise
        return lookup.result()

    async def _look_up(self, call: Call) -> Reply:
        sent_at = time.monotonic()
        reply = await self._perform(call.look_up(self._blocking.wait_ms(len(self._lookups), call)))
        if seconds := _pause_seconds(call, reply, sent_at):
            await asyncio.sleep(seconds)
        return reply

    async def _perform(self, steps: Steps[T]) -> T:
        try:
            command = next(steps)
            while True:
                try:
                    reply = await self._execute(command)
                except redis.RedisError as error:
                    command = steps.throw(error)
                else:
                    command = steps.send(reply)
        except StopIteration as end:
            return cast(T, end.value)

    def _start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        # The event loop keeps only weak references to its tasks.
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task
