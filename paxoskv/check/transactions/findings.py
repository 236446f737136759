"""Collects the anomalies that need no cycle: the first example of each, and how often it occurs."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paxoskv.check.transactions.history import Transaction
from paxoskv.check.transactions.result import Anomaly
from paxoskv.check.transactions.text import label, show, show_key


class Findings:
    """Only the first example of each anomaly is formatted, because a broken store produces them in bulk."""

    def __init__(self, transactions: Sequence[Transaction]) -> None:
        self._transactions = transactions
        self._examples: dict[str, Anomaly] = {}
        self._counts: Counter[str] = Counter()

    def add(self, name: str, template: str, *involved: int, **values: Any) -> None:
        """Record an anomaly. In `template`, {0} and so on are the involved transactions, and names are `values`."""
        self._counts[name] += 1
        if name not in self._examples:
            transactions = [self._transactions[index] for index in involved]
            texts = {field: (show_key if field == "key" else show)(value) for field, value in values.items()}
            sentence = template.format(*map(label, transactions), **texts)
            self._examples[name] = Anomaly(name, sentence, tuple({each.number: each for each in transactions}.values()))

    def anomalies(self) -> list[Anomaly]:
        """The examples, in the order in which they were found."""
        return [replace(example, count=self._counts[name]) for name, example in self._examples.items()]
