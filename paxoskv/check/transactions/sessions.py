"""The order in which each client ran its transactions, for the strong session levels."""

import math
from typing import Final

from paxoskv.check.transactions.graph import PROCESS, Dependency
from paxoskv.check.transactions.history import TransactionHistory
from paxoskv.check.transactions.inference import Inference
from paxoskv.check.transactions.progress import Progress
from paxoskv.check.transactions.text import label
from paxoskv.check.transactions.validation import InvalidTransaction

_RAN_BEFORE: Final = Dependency(PROCESS, "the same client ran {source} before {target}", "", None)


def find_sessions(history: TransactionHistory, progress: Progress) -> list[tuple[int, int]]:
    """Pair each transaction with its client's last committed one before it. Raises InvalidTransaction if they overlap.

    An unanswered transaction may commit at any later time, so nothing has to follow it.
    """
    transactions, pairs = history.transactions, []
    latest: dict[int | str, int] = {}
    # Of two that start at one tick of the clock, one that also finishes at it came first. So may an unanswered one.
    ranks = [
        (each.start, history.has_real_time and each.start < each.deadline < math.inf, each.number)
        for each in transactions
    ]
    for index in progress.over(sorted(range(len(transactions)), key=ranks.__getitem__)):
        transaction = transactions[index]
        if transaction.outcome == "failed":
            continue
        if (before := latest.get(transaction.client)) is not None:
            if history.has_real_time and transactions[before].deadline > transaction.start:
                raise InvalidTransaction(
                    transaction.number,
                    f"it overlaps {label(transactions[before])} of the same client, so they form no session; give each "
                    "thread its own client, or choose a --consistency without strong-session",
                )
            pairs.append((before, index))
        if transaction.outcome == "ok":
            latest[transaction.client] = index
    return pairs


def add_session_edges(inference: Inference, pairs: list[tuple[int, int]]) -> None:
    for before, after in inference.progress.over(pairs):
        if after in inference.committed:
            inference.graph.add(before, after, _RAN_BEFORE)
