"""Results of operations. They are Structs because a NamedTuple takes eight times as long to create."""

from typing import Any, Protocol

from msgspec import Struct

from paxoskv.core.guard_operations import Version


class Result(Struct, frozen=True, gc=False, array_like=True, forbid_unknown_fields=True):
    """The result of one operation.

    `value` is, by operation: get and renew, the value; swap and take, the old value; incr, the new number; incrfloat,
    its text; append and setrange, the new length in bytes; a failed condition, the current value; for an error, its
    explanation in UTF-8. `version` is the key's version after the operation, 0 when the key is absent, `expires_at`
    its expiry time (milliseconds since the Unix epoch; 0: never).
    """

    status: int
    value: bytes | int | None
    version: int
    expires_at: int = 0


class Stamp(Struct, frozen=True, gc=False, array_like=True):
    """What a read knows about the changes of an absent key. See `core.stamps`."""

    epoch: Version
    """The cluster map under which the bounds hold."""
    past: Version
    """No deletion of the key so far has a higher version."""
    future: Version
    """If the key is set and deleted from now on, a later stamp has a higher `past`, or is exact."""
    is_exact: bool = False
    """Paxos: both bounds are the version of the key's last change itself. A change can take effect long after it got
    its version, so an exact stamp is compared only for equality (S4)."""


class Evaluation(Struct, frozen=True, gc=False):
    """An operation's effect on a value. If `effect` is false, `value` and `expires_at` are meaningless."""

    status: int
    result: bytes | int | None
    effect: bool
    value: bytes | None
    expires_at: int


class ReplyTarget(Protocol):
    """Receives the results of operations. It is usually a client's connection."""

    def completed(self, reply: Any, result: Result, /) -> bool:
        """Take a result with its operation's `reply`. Return True to have `flush` called after the iteration's last."""

    def flush(self) -> None:
        """Write the buffered replies."""
