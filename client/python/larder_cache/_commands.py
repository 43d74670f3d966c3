"""The arguments and replies of the CACHE commands. Nothing here does I/O."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple, Protocol, TypeAlias

Name: TypeAlias = str | bytes
Duration: TypeAlias = float | timedelta
Command: TypeAlias = tuple[str | bytes | int, ...]
ResultTags: TypeAlias = Callable[[Any], Iterable[Name]]

LEASE_SECONDS = 10.0

# A state that the package itself gives to a reply: the caller computes the value at once, without a lease.
BYPASS = b"bypass"

# The server's limits.
TAGS_MAX = 250
INHERITED_MAX = 65_536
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
    lineage: bytes | None = None
    ticket: bytes | None = None

    @property
    def is_final(self) -> bool:
        """Whether the caller uses the value, and computes nothing."""
        return self.value is not None and self.token is None and self.state != BYPASS

    @property
    def must_wait(self) -> bool:
        """Whether there is no value, and another caller has the lease."""
        return self.state == b"miss" and self.token is None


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
    if callable(given) and not isinstance(given, Iterable):
        raise TypeError(f"{option} must be a list; only result_tags is a function of the result")
    unique = tuple(dict.fromkeys(given))
    for name in unique:
        if not isinstance(name, (str, bytes)):
            raise TypeError(f"{option} must be str or bytes, not {type(name).__name__}")
    return unique


def tag_names(tags: Iterable[Name], most: float = math.inf) -> tuple[Name, ...]:
    unique = names("tags", tags)
    if len(unique) > most:
        raise ValueError(f"a key has at most {most} tags, not {len(unique)}")
    if any(len(tag.encode() if isinstance(tag, str) else tag) > TAG_BYTES_MAX for tag in unique):
        raise ValueError(f"a tag has at most {TAG_BYTES_MAX} bytes")
    return unique


def counted(option: str, given: Iterable[Name]) -> Command:
    entries = tuple(given)
    return (option, len(entries), *entries) if entries else ()


def expiry_and_tags(ttl: Duration | None, stale: Duration, tags: Iterable[Name]) -> tuple[Command, tuple[Name, ...]]:
    """The options of CACHE.SET. They are checked here, so that a mistake shows before the computation."""
    expiry: Command = () if ttl is None else ("PX", milliseconds("ttl", ttl, 1))
    if stale_ms := milliseconds("stale", stale, 0, STALE_MS_MAX):
        expiry += ("STALE", stale_ms)
    return expiry, tag_names(tags, TAGS_MAX)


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
    expiry: Command
    tags: tuple[Name, ...]
    lease_ms: int
    wait_ms: int
    stale_if_error: bool = True
    result_tags: ResultTags | None = None
    refreshes_early: bool = True
    # Long enough for every waiter to see the bypass marker.
    marker_ms: int = 2000

    def __post_init__(self) -> None:
        if self.result_tags is not None and not callable(self.result_tags):
            raise TypeError("result_tags must be a function of the result")

    @property
    def marker(self) -> Name:
        """The key of the bypass marker. It begins with the key, so that the same ACL patterns match."""
        return self.key + b":larder-bypass" if isinstance(self.key, bytes) else f"{self.key}:larder-bypass"

    def get(self, wait_ms: int) -> Command:
        command = ("CACHE.GET", self.key, "LEASE", self.lease_ms)
        return (*command, "WAIT", wait_ms) if wait_ms else command
