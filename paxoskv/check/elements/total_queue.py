"""Checks that what goes into a queue comes out, and that nothing else does. This is Jepsen's `total-queue`.

Order and time play no part in the two rules, which compare multisets:

1. No element is *invented*: each one that came out has an enqueue, whatever that enqueue's outcome.
2. No element is *lost*: each acknowledged enqueue has a delivery of its own. An unanswered dequeue excuses nothing,
   because an at-least-once queue must deliver its element again.

Jepsen assumes that the history ends with a drain, and otherwise calls the queue's contents lost. Here the second rule
needs evidence: the queue must have been drained after the element's enqueue had finished. Otherwise, or if a drain was
not answered and so may have taken anything, the verdict is unknown.
"""

import math
from collections import Counter
from collections.abc import Hashable
from dataclasses import dataclass, replace
from typing import Any

from paxoskv.check.elements.accounting import QueueTally, delivered_by
from paxoskv.check.elements.calls import NO_CALL, Call, Violation, name_elements
from paxoskv.check.elements.task import ElementTask
from paxoskv.check.key_value.normal import Tick
from paxoskv.check.model.model import ModelOperation
from paxoskv.check.model.notation import printing_in
from paxoskv.check.model.state_guard import initial_state
from paxoskv.check.models import EMPTY_QUEUE, element_of
from paxoskv.check.sentences import count_of, printable
from paxoskv.check.verdict import KeyVerdict, Verdict, Way


@dataclass(frozen=True, slots=True)
class TotalQueueTask(ElementTask):
    """One key of a history of `TotalQueue`."""

    def decide(self, budget: int, tick: Tick) -> KeyVerdict:
        """Check the key, in one pass and without a search."""
        found = KeyVerdict(self.key, Verdict.OK, Way.TOTAL_QUEUE, "the model only counts elements", len(self))
        initial: Any = initial_state(self.model, self.initial)
        tally, drain = QueueTally(self.operations, initial), self._final_drain()
        has_lost_drain = any(each.kind == "drain" and each.outcome == "unknown" for each in self.operations)
        with printing_in(self.operations[0].notation):
            if drain is not None and not has_lost_drain and (lost := self._lost_before(drain, tally)):
                return self._with_violation(found, self._loss(lost, drain))
            if tally.invented:
                return self._with_violation(found, self._invention(list(tally.invented)))
            if not tally.missing:
                return found
            missing = list(tally.missing.elements())
            why = "a drain has no result" if has_lost_drain else "the queue was not drained at the end"
            noun = "element" if len(missing) == 1 else "elements"
            sentence = f"Loss cannot be decided: {noun} {name_elements(missing)} never came out, but {why}."
        return replace(found, verdict=Verdict.UNKNOWN, sentence=printable(sentence))

    def _final_drain(self) -> ModelOperation | None:
        """The answered drain that began last. A test may instead dequeue until it finds the queue empty.

        During a test, a queue can be empty while an element waits for its redelivery. A drain therefore counts only if
        no enqueue or unanswered dequeue began after it had finished. An empty dequeue, which may just be an ordinary
        call of the test, must also have begun after all of those, and after every dequeue that returned an element.
        """
        unsettling = [each for each in self.operations if each.kind == "enqueue" or each.outcome == "unknown"]
        deliveries = [each for each in self.operations if each.answered and each.result is not None]
        settled_at = max((each.start for each in unsettling), default=-math.inf)
        quiet_at = max([settled_at, *(each.start for each in deliveries)])
        drains = [each for each in self.operations if _has_found_nothing(each) and each.start > quiet_at]
        drains += [
            each
            for each in self.operations
            if each.kind == "drain" and each.answered and each.finish is not None and each.finish >= settled_at
        ]
        return max(drains, key=lambda each: each.start, default=None)

    def _lost_before(self, drain: ModelOperation, tally: QueueTally) -> list[Hashable]:
        """The missing elements, except for as many copies of each as were enqueued too late for the drain."""
        late = Counter(
            element_of(each)
            for each in self.operations
            if each.kind == "enqueue" and each.answered and each.finish is not None and each.finish >= drain.start
        )
        return list((tally.missing - late).elements())

    def _loss(self, lost: list[Hashable], drain: ModelOperation) -> Violation:
        first = lost[0]
        related = [
            each
            for each in self.operations
            if each.answered and (element_of(each) == first if each.kind == "enqueue" else first in delivered_by(each))
        ]
        has_come_out = any(each.kind != "enqueue" for each in related)
        fate = "came out less often than it was enqueued" if has_come_out else "never came out"
        reason = f"found the queue empty, but {name_elements([first])} {fate}"
        if unanswered := sum(each.kind == "dequeue" and each.outcome == "unknown" for each in self.operations):
            reason += f". The history has {count_of(unanswered, 'unanswered dequeue')}, but that excuses no loss"
        return Violation("lost", lost, map(_call_of, [drain, *related]), reason)

    def _invention(self, invented: list[Hashable]) -> Violation:
        culprit = next(each for each in self.operations if invented[0] in delivered_by(each))
        return Violation("invented", invented, [_call_of(culprit)], "returned it, but no call tried to enqueue it")


def _has_found_nothing(operation: ModelOperation) -> bool:
    if operation.kind != "dequeue":
        return False
    return operation.result is None if operation.answered else operation.result in EMPTY_QUEUE


def _call_of(operation: ModelOperation) -> Call:
    """A call for a proof, which needs no times."""
    return replace(NO_CALL, operation=operation)
