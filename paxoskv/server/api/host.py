"""The interface between the HTTP API and its host: a node's dispatcher, or a gateway."""

from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.server.auth.session import Session
from paxoskv.server.redis.host import Host as RedisHost


class Host(RedisHost, Protocol):
    """Executes the operations of both front ends."""

    def estimate_ms(self) -> int:
        """Return the cluster's Unix time in milliseconds, for timestamps that expire nothing."""

    def check_login(self, session: Session) -> Result | None:
        """Return the error with which any request of this session would be refused, if any."""

    def submit_transaction(self, operation: Operation, session: Session) -> None:
        """Execute a TRANSACTION operation. The result is delivered as for `submit`."""

    def admit_reply(self, size: int, may_have_written: bool = False) -> None:
        """Raise PaxosKVError unless there is room for a reply. The caller must write it without yielding."""


class Grant(NamedTuple):
    """A lock that was acquired for an application."""

    token: int
    value: bytes
    """The value of the lock's key. Once the key has had another, it never has this one again."""
    valid_s: float
    """For how much longer the lock is certain to be held without a renewal."""


class Services(Protocol):
    """The requests that are not one operation. Each raises PaxosKVError."""

    def long_poll(self) -> AbstractAsyncContextManager[None]:
        """Enclose a read that waits. The block is ended with Unavailable if the client should ask elsewhere."""

    async def wait_for_change(self, session: Session, key: bytes, version: int) -> None:
        """Return once a read has found the key with another version."""

    async def acquire_lock(self, key: bytes, label: bytes, ttl_s: float, wait_s: float) -> Grant:
        """Wait in a lock's queue, and take the lock. Nobody renews it. Cancelling this gives up the place."""

    async def check_health(self) -> None:
        """Raise Unavailable if the host cannot serve requests."""
