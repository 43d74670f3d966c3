"""The arguments and replies of the CACHE commands. Nothing here does I/O."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, Protocol, TypeAlias

Name: TypeAlias = str | bytes
Duration: TypeAlias = float | timedelta
Command: TypeAlias = tuple[str | bytes | int, ...]

LEASE_SECONDS = 10.0

# The server's limits.
TAGS_MAX = 250
TAG_BYTES_MAX = 1024
INVALIDATION_NAMES_MAX = 4096
LEASE_MS_MAX = 3_600_000
STALE_MS_MAX = 365 * 86_400_000


class Serializer(Protocol):
    """Converts values to bytes and back. The modules `pickle` and `json` are serializers."""

    def dumps(self, value: Any, /) -> bytes | str: ...

    def loads(self, data: bytes, /) -> Any: ...


class Reply(NamedTuple):
    """The reply of CACHE.GET."""

    state: bytes
    value: bytes | None
    token: bytes | None

    @property
    def must_wait(self) -> bool:
        """Whether there is no value, and another caller has the lease."""
        return self.value is None and self.token is None


def milliseconds(option: str, duration: Duration, least: int, most: float = math.inf) -> int:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not math.isfinite(seconds) or seconds < 0 or not least <= math.ceil(seconds * 1000) <= most:
        limit = "" if most == math.inf else f" and at most {most / 1000:.0f}"
        raise ValueError(f"{option} must be at least {least / 1000:g}{limit} seconds, not {duration!r}")
    return math.ceil(seconds * 1000)


def names(option: str, given: Iterable[Name]) -> tuple[Name, ...]:
    # A string is iterable, too, and would become one name for each character.
    if isinstance(given, (str, bytes)):
        raise TypeError(f"{option} must be a list, not a single string")
    unique = tuple(dict.fromkeys(given))
    for name in unique:
        if not isinstance(name, (str, bytes)):
            raise TypeError(f"{option} must be str or bytes, not {type(name).__name__}")
    return unique


def set_options(ttl: Duration | None, stale: Duration, tags: Iterable[Name]) -> Command:
    """The options of CACHE.SET. They are checked here, so that a mistake shows before the computation."""
    options: Command = () if ttl is None else ("PX", milliseconds("ttl", ttl, 1))
    if stale_ms := milliseconds("stale", stale, 0, STALE_MS_MAX):
        options += ("STALE", stale_ms)
    unique = names("tags", tags)
    if len(unique) > TAGS_MAX:
        raise ValueError(f"a key has at most {TAGS_MAX} tags, not {len(unique)}")
    if any(len(tag.encode() if isinstance(tag, str) else tag) > TAG_BYTES_MAX for tag in unique):
        raise ValueError(f"a tag has at most {TAG_BYTES_MAX} bytes")
    return (*options, "TAGS", len(unique), *unique) if unique else options


def invalidations(tags: Iterable[Name], keys: Iterable[Name], prefix: Name | None, stale: bool) -> list[Command]:
    start: Command = ("CACHE.INVALIDATE", "STALE") if stale else ("CACHE.INVALIDATE",)
    commands: list[Command] = [] if prefix is None else [(*start, "PREFIX", prefix)]
    for kind, unique in (("TAGS", names("tags", tags)), ("KEYS", names("keys", keys))):
        for at in range(0, len(unique), INVALIDATION_NAMES_MAX):
            part = unique[at : at + INVALIDATION_NAMES_MAX]
            commands.append((*start, kind, len(part), *part))
    return commands


def lease_and_wait_ms(lease: Duration, wait: Duration | None) -> tuple[int, int]:
    """By default a caller waits for two leases, so that it can take over from a holder that has died."""
    lease_ms = milliseconds("lease", lease, 1, LEASE_MS_MAX)
    return lease_ms, 2 * lease_ms if wait is None else milliseconds("wait", wait, 0)


@dataclass(frozen=True)
class Request:
    """One call of `get_or_compute`."""

    key: Name
    set_options: Command
    lease_ms: int
    wait_ms: int
    stale_if_error: bool = True
    refreshes_early: bool = True

    def get(self, wait_ms: int) -> Command:
        command = ("CACHE.GET", self.key, "LEASE", self.lease_ms)
        return (*command, "WAIT", wait_ms) if wait_ms else command

    def set(self, data: bytes | str, token: bytes) -> Command:
        return ("CACHE.SET", self.key, data, "TOKEN", token, *self.set_options)

    def release(self, token: bytes) -> Command:
        return ("CACHE.RELEASE", self.key, token)

    def declines(self, reply: Reply) -> bool:
        """Whether the caller gives back the token of this reply unused."""
        return reply.state == b"hit" and not self.refreshes_early

    def fallback(self, reply: Reply, error: BaseException) -> bytes | None:
        """The cached value that the caller gets instead of the error of its computation."""
        is_allowed = reply.state == b"hit" or self.stale_if_error
        return reply.value if is_allowed and isinstance(error, Exception) else None
