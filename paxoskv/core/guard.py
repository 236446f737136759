"""A key's guard: the lock of a transaction, and the queue of nodes that wait for it (docs/internals/transactions.md).

Both engines store the encoded guard beside the value, and call `apply` for a key that has one and for every GUARD
operation. A key without a lock or a queue has an empty guard, and its operations never come here.

Only the transaction layer sees the statuses of these results:

| Operation | Status | Value | Version | Expiry |
| --- | --- | --- | --- | --- |
| Get | LOCKED | The guard and the stored value; see `split` | The key's | The key's |
| Refused write or Acquire | LOCKED | | The node's ticket | |
| Acquire | OK | The lock's name and the value; see `granted` | The key's | The key's |
| Reserve | OK | | That of its step | |
| Commit | COMMITTED, UNCHANGED or ABORTED | The outcome | The name in the request | The next node |
| Release of a decided lock | LOCKED | The decision | | |
| Release, Evict | OK | | | The next node |

The *next node* is first in the queue of a key that the operation has left unlocked, or 0. `core.receipts` adds what
an Acquire or a Release does with the key's result table.
"""

from functools import lru_cache
from typing import Final

import msgspec
from msgspec import Struct
from msgspec.structs import astuple, replace

from paxoskv.core import guard_operations, operations
from paxoskv.core.guard_operations import Acquire, Change, Commit, Evict, Release, Reserve, Retry, Write
from paxoskv.core.operations import ABORTED, COMMITTED, GET, GUARD, LOCKED, OK, UNCHANGED, Operation
from paxoskv.core.results import Result

_NAME_BYTES: Final = 8
_LENGTH_BYTES: Final = 4
_MSGPACK_NIL: Final = 0xC0


class Lock(Struct, frozen=True, gc=False, array_like=True):
    """One attempt's lock on a key."""

    name: int
    """The version of the step that granted it. It becomes the version of the key's new value (X2)."""
    node: int
    attempt: int
    anchor: bytes
    """Empty on the anchor itself."""
    anchor_name: int
    decision: bytes = b""
    """On the anchor of a committed transaction: the other keys' writes. See `encode_decision`."""
    is_marked: bool = False
    """The transaction may take effect before its Commit, so readers wait for its decision (X29)."""


class Place(Struct, frozen=True, gc=False, array_like=True):
    """A node's place in the queue."""

    node: int
    ticket: int
    """The version of the step that last refused this node."""


class Guard(Struct, frozen=True, gc=False, array_like=True):
    """A decoded guard."""

    lock: Lock | None = None
    queue: tuple[Place, ...] = ()

    def ticket_of(self, node: int) -> int:
        """Return the ticket of a node's place, or 0 if it has none."""
        for place in self.queue:
            if place.node == node:
                return place.ticket
        return 0

    @property
    def next_node(self) -> int:
        """The only node that may lock the key now, or 0 if it is locked or nobody waits."""
        return self.queue[0].node if self.queue and self.lock is None else 0


class Cell(Struct, gc=False):
    """The part of a register or record that `apply` changes."""

    value: bytes | None
    modified: int
    """The version of the last change of the value."""
    expires_at: int
    guard: bytes

    @property
    def version(self) -> int:
        """The key's version as users see it."""
        return 0 if self.value is None else self.modified


Decision = dict[bytes, Change]
"""The keys that get a write or receipts. The anchor is listed only for its receipts: the Commit carries its write."""

UNGUARDED: Final = Guard()
_encode: Final = msgspec.msgpack.Encoder().encode
_GUARDS: Final = msgspec.msgpack.Decoder(Guard)
_DECISIONS: Final = msgspec.msgpack.Decoder(Decision)


def decode(encoded: bytes) -> Guard:
    """Decode a guard. Raises msgspec.DecodeError if it is malformed."""
    return _GUARDS.decode(encoded) if encoded else UNGUARDED


def encode(lock: Lock | None, queue: tuple[Place, ...]) -> bytes:
    """Encode a guard. It is empty without a lock or a queue."""
    if lock is None:
        return _encode((None, queue)) if queue else b""
    # Without a mark, replicas of all releases store the same bytes.
    return _encode((lock if lock.is_marked else astuple(lock)[:-1], queue))


def check(encoded: bytes) -> None:
    """Raise ValueError unless untrusted bytes are a guard that `encode` could have returned, and not the empty one."""
    try:
        guard = _GUARDS.decode(encoded)
        if guard.lock is not None:
            guard_operations.check_decision(guard.lock.decision)
    except (msgspec.DecodeError, RecursionError) as error:
        raise ValueError(f"not a guard: {error}") from None
    if encode(guard.lock, guard.queue) != encoded:  # `is_locked` relies on the exact encoding.
        raise ValueError("not a guard")


def is_locked(encoded: bytes) -> bool:
    """Whether an encoded guard has a lock. A locked value does not expire (X1)."""
    return bool(encoded) and encoded[1] != _MSGPACK_NIL


def encode_decision(decision: Decision) -> bytes:
    """Encode a decision. It is empty if the anchor is the only key to write."""
    # Release 0.2.0 expects pairs.
    return _encode({key: each if each.receipts else each[:2] for key, each in decision.items()}) if decision else b""


@lru_cache(maxsize=2)  # A scan asks for one decision once per key.
def decode_decision(encoded: bytes) -> Decision:
    """Decode a decision. The caller must not change it."""
    return _DECISIONS.decode(encoded) if encoded else {}


def read_result(value: bytes | None, version: int, expires_at: int, guard: bytes) -> Result:
    """Return the result of a get. `version` is the one that users see."""
    if not guard:
        return Result(OK, value, version, expires_at)
    return Result(LOCKED, b"".join((len(guard).to_bytes(_LENGTH_BYTES), guard, value or b"")), version, expires_at)


