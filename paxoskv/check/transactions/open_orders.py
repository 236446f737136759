"""Decides the orders of writes that a dependency graph without forbidden cycles leaves open."""

from typing import Final

from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.transactions.events import Events, Group, find_groups
from paxoskv.check.transactions.forcing import Forcing
from paxoskv.check.transactions.inference import Inference
from paxoskv.check.transactions.levels import Ordering
from paxoskv.check.transactions.order_search import OrderSearch
from paxoskv.check.transactions.proof import explain_contradiction
from paxoskv.check.transactions.result import Anomaly

_QUICK_STATES_PER_NODE: Final = 4


def decide_open_orders(inference: Inference, budget: int) -> Anomaly | None:
    """None if an execution explains the history. Raises OutOfBudget if that stays unknown for some group."""
    undecided = []
    for group in find_groups(inference):
        if _has_obvious_order(inference, group, budget):
            continue
        events = Events(inference, group, respects_real_time=inference.level.ordering is Ordering.REAL_TIME)
        if not (forcing := Forcing(events)).run():
            return explain_contradiction(forcing)
        undecided.append(events)
    is_decided, remaining = True, float(budget)
    for number, events in enumerate(undecided):
        search = OrderSearch(events)
        try:
            if (anomaly := search.run(remaining / (len(undecided) - number))) is not None:
                return anomaly
        except OutOfBudget:
            is_decided = False
        remaining -= search.states
    if not is_decided:
        raise OutOfBudget
    return None


def _has_obvious_order(inference: Inference, group: Group, budget: int) -> bool:
    """Most stores respect real time even where they do not promise it. A short search then costs less than forcing."""
    events = Events(inference, group, respects_real_time=True)
    try:
        return OrderSearch(events).run(min(budget, _QUICK_STATES_PER_NODE * len(group.nodes))) is None
    except OutOfBudget:
        return False
