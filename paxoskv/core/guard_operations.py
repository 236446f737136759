"""The arguments of GUARD operations, with which the transaction layer changes a key's lock and queue.

They travel as the operation's `argument`, so the engines forward and replicate them like any other write. `core.guard`
defines their effect. Clients cannot send them.
"""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from paxoskv.core.message import Key

Version = Annotated[int, Meta(ge=0, le=2**63 - 1)]
NodeId = Annotated[int, Meta(gt=0, lt=256)]


class Write(Struct, frozen=True, gc=False, array_like=True):
    """A key's new state. A value of None deletes the key."""

    value: bytes | None
    expires_at: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0


class Acquire(Struct, frozen=True, gc=False, array_like=True, tag=0):
    """Lock the key for one attempt of a transaction."""

    anchor: bytes
    """The transaction's smallest key, or empty if it is this one."""
    anchor_name: Version
    attempt: Annotated[int, Meta(ge=0, lt=256)]
    """The number of earlier attempts. Other nodes wait longer before they abort a later one."""
    returns_value: bool
    waits: bool
    """Whether a refusal queues the node."""


class Commit(Struct, frozen=True, gc=False, array_like=True, tag=1):
    """Commit a transaction on its anchor, if that still has the undecided lock `name`."""

    name: Version
    write: Write | None
    """The anchor's own new state."""
    decision: bytes
    """The encoded writes of the other keys. Without any, the lock is released at once."""
    outcome: bytes
    """The result's value, which is stored for resends."""


class Release(Struct, frozen=True, gc=False, array_like=True, tag=2):
    """Remove the lock `name`, if the key still has it, and apply `write`."""

    name: Version
    write: Write | None = None
    is_finished: bool = False
    """All other keys have their new values. Without this, a decided lock stays and the result is its decision."""


class Evict(Struct, frozen=True, gc=False, array_like=True, tag=3):
    """Remove a place from the queue."""

    ticket: Version


class Retry(Struct, frozen=True, gc=False, array_like=True, tag=4):
    """A client's write that has waited for a lock. The enclosing operation has its condition, expiry and id."""

    ticket: Version
    is_last: bool
    """Whether the node gives up its place with this write."""
    kind: int
    argument: bytes | int | None


GuardOperation = Acquire | Commit | Release | Evict | Retry

encode: Final = msgspec.msgpack.Encoder().encode
_DECODER: Final[msgspec.msgpack.Decoder[GuardOperation]] = msgspec.msgpack.Decoder(GuardOperation)
_DECISIONS: Final = msgspec.msgpack.Decoder(dict[Key, tuple[Version, Write]])


def decode(argument: bytes) -> GuardOperation:
    """Decode an operation's argument. Raises msgspec.DecodeError if it is malformed."""
    return _DECODER.decode(argument)


def try_decode(argument: object) -> GuardOperation | None:
    """Decode an untrusted argument, or return None if it is malformed."""
    try:
        request = _DECODER.decode(argument) if type(argument) is bytes else None
        if type(request) is Commit:
            check_decision(request.decision)
    except (msgspec.DecodeError, RecursionError):
        return None
    return request


def check_decision(encoded: bytes) -> None:
    """Raise msgspec.DecodeError or RecursionError if an untrusted decision is malformed."""
    if encoded:
        _DECISIONS.decode(encoded)
