"""Divides the search effort among keys, so that a hard key does not delay a plain violation on another.

Every key first gets a small budget. Keys that remain undecided start over with a larger one, and then with the full
budget. One violation decides the history, so the later rounds end as soon as there is one.
"""

import math
import time
from collections.abc import Callable, Iterator
from typing import Final

from paxoskv.check.key_value.normal import Tick
from paxoskv.check.running.runner import STOPPED, Runner, SearchJob, Task
from paxoskv.check.verdict import KeyVerdict, Verdict, Way

OnKey = Callable[[KeyVerdict], None]

TIMED_OUT: Final = "the timeout expired"
"""The `why` of a verdict that the timeout left undecided."""
_EARLY_BUDGETS: Final = (2_000, 50_000)
_STATES_PER_OPERATION: Final = 2
"""Added to the early budgets: even a search that never backtracks visits a state per operation."""


def describe_timeout(seconds: float) -> str:
    """The sentence for a key that a timeout left undecided."""
    return f"Undecided: the timeout of {seconds:g} s expired."


def _may_need_budget(verdict: KeyVerdict) -> bool:
    return verdict.verdict is Verdict.UNKNOWN and verdict.way is not Way.TOTAL_QUEUE


class Schedule:
    """One check of a history. `load` is called for each attempt, so that few keys are in memory at a time."""

    def __init__(self, load: Callable[[bytes], Task], budget: int, timeout: float | None, exhaustive: bool) -> None:
        self.timed_out = False
        """Whether the timeout left a key undecided."""
        self._load = load
        self._budget = budget
        self._timeout = math.inf if timeout is None else timeout
        self._deadline = time.monotonic() + self._timeout
        self._exhaustive = exhaustive
        self._verdicts: dict[bytes, KeyVerdict] = {}
        self._settled = False
        """A violation makes further rounds unnecessary."""

    def run(self, keys: list[bytes], runner: Runner, on_key: OnKey, tick: Tick) -> list[KeyVerdict]:
        """The verdicts in the order of `keys`. `on_key` gets each one when it is final."""
        remaining = keys
        should_stop = self.is_past_deadline
        for planned in (*_EARLY_BUDGETS, self._budget):
            base = planned if len(remaining) > 1 else self._budget
            retry = set()
            for verdict in runner(self._attempts(remaining, base), should_stop, tick):
                self._record(verdict)
                if verdict.why == STOPPED:
                    self._explain_stop(verdict)
                elif _may_need_budget(verdict) and self._allowance(base, verdict.operations) < self._budget:
                    retry.add(verdict.key)
                    continue
                on_key(verdict)
            remaining = [key for key in remaining if key in retry]
            should_stop = self._is_past_deadline_or_settled
        return [self._verdicts[key] for key in keys]

    def _attempts(self, keys: list[bytes], base: int) -> Iterator[SearchJob]:
        for task in map(self._load, keys):
            yield SearchJob(task, self._allowance(base, len(task)))

    def _allowance(self, base: int, operations: int) -> int:
        return min(self._budget, base + _STATES_PER_OPERATION * operations)

    def is_past_deadline(self) -> bool:
        """Whether the timeout has expired."""
        return time.monotonic() >= self._deadline

    def _is_past_deadline_or_settled(self) -> bool:
        return self._settled or self.is_past_deadline()

    def _record(self, verdict: KeyVerdict) -> None:
        if earlier := self._verdicts.get(verdict.key):
            verdict.seconds += earlier.seconds
            verdict.states = max(verdict.states, earlier.states)
        self._verdicts[verdict.key] = verdict
        if verdict.verdict is Verdict.ILLEGAL and not self._exhaustive:
            self._settled = True

    def _explain_stop(self, verdict: KeyVerdict) -> None:
        if self.is_past_deadline():
            self.timed_out = True
            verdict.why, verdict.sentence = TIMED_OUT, describe_timeout(self._timeout)
        else:
            verdict.why = "another key is not linearizable"
            verdict.sentence = "Undecided: the search stopped at a violation on another key; --exhaustive continues it."
