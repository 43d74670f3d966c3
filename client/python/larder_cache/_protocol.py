"""The steps of a lookup and of a computation, as generators that yield commands. Threads and asyncio both run them.

A holder that has no value for its waiters passes the lease on. If the next holders fared no better, the waiters would
compute one after the other. So it may set the key's *bypass marker*, which tells them to compute without a lease.
"""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Generator
from typing import Any, TypeAlias, TypeVar

import redis

from ._commands import BYPASS, INHERITED_MAX, Command, Reply, Request, Serializer, counted
from ._inputs import Inputs, add_tags, enclosing, order, record, record_stale
from ._locks import LockWatch

T = TypeVar("T")
Steps: TypeAlias = Generator[Command, Any, T]

logger = logging.getLogger("larder_cache")


def get(command: Command, ticket: bytes | None = None) -> Steps[Reply]:
    """Sends a CACHE.GET, and asks for the lineage and the ticket."""
    return Reply(*(yield (*command, "DETAILS", *(("SINCE", ticket) if ticket else ()))))


def sees_private_data(as_of: int | None = None) -> bool:
    """Whether this thread is in a transaction of Django that has written, or has a snapshot from before `as_of`."""
    if "django.db" not in sys.modules:
        return False
    from ._transactions import watched

    return any(each.has_written() or (as_of is not None and each.has_snapshot(as_of)) for each in watched())


def release(request: Request, token: bytes | None, *, bypass: bool = False) -> Steps[None]:
    if token is None:
        return
    try:
        try:
            if bypass:
                yield ("CACHE.SET", request.marker, 1, "PX", request.marker_ms)
        except redis.RedisError as error:
            logger.warning("Cannot set %r: %s", request.marker, error)
        yield ("CACHE.RELEASE", request.key, token)
    except redis.RedisError:
        logger.warning("Cannot release the lease of %r; it ends by itself", request.key, exc_info=True)


class Call:
    """A request on its way to a value, or to a computation."""

    def __init__(self, request: Request, cache: object) -> None:
        self.request = request
        self.subject = (cache, request.key)
        self.deadline = time.monotonic() + request.wait_ms / 1000
        self.reply = Reply(b"miss", None, None)
        self.ticket: bytes | None = None
        # A call does not block before the server has had the chance to give it a ticket.
        self.is_waiting = False
        self.is_private: bool | None = None
        self.locks = LockWatch()

    def look_up(self, wait_ms: int) -> Steps[Reply]:
        try:
            reply = yield from get(self.request.get(wait_ms), self.ticket)
        except redis.ResponseError as error:
            if "cache-max-waiters" not in str(error):
                raise
            reply = yield from get(self.request.get(0), self.ticket)
        # A caller that finds the lease free keeps it in spite of a marker, since its value may be fit to store.
        if reply.state == b"miss" and (reply.token is None or self.is_waiting) and (yield from self.is_bypassed()):
            yield from release(self.request, reply.token)
            return reply._replace(state=BYPASS, token=None)
        return reply

    def is_bypassed(self) -> Steps[bool]:
        try:
            return Reply(*(yield ("CACHE.GET", self.request.marker))).state == b"hit"
        except redis.RedisError:
            return False

    def accepts(self, reply: Reply, *, is_own: bool) -> bool:
        """Takes the reply to a lookup, and tells whether that was the last. A token belongs to the lookup's sender."""
        self.is_waiting |= reply.must_wait
        self.ticket = reply.ticket or self.ticket
        self.reply = reply if is_own else reply._replace(token=None)
        if self.is_private is None and not self.reply.is_final:
            self.is_private = sees_private_data(next(order))
        # A transaction that has written must not wait: the holder may need its locks.
        return not self.reply.must_wait or self.is_private or time.monotonic() >= self.deadline

    @property
    def declines(self) -> bool:
        """Whether the caller has a token that it must give back unused."""
        is_unwanted = self.reply.state == b"hit" and not self.request.refreshes_early
        return self.reply.token is not None and (self.is_private or is_unwanted)

    def decline(self) -> Steps[None]:
        yield from release(self.request, self.reply.token)
        self.reply = self.reply._replace(state=b"hit" if self.reply.state == b"hit" else BYPASS, token=None)

    def cached_value(self, serializer: Serializer) -> Any:
        assert self.reply.value is not None
        value = serializer.loads(self.reply.value)
        if enclosing():
            record(self.reply, self.subject)
            add_tags(self.request.tags)
            if self.request.result_tags and self.reply.lineage is None:
                add_tags(self.request.result_tags(value))
        return value

    def survives(self, error: BaseException) -> bool:
        """Whether the caller gets the cached value instead of the error of its computation."""
        is_allowed = self.reply.state == b"hit" or self.request.stale_if_error
        if self.reply.value is None or not is_allowed or not isinstance(error, Exception):
            return False
        logger.warning("Cannot refresh %r; using the cached value", self.request.key, exc_info=error)
        return True


class Computation(Inputs):
    """The computation of a call's value, with or without a token."""

    def __init__(self, call: Call) -> None:
        super().__init__(call.subject)
        self.call = call
        self.is_private = bool(call.is_private)
        add_tags(call.request.tags)

    def conclude(self, value: Any, serializer: Serializer) -> bytes | str:
        """Ends the computation, and returns the data to store. Serializing may evaluate a lazy value."""
        if self.call.request.result_tags:
            add_tags(self.call.request.result_tags(value))
        data: bytes | str = b""
        if self.call.reply.token is not None:
            data = serializer.dumps(value)
            self.is_private = self.is_private or bool(self.uncommitted) or sees_private_data()
        self.close()
        return data

    def abandon(self, error: BaseException) -> Steps[None]:
        """One failure passes the lease on. The second in a row ends the waiting."""
        self.close()
        is_repeated = self.call.is_waiting and isinstance(error, Exception)
        return release(self.call.request, self.call.reply.token, bypass=is_repeated)

    def _options(self, request: Request) -> Command | None:
        """The options of CACHE.SET, or None if it must not be sent."""
        if self.is_private:
            return None
        if self.is_stale:
            return ("NOSTORE",)
        inherited = self.tags.difference(request.tags)
        if max(len(inherited), len(self.lineages)) > INHERITED_MAX:
            logger.warning("Cannot store %r: it has more than %d tags or inputs", request.key, INHERITED_MAX)
            return ("NOSTORE",)
        tags = (*counted("TAGS", request.tags), *counted("INHERIT", inherited), *counted("INPUTS", self.lineages))
        return (*request.expiry, *tags)

    def store(self, request: Request, lease: Reply, data: bytes | str) -> Steps[bool]:
        """Ends a lease, and tells whether the data has been stored."""
        if lease.token is None:
            return False
        try:
            if (options := self._options(request)) is not None:
                if (yield ("CACHE.SET", request.key, data, "TOKEN", lease.token, *options)):
                    return True
                record_stale()
                return False
        except redis.DataError:
            raise
        except redis.RedisError:
            logger.warning("Cannot store %r", request.key, exc_info=True)
        yield from release(request, lease.token, bypass=True)
        return False
