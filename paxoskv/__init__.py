"""paxoskv: a durable key-value store in which every key is its own Paxos register.

    import paxoskv

    async with paxoskv.connect("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403") as kv:
        await kv.put("greeting", "hello")
        print((await kv.get("greeting")).value)

`paxoskv.sync.connect` is the same without asyncio.
"""

import importlib
from typing import TYPE_CHECKING

from paxoskv.client.client import Client, connect
from paxoskv.client.leases.lease import Lease
from paxoskv.client.leases.loss import LeaseLoss
from paxoskv.client.locks.election import Election
from paxoskv.client.locks.lock import Lock, Semaphore
from paxoskv.client.results import ActionResult, Appended, Counter, Entry, Found, Swapped
from paxoskv.client.store import Event
from paxoskv.client.transactions.atomic import Atomic
from paxoskv.client.transactions.workspace import Transaction
from paxoskv.client.watches.watch import Watch
from paxoskv.core.errors import (
    AuthenticationFailed,
    BadRequest,
    ClientClosed,
    ConditionFailed,
    ConfigurationError,
    IntegerOverflow,
    LockLost,
    LockNotHeld,
    LockTimeout,
    NotAnInteger,
    NotANumber,
    NotReached,
    NumberOverflow,
    OutcomeUnknown,
    OutOfLimits,
    Overloaded,
    PartlyDeleted,
    PaxosKVError,
    PermissionDenied,
    ProtocolError,
    ShuttingDown,
    StorageError,
    TimestampRefused,
    Unavailable,
    ValueTooLarge,
    ValueUnavailable,
)

if TYPE_CHECKING:
    from paxoskv import sync as sync

    __version__: str
else:

    def __getattr__(name: str) -> object:
        """Load `sync` and `__version__` lazily. Looking up the version takes a sixth of a short command's run time."""
        if name == "sync":
            return importlib.import_module("paxoskv.sync")
        if name != "__version__":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from importlib.metadata import version

        return version("paxoskv")


__all__ = [
    "ActionResult",
    "Appended",
    "Atomic",
    "AuthenticationFailed",
    "BadRequest",
    "Client",
    "ClientClosed",
    "ConditionFailed",
    "ConfigurationError",
    "Counter",
    "Election",
    "Entry",
    "Event",
    "Found",
    "IntegerOverflow",
    "Lease",
    "LeaseLoss",
    "Lock",
    "LockLost",
    "LockNotHeld",
    "LockTimeout",
    "NotANumber",
    "NotAnInteger",
    "NotReached",
    "NumberOverflow",
    "OutOfLimits",
    "OutcomeUnknown",
    "Overloaded",
    "PartlyDeleted",
    "PaxosKVError",
    "PermissionDenied",
    "ProtocolError",
    "Semaphore",
    "ShuttingDown",
    "StorageError",
    "Swapped",
    "TimestampRefused",
    "Transaction",
    "Unavailable",
    "ValueTooLarge",
    "ValueUnavailable",
    "Watch",
    "__version__",
    "connect",
]
