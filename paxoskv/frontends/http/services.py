"""What the HTTP API needs from a node or gateway beyond `frontends.backend.Host`."""

from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from paxoskv.frontends.access import Session


class Grant(NamedTuple):
    """A lock that was acquired for an application."""

    token: int
    value: bytes
    """The value of the lock's key. Once the key has had another, it never has this one again."""
    valid_s: float
    """For how much longer the lock is certain to be held without a renewal."""


class Services(Protocol):
    """The requests that are not one operation. Each raises PaxosKVError."""

    @property
    def has_locks(self) -> bool:
        """Whether `acquire_lock` can succeed."""

    def long_poll(self) -> AbstractAsyncContextManager[None]:
        """Enclose a read that waits. The block is ended with Unavailable if the client should ask elsewhere."""

    async def wait_for_change(self, session: Session, key: bytes, version: int) -> None:
        """Return once a read has found the key with another version."""

    async def acquire_lock(self, key: bytes, label: bytes, ttl_s: float, wait_s: float) -> Grant:
        """Wait in a lock's queue, and take the lock. Nobody renews it. Cancelling this gives up the place."""

    async def check_health(self) -> None:
        """Raise Unavailable if the host cannot serve requests."""
