"""Human-readable descriptions of operations, results and guards, used only in traces.

Guards and the operations on them are binary encodings; see `core.guard`.
"""

from paxoskv.core import guard as guards
from paxoskv.core import guard_operations
from paxoskv.core.guard_operations import Acquire, Commit, Evict, Release, Reserve, Write
from paxoskv.core.operations import ERROR_STATUS_MIN, GUARD, KIND_NAMES, LOCKED, Argument
from paxoskv.core.results import Result
from paxoskv.core.text import shown, text, words


def operation(kind: int, argument: Argument) -> tuple[str, str | int | None]:
    """Return an operation's name and its argument. A GUARD operation is named by what it does."""
    if kind != GUARD:
        return KIND_NAMES[kind], shown(argument)
    assert type(argument) is bytes
    request = guard_operations.decode(argument)
    if isinstance(request, Acquire):
        return "acquire", f"under anchor {text(request.anchor)}" if request.anchor else "as anchor"
    if isinstance(request, Commit):
        changes = guards.decode_decision(request.decision).items()
        others = [f"{text(key)} {_write(each.write)}" for key, each in changes if each.write is not None]
        return "commit", ", ".join([_write(request.write), *others])
    if isinstance(request, Release):
        return "release", None if request.write is None else _write(request.write)
    if isinstance(request, Reserve):
        return "reserve", None
    if isinstance(request, Evict):
        return "evict", None
    return "retry", words(KIND_NAMES[request.kind], request.argument)


def _write(write: Write | None) -> str:
    if write is None:
        return "unchanged"
    return "deleted" if write.value is None else f"= {text(write.value)}"


def result(of: Result) -> str:
    """Return a result's status and value. The packed values that go with a guard's statuses are left out."""
    return words(str(of.status), None if LOCKED <= of.status < ERROR_STATUS_MIN else of.value)


def guard(encoded: bytes) -> dict[str, str]:
    """Return the `guard` field of a key's description, or no field if the key has no guard."""
    if not encoded:
        return {}
    decoded = guards.decode(encoded)
    parts: list[str] = []
    if (lock := decoded.lock) is not None:
        role = f"under anchor {text(lock.anchor)}" if lock.anchor else "as anchor"
        parts.append(f"locked by node {lock.node} {role}{', committed' if lock.decision else ''}")
    if decoded.queue:
        parts.append("queue: " + ", ".join([f"node {place.node}" for place in decoded.queue]))
    return {"guard": "; ".join(parts)}
