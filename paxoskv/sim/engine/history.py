"""Converts the calls of a simulation run to a history and checks it for linearizability."""

import itertools
import math
from collections.abc import Iterator, Sequence

from paxoskv import check
from paxoskv.check.history import History
from paxoskv.check.history import Operation as Checked
from paxoskv.core import errors, operations
from paxoskv.core.scan import Item, ScanOperation
from paxoskv.core.system_keys import is_system_key
from paxoskv.sim.engine.call import FAILED, OK, RecordedCall

# Search states per key. Many unknown outcomes make the search exponential, and such a key is left undecided.
_BUDGET = 20_000


def outcome_of(status: int) -> str:
    """Return the checker's outcome name for a non-error status."""
    return "ok" if status in (operations.OK, operations.ABSENT) else errors.BY_STATUS[status].code


def _operations(calls: Sequence[RecordedCall]) -> tuple[list[Checked], dict[int, int]]:
    """Convert calls to single-key operations. Also returns a map from each scan-derived get to its call number.

    A scan page becomes a get of every key in its range, including the keys it omits, so a skipped key is detected.

    An expiry becomes a conditional delete of the put's version, with unknown outcome. Clocks are arbitrary, so it may
    take effect at any time after the put or never, but an expired value must not reappear.
    """
    checked = [_checked(number, call) for number, call in enumerate(calls, 1) if call.page is None]
    keys = sorted({operation.key for operation in checked})
    numbers = itertools.count(len(calls) + 1)
    of_call: dict[int, int] = {}
    for number, call in enumerate(calls, 1):
        if call.page is not None and call.outcome == OK:
            for get in _gets(numbers, call, call.page, keys):
                checked.append(get)
                of_call[get.number] = number
    versions = {
        seen.result: seen.version
        for seen in checked
        if seen.version and (seen.kind == "get" or seen.outcome == "condition-failed")
    }
    for number, call in enumerate(calls, 1):
        if call.lifetime_ms is not None and call.outcome != FAILED and call.status <= operations.OK:
            _, key, value, _ = call.request
            version = call.version or versions.get(value)
            checked.append(_expiry(next(numbers), number, key, call.start, version))
    return checked, of_call


def covered_keys(page: ScanOperation, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Item | None]]:
    """Yield each of the keys in a page's range with its item, or with None if the page omits it."""
    shown = {item.key: item for item in page.items if not is_system_key(item.key)}
    unknown = shown.keys() - set(keys)
    assert not unknown, f"a scan returned keys that were never written: {sorted(unknown)}"
    end = min([bound for bound in (page.following, page.end) if bound is not None], default=None)
    for key in keys:
        if key < page.key or (end is not None and key >= end):
            assert key not in shown, f"a page from {page.key!r} to {end!r} shows {key!r}"
        else:
            yield key, shown.get(key)


def _gets(numbers: Iterator[int], call: RecordedCall, page: ScanOperation, keys: Sequence[bytes]) -> Iterator[Checked]:
    assert call.finish is not None
    for key, item in covered_keys(page, keys):
        if item is None:
            value, version = None, None
        elif not page.keys_only:
            value, version = item.value, item.version
        else:
            # A keys-only scan shows only that the key exists, which a get cannot express.
            continue
        yield Checked(
            next(numbers),
            call.process,
            "get",
            key,
            call.start,
            call.finish,
            "ok",
            None,
            None,
            value,
            version,
        )


def _expiry(number: int, put: int, key: bytes, start: float, version: int | None) -> Checked:
    return Checked(
        number,
        f"the expiry of operation {put}",
        "delete",
        key,
        start,
        None,
        "unknown",
        None,
        version,
        None,
        None,
    )


def _checked(number: int, call: RecordedCall) -> Checked:
    kind, key, argument, condition = call.request
    outcome = outcome_of(call.status) if call.outcome == OK else "failed" if call.outcome == FAILED else "unknown"
    result: bytes | int | bool | None = call.value
    if kind == operations.DELETE and outcome == "ok":
        result = call.status == operations.OK
    return Checked(
        number,
        call.process,
        operations.KIND_NAMES[kind],
        key,
        call.start,
        call.finish,
        outcome,
        argument,
        condition,
        result,
        call.version if call.outcome == OK else None,
    )


def judge(calls: Sequence[RecordedCall]) -> tuple[str, list[int], int]:
    """Check the calls for linearizability.

    Returns the violation ("" if none), the 1-based numbers of the counterexample's calls in completion order, and the
    number of undecided keys.
    """
    checked, of_call = _operations(calls)
    result = check.check(History(checked), budget=_BUDGET)
    undecided = sum(key.verdict is check.Verdict.UNKNOWN for key in result.keys)
    violations = result.violations
    if not violations:
        return "", [], undecided
    proof = sorted(violations[0].witness, key=lambda one: math.inf if one.finish is None else one.finish)
    numbers = [of_call.get(one.number, one.number) for one in proof]
    name = violations[0].key.decode(errors="backslashreplace")
    return f"key {name}: {violations[0].sentence}", [number for number in numbers if number <= len(calls)], undecided
