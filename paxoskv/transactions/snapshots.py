"""Answers a read-only transaction without locks, if its keys do not change while they are read twice (X9)."""

from paxoskv.core import guard
from paxoskv.core.operations import GET, Operation
from paxoskv.core.results import Result
from paxoskv.core.transaction import READ_BYTES_MAX
from paxoskv.transactions.attempt import read_window
from paxoskv.transactions.reads import Reads
from paxoskv.transactions.results import OVERLOADED, definite, is_error, result_of
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import FoundKey, Transaction


def read_without_locks(services: Services, reads: Reads, transaction: Transaction) -> Routine[Result | None]:
    """Evaluate a read-only transaction on keys that are quiet. Returns None if it needs locks (X9)."""
    keys, deadline = transaction.keys, transaction.operation.deadline
    if len(keys) == 1:
        found: list[Result] | None = [(yield from reads.read(keys[0], deadline, None, False))]
    else:
        found = yield from _read_quiet(services, keys, deadline)
        if found is not None and not is_error(found[-1]):
            versions = _versions(found)
            found = None  # Only one pass's values are counted as retained.
            found = yield from _read_quiet(services, keys, deadline)
            # Versions never repeat, so every key had this value at a moment between the two passes.
            if found is not None and not is_error(found[-1]) and _versions(found) != versions:
                found = None
    if found is None:
        return None
    if is_error(found[-1]):
        return definite(found[-1])
    states = {}
    for key, result in zip(keys, found, strict=True):
        assert not isinstance(result.value, int)
        states[key] = FoundKey(result.value, result.version, result.expires_at, 0)
    return result_of((yield from services.evaluate(transaction, states)))


def _read_quiet(services: Services, keys: tuple[bytes, ...], deadline: float) -> Routine[list[Result] | None]:
    """Read all keys, ending with an error if there is one. Returns None if a key is locked, absent or too much.

    An absent key has no version, so it may have existed between two reads.
    """
    found: list[Result] = []
    size = 0
    while (start := len(found)) < len(keys):
        gets = [Operation(GET, key, deadline=deadline) for key in keys[start : start + read_window(start, size)]]
        for each in (yield from services.scheduler.execute_all(gets)):
            seen, result = guard.split(each)
            found.append(result)
            if is_error(result):
                return found
            if seen.lock is not None or type(result.value) is not bytes:
                return None
            size += len(result.value)
        if size > READ_BYTES_MAX:
            return None
        if not services.may_retain(size):
            return [OVERLOADED]
    return found


def _versions(results: list[Result]) -> list[int]:
    return [result.version for result in results]
