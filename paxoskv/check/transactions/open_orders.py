"""Decides the orders of writes that a dependency graph without forbidden cycles leaves open."""

import contextlib
from collections.abc import Callable
from typing import Final

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.events import Events, find_groups
from paxoskv.check.transactions.forcing import Forcing
from paxoskv.check.transactions.inference import Inference
from paxoskv.check.transactions.levels import Ordering
from paxoskv.check.transactions.order_search import OrderSearch
from paxoskv.check.transactions.proof import explain_contradiction
from paxoskv.check.transactions.result import Anomaly

_QUICK_STATES_PER_NODE: Final = 4
_STATES_PER_TURN: Final = 20_000
_TRIAL_BUDGET_SHARE: Final = 10


def decide_open_orders(
    inference: Inference, budget: int, holds_at_stronger_level: Callable[[int], bool]
) -> Anomaly | None:
    """None if an execution explains the history. Raises OutOfBudget if that stays unknown for some group.

    `holds_at_stronger_level` takes a budget, and is asked only if the search turns out to be long.
    """
    undecided = []
    is_strict = inference.level.ordering is Ordering.REAL_TIME
    for group in find_groups(inference):
        # Short searches cost less than forcing. They confirm a store that respects real time, promised or not, and
        # one that commits in the order in which transactions finish.
        quick = min(budget, _QUICK_STATES_PER_NODE * len(group.nodes))
        if _finds_order(OrderSearch(events := Events(inference, group, respects_real_time=True), guesses=True), quick):
            continue
        events = events if is_strict else Events(inference, group, respects_real_time=False)
        if _finds_order(OrderSearch(events, guesses=False), quick):
            continue
        if not (forcing := Forcing(events)).run():
            return explain_contradiction(forcing)
        undecided.append(events)
    searches = [[OrderSearch(each, guesses=True), OrderSearch(each, guesses=False)] for each in undecided]
    trial = budget // _TRIAL_BUDGET_SHARE
    with contextlib.suppress(OutOfBudget):
        return _search_in_turns(searches, trial)
    return None if holds_at_stronger_level(trial) else _search_in_turns(searches, budget - trial)


def _finds_order(search: OrderSearch, budget: int) -> bool:
    try:
        return search.run(budget) is None
    except OutOfBudget:
        return False


def _search_in_turns(groups: list[list[OrderSearch]], budget: float) -> Anomaly | None:
    """Run the searches of all groups in turn, so that a hard one hides no violation in another."""
    while groups:
        if budget < 0:
            raise OutOfBudget
        share = min(_STATES_PER_TURN, budget / sum(map(len, groups)))
        for searches in groups:
            for search in list(searches):
                before = search.states
                try:
                    if (anomaly := search.run(before + share)) is not None:
                        return anomaly
                    searches.clear()
                    break
                except OutOfBudget:
                    continue
                finally:
                    budget -= search.states - before
        groups = [searches for searches in groups if searches]
    return None
