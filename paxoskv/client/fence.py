"""Conditions that hold only during one tenure of a lock, a semaphore's slot, an election or a lease's key."""

from typing import Protocol

from paxoskv.client.arguments import Data, bytes_of
from paxoskv.client.store import Owner
from paxoskv.core.errors import BadRequest, LockNotHeld


class Tenure(Protocol):
    """An uninterrupted period in which this client has a key. Implemented by locks and leases."""

    @property
    def key(self) -> bytes: ...

    def condition(self) -> bytes | int | None:
        """Return the value or version that proves the tenure now, or None if the tenure has ended."""

    def may_have_written(self, value: bytes | None) -> bool:
        """Whether the key's value could be from a renewal whose reply is still to come."""


class Holder(Protocol):
    """A lock, semaphore or election of either client."""

    def _fence(self) -> Fence: ...


class KeysHolder(Protocol):
    """A lease of either client."""

    def _fence_key(self, key: bytes) -> Fence: ...


class Fence:
    """The tenure that a holder had when it was named for a transaction. Acquiring again does not revive it."""

    def __init__(self, owner: Owner, shown: str, tenure: Tenure | None, ttl: float) -> None:
        """Raises LockNotHeld without a tenure."""
        self._owner = owner
        self.shown = shown
        self.ttl = ttl
        if tenure is None:
            raise self.error()
        self.tenure: Tenure = tenure

    def check_owner(self, client: Owner) -> None:
        """Refuse another client's fence. It may be for another cluster, or a stale copy from before a fork."""
        if self._owner is not client:
            raise BadRequest(f"{self.shown} belongs to another client, or to the process that this one was forked from")

    def condition(self) -> bytes | int:
        """Return the condition for the tenure's key. Raises LockNotHeld."""
        if (condition := self.tenure.condition()) is None:
            raise self.error()
        return condition

    def error(self) -> LockNotHeld:
        """Return the error for a transaction whose tenure has ended."""
        return LockNotHeld(f"{self.shown} is not held, or was lost or released meanwhile; nothing was committed")


def fence_of_lock(lock: Holder) -> Fence:
    """Return the fence of a lock's current acquisition."""
    if not hasattr(lock, "_fence"):
        raise BadRequest(f"give a lock, semaphore or election of this client, not {type(lock).__name__}")
    return lock._fence()


def fence_of_lease(lease: KeysHolder, key: Data) -> Fence:
    """Return the fence of one of a lease's keys."""
    if not hasattr(lease, "_fence_key"):
        raise BadRequest(f"give a lease of this client, not {type(lease).__name__}")
    return lease._fence_key(bytes_of(key, "key"))
