"""Operations on one key, and their effect on its value.

Both engines call `evaluate`, so an operation means the same in both. The function is pure and reads no clock: expiry is
a separate change, which an engine applies before and after each operation.

An operation has three independent parts. Its kind and argument give the new value, its condition decides whether it
applies, and its expiry gives the new expiry time.
"""

from typing import Final

from paxoskv.core import guard_operations, numbers
from paxoskv.core.numbers import INTEGER_MAX, INTEGER_MIN
from paxoskv.core.results import Evaluation, Result

# Operation kinds. Plain integers and not an Enum: they are compared and hashed on the hot path and
# travel on the wire as they are.
GET: Final = 0
PUT: Final = 1
DELETE: Final = 2
CAS: Final = 3  # a put, whose condition None means: must be absent
INCR: Final = 4
APPEND: Final = 5
SWAP: Final = 6  # a put that returns the value it replaced
EXPIRE: Final = 7  # sets the expiry of an existing key
TAKE: Final = 8  # a delete that returns the value it deleted
RENEW: Final = 9  # an expire that returns the value
SETRANGE: Final = 10
INCRFLOAT: Final = 11
TRANSACTION: Final = 12  # only between a client and a node; see `core.transaction`
GUARD: Final = 13  # only between the transaction layer and an engine; see `core.guard`

KIND_NAMES: Final = (
    "get",
    "put",
    "delete",
    "cas",
    "incr",
    "append",
    "swap",
    "expire",
    "take",
    "renew",
    "setrange",
    "incrfloat",
    "transaction",
    "guard",
)

# Conditions beyond None (always), a version from 0 up (0: must be absent) and bytes (the required current value).
EXISTS: Final = -1
NO_EXPIRY: Final = -2  # also true of an absent key
HAS_EXPIRY: Final = -3
LATER: Final = -4  # the operation's expiry is later than the present one; no expiry is later than any
SOONER: Final = -5
HAS_EXPIRY_SOONER: Final = -6
CONDITION_MIN: Final = HAS_EXPIRY_SOONER

# Special expiries. The others are None (the kind's default) and a time in milliseconds since the Unix epoch.
NEVER: Final = 0
KEEP: Final = -1
EXPIRY_MAX: Final = 2**63 - 1

OFFSET_BYTES: Final = 8

# Result statuses of evaluated operations. Those from ERROR_STATUS_MIN up identify the errors in `core.errors`.
OK: Final = 0
ABSENT: Final = 1  # the key to delete or expire does not exist
CONDITION_FAILED: Final = 2
NOT_AN_INTEGER: Final = 3
INTEGER_OVERFLOW: Final = 4
VALUE_TOO_LARGE: Final = 5
NOT_A_NUMBER: Final = 6
NUMBER_OVERFLOW: Final = 7
# These come from `core.guard`, and never reach a client.
LOCKED: Final = 8
ABORTED: Final = 9
COMMITTED: Final = 10
UNCHANGED: Final = 11  # a transaction has committed without a write
ID_USED: Final = 12  # a lock was granted, but the key may have seen one of the request's operation ids
ERROR_STATUS_MIN: Final = 16

CONDITION_MAX: Final = 2**64 - 1

Argument = bytes | int | None
Condition = bytes | int | None
Expiry = int | None


class Operation:
    """A client request, and the engine's state for it while it is in flight.

    argument    put, cas, swap: the new value. append: the suffix. incr: the increment. incrfloat: its text.
                setrange: the result of `range_argument`.
    condition   None (unconditional; for cas, absent), a version (0: absent), a value, or a constant such as EXISTS.
    expiry      Unix time in milliseconds, KEEP or NEVER. With None, puts clear the expiry and other kinds keep it.
    deadline    In seconds on the engine's clock.
    reply       Opaque to the engine; the driver uses it to deliver the result.
    """

    __slots__ = (
        "argument",
        "condition",
        "deadline",
        "done",
        "evaluations",
        "expiry",
        "exposed",
        "key",
        "kind",
        "number",
        "reply",
        "retry",
    )

    def __init__(
        self,
        kind: int,
        key: bytes,
        argument: Argument = None,
        condition: Condition = None,
        deadline: float = float("inf"),
        reply: object = None,
        expiry: Expiry = None,
        retry: bytes = b"",
    ) -> None:
        self.kind = kind
        self.key = key
        self.argument = argument
        self.condition = condition
        self.expiry = expiry
        self.deadline = deadline
        self.reply = reply
        self.retry = retry
        """The encoded operation id of a retryable write, or empty."""
        # Engine state. `number` orders the operations of one origin and is 0 until the
        # operation is first exposed; `exposed` is the first ballot at which it was.
        self.number = 0
        self.exposed = 0
        self.evaluations: dict[int, Result] | None = None
        self.done = False

    def __repr__(self) -> str:
        words = f"{KIND_NAMES[self.kind]} {self.key!r} {self.argument!r} if {self.condition!r}"
        return f"<{words} until {self.expiry!r} #{self.number}>"


