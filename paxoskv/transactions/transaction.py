"""What the layer needs to know about a transaction: its keys, and how to compute its writes from their state."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from paxoskv.core import errors
from paxoskv.core.guard_operations import Write
from paxoskv.core.operations import Operation


class KeyState(NamedTuple):
    """A key as the transaction has found it."""

    value: bytes | None
    """None if the key is absent. Empty if it exists and is not among the transaction's `reads`."""
    version: int
    expires_at: int
    """It may have passed: a locked value does not expire."""
    next_version: int
    """The version that the key gets if the transaction writes it, or 0 if the key was read without a lock."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of an evaluation. With an error status there must be no writes, and `value` is the explanation."""

    status: int
    value: bytes
    writes: Mapping[bytes, Write] = field(default_factory=dict)


def too_large(verb: str, limit: int) -> Outcome:
    """Return the outcome of a transaction that has exceeded a size limit."""
    reason = f"a transaction may {verb} at most {limit} bytes; nothing was changed, split it into smaller ones"
    return Outcome(errors.BadRequest.status, reason.encode())


Evaluate = Callable[[Mapping[bytes, KeyState], Callable[[Outcome], None]], None]
"""Evaluates a transaction, and passes the outcome to the callback at once or later. It is called once per attempt, and
only the last outcome takes effect. The states may disagree with each other if that attempt has been aborted already."""


@dataclass(frozen=True, slots=True)
class Transaction:
    """A transaction whose keys, sizes and rights have been checked."""

    operation: Operation
    """Gives the deadline and any operation id of the client, and gets the outcome's status and value as its result."""
    keys: tuple[bytes, ...]
    """Distinct and ascending. The first is the anchor."""
    reads: Collection[bytes]
    """The keys whose values the evaluation needs."""
    evaluate: Evaluate
    is_read_only: bool = False
    """No evaluation has writes, so the layer may try without locks."""
    size: int = 0
    """Approximate bytes of the request, for admission control."""
    digest: bytes = b""
    """Identifies what the client has asked for. An outcome that is stored under its id goes only to the same digest."""
    hold: int = 0
    begins_hold: bool = False
    holds_only_if_needed: bool = False
    """See `core.transaction.Request`."""
