"""The part of the client that watches, locks, leases and updates use."""

import asyncio
from typing import NamedTuple, Protocol, Self

from paxoskv.client.answers import Answered
from paxoskv.client.background import Background
from paxoskv.client.calls import Hook
from paxoskv.client.nodes.routing import Router
from paxoskv.client.requests.first_attempt import FirstAttempts, Operands
from paxoskv.client.results import Entry
from paxoskv.core.errors import PaxosKVError


class Event(NamedTuple):
    """A watched key's state. A key that was deleted, has expired or never existed is reported as absent.

    Attributes:
        key: The key.
        value: The value, or `None` if the key is absent.
        version: The version, or 0 if the key is absent.
    """

    key: bytes
    value: bytes | None
    version: int


class EventStream(Protocol):
    """Implemented by `paxoskv.Watch`."""

    @property
    def is_connected(self) -> bool: ...

    @property
    def error(self) -> BaseException | None: ...

    def __aiter__(self) -> Self: ...

    async def __anext__(self) -> Event: ...

    async def aclose(self) -> None: ...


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

    async def expire(
        self, key: bytes, ttl: float, *, if_version: int | None = None, timeout: float | None = None
    ) -> int: ...

    async def ttl(self, key: bytes, *, timeout: float | None = None) -> float | None: ...

    def watch(self, key: bytes) -> EventStream: ...


class Owner(Store, Protocol):
    """The client, as seen by an object whose tasks it owns."""

    _router: Router
    _first_attempts: FirstAttempts
    _background: Background
    _timeout: float
    _on_call: Hook | None

    def _start(self) -> asyncio.AbstractEventLoop: ...

    async def _call(self, operands: Operands, timeout: float | None) -> Answered: ...


def is_transient(error: PaxosKVError) -> bool:
    """Whether the error comes from a temporary failure."""
    return error.retryable or not error.definite
