"""MULTI, EXEC, DISCARD and WATCH on one key. `server.redis.atomic` executes the queued commands."""

from collections.abc import Sequence
from typing import Final

from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.server.redis import replies
from paxoskv.server.redis.atomic.executor import Job
from paxoskv.server.redis.atomic.messages import ONE_KEY_ONLY, Step
from paxoskv.server.redis.commands.scripts import job_reply, size_of
from paxoskv.server.redis.commands.table import (
    ALL_KEYS,
    NO_KEY,
    Arguments,
    Command,
    CommandError,
    SingleCall,
    command,
    find,
)
from paxoskv.server.redis.session import Session

NOT_QUEUED: Final = frozenset(("multi", "exec", "discard", "watch", "reset", "quit"))
"""Commands that run at once inside a transaction."""
VERSIONED: Final = frozenset(("getv", "setv", "delv"))
"""Not allowed in transactions and scripts, because uncommitted values have no version."""
_FORBIDDEN: Final = VERSIONED | {"auth", "hello", "client|reply"}
_COMMANDS_MAX: Final = 16_384
_SLOW_COMMANDS_MAX: Final = 64
_BYTES_MAX: Final = 32 * 1024 * 1024
_ALL_BYTES_MAX: Final = 256 * 1024 * 1024
_UNKNOWN_VERSION: Final = -1
_FLAGS: Final = "noscript loading stale fast allow_busy"


def enqueue(session: Session, spec: Command, words: list[bytes], keys: Sequence[bytes]) -> bytes:
    """Add a command to the open transaction. Raises CommandError."""
    transaction = session.transaction
    if spec.name in _FORBIDDEN or (spec.name == "select" and words[1] != b"0"):
        raise CommandError("ERR Command not allowed inside a transaction")
    used = transaction.keys.union(keys)
    if spec.covers_all or len(used) > 1:
        raise CommandError(ONE_KEY_ONLY)
    size = size_of(words)
    if not spec.first_key and "fast" not in spec.flags:
        transaction.slow_commands += 1
    if transaction.slow_commands > _SLOW_COMMANDS_MAX:
        raise CommandError(f"ERR a transaction is limited to {_SLOW_COMMANDS_MAX} server commands")
    if len(transaction.commands) >= _COMMANDS_MAX or transaction.size + size > _BYTES_MAX:
        raise CommandError(f"ERR a transaction is limited to {_COMMANDS_MAX} commands and {_BYTES_MAX} bytes")
    if session.sessions.transaction_bytes + size > _ALL_BYTES_MAX:
        raise CommandError("TRYAGAIN open transactions use too much of this node's memory")
    transaction.keys = used
    transaction.commands.append(words)
    transaction.size += size
    session.sessions.transaction_bytes += size
    return replies.simple("QUEUED")


def abort(session: Session, reason: str) -> str:
    """End the transaction after a refused EXEC, and return the error message."""
    session.end_transaction()
    return f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"


@command("multi", 1, _FLAGS, NO_KEY, "transactions", "1.2.0", "Starts a transaction on one key.")
def multi(session: Session, arguments: Arguments) -> bytes:
    if session.in_transaction:
        return replies.error("ERR MULTI calls can not be nested")  # Raising would abort the transaction.
    session.in_transaction = True
    return replies.OK


@command("exec", 1, "noscript loading stale skip_slowlog", NO_KEY, "transactions", "1.2.0", "Executes a transaction.")
def exec_(session: Session, arguments: Arguments) -> SingleCall:
    if not session.in_transaction:
        raise CommandError("ERR EXEC without MULTI")
    transaction = session.transaction
    session.end_transaction()
    if transaction.failed:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    if len(transaction.keys) > 1:
        raise CommandError(abort(session, ONE_KEY_ONLY))
    job = Job(min(transaction.keys, default=b""), transaction.program, 0, session.access)
    job.program.protocol = session.protocol
    for words in transaction.commands:
        step, size = _prepare(session, words)
        job.program.steps.append(step)
        job.size += size
        if job.size > _BYTES_MAX:
            raise CommandError(abort(session, f"a transaction with its scripts is limited to {_BYTES_MAX} bytes"))
    return SingleCall(job, job_reply)


def _prepare(session: Session, words: list[bytes]) -> tuple[Step, int]:
    """Return a command's step and its size. This looks up scripts and runs the commands that have no key."""
    spec = find(words)
    if spec.first_key and not spec.has_movable_keys:
        return words, size_of(words)
    try:
        outcome = spec.handler(session, words[spec.words :])
    except CommandError as error:
        outcome = replies.error(str(error))
    if isinstance(outcome, bytes):
        return outcome, len(outcome)
    assert isinstance(outcome, SingleCall)
    assert isinstance(outcome.operation, Job)
    return outcome.operation.program.steps[0], outcome.operation.size


@command("discard", 1, _FLAGS, NO_KEY, "transactions", "2.0.0", "Discards a transaction.")
def discard(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise CommandError("ERR DISCARD without MULTI")
    session.end_transaction()
    return replies.OK


@command("watch", -2, _FLAGS, ALL_KEYS, "transactions", "2.2.0", "Makes EXEC fail if the key changes.", "key...")
def watch(session: Session, arguments: Arguments) -> bytes | SingleCall:
    if session.in_transaction:
        return replies.error("ERR WATCH inside MULTI is not allowed")
    keys, program = session.transaction.keys, session.transaction.program
    for key in arguments:
        if len(keys) < 2:
            keys.add(key)
    # A second key fails the transaction, not WATCH: a pipelined EXEC would run unguarded after a refused WATCH.
    if len(keys) > 1 or program.watched_version is not None:
        return replies.OK
    program.watched_version = _UNKNOWN_VERSION

    def finish(result: Result, protocol: int) -> bytes:
        program.watched_version = result.version
        return replies.OK

    return SingleCall(Operation(GET, arguments[0]), finish)


@command("unwatch", 1, _FLAGS, NO_KEY, "transactions", "2.2.0", "Stops watching the key.")
def unwatch(session: Session, arguments: Arguments) -> bytes:
    session.end_transaction()
    return replies.OK
