"""Prepares scripts, transactions and commands over several keys for `frontends.redis.atomic`."""

from collections.abc import Callable, Iterable
from typing import Final

from paxoskv.core.operations import GET, value_bytes
from paxoskv.core.results import Result
from paxoskv.core.transaction import KEYS_MAX, bytes_max
from paxoskv.frontends.redis.atomic.job import Job
from paxoskv.frontends.redis.atomic.limits import NOT_ENABLED, TOO_MANY_KEYS, write_bytes
from paxoskv.frontends.redis.atomic.messages import Program, ProgramStep, Script
from paxoskv.frontends.redis.commands.table import Arguments, CommandError, Plan, SingleCall, find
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


def start_program(program: Program, size: int, finish: Callable[[Result, int], bytes] = job_reply) -> SingleCall:
    """Return the call that runs a program."""
    job = Job(program, size)
    job.is_read_only = all([_is_read_only(step, program) for step in program.steps])
    if len(program.keys) > 1:
        job.reads = _keys_to_read(program.steps)
    call = SingleCall(job, finish)
    call.keys, call.writes, call.is_compound = tuple(program.keys), not job.is_read_only, True
    return call


def start_command(session: Session, name: bytes, arguments: Arguments) -> SingleCall:
    """Return the call that runs one command atomically: its handler is called again, in an isolated session."""
    words = [name, *arguments]
    keys = distinct_keys(session, find(words).keys(arguments))
    return start_program(Program([words], session.protocol, keys), size_of(words))


def make_atomic(session: Session, plan: Plan, count: int) -> Plan:
    """Have the plan of a command on `count` keys run as a batch, unless it exceeds the limits of a transaction.

    Up to KEYS_MAX keys, the plan must have only one round.
    """
    if not session.is_isolated and count <= KEYS_MAX and _expects_transactions(session):
        size = sum([write_bytes(each.key, None) + value_bytes(each.argument, None) for each in plan.operations])
        plan.is_compound = plan.operations[0].kind == GET or size <= bytes_max(session.host.value_bytes_max)
    return plan


def _is_read_only(step: ProgramStep, program: Program) -> bool:
    if isinstance(step, Script):
        # A script may use a program's only key without declaring it.
        return step.read_only or (not step.keys and len(program.keys) != 1)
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
