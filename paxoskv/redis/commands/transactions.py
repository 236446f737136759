"""Transactions, of which nothing is done.

Redis aborts a transaction when it refuses a command in it: the connection stays in it, and EXEC does nothing. Clients
know that, whether they send everything at once or wait for each answer. So MULTI begins one here, too, and every
command in it is refused.
"""

from typing import Final

from paxoskv.redis import replies
from paxoskv.redis.commands.table import NO_KEY, Arguments, Refusal, command
from paxoskv.redis.session import Session

_REASON: Final = (
    "transactions are not supported here, every key stands for itself; send the commands without MULTI and EXEC, "
    "or use CAS, SETV or SET with NX, which are atomic"
)
REFUSED_IN_TRANSACTION: Final = f"ERR not carried out, and nothing else of this transaction: {_REASON}"
"""What every command in a transaction is answered with,"""
ALLOWED_IN_TRANSACTION: Final = frozenset(("multi", "exec", "discard", "reset", "quit"))
"""but for these."""
_FLAGS: Final = "noscript loading stale fast allow_busy"


@command("multi", 1, _FLAGS, NO_KEY, "transactions", "1.2.0", "Begins a transaction, of which nothing is done.")
def multi(session: Session, arguments: Arguments) -> bytes:
    if session.in_transaction:
        raise Refusal("ERR MULTI calls can not be nested")
    session.in_transaction = True
    return replies.OK


@command(
    "exec", 1, "noscript loading stale skip_slowlog", NO_KEY, "transactions", "1.2.0", "Says that nothing was done."
)
def exec_(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise Refusal("ERR EXEC without MULTI")
    session.in_transaction = False
    # The first sentence is the one of Redis, by which some clients know it.
    raise Refusal(f"EXECABORT Transaction discarded because of previous errors. Nothing of it was done: {_REASON}")


def abort(session: Session, reason: str) -> str:
    """An EXEC is refused for that reason, and ends the transaction all the same. What it is answered."""
    session.in_transaction = False
    return f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"


@command("discard", 1, _FLAGS, NO_KEY, "transactions", "2.0.0", "Ends a transaction.")
def discard(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise Refusal("ERR DISCARD without MULTI")
    session.in_transaction = False
    return replies.OK