class TimedOperation(Operation):
    """An operation whose expiry is a TTL from now.

    An engine uses only `expiry`, which was computed from its node's clock. A gateway must not trust its own clock with
    the end of a lock, so it sends `lifetime_ms` instead, and the node that receives that computes the expiry.
    """

    __slots__ = ("lifetime_ms",)

    def __init__(
        self, kind: int, key: bytes, argument: Argument, condition: Condition, expiry: int, lifetime_ms: int
    ) -> None:
        super().__init__(kind, key, argument, condition, expiry=expiry)
        self.lifetime_ms = lifetime_ms


def expiring_operation(
    kind: int, key: bytes, argument: Argument, condition: Condition, expiry: Expiry, lifetime_ms: int | None
) -> Operation:
    """Return an operation with this expiry. `lifetime_ms` is the TTL from which that was computed, if any."""
    if expiry is None or lifetime_ms is None:
        return Operation(kind, key, argument, condition, expiry=expiry)
    return TimedOperation(kind, key, argument, condition, expiry, lifetime_ms)


def value_bytes(argument: object, condition: object) -> int:
    """Return the size of the values in an operation's argument and condition."""
    size = 0
    if type(argument) is bytes:
        size = len(argument)
    if type(condition) is bytes:
        size += len(condition)
    return size


def range_argument(offset: int, part: bytes) -> bytes:
    """The argument of a setrange that puts `part` at `offset` (bytes, below 2^63) in the value."""
    return offset.to_bytes(OFFSET_BYTES, "big") + part


def is_well_formed(kind: int, argument: object, condition: object, expiry: object = None) -> bool:
    """Whether the fields are valid for an engine's operation, and consistent. Sizes are not checked."""
    if kind == GUARD:
        request = guard_operations.try_decode(argument)
        if isinstance(request, guard_operations.Retry):
            return GET < request.kind < TRANSACTION and is_well_formed(
                request.kind, request.argument, condition, expiry
            )
        return request is not None and condition is None and expiry is None
    if expiry is not None and (
        type(expiry) is not int or not KEEP <= expiry <= EXPIRY_MAX or kind in (GET, DELETE, TAKE)
    ):
        return False
    if kind in (EXPIRE, RENEW) and (expiry is None or expiry == KEEP):
        return False
    if condition is not None:
        if kind == GET:
            return False
        if type(condition) is int:
            if kind == CAS or not CONDITION_MIN <= condition <= CONDITION_MAX:
                return False
            if condition in (LATER, SOONER, HAS_EXPIRY_SOONER) and (type(expiry) is not int or expiry <= 0):
                return False
        elif type(condition) is not bytes:
            return False
    if kind in (PUT, CAS, APPEND, SWAP):
        return type(argument) is bytes
    if kind == INCR:
        return type(argument) is int and INTEGER_MIN <= argument <= INTEGER_MAX
    if kind == SETRANGE:
        return type(argument) is bytes and len(argument) >= OFFSET_BYTES
    if kind == INCRFLOAT:
        return type(argument) is bytes and numbers.parse_extended(argument) is not None
    return kind in (GET, DELETE, EXPIRE, TAKE, RENEW) and argument is None


_TYPES_WHEN_OK: Final[dict[int, frozenset[type]]] = {
    GET: frozenset((bytes, type(None))),
    INCR: frozenset((int,)),
    APPEND: frozenset((int,)),
    SETRANGE: frozenset((int,)),
    INCRFLOAT: frozenset((bytes,)),
    SWAP: frozenset((bytes, type(None))),
    TAKE: frozenset((bytes, type(None))),
    RENEW: frozenset((bytes, type(None))),
    TRANSACTION: frozenset((bytes,)),
    GUARD: frozenset((bytes, int, type(None))),
}
_NOTHING: Final = frozenset((type(None),))
_TEXT: Final = frozenset((bytes, type(None)))


def is_answer(kind: int, result: Result) -> bool:
    """Whether the result's value has a valid type for this kind of operation."""
    allowed = _TYPES_WHEN_OK.get(kind, _NOTHING) if result.status == OK else _TEXT
    return type(result.value) in allowed


