"""Generic key commands: DEL, EXISTS, TYPE and OBJECT."""

from paxoskv.core.numbers import parse_integer
from paxoskv.core.operations import DELETE, GET, OK, Operation
from paxoskv.core.results import Result
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.commands.jobs import make_atomic
from paxoskv.frontends.redis.commands.table import (
    ALL_KEYS,
    ONE_KEY,
    Arguments,
    Plan,
    SingleCall,
    command,
    container,
    counting,
    value_of,
)
from paxoskv.frontends.redis.session import Session

_EMBEDDED_BYTES_MAX = 44


def _delete(session: Session, arguments: Arguments) -> SingleCall | Plan:
    call = counting(arguments, DELETE, lambda result: result.status == OK, changes=True)
    return make_atomic(session, call, len(arguments)) if isinstance(call, Plan) else call


def _exists(session: Session, arguments: Arguments) -> SingleCall | Plan:
    call = counting(arguments, GET, lambda result: result.value is not None, changes=False)
    return make_atomic(session, call, len(arguments)) if isinstance(call, Plan) else call


command("del", -2, "write", ALL_KEYS, "generic", "1.0.0", "Deletes keys.", "key...")(_delete)
command("unlink", -2, "write fast", ALL_KEYS, "generic", "4.0.0", "Deletes keys.", "key...")(_delete)
command("exists", -2, "readonly fast", ALL_KEYS, "generic", "1.0.0", "Counts the keys that exist.", "key...")(_exists)
command("touch", -2, "readonly fast", ALL_KEYS, "generic", "3.2.1", "Counts the keys that exist.", "key...")(_exists)


@command("type", 2, "readonly fast", ONE_KEY, "generic", "1.0.0", "Returns the type of a value.", "key")
def type_(session: Session, arguments: Arguments) -> SingleCall:
    return SingleCall(
        Operation(GET, arguments[0]),
        lambda result, protocol: replies.simple("none" if result.value is None else "string"),
    )


container("object", "generic", "2.2.3", "Inspects stored values.", help_since="6.2.0")


@command("object|encoding", 3, "readonly", (2, 2, 1), "generic", "2.2.3", "The encoding Redis would use.", "key")
def encoding(session: Session, arguments: Arguments) -> SingleCall:
    def finish(result: Result, protocol: int) -> bytes:
        value = value_of(result)
        if value is None:
            return replies.null(protocol)
        if parse_integer(value) is not None:
            return replies.bulk(b"int")
        return replies.bulk(b"embstr" if len(value) <= _EMBEDDED_BYTES_MAX else b"raw")

    return SingleCall(Operation(GET, arguments[0]), finish)
