"""What the layer needs to know about a transaction: its keys, and how to compute its writes from their state."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple

from paxoskv.core import errors
from paxoskv.core.guard_operations import Receipt, Write
from paxoskv.core.operations import Operation
from paxoskv.core.result_table import OUTCOME_BYTES_MAX
from paxoskv.core.stamps import Seen
from paxoskv.transactions.caller import Caller

_SPLIT: Final = "split it into smaller ones"


class Grouping(Enum):
    """Which transactions may commit in one group: those of the same kind, because each waits for all evaluations."""

    NEVER = 0
    IMMEDIATE = 1
    """The evaluation finishes at once."""
    WORKER = 2
    """The evaluation is short, but waits for the Redis worker."""


class FoundKey(NamedTuple):
    """A key as the transaction has found it."""

    value: bytes | None
    """None if the key is absent. Empty if it exists and is not among the transaction's `reads`."""
    version: int
    expires_at: int
    """It may have passed: a locked value does not expire."""
    next_version: int
    """The version that the key gets if the transaction writes it, or 0 if the key was read without a lock."""


@dataclass(slots=True)
class Outcome:
    """The result of an evaluation. With an error status there must be no writes, and `value` is the explanation."""

    status: int
    value: bytes
    writes: Mapping[bytes, Write] = field(default_factory=dict)
    receipts: Mapping[bytes, tuple[Receipt, ...]] | None = None
    """Only the outcome of a whole group has these."""
    lifetimes_ms: Mapping[bytes, int] | None = None
    """The TTLs from which the writes' expiry times were computed. Only a gateway uses them; see `TimedOperation`."""


def too_large(verb: str, limit: int, remedy: str = _SPLIT) -> Outcome:
    """Return the outcome of a transaction that has exceeded a size limit."""
    reason = f"a transaction may {verb} at most {limit} bytes; nothing was changed, {remedy}"
    return Outcome(errors.BadRequest.status, reason.encode())


Evaluate = Callable[[Mapping[bytes, FoundKey], Callable[[Outcome], None]], None]
"""Evaluates a transaction, and passes the outcome to the callback at once or later. It is called once per attempt, and
only the last outcome takes effect. The states may disagree with each other if that attempt has been aborted already."""


@dataclass(slots=True)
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
    ends_lock: bool = False
    """It has the form in which HTTP callers renew or release a lock (Y3 in `core.gate`)."""
    remedy: str = _SPLIT
    """The advice in an error for a size limit."""
    hold_s: float = 0.0
    """How long the client asks a hold to last."""
    grouping: Grouping = Grouping.NEVER
    writes: Collection[bytes] = ()
    """The keys that the evaluation may write. A group reserves versions for them, and checks need marks on them."""
    caller: Caller | None = None
    """The connection of a native client."""
    checks: Mapping[bytes, Seen] = field(default_factory=dict)
    """What earlier reads have found. If a key may have changed once all locks are held, the outcome is FAILED_CHECK.

    A key that is not among `keys` needs `features.CHECKED_READS`. For one that is, the version 0 only requires it to be
    absent now. An evaluation may have run before its group finds that a check fails.
    """
    expects_checks: bool = False
    """See `core.transaction.Request`."""

    @property
    def has_unlocked_checks(self) -> bool:
        """Whether it checks a key that it does not lock, and so takes effect before its Commit (X28)."""
        return bool(self.checks) and not self.checks.keys() <= set(self.keys)

    def marked_keys(self) -> Collection[bytes]:
        """Return the keys whose locks must be marked (X29). A hold does not know yet which of them will be written."""
        return self.keys if self.expects_checks else self.writes if self.has_unlocked_checks else ()

    def stored_form(self, outcome: Outcome) -> bytes:
        """Return what the result table keeps of an outcome (X10)."""
        # One byte over the limit has the same effect as the whole value: the table keeps neither.
        return (self.digest + bytes((outcome.status,)) + outcome.value)[: OUTCOME_BYTES_MAX + 1]
