"""MULTI, EXEC and DISCARD. Transactions are not supported, so every transaction aborts.

When Redis refuses a command in a transaction, the connection stays in the transaction and EXEC runs nothing. Clients
handle this whether or not they pipeline. MULTI therefore succeeds here, and each command after it is refused.
"""

from typing import Final

from paxoskv.redis import replies
from paxoskv.redis.commands.table import NO_KEY, Arguments, CommandError, command
from paxoskv.redis.session import Session

_REASON: Final = (
    "transactions are not supported here, every key stands for itself; send the commands without MULTI and EXEC, "
    "or use CAS, SETV or SET with NX, which are atomic"
)
REFUSED_IN_TRANSACTION: Final = f"ERR not carried out, and nothing else of this transaction: {_REASON}"
"""The reply to a command inside a transaction."""
ALLOWED_IN_TRANSACTION: Final = frozenset(("multi", "exec", "discard", "reset", "quit"))
"""Commands that still run inside a transaction."""
_FLAGS: Final = "noscript loading stale fast allow_busy"


@command("multi", 1, _FLAGS, NO_KEY, "transactions", "1.2.0", "Begins a transaction, which always aborts.")
def multi(session: Session, arguments: Arguments) -> bytes:
    if session.in_transaction:
        raise CommandError("ERR MULTI calls can not be nested")
    session.in_transaction = True
    return replies.OK


@command("exec", 1, "noscript loading stale skip_slowlog", NO_KEY, "transactions", "1.2.0", "Aborts the transaction.")
def exec_(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise CommandError("ERR EXEC without MULTI")
    session.in_transaction = False
    # Some clients match on the first sentence, which is Redis' message.
    raise CommandError(f"EXECABORT Transaction discarded because of previous errors. Nothing of it was done: {_REASON}")


def abort(session: Session, reason: str) -> str:
    """End the transaction after a refused EXEC, and return the error message."""
    session.in_transaction = False
    return f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"


@command("discard", 1, _FLAGS, NO_KEY, "transactions", "2.0.0", "Ends a transaction.")
def discard(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise CommandError("ERR DISCARD without MULTI")
    session.in_transaction = False
    return replies.OK
