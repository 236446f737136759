"""Compares the checker's verdict on a history with the oracle's."""

import random

from check import oracle
from check.generator import KEY, random_history, random_shape
from paxoskv.check.checker import check
from paxoskv.check.history import History
from paxoskv.check.verdict import Verdict


def compare_seed(seed: int) -> tuple[str, str]:
    """Return the algorithm and verdict for a seed's history, and any disagreement with the oracle."""
    rng = random.Random(seed)
    return compare_history(random_history(rng, random_shape(rng)), seed)


def compare_history(history: History, seed: int) -> tuple[str, str]:
    """Like `compare_seed`, for a given history. `seed` labels the message."""
    operations = history.operations(KEY)
    value, version = history.initial.get(KEY, (None, None))
    initial = oracle.initial_state(value, version)
    result = check(history, orders=True)
    if not result.keys:
        return "nothing", ""
    [found] = result.keys
    if found.verdict is Verdict.UNKNOWN:
        return "unknown", f"seed {seed}: unknown"
    ok = found.verdict is Verdict.OK
    way = f"{found.way.value} {found.verdict.value}"
    if ok != oracle.has_order(operations, initial):
        return way, f"seed {seed}: {way}, but the oracle disagrees. {found.sentence}"
    if ok:
        assert found.order is not None
        disagreement = oracle.replay(operations, found.order, initial)
        return way, disagreement and f"seed {seed}: the order is invalid: {disagreement}"
    return way, ""
