"""Leases for Django's own `cache_page` and cache middleware.

Django reads two keys: the list of the headers by which a URL varies, and then the page for their values. A request
takes the lease of the first that is missing. Django still decides what is cacheable, and under which key.

Django tells a backend nothing about a response that it does not store, so this module wraps the response phase of the
middleware. It cannot wrap the request phase, because the first requests import the backend from within it. The backend
recognizes that phase by its keys and its stack frame.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import inspect
import threading
import weakref
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple, TypeVar, cast

import redis
from asgiref.sync import async_to_sync, iscoroutinefunction, sync_to_async
from django.core.signals import request_finished
from django.middleware.cache import CacheMiddleware, UpdateCacheMiddleware
from django.views.decorators import cache as decorators

from .._commands import Command, Reply, Request
from .._inputs import enclosing
from .._leases import Leases
from .._protocol import Call, Computation, Steps, get, release
from .._transactions import watched

View = TypeVar("View", bound=Callable[..., Any])

_KEY_PREFIX = "views.decorators.cache.cache_"
# How long requests do not wait for each other after a response that was not cacheable.
BYPASS_MS = 60_000


class Visit(NamedTuple):
    """A request in the request phase of a cache middleware."""

    middleware: Any
    request: Any


class Write(NamedTuple):
    key: str
    data: bytes | str
    ttl: float | None

    @property
    def expiry(self) -> Command:
        return () if self.ttl is None else ("EX", int(self.ttl))


class _Thread(threading.local):
    """Under ASGI, the end of a request is signalled in its thread, but not in its context."""

    def __init__(self) -> None:
        self.pages: weakref.WeakSet[Page] = weakref.WeakSet()


_thread = _Thread()
_writes: ContextVar[list[Write] | None] = ContextVar("larder_cache.writes", default=None)


class Page(Computation):
    """The computation of a response."""

    def __init__(self, call: Call, leases: Leases, middleware: Any) -> None:
        super().__init__(call)
        self.namespace = _namespace(middleware)
        self._leases = leases
        self._token = call.reply.token

    def end(self, *, bypass: bool = True) -> None:
        """Lets the waiting requests go on, unless the lease has already ended."""
        self.close()
        token, self._token = self._token, None
        self._leases.perform(release(self.call.request, token, bypass=bypass))

    def finish(self, writes: list[Write], has_committed: bool = True) -> None:
        """Stores what Django has written. With ATOMIC_REQUESTS, a view's writes have to commit first."""
        self.close()
        is_cacheable = len(writes) == 2 and writes[1].ttl != 0
        # A write without the lease would void the holder's token.
        if not (is_cacheable and has_committed and self._token) or self.is_private or self.uncommitted:
            self.end()
        elif pending := [each for each in watched() if each.has_written()]:
            pending[0].at_end(functools.partial(self.finish, writes))
        else:
            try:
                self._leases.perform(self._save(*writes))
            finally:
                self.end()

    def _save(self, headers: Write, page: Write) -> Steps[None]:
        leased, names, data = self.call.request, headers.data, page.data
        request = dataclasses.replace(leased, key=page.key, expiry=page.expiry)
        lease = self.call.reply if leased.key == page.key else None
        if leased.key == headers.key:
            lease = yield from self._exchange(request, names)
        try:
            # The list has no tags, since all variants of the page need it.
            yield ("SET", headers.key, names, *headers.expiry)
        except redis.RedisError:
            yield from release(request, lease.token if lease else None, bypass=True)
            raise
        if lease and lease.token:
            self._token = None
            if (yield from self.store(request, lease, data)):
                yield ("DEL", leased.marker)
        elif leased.key != headers.key and not (self.tags or self.lineages or self.is_stale):
            # The headers have changed, so the token is that of another key. A page without tags needs none.
            yield ("SET", page.key, data, *page.expiry)

    def _exchange(self, request: Request, names: bytes | str) -> Steps[Reply | None]:
        """Exchanges the lease of the header list for that of the page, whose key only the response has revealed.

        The page's token is younger than the response. The list's token covers the time before: the list is stored with
        the page's tags, which fails if one has been invalidated. Its lineage then gives the page the older time.
        """
        leased = dataclasses.replace(self.call.request, expiry=request.expiry)
        lease = yield from get(request.get(0))
        if lease.token is None and lease.value is not None:
            # The page has outlived its list. Django replaces it.
            yield ("DEL", request.key)
            lease = yield from get(request.get(0))
        self._token = None
        is_current = yield from self.store(leased, self.call.reply, names)
        if is_current and (self.tags or self.lineages):
            lineage = (yield from get(("CACHE.GET", leased.key))).lineage
            if is_current := lineage is not None:
                self.lineages.add(lineage)
        if is_current:
            return lease
        yield from release(request, lease.token)
        yield ("SET", leased.marker, 1, "PX", Request.marker_ms)
        return None


