"""Counters."""

from paxoskv.core.numbers import INTEGER_MIN, parse_extended
from paxoskv.core.operations import (
    INCR,
    INCRFLOAT,
    INTEGER_OVERFLOW,
    NOT_A_NUMBER,
    NOT_AN_INTEGER,
    NUMBER_OVERFLOW,
    VALUE_TOO_LARGE,
    Operation,
)
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands import table
from paxoskv.frontends.redis.commands.table import (
    ONE_KEY,
    TOO_LONG,
    Arguments,
    CommandError,
    SingleCall,
    command,
    integer,
)
from paxoskv.frontends.redis.session import Session

_NO_FLOAT = "ERR value is not a valid float"


def sum_reply(result: Result, protocol: int) -> bytes:
    """Reply with the incremented value, or with the error."""
    if result.status == NOT_AN_INTEGER:
        return replies.error(table.NOT_AN_INTEGER)
    if result.status == INTEGER_OVERFLOW:
        return replies.error("ERR increment or decrement would overflow")
    assert isinstance(result.value, int)
    return replies.integer(result.value)


@command("incr", 2, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Adds one to a number.", "key")
def incr(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(INCR, arguments[0], 1), sum_reply)


@command("decr", 2, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Subtracts one from a number.", "key")
def decr(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(INCR, arguments[0], -1), sum_reply)


@command("incrby", 3, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Adds to a number.", "key increment")
def incrby(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(Operation(INCR, arguments[0], integer(arguments[1])), sum_reply)


@command("decrby", 3, "write denyoom fast", ONE_KEY, "string", "1.0.0", "Subtracts from a number.", "key decrement")
def decrby(session: Session, arguments: Arguments) -> SingleCall:
    amount = integer(arguments[1])
    if amount == INTEGER_MIN:
        raise CommandError("ERR decrement would overflow")
    return SingleCall(Operation(INCR, arguments[0], -amount), sum_reply)


@command(
    "incrbyfloat",
    3,
    "write denyoom fast",
    ONE_KEY,
    "string",
    "2.6.0",
    "Adds a floating-point number.",
    "key increment:double",
)
def incrbyfloat(session: Session, arguments: Arguments) -> SingleCall:
    if parse_extended(arguments[1]) is None:
        raise CommandError(_NO_FLOAT)

    def finish(result: Result, protocol: int) -> bytes:
        if result.status == NOT_A_NUMBER:
            return replies.error(_NO_FLOAT)
        if result.status == NUMBER_OVERFLOW:
            return replies.error("ERR increment would produce NaN or Infinity")
        if result.status == VALUE_TOO_LARGE:
            return replies.error(TOO_LONG)
        assert isinstance(result.value, bytes)
        return replies.bulk(result.value)

    return SingleCall(Operation(INCRFLOAT, arguments[0], arguments[1]), finish)
