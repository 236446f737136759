"""paxoskv: a durable key-value store in which every key is its own Paxos register.

    import paxoskv

    async with paxoskv.connect("127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403") as kv:
        await kv.put("greeting", "hello")
        print((await kv.get("greeting")).value)

`paxoskv.sync.connect` is the same without asyncio.
"""

import importlib
import importlib.machinery

# Fork handlers run in reverse order of registration. That of logging takes a lock which the lazy imports need, so it
# must be registered before the handler that waits for them.
import logging  # noqa: F401
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from paxoskv import sync as sync
    from paxoskv.client.calls import Call
    from paxoskv.client.client import Client, connect
    from paxoskv.client.leases.lease import Lease
    from paxoskv.client.leases.loss import LeaseLoss
    from paxoskv.client.locks.election import Election
    from paxoskv.client.locks.lock import Lock, Semaphore
    from paxoskv.client.locks.once import JobRun
    from paxoskv.client.results import ActionResult, Appended, Counter, Entry, Found, Swapped
    from paxoskv.client.store import Event
    from paxoskv.client.transactions.atomic import Atomic
    from paxoskv.client.transactions.workspace import Transaction
    from paxoskv.client.view.codecs import Codec, JsonCodec, MsgpackCodec, TextCodec
    from paxoskv.client.view.leases import ViewLease
    from paxoskv.client.view.scope import ViewEntry, ViewItem
    from paxoskv.client.view.transactions import ViewAtomic, ViewTransaction
    from paxoskv.client.view.view import View
    from paxoskv.client.view.watches import ViewWatch
    from paxoskv.client.watches.watch import Watch
    from paxoskv.core.errors import (
        AuthenticationFailed,
        BadRequest,
        ClientClosed,
        ConditionFailed,
        ConfigurationError,
        Contended,
        DecodeError,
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

    __version__: str

__all__ = [
    "ActionResult",
    "Appended",
    "Atomic",
    "AuthenticationFailed",
    "BadRequest",
    "Call",
    "Client",
    "ClientClosed",
    "Codec",
    "ConditionFailed",
    "ConfigurationError",
    "Contended",
    "Counter",
    "DecodeError",
    "Election",
    "Entry",
    "Event",
    "Found",
    "IntegerOverflow",
    "JobRun",
    "JsonCodec",
    "Lease",
    "LeaseLoss",
    "Lock",
    "LockLost",
    "LockNotHeld",
    "LockTimeout",
    "MsgpackCodec",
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
    "TextCodec",
    "TimestampRefused",
    "Transaction",
    "Unavailable",
    "ValueTooLarge",
    "ValueUnavailable",
    "View",
    "ViewAtomic",
    "ViewEntry",
    "ViewItem",
    "ViewLease",
    "ViewTransaction",
    "ViewWatch",
    "Watch",
    "__version__",
    "connect",
]

# The client is imported on first use, because nodes, `paxoskv --help` and the pytest plugin import this package too.
# `lazy import` would not do: a child that is forked while another thread resolves such an import hangs.
_EXPORTS = {
    "paxoskv.client.client": ("Client", "connect"),
    "paxoskv.client.calls": ("Call",),
    "paxoskv.client.leases.lease": ("Lease",),
    "paxoskv.client.leases.loss": ("LeaseLoss",),
    "paxoskv.client.locks.election": ("Election",),
    "paxoskv.client.locks.lock": ("Lock", "Semaphore"),
    "paxoskv.client.locks.once": ("JobRun",),
    "paxoskv.client.results": ("ActionResult", "Appended", "Counter", "Entry", "Found", "Swapped"),
    "paxoskv.client.store": ("Event",),
    "paxoskv.client.transactions.atomic": ("Atomic",),
    "paxoskv.client.transactions.workspace": ("Transaction",),
    "paxoskv.client.view.codecs": ("Codec", "JsonCodec", "MsgpackCodec", "TextCodec"),
    "paxoskv.client.view.leases": ("ViewLease",),
    "paxoskv.client.view.scope": ("ViewEntry", "ViewItem"),
    "paxoskv.client.view.transactions": ("ViewAtomic", "ViewTransaction"),
    "paxoskv.client.view.view": ("View",),
    "paxoskv.client.view.watches": ("ViewWatch",),
    "paxoskv.client.watches.watch": ("Watch",),
    "paxoskv.core.errors": (
        *("AuthenticationFailed", "BadRequest", "ClientClosed", "ConditionFailed", "ConfigurationError", "Contended"),
        *("IntegerOverflow", "LockLost", "LockNotHeld", "LockTimeout", "NotAnInteger", "NotANumber", "NotReached"),
        *("NumberOverflow", "OutcomeUnknown", "OutOfLimits", "Overloaded", "PartlyDeleted", "PaxosKVError"),
        *("PermissionDenied", "ProtocolError", "ShuttingDown", "StorageError", "TimestampRefused", "Unavailable"),
        *("DecodeError", "ValueTooLarge", "ValueUnavailable"),
    ),
}


class _MissingModules:
    """The last finder of the import system. It explains why paxoskv-client lacks a module of this package."""

    @staticmethod
    def find_spec(name: str, path: object = None, target: object = None) -> None:
        # `from paxoskv import Misspelled` also looks for a module, and should keep its usual error.
        if name.startswith("paxoskv.") and name.islower():
            # The error has no `name`, because `from paxoskv import testing` would then replace it with its own.
            raise ModuleNotFoundError(
                f"paxoskv-client has only the clients, and no module {name!r}. For nodes, commands, paxoskv.testing "
                "and paxoskv.check, uninstall paxoskv-client and install the full package, paxoskv"
            )


# Both distributions install this file, and only the full one has the commands.
_IS_CLIENT_ONLY = importlib.machinery.PathFinder.find_spec("paxoskv.__main__", __path__) is None
if _IS_CLIENT_ONLY:
    sys.meta_path.append(_MissingModules)


def _import_exports() -> None:
    """Bind all public names. The order is fixed, so that two threads cannot deadlock on the modules' locks."""
    for path, names in _EXPORTS.items():
        module = importlib.import_module(path)
        for name in names:
            globals().setdefault(name, getattr(module, name))


def _import_sync() -> None:
    _import_exports()
    globals()["sync"] = importlib.import_module("paxoskv.sync")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__, "sync"})


# A type checker that saw this function would accept any misspelled name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "__version__":
            # This import takes a sixth of a short command's run time.
            from importlib.metadata import PackageNotFoundError, version

            # Not by `_IS_CLIENT_ONLY`: a tool that bundles an application leaves out the modules that it does not use.
            try:
                return version("paxoskv")
            except PackageNotFoundError:
                return version("paxoskv-client")
        if name != "sync" and name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        # A fork in another thread must wait for the imports, or the child would inherit their locks and hang.
        load = _import_sync if name == "sync" else _import_exports
        os.register_at_fork(before=load)
        load()
        return globals()[name]
