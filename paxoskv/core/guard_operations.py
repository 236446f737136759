"""The arguments of GUARD operations, with which the transaction layer changes a key's lock and queue.

They travel as the operation's `argument`, so the engines forward and replicate them like any other write. `core.guard`
defines their effect. Clients cannot send them. `Reserve`, and the fields for groups, are used only once the cluster has
enabled `features.TRANSACTION_GROUPS`. Until then those fields have their defaults, and release 0.2.0 ignores them.
"""

from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import astuple

from paxoskv.core.message import Key

Version = Annotated[int, Meta(ge=0, le=2**63 - 1)]
NodeId = Annotated[int, Meta(gt=0, lt=256)]
_RETRY_HEADER_BYTES: Final = 17  # `core.retry` depends on this module, and so cannot be imported.
_COPY_SIZES: Final = frozenset([_RETRY_HEADER_BYTES, _RETRY_HEADER_BYTES + 6])  # Without and with a digest.
_ACQUIRE_TAG: Final = 0


class Write(Struct, frozen=True, gc=False, array_like=True):
    """A key's new state. A value of None deletes the key."""

    value: bytes | None
    expires_at: Annotated[int, Meta(ge=0, le=2**63 - 1)] = 0
    version: Version = 0
    """In a group, a version that `Reserve` has returned. Otherwise the key gets the name of its lock."""


class Receipt(Struct, frozen=True, gc=False, array_like=True):
    """The outcome of a group's member, on its way to the result table of that member's own anchor (X25)."""

    retry: Annotated[bytes, Meta(min_length=_RETRY_HEADER_BYTES)]
    """The member's `Operation.retry`."""
    has_written: bool
    outcome: bytes


class Change(NamedTuple):
    """What a committed transaction leaves in one key."""

    name: Version
    """The name of the key's lock."""
    write: Write | None
    receipts: tuple[Receipt, ...] = ()


class Acquire(Struct, frozen=True, gc=False, array_like=True, tag=_ACQUIRE_TAG):
    """Lock the key for one attempt of a transaction."""

    anchor: bytes
    """The transaction's smallest key, or empty if it is this one."""
    anchor_name: Version
    attempt: Annotated[int, Meta(ge=0, lt=256)]
    """The number of earlier attempts. Other nodes wait longer before they abort a later one."""
    returns_value: bool
    waits: bool
    """Whether a refusal queues the node."""
    ids: tuple[bytes, ...] = ()
    """The operation ids of a group's members whose own anchor is this key (X24)."""
    reports_used_ids: bool = False
    """Each id has its `resent` byte and any digest, and is checked by itself. It needs `features.GROUPED_RESENDS`."""
    is_marked: bool = False
    """See `guard.Lock`. It needs `features.CHECKED_READS`."""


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
    receipts: tuple[Receipt, ...] = ()
    """These are stored even if the lock is gone."""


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


class Reserve(Struct, frozen=True, gc=False, array_like=True, tag=5):
    """Change nothing, and return the version of this step for one of a group's writes (X26)."""


GuardOperation = Acquire | Commit | Release | Evict | Retry | Reserve

_encode: Final = msgspec.msgpack.Encoder().encode
_DECODER: Final[msgspec.msgpack.Decoder[GuardOperation]] = msgspec.msgpack.Decoder(GuardOperation)
_DECISIONS: Final = msgspec.msgpack.Decoder(dict[Key, Change])


def encode(request: GuardOperation) -> bytes:
    """Encode an operation's argument. An Acquire without a mark has the same bytes as in earlier releases."""
    if type(request) is Acquire and not request.is_marked:
        return _encode((_ACQUIRE_TAG, *astuple(request)[:-1]))
    return _encode(request)


def decode(argument: bytes) -> GuardOperation:
    """Decode an operation's argument. Raises msgspec.DecodeError if it is malformed."""
    return _DECODER.decode(argument)


def try_decode(argument: object) -> GuardOperation | None:
    """Decode an untrusted argument, or return None if it is malformed."""
    try:
        request = _DECODER.decode(argument) if type(argument) is bytes else None
        if type(request) is Commit:
            check_decision(request.decision)
        elif type(request) is Acquire and request.reports_used_ids and {*map(len, request.ids)} - _COPY_SIZES:
            return None
    except msgspec.DecodeError, RecursionError:
        return None
    return request


def check_decision(encoded: bytes) -> None:
    """Raise msgspec.DecodeError or RecursionError if an untrusted decision is malformed."""
    if encoded:
        _DECISIONS.decode(encoded)
