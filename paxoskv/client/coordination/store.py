"""The part of the client that locks, elections and updates use."""

from collections.abc import AsyncGenerator
from typing import NamedTuple, Protocol

from paxoskv.client.results import Entry
from paxoskv.core.errors import PaxosKVError


class Event(NamedTuple):
    """A watched key's state. An absent key has the value None and version 0."""

    key: bytes
    value: bytes | None
    version: int


class Store(Protocol):
    """Implemented by `paxoskv.Client`."""

    async def get(self, key: bytes, *, timeout: float | None = None) -> Entry: ...

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float | None = None,
        keep_ttl: bool = False,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> int: ...

    async def delete(self, key: bytes, *, if_version: int | None = None, timeout: float | None = None) -> bool: ...

    def watch(self, key: bytes) -> AsyncGenerator[Event, None]: ...


def is_transient(error: PaxosKVError) -> bool:
    """Whether the error comes from a temporary failure."""
    return error.retryable or not error.definite
