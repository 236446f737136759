"""Answers a read-only transaction without locks, if its keys do not change while they are read twice (X9)."""

from paxoskv.core import guard
from paxoskv.core.results import Result
from paxoskv.core.stamps import Seen, StampedGet, is_unchanged
from paxoskv.core.transaction import READ_BYTES_MAX
from paxoskv.transactions import checks
from paxoskv.transactions.attempt import read_window, round_keys_max
from paxoskv.transactions.results import OVERLOADED, definite, is_error, result_of
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import FoundKey, Transaction

_Pass = list[tuple[Result, Seen | None]]
"""For each key, its value and what to compare with another read."""


def read_without_locks(services: Services, transaction: Transaction) -> Routine[Result | None]:
    """Evaluate a read-only transaction on keys that are quiet. Returns None if it needs locks (X9)."""
    keys, deadline = transaction.keys, transaction.operation.deadline
    if not isinstance(found := (yield from _read_snapshot(services, transaction)), list):
        return None if found is None else definite(found)
    states = {}
    for key, (result, _) in zip(keys, found, strict=True):
        assert not isinstance(result.value, int)
        states[key] = FoundKey(result.value, result.version, result.expires_at, 0)
    if transaction.checks:
        # The moment of the snapshot lies between the caller's reads and these.
        others = [key for key in transaction.checks if key not in states]
        later = yield from checks.read_again(services, others, (), deadline)
        later.update(zip(keys, [seen for _, seen in found], strict=True))
        if (failure := checks.find_failure(transaction, later, states)) is not None:
            return failure if isinstance(failure, Result) else result_of(failure)
    return result_of((yield from services.evaluate(transaction, states)))


def _read_snapshot(services: Services, transaction: Transaction) -> Routine[_Pass | Result | None]:
    """Return the keys as they were at one moment, or an error, or None if that needs locks."""
    keys, deadline = transaction.keys, transaction.operation.deadline
    if len(keys) == 1:
        get = StampedGet(keys[0], deadline)
        result = yield from services.reads.read(get, None, False)
        return result if is_error(result) else [(result, get.seen(result))]
    if not isinstance(found := (yield from _read_quiet(services, keys, deadline)), list):
        return found
    if transaction.begins_hold and not all([result.version for result, _ in found]):
        return None  # Its caller is likely to create the absent key, and gets the hold that it has asked for (X17).
    earlier = [seen for _, seen in found]
    found = None  # Only one pass's values are counted as retained.
    if not isinstance(found := (yield from _read_quiet(services, keys, deadline)), list):
        return found
    # A key that has not changed had this value at the moment between the two passes.
    is_quiet = all([is_unchanged(first, second) for first, (_, second) in zip(earlier, found, strict=True)])
    return found if is_quiet else None


def _read_quiet(services: Services, keys: tuple[bytes, ...], deadline: float) -> Routine[_Pass | Result | None]:
    """Read all keys once. Returns an error, or None if a key is locked or the values are too large."""
    found: _Pass = []
    size = 0
    while (start := len(found)) < len(keys):
        window = min(read_window(start, size), round_keys_max(services.value_bytes_max))
        gets = [StampedGet(key, deadline) for key in keys[start : start + window]]
        results = yield from services.scheduler.execute_all(gets)
        for get, each in zip(gets, results, strict=True):
            guarded, result = guard.split(each)
            if is_error(result):
                return result
            if guarded.lock is not None:
                return None
            found.append((result, get.seen(result)))
            size += len(result.value) if type(result.value) is bytes else 0
        if size > READ_BYTES_MAX:
            return None
        if not services.may_retain(size):
            return OVERLOADED
    return found
