"""MULTI, EXEC, DISCARD and WATCH. `frontends.redis.atomic` executes the queued commands."""

from collections.abc import Sequence
from typing import Final

from paxoskv.core.operations import Operation
from paxoskv.core.results import Result
from paxoskv.core.stamps import StampedGet
from paxoskv.core.transaction import KEYS_MAX
from paxoskv.frontends.redis import replies
from paxoskv.frontends.redis.atomic.job import Job
from paxoskv.frontends.redis.atomic.limits import COVERS_ALL, REMEDY
from paxoskv.frontends.redis.atomic.messages import NO_VERSION, ProgramStep
from paxoskv.frontends.redis.commands.jobs import check_key_count, size_of, start_program
from paxoskv.frontends.redis.commands.table import (
    ALL_KEYS,
    NO_KEY,
    WINDOW_LARGE,
    Arguments,
    Command,
    CommandError,
    Plan,
    SingleCall,
    command,
    find,
    in_windows,
    printable,
    worst_failure,
)
from paxoskv.frontends.redis.session import Session

NOT_QUEUED: Final = frozenset(("multi", "exec", "discard", "watch", "reset", "quit"))
"""Commands that run at once inside a transaction."""
VERSIONED: Final = frozenset(("getv", "setv", "delv"))
"""Not allowed in transactions and scripts, because uncommitted values have no version."""
_FORBIDDEN: Final = VERSIONED | {"auth", "hello", "client|reply"}
_COMMANDS_MAX: Final = 16_384
_SLOW_COMMANDS_MAX: Final = 64
_BYTES_MAX: Final = 32 * 1024 * 1024
_ALL_BYTES_MAX: Final = 256 * 1024 * 1024
_FLAGS: Final = "noscript loading stale fast allow_busy"


def enqueue(session: Session, spec: Command, words: list[bytes], keys: Sequence[bytes]) -> bytes:
    """Add a command to the open transaction. Raises CommandError."""
    transaction = session.transaction
    selects_other_database = spec.name == "select" and words[1] != b"0"
    if selects_other_database:
        session.host.resources.log_unsupported("database", printable(words[1], 128))
    if spec.name in _FORBIDDEN or selects_other_database:
        raise CommandError("ERR Command not allowed inside a transaction")
    if spec.covers_all:
        raise CommandError(COVERS_ALL)
    added = set(keys) - transaction.keys
    check_key_count(session, len(transaction.keys) + len(added))
    size = size_of(words)
    if not spec.first_key and "fast" not in spec.flags:
        transaction.slow_commands += 1
    if transaction.slow_commands > _SLOW_COMMANDS_MAX:
        raise CommandError(f"ERR a transaction is limited to {_SLOW_COMMANDS_MAX} server commands")
    if len(transaction.commands) >= _COMMANDS_MAX or transaction.size + size > _BYTES_MAX:
        raise CommandError(f"ERR a transaction is limited to {_COMMANDS_MAX} commands and {_BYTES_MAX} bytes: {REMEDY}")
    if session.sessions.transaction_bytes + size > _ALL_BYTES_MAX:
        raise CommandError("OVERLOADED open transactions use too much of this node's memory")
    transaction.keys |= added
    transaction.commands.append(words)
    transaction.size += size
    session.sessions.transaction_bytes += size
    return replies.simple("QUEUED")


def abort(session: Session, reason: str) -> str:
    """End the transaction after a refused EXEC, and return the error message."""
    session.end_transaction()
    return f"EXECABORT Transaction discarded because of: {reason.removeprefix('ERR ')}"


@command("multi", 1, _FLAGS, NO_KEY, "transactions", "1.2.0", "Starts a transaction.")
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
    try:
        check_key_count(session, len(transaction.keys))
    except CommandError as error:
        raise CommandError(abort(session, str(error))) from None
    program, total = transaction.program, 0
    program.protocol, program.keys = session.protocol, sorted(transaction.keys)
    for words in transaction.commands:
        step, size = _prepare(session, words)
        program.steps.append(step)
        total += size
        if total > _BYTES_MAX:
            raise CommandError(abort(session, f"a transaction with its scripts is limited to {_BYTES_MAX} bytes"))
    call = start_program(program, total)
    assert isinstance(call.operation, Job)
    call.operation.absent = transaction.absent
    return call


def _prepare(session: Session, words: list[bytes]) -> tuple[ProgramStep, int]:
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
    job = outcome.operation
    assert isinstance(job, Job)
    return job.program.steps[0], job.size


@command("discard", 1, _FLAGS, NO_KEY, "transactions", "2.0.0", "Discards a transaction.")
def discard(session: Session, arguments: Arguments) -> bytes:
    if not session.in_transaction:
        raise CommandError("ERR DISCARD without MULTI")
    session.end_transaction()
    return replies.OK


@command("watch", -2, _FLAGS, ALL_KEYS, "transactions", "2.2.0", "Makes EXEC fail if a key changes.", "key...")
def watch(session: Session, arguments: Arguments) -> bytes | Plan:
    if session.in_transaction:
        return replies.error("ERR WATCH inside MULTI is not allowed")
    used, watched = session.transaction.keys, session.transaction.program.watched
    keys: list[bytes] = []
    for key in arguments:
        # Too many keys fail the transaction, not WATCH: a pipelined EXEC would run unguarded after a refused WATCH.
        if key not in used and len(used) <= KEYS_MAX:
            used.add(key)
            watched[key] = NO_VERSION
            keys.append(key)
    if not keys or len(used) > KEYS_MAX:
        return replies.OK
    absent = session.transaction.absent
    gets: list[StampedGet] = []

    def begin(part: Arguments) -> list[Operation]:
        gets[:] = [StampedGet(key, pins=True) for key in part]
        return list(gets)

    def take(results: list[Result], protocol: int) -> bytes | None:
        failed = worst_failure(results)
        if failed is None:
            for get, result in zip(gets, results, strict=True):
                watched[get.key] = result.version
                if not result.version and get.stamp is not None:
                    absent[get.key] = get.stamp
        return failed

    return in_windows(keys, begin, take, lambda protocol: replies.OK, WINDOW_LARGE)


@command("unwatch", 1, _FLAGS, NO_KEY, "transactions", "2.2.0", "Stops watching all keys.")
def unwatch(session: Session, arguments: Arguments) -> bytes:
    session.end_transaction()
    return replies.OK
