"""The exception classes. Each tells the caller whether the operation can have taken effect.

After a `definite` error it has not and never will. The client retries `retryable` errors until its deadline. The tree
and the descriptions in docs/reference/errors.md are generated from these classes.
"""

from typing import ClassVar, Final

from paxoskv.core import operations


class PaxosKVError(Exception):
    """The base class of all paxoskv errors. The message is for people; programs should use the attributes."""

    code: ClassVar[str] = "error"
    """A stable name for the kind of error, as used in JSON output and metrics."""
    definite: ClassVar[bool] = True
    """Whether the operation is known to have had no effect, now or later."""
    retryable: ClassVar[bool] = False
    """Whether the same request may succeed later. Implies `definite`."""
    status: ClassVar[int] = 0
    """The status code in the client protocol, or 0 if the error is only raised locally."""


class ConditionFailed(PaxosKVError):
    """The key was not in the state that the operation required. Nothing changed.

    The error carries the key's current state, so a retry needs no further read. After a transaction, that is the stored
    state, without the effects of earlier actions.
    """

    code, status = "condition-failed", operations.CONDITION_FAILED

    def __init__(
        self,
        message: str,
        value: bytes | None = None,
        version: int = 0,
        key: bytes | None = None,
        action: int | None = None,
    ) -> None:
        super().__init__(message)
        self.value: bytes | None = value
        """The key's value, or `None` if it is absent."""
        self.version: int = version
        """The key's version, or 0 if it is absent."""
        self.key: bytes | None = key
        """The key on which a transaction failed. `None` for a single operation."""
        self.action: int | None = action
        """After `Atomic.commit()`, the position of the action that failed, counted from 0. Otherwise `None`."""


class Contended(ConditionFailed):
    """Other writers kept changing the keys of `transact` or `update` until its timeout. Nothing changed.

    No condition of the application has failed, so the call may be repeated.
    """

    code, status, retryable = "contended", 0, True


class NotAnInteger(ConditionFailed):
    """An increment found a value that is not a signed 64-bit decimal integer. Nothing changed."""

    code, status = "not-an-integer", operations.NOT_AN_INTEGER


class IntegerOverflow(ConditionFailed):
    """An increment would have left the signed 64-bit range. Nothing changed."""

    code, status = "integer-overflow", operations.INTEGER_OVERFLOW


class ValueTooLarge(ConditionFailed):
    """An append, or Redis SETRANGE or INCRBYFLOAT, would have made the value too long. Nothing changed.

    An argument that is itself longer than the cluster allows raises `OutOfLimits` instead.
    """

    code, status = "value-too-large", operations.VALUE_TOO_LARGE


class NotANumber(ConditionFailed):
    """Redis INCRBYFLOAT found a value that is not a valid floating-point number. Nothing changed."""

    code, status = "not-a-number", operations.NOT_A_NUMBER


class NumberOverflow(ConditionFailed):
    """Redis INCRBYFLOAT would have produced infinity or NaN. Nothing changed."""

    code, status = "number-overflow", operations.NUMBER_OVERFLOW


class BadRequest(PaxosKVError):
    """The request is invalid: a bad argument, conflicting options, or endpoints of another cluster."""

    code, status = "bad-request", 16


class OutOfLimits(BadRequest):
    """The key is empty, or a key, value or transaction exceeds the cluster's limit. The operation was not sent."""

    code, status = "out-of-limits", 0


class DecodeError(PaxosKVError, ValueError):
    """A `View`'s codec could not decode a stored value. Nothing changed. The codec's exception is the `__cause__`."""

    code = "decode-error"

    def __init__(self, message: str, key: bytes = b"", value: bytes = b"") -> None:
        super().__init__(message)
        self.key: bytes = key
        """The stored key, with the view's prefix."""
        self.value: bytes = value
        """The stored bytes."""


BEYOND_CAPACITY: Final = 1
"""The `version` of an `Overloaded` result that is due to the whole load, and not to one limit. Clients back off."""


class Overloaded(PaxosKVError):
    """More requests arrive than the cluster can serve, or a node has reached a limit. Nothing changed."""

    code, status, retryable = "overloaded", 17, True


class Unavailable(PaxosKVError):
    """No quorum answered in time, transactions kept the key busy, or they are not enabled yet. Nothing changed."""

    code, status, retryable = "unavailable", 18, True
    is_key_busy = False  # Internal: the node has answered with `KEY_BUSY_REASON`.


