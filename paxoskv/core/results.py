"""Results of operations. They are Structs because a NamedTuple takes eight times as long to create."""

from typing import Any, Protocol

from msgspec import Struct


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