def _is_page_key(key: object) -> bool:
    return isinstance(key, str) and key.startswith(_KEY_PREFIX)


def visit_of(key: Any) -> Visit | None:
    """The visit that is reading this key, if it will compute the response after a miss."""
    frame = inspect.currentframe() if _is_page_key(key) else None
    while frame is not None:
        if frame.f_code.co_name == "process_request" and frame.f_globals["__name__"] == CacheMiddleware.__module__:
            middleware, request = frame.f_locals["self"], frame.f_locals["request"]
            # A HEAD request tries the page of GET first, and stores its own.
            is_other = request.method == "HEAD" and key.startswith(f"{_KEY_PREFIX}page.{middleware.key_prefix}.GET.")
            return None if is_other else Visit(middleware, request)
        frame = frame.f_back
    return None


def _pages_of(request: Any) -> dict[object, Page]:
    return cast("dict[object, Page]", vars(request).setdefault("_larder_pages", {}))


def _namespace(middleware: Any) -> tuple[str, str]:
    return middleware.cache_alias, middleware.key_prefix


def _owner(middleware: Any) -> object:
    """Identifies a decorator, or the pair of site-wide middlewares."""
    return middleware if isinstance(middleware, CacheMiddleware) else middleware.cache_alias


def _enclosing_pages() -> list[Page]:
    return [inputs for inputs in enclosing() if isinstance(inputs, Page)]


def look_up(visit: Visit, leases: Leases, request: Request) -> Any:
    """Returns the cached value. Otherwise it begins the computation of the page, and returns None."""
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    rivals = [page for page in (*_thread.pages, *_enclosing_pages()) if page.call.request.key == request.key]
    # Waiting would block a holder that needs this event loop or this thread.
    would_block = task or any(page.is_open for page in rivals)
    # If a decorator has the keys of the site-wide middleware, only the latter waits and stores. It knows all of Vary.
    pages, namespace = _pages_of(visit.request), _namespace(visit.middleware)
    is_nested = any(other.is_open and other.namespace == namespace for other in pages.values())
    wait_ms = 0 if would_block or is_nested or hasattr(visit.request, "_larder_has_waited") else request.wait_ms
    call = leases.acquire(dataclasses.replace(request, wait_ms=wait_ms, refreshes_early=False, marker_ms=BYPASS_MS))
    if call.reply.is_final:
        # After a list whose page could not be stored, the lease of the page would take two more computations.
        if call.is_waiting and leases.perform(call.is_bypassed()):
            visit.request._larder_has_waited = True
        return call.cached_value(leases.serializer)
    page = Page(call, leases, visit.middleware)
    page.is_private |= is_nested
    pages[_owner(visit.middleware)] = page
    if task:
        task.add_done_callback(lambda done: page.end(bypass=False) if done.cancelled() else None)
    else:
        _thread.pages.add(page)
    return None


def deferred_writes(key: object) -> list[Write] | None:
    """The list that collects a write of this key, if a page is being stored."""
    return _writes.get() if _is_page_key(key) else None


_stock_process_response = UpdateCacheMiddleware.process_response


@functools.wraps(_stock_process_response)
def _process_response(self: Any, request: Any, response: Any) -> Any:
    page = _pages_of(request).pop(_owner(self), None)
    if page is None:
        return _stock_process_response(self, request, response)
    writes: list[Write] = []
    outer = _writes.set(writes)
    try:
        return _stock_process_response(self, request, response)
    finally:
        _writes.reset(outer)
        page.finish(writes)


def _process_exception(self: Any, request: Any, exception: Exception) -> None:
    if page := _pages_of(request).get(_owner(self)):
        page.end()


def _end_request(**_: Any) -> None:
    """Ends the pages that had no response phase: their template failed, or their client went away."""
    for page in (*_thread.pages, *_enclosing_pages()):
        page.end()


UpdateCacheMiddleware.process_response = _process_response  # type: ignore[method-assign]
CacheMiddleware.process_exception = _process_exception  # type: ignore[attr-defined]
request_finished.connect(_end_request)


def cache_page(timeout: float, *, cache: str | None = None, key_prefix: str | None = None) -> Callable[[View], View]:
    """Django's `cache_page`, except that the requests for an async view wait for the lease, too, in their threads."""
    stock = decorators.cache_page(timeout, cache=cache, key_prefix=key_prefix)

    def decorate(view: Any) -> Any:
        if not iscoroutinefunction(view):
            return stock(view)
        cached = sync_to_async(stock(lambda *args, **kwargs: async_to_sync(view)(*args, **kwargs)))

        @functools.wraps(view)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            return await cached(*args, **kwargs)

        return wrapper

    return decorate