def split(result: Result) -> tuple[Guard, Result]:
    """Return the guard in the result of a get, and the result that the stored value alone would give."""
    if result.status != LOCKED:
        return UNGUARDED, result
    packed = result.value
    assert type(packed) is bytes
    end = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES])
    stored = Result(OK, packed[end:] if result.version else None, result.version, result.expires_at)
    return decode(packed[_LENGTH_BYTES:end]), stored


def without_value(result: Result) -> Result:
    """Return the result of a get with an empty value in place of the stored one. It keeps any guard."""
    packed = result.value
    if type(packed) is not bytes or result.status not in (OK, LOCKED):
        return result
    end = _LENGTH_BYTES + int.from_bytes(packed[:_LENGTH_BYTES]) if result.status == LOCKED else 0
    return Result(result.status, packed[:end], result.version, result.expires_at)


def granted(result: Result) -> tuple[int, bytes | None]:
    """Return the lock's name and the key's value after an Acquire. A value that was not asked for is empty."""
    packed = result.value
    assert type(packed) is bytes
    return int.from_bytes(packed[:_NAME_BYTES]), packed[_NAME_BYTES:] if result.version else None


def apply(cell: Cell, operation: Operation, origin: int, version: int, value_bytes_max: int) -> Result:
    """Apply an operation of node `origin` to `cell`, at the step `version`. Like `evaluate`, it reads no clock."""
    if operation.kind == GET:
        return read_result(cell.value, cell.version, cell.expires_at, cell.guard)
    guard = decode(cell.guard)
    if operation.kind != GUARD:
        # A node that has a place has earlier writes waiting, which this one must not overtake (X20).
        if guard.lock is not None or guard.ticket_of(origin):
            return _refuse(cell, guard, origin, version)
        return _write(cell, operation, version, value_bytes_max)
    assert type(operation.argument) is bytes
    request = guard_operations.decode(operation.argument)
    if type(request) is Acquire:
        return _acquire(cell, guard, request, origin, version)
    if type(request) is Release:
        return _release(cell, guard, request)
    if type(request) is Commit:
        return _commit(cell, guard, request)
    if type(request) is Reserve:
        return Result(OK, None, version)
    if type(request) is Evict:
        guard = Guard(guard.lock, tuple([place for place in guard.queue if place.ticket != request.ticket]))
        return Result(OK, None, 0, _store(cell, guard))
    assert type(request) is Retry
    if guard.lock is not None or Place(origin, request.ticket) not in guard.queue:
        return _refuse(cell, guard, origin, version)
    if request.is_last:
        _store(cell, Guard(None, tuple([place for place in guard.queue if place.node != origin])))
    write = Operation(request.kind, operation.key, request.argument, operation.condition, expiry=operation.expiry)
    return _write(cell, write, version, value_bytes_max)


def _store(cell: Cell, guard: Guard) -> int:
    """Replace the cell's guard, and return the next node."""
    cell.guard = encode(guard.lock, guard.queue)
    return guard.next_node


def _write(cell: Cell, operation: Operation, version: int, value_bytes_max: int) -> Result:
    evaluation = operations.evaluate(operation, cell.value, cell.version, cell.expires_at, value_bytes_max)
    if evaluation.effect:
        cell.value, cell.modified, cell.expires_at = evaluation.value, version, evaluation.expires_at
    return Result(evaluation.status, evaluation.result, cell.version, cell.expires_at)


def _refuse(cell: Cell, guard: Guard, origin: int, version: int) -> Result:
    """Queue the node (X14). A new ticket also refuses its writes that were sent with the old one (X20)."""
    place = Place(origin, version)
    queue = tuple([place if each.node == origin else each for each in guard.queue])
    _store(cell, Guard(guard.lock, queue if place in queue else (*queue, place)))
    return Result(LOCKED, None, version)


def _acquire(cell: Cell, guard: Guard, request: Acquire, origin: int, version: int) -> Result:
    if guard.lock is not None or guard.next_node not in (0, origin):
        return _refuse(cell, guard, origin, version) if request.waits else Result(LOCKED, None, 0)
    cell.guard = encode(
        Lock(version, origin, request.attempt, request.anchor, request.anchor_name, b"", request.is_marked),
        guard.queue[1:],
    )
    value = cell.value if request.returns_value else None
    return Result(OK, version.to_bytes(_NAME_BYTES) + (value or b""), cell.version, cell.expires_at)


def _commit(cell: Cell, guard: Guard, request: Commit) -> Result:
    lock = guard.lock
    # Recovery removes the anchor's lock before any other, so this proves that all of them are held (X4).
    if lock is None or lock.name != request.name or lock.decision:
        return Result(ABORTED, None, request.name)
    _install(cell, lock, request.write)
    decided = replace(lock, decision=request.decision) if request.decision else None
    status = COMMITTED if request.write is not None or request.decision else UNCHANGED
    return Result(status, request.outcome, request.name, _store(cell, Guard(decided, guard.queue)))


def _release(cell: Cell, guard: Guard, request: Release) -> Result:
    lock = guard.lock
    if lock is None or lock.name != request.name:  # X6
        return Result(OK, None, 0)
    if lock.decision and not request.is_finished:  # X5
        return Result(LOCKED, lock.decision, 0)
    _install(cell, lock, request.write)
    return Result(OK, None, 0, _store(cell, Guard(None, guard.queue)))


def _install(cell: Cell, lock: Lock, write: Write | None) -> None:
    if write is not None:
        cell.value, cell.modified = write.value, write.version or lock.name
        cell.expires_at = 0 if write.value is None else write.expires_at
