"""Turns scripts, transactions and commands over several keys into jobs for `frontends.redis.atomic`."""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.guard_operations import Write
from paxoskv.core.results import Result
from paxoskv.core.transaction import KEYS_MAX, bytes_max
from paxoskv.frontends.redis.atomic.job import Job
from paxoskv.frontends.redis.atomic.limits import NOT_ENABLED, TOO_MANY_KEYS, write_bytes
from paxoskv.frontends.redis.atomic.messages import Program, ProgramStep, Script
from paxoskv.frontends.redis.commands.table import Arguments, CommandError, SingleCall, find
from paxoskv.frontends.redis.session import Session

_WORD_OVERHEAD_BYTES: Final = 48
# These neither return nor copy a value. EXPIRE is missing, because a transaction writes a key's value with its expiry.
_IGNORES_VALUES: Final = frozenset(
    ("set", "setex", "psetex", "setnx", "mset", "msetnx", "del", "unlink", "exists", "touch", "type", "ttl", "pttl",
     "expiretime", "pexpiretime")
)  # fmt: skip
_USES_VALUE: Final = frozenset((b"GET", b"IFEQ"))
"""With one of these options, SET returns or compares the stored value."""


def size_of(words: list[bytes]) -> int:
    """Estimate the memory that a command takes."""
    return sum(map(len, words)) + _WORD_OVERHEAD_BYTES * len(words)


def _expects_transactions(session: Session) -> bool:
    return session.host.has_transactions or session.host.awaits_transactions()


def check_key_count(session: Session, count: int) -> None:
    """Raise CommandError unless a job may have this many distinct keys."""
    if count > 1 and not _expects_transactions(session):
        raise CommandError(NOT_ENABLED)
    if count > KEYS_MAX:
        raise CommandError(TOO_MANY_KEYS)


def distinct_keys(session: Session, keys: Iterable[bytes]) -> list[bytes]:
    """Return the keys for a `Program`. Raises CommandError if there are too many."""
    distinct = set(keys)
    check_key_count(session, len(distinct))
    return sorted(distinct)


def job_reply(result: Result, protocol: int) -> bytes:
    """Return the reply that the worker encoded."""
    assert isinstance(result.value, bytes)
    return result.value


def start_program(
    session: Session, program: Program, size: int, finish: Callable[[Result, int], bytes] = job_reply
) -> SingleCall:
    """Return the call that runs a program."""
    job = Job(program, size, session.access)
    if len(program.keys) < 2:
        return SingleCall(job, finish)
    job.reads = _keys_to_read(program.steps)
    job.is_read_only = all([_is_read_only(step) for step in program.steps])
    return _call_on_several_keys(job, finish)


def start_command(session: Session, name: bytes, arguments: Arguments) -> SingleCall:
    """Return the call that runs one command atomically: its handler is called again, in an isolated session."""
    words = [name, *arguments]
    keys = distinct_keys(session, find(words).keys(arguments))
    return start_program(session, Program([words], session.protocol, keys), size_of(words))


def try_atomic_puts(session: Session, pairs: Arguments) -> SingleCall | None:
    """Return the call that sets several keys atomically, or None if that is needless or impossible."""
    if session.is_isolated or len(pairs) > 2 * KEYS_MAX or not _expects_transactions(session):
        return None
    values = dict(zip(pairs[::2], pairs[1::2], strict=True))
    size = sum([write_bytes(key, value) for key, value in values.items()])
    if len(values) < 2 or size > bytes_max(session.host.value_bytes_max):
        return None
    job = Job(Program([], session.protocol, sorted(values)), size, session.access)
    job.reads = []
    job.puts = {key: Write(value) for key, value in values.items()}
    return _call_on_several_keys(job, job_reply)


def _call_on_several_keys(job: Job, finish: Callable[[Result, int], bytes]) -> SingleCall:
    call = SingleCall(job, finish)
    call.keys = tuple(job.program.keys)
    return call


def _is_read_only(step: ProgramStep) -> bool:
    if isinstance(step, Script):
        return step.read_only or not step.keys
    return isinstance(step, bytes) or "write" not in find(step).flags


def _keys_to_read(steps: list[ProgramStep]) -> list[bytes]:
    """Return the keys whose stored values the steps may use. For any other key, the worker gets an empty value."""
    needed: dict[bytes, None] = {}
    replaced: set[bytes] = set()
    for step in steps:
        used: Iterable[bytes] = ()
        if isinstance(step, Script):
            used = step.keys
        elif isinstance(step, list):
            spec = find(step)
            name, keys = spec.name, spec.keys(step[spec.words :])
            set_uses_value = name == "set" and any([word.upper() in _USES_VALUE for word in step[3:]])
            if name not in _IGNORES_VALUES or set_uses_value:
                used = keys[:1] if spec.has_destination else keys
            # Only forms that cannot fail count: a transaction continues after an error.
            elif (name == "set" and len(step) == 3) or (name == "mset" and len(step) % 2) or name in ("del", "unlink"):
                replaced.update(keys)
        needed.update({key: None for key in used if key not in replaced})
    return list(needed)