def from_reason(kind: type[PaxosKVError], reason: object, message: str) -> PaxosKVError:
    """Return the exception for an error that a node has sent with this reason."""
    error = kind(message)
    if isinstance(error, Unavailable) and reason == KEY_BUSY_REASON:
        error.is_key_busy = True
    return error


KEY_BUSY_REASON: Final = b"timed out waiting for another transaction; nothing was changed, try again"
"""Part of the client protocol, which has no status for a busy key: nodes of every release send exactly these bytes."""


class ShuttingDown(PaxosKVError):
    """The node is shutting down and rejected the operation. Nothing changed."""

    code, status, retryable = "shutting-down", 19, True


class AuthenticationFailed(PaxosKVError):
    """The cluster requires a login, and the user name or password is missing or wrong. Nothing changed."""

    code, status = "authentication-failed", 24


class PermissionDenied(PaxosKVError):
    """The user lacks a right that the request needs, or the key is reserved for the cluster. Nothing changed."""

    code, status = "permission-denied", 25


class TimestampRefused(Unavailable):
    """The write's timestamp was too old or in the future, usually because node clocks disagree. Nothing changed."""

    code, status = "timestamp-refused", 20


class NotReached(PaxosKVError):
    """The client could not connect to any node. The operation was not sent."""

    code, retryable = "not-reached", True


class ClientClosed(NotReached):
    """The client is closed, or is an asyncio client from before a fork. The operation was not sent."""

    code, retryable = "client-closed", False


class OutcomeUnknown(PaxosKVError):
    """A write was sent, but the timeout ended or the connection broke before its result arrived.

    The write may have taken effect, or may still do so.
    """

    code, status, definite = "outcome-unknown", 32, False


class ValueUnavailable(OutcomeUnknown):
    """A resent write took effect exactly once, but its result was too large to be kept for the resend.

    Do not repeat the write. "Stored results", on the manual's page of limits, says which results are kept.
    """

    code, status = "value-unavailable", 33


class PartlyDeleted(OutcomeUnknown):
    """`Client.delete_prefix()` stopped at a failure after keys may have been deleted. It is safe to repeat.

    The failure is the error's `__cause__`.
    """

    code, status = "partly-deleted", 0

    def __init__(self, message: str, deleted: int = 0) -> None:
        super().__init__(message)
        self.deleted: int = deleted
        """The number of keys that are known to be deleted. More may have been."""


class LockTimeout(PaxosKVError, TimeoutError):
    """A lock, semaphore or election was not acquired before the timeout, or another task ended the wait.

    If the reason was an outage that the waiter had noticed, the error is also an `Unavailable` or a `NotReached`.
    """

    code = "lock-timeout"


class LockLost(PaxosKVError):
    """A lock was lost before its release, so another client may have held it at the same time.

    The message gives the reason. If a renewal failed, that failure is the error's `__cause__`.
    """

    code, definite = "lock-lost", False


class LockNotHeld(LockLost):
    """A transaction required a lock, election or lease that was not held. Nothing changed."""

    code, definite = "lock-not-held", True


class ProtocolError(PaxosKVError):
    """A frame was malformed or used an unsupported protocol version. The connection is closed."""

    code = "protocol-error"


class ConfigurationError(PaxosKVError):
    """The configuration of a node or command is invalid, or a client's CA file is. The message gives the remedy."""

    code = "configuration"


class StorageError(PaxosKVError):
    """A node or command cannot use a data directory. The message names the file and the remedy."""

    code = "storage"


def all_errors() -> list[type[PaxosKVError]]:
    """Every public error class, in a stable order. Subclasses in other modules are internal."""
    found: list[type[PaxosKVError]] = []

    def walk(cls: type[PaxosKVError]) -> None:
        for subclass in cls.__subclasses__():
            if subclass.__module__ == __name__:
                found.append(subclass)
                walk(subclass)

    walk(PaxosKVError)
    return found


BY_STATUS: dict[int, type[PaxosKVError]] = {cls.status: cls for cls in all_errors() if cls.status}
FAILURES: Final = {
    operations.CONDITION_FAILED: "the condition does not hold",
    operations.NOT_AN_INTEGER: "the value is not a signed 64-bit decimal number",
    operations.INTEGER_OVERFLOW: "the number would leave the signed 64-bit range",
    operations.VALUE_TOO_LARGE: "the value would become longer than the cluster allows",
    operations.NOT_A_NUMBER: "the value is not a valid floating-point number",
    operations.NUMBER_OVERFLOW: "the number would become infinite",
}
"""The statuses of operations that were evaluated and changed nothing, with their messages."""