def holds(condition: bytes | int, value: bytes | None, version: int, expires_at: int, expiry: Expiry) -> bool:
    """Whether the key's state satisfies the condition. `expiry` is the operation's own."""
    if type(condition) is bytes:
        return value == condition
    assert type(condition) is int
    if condition >= 0:
        return condition == version
    if condition == EXISTS:
        return value is not None
    if condition == NO_EXPIRY:
        return expires_at == 0
    if condition == HAS_EXPIRY:
        return expires_at != 0
    assert expiry is not None
    if condition == LATER:
        return 0 != expires_at < expiry
    if condition == SOONER:
        return expires_at == 0 or expiry < expires_at
    return expires_at != 0 and expiry < expires_at


def evaluate(
    operation: Operation, value: bytes | None, version: int, expires_at: int, value_bytes_max: int
) -> Evaluation:
    """Apply `operation` to the current `value` (None: absent), whose user-visible version and expiry are given.

    Whether anything takes effect depends on these alone, never on a clock.
    """
    kind = operation.kind
    argument = operation.argument
    condition = operation.condition
    expiry = operation.expiry
    if kind == PUT:
        assert type(argument) is bytes
        if condition is not None and not holds(condition, value, version, expires_at, expiry):
            return Evaluation(CONDITION_FAILED, value, False, None, 0)
        if expiry is None:
            return Evaluation(OK, None, True, argument, 0)
        return Evaluation(OK, None, True, argument, expires_at if expiry == KEEP else expiry)
    if kind == GET:
        return Evaluation(OK, value, False, None, 0)
    if kind == CAS:
        if value != condition:
            return Evaluation(CONDITION_FAILED, value, False, None, 0)
    elif condition is not None and not holds(condition, value, version, expires_at, expiry):
        return Evaluation(CONDITION_FAILED, value, False, None, 0)
    if kind == INCR:
        number = 0 if value is None else numbers.parse_integer(value)
        if number is None:
            return Evaluation(NOT_AN_INTEGER, value, False, None, 0)
        assert type(argument) is int
        number += argument
        if not INTEGER_MIN <= number <= INTEGER_MAX:
            return Evaluation(INTEGER_OVERFLOW, value, False, None, 0)
        if expiry is not None and expiry != KEEP:
            expires_at = expiry
        return Evaluation(OK, number, True, b"%d" % number, expires_at)
    if kind in (CAS, SWAP):
        assert type(argument) is bytes
        expires_at = expires_at if expiry == KEEP else expiry or 0
        return Evaluation(OK, value if kind == SWAP else None, True, argument, expires_at)
    if kind in (DELETE, TAKE):
        if value is None:
            return Evaluation(ABSENT, None, False, None, 0)
        return Evaluation(OK, value if kind == TAKE else None, True, None, 0)
    if expiry is not None and expiry != KEEP:
        expires_at = expiry
    if kind in (EXPIRE, RENEW):
        if value is None:
            return Evaluation(ABSENT, None, False, None, 0)
        return Evaluation(OK, value if kind == RENEW else None, True, value, expires_at)
    if kind == INCRFLOAT:
        assert type(argument) is bytes
        return _add_number(argument, value, expires_at, value_bytes_max)
    if kind == APPEND:
        assert type(argument) is bytes
        longer = argument if value is None else value + argument
    else:
        assert kind == SETRANGE
        assert type(argument) is bytes
        offset, part = int.from_bytes(argument[:OFFSET_BYTES], "big"), argument[OFFSET_BYTES:]
        before = value or b""
        if not part:
            return Evaluation(OK, len(before), False, None, 0)
        if offset + len(part) > value_bytes_max:
            return Evaluation(VALUE_TOO_LARGE, value, False, None, 0)
        longer = before[:offset].ljust(offset, b"\0") + part + before[offset + len(part) :]
    if len(longer) > value_bytes_max:
        return Evaluation(VALUE_TOO_LARGE, value, False, None, 0)
    return Evaluation(OK, len(longer), True, longer, expires_at)


def _add_number(addend: bytes, value: bytes | None, expires_at: int, value_bytes_max: int) -> Evaluation:
    term = numbers.parse_extended(addend)
    number = numbers.parse_extended(b"0" if value is None else value)
    if number is None:
        return Evaluation(NOT_A_NUMBER, value, False, None, 0)
    assert term is not None
    text = numbers.add_extended(number, term)
    if text is None:
        return Evaluation(NUMBER_OVERFLOW, value, False, None, 0)
    if len(text) > value_bytes_max:
        return Evaluation(VALUE_TOO_LARGE, value, False, None, 0)
    return Evaluation(OK, text, True, text, expires_at)
