"""Checks that the keys which a transaction's caller has read are unchanged, without locking them (X28).

    caller reads y        locks on x        y is read again         Commit
    ------|-------------------|-------------^------|-------------------|------
                                            the transaction takes effect

If `y` has the same version both times, it had that value when the second read began. All locks were held by then, so
the transaction takes effect at that moment, although only its Commit decides whether it does. In between, a reader of
`x` cannot know the value. The lock on `x` is therefore *marked*, which makes readers wait for the decision (X29).
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from paxoskv.core import transaction as requests
from paxoskv.core.operations import CONDITION_FAILED
from paxoskv.core.results import Result
from paxoskv.core.stamps import Seen, Stamp, StampedGet, is_unchanged
from paxoskv.core.transaction import Answer
from paxoskv.transactions.attempt import round_keys_max
from paxoskv.transactions.results import definite, is_error
from paxoskv.transactions.scheduler import Routine
from paxoskv.transactions.services import Services
from paxoskv.transactions.transaction import FoundKey, Outcome, Transaction

FAILED_CHECK: Final = Outcome(CONDITION_FAILED, requests.encode(Answer([], has_failed_check=True)))

Found = Mapping[bytes, Seen | Result | None]
"""What the second read of each key has found, or its error. None matches no check."""


def read_checked(
    services: Services, transactions: Sequence[Transaction], locked: Mapping[bytes, FoundKey], deadline: float
) -> Routine[Found]:
    """Read the keys that the transactions check. The attempt must hold all its locks, which are those in `locked`."""
    wanted: dict[bytes, None] = {}
    for transaction in transactions:
        for key, expected in transaction.checks.items():
            # The grant of a lock has a version, but no stamp.
            if key not in locked or (isinstance(expected, Stamp) and not locked[key].version):
                wanted[key] = None
    if not wanted.keys() <= locked.keys() and not all([each.is_read_only for each in transactions]):
        services.reports.record(locked, 0, wanted)  # X18
    return (yield from read_again(services, list(wanted), locked, deadline))


def read_again(
    services: Services, keys: list[bytes], locked: Collection[bytes], deadline: float
) -> Routine[dict[bytes, Seen | Result | None]]:
    """Read keys without waiting for any lock (X30). Their values are dropped as they arrive."""
    found: dict[bytes, Seen | Result | None] = {}
    window = round_keys_max(services.value_bytes_max)
    while (start := len(found)) < len(keys):
        gets = [StampedGet(key, deadline) for key in keys[start : start + window]]
        results = yield from services.reads.read_for_checks(gets, locked)
        for get, result in zip(gets, results, strict=True):
            if result is None:
                found[get.key] = None
            elif is_error(result):
                found[get.key] = definite(result)
            else:
                found[get.key] = get.seen(result)
    return found


def find_failure(transaction: Transaction, found: Found, states: Mapping[bytes, FoundKey]) -> Outcome | Result | None:
    """Return FAILED_CHECK, or the error of a read that could have decided the checks, or None if they all pass."""
    error = None
    for key, expected in transaction.checks.items():
        if key in states and (states[key].version or not isinstance(expected, Stamp)):
            if expected != states[key].version:
                return FAILED_CHECK
        elif isinstance(later := found[key], Result):
            error = later
        elif not is_unchanged(expected, later):
            return FAILED_CHECK
    return error
