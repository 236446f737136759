"""Checks a FIFO queue with distinct elements in O(n log n) time, without a search.

An *item* is an element with its enqueue and its dequeue, or a dequeue that found the queue empty. A drain is not
atomic: it is a dequeue for each element that it lists, in that order, and then an empty one. A history is linearizable
exactly if its items can be lined up, and their calls given points, such that:

- the points of the enqueues never decrease along the line, and neither do those of the dequeues;
- an element is enqueued no later than it is dequeued;
- an empty dequeue is no earlier than the dequeues ahead of it, and no later than the enqueues behind it.

**Unanswered calls** are settled first. An unanswered enqueue ran if its element was returned. Otherwise it is dropped,
because a valid order stays valid without an element and the unanswered dequeue that took it. The *unreturned* elements,
whose enqueues were answered, were taken by unanswered dequeues or stayed in the queue. The k-th enqueue to finish gets
the k-th unanswered dequeue to start, and an unanswered drain takes any number. No valid line is lost by this choice: if
u is ahead of v although its enqueue finished later, u can move directly behind v and share its points, because an
unanswered dequeue has no deadline. The same move puts the elements of a drain that returned a set in order.

**The rules** are those of Henzinger, Sezgin and Vafeiadis (Aspect-Oriented Linearizability Proofs, 2013), with the last
one as in Bouajjani, Emmi, Enea and Hamza (On Reducing Linearizability to State Reachability, 2015):

1. No element is returned that was not enqueued, or before its enqueue began.
2. No element is returned twice.
3. If x was enqueued before the enqueue of y began, then y is not dequeued before x. That is, the dequeue of y does not
   finish before that of x begins, and no drain lists y before x.
4. An element is certainly in the queue from the finish of its enqueue to the start of its dequeue. These spans do not
   cover the whole of an empty dequeue.

Each rule is *sound*, because no queue that runs one call at a time can break it.

The rules are *complete*, because `_line_up` builds a valid line unless one of them is broken. It gives each call the
earliest possible point. Let m be the remaining item whose enqueue is due first. The next item is an empty dequeue, if
one fits before m is due. Otherwise it is, among the elements that can be enqueued by then, the one whose dequeue starts
first. `_line_up` is stuck only if that dequeue starts after the dequeue of some remaining item y has finished. The
dequeue of m, which was a candidate too, then also starts after that of y has finished.

- If y is an element, it was not a candidate, or it would have been chosen. So its enqueue began after that of m had
  finished, which breaks rule 3.
- If y is an empty dequeue, suppose that no span covers some time t during y. `_line_up` prefers the elements whose
  dequeues start by t, and these include all whose enqueues are due before t. Once they are placed, y fits at t and is
  chosen. As y remains, there is no such t, which breaks rule 4.
"""

import bisect
import heapq
import itertools
import operator
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, NoReturn

from paxoskv.check.elements.calls import NEVER, NO_CALL, Call, NotDistinct, Poll, Violation, name_elements, to_calls
from paxoskv.check.model.model import ModelOperation
from paxoskv.check.model.notation import abbreviate
from paxoskv.check.model.tagging import tag_model_value
from paxoskv.check.models import element_of
from paxoskv.check.sentences import count_of

_ITEMS_PER_POLL: Final = 1024
_by_start: Final = operator.attrgetter("start")


@dataclass(slots=True, eq=False)
class _Item:
    element: Hashable
    """None for an empty dequeue."""
    enqueue: Call
    """For an empty dequeue, the call whose start it cannot precede: itself, or the enqueue of an element of its
    drain."""
    dequeue: Call
    due: int
    """The latest possible point of the enqueue."""
    follows: bool = False
    """Whether the item before it in `QueueCheck._items` belongs to the same drain."""
    is_placed: bool = False


class QueueCheck:
    """Checks one queue. The constructor raises NotDistinct."""

    def __init__(self, operations: Sequence[ModelOperation], initial: Sequence[Hashable], poll: Poll) -> None:
        self._poll = poll
        self._enqueues: dict[Hashable, Call] = {}
        self._failed: dict[Hashable, Call] = {}
        """Failed enqueues, which serve only to explain an invented element."""
        self._answers: list[tuple[Call, list[Hashable]]] = []
        """The answered dequeues and drains, each with what its dequeues returned."""
        self._unanswered: list[Call] = []
        """The unanswered dequeues and drains."""
        self._items: list[_Item] = []
        self._unreturned: list[_Item] = []
        """The items of the unreturned elements. Their enqueues finish, and their dequeues start, in this order."""
        for time, element in enumerate(initial, -len(initial)):
            self._add_enqueue(element, Call(time, time, None))
        for operation, call in zip(operations, to_calls(operations), strict=True):
            if operation.kind == "enqueue":
                if operation.outcome == "failed":
                    self._failed[element_of(operation)] = call
                else:
                    self._add_enqueue(element_of(operation), call)
            elif operation.outcome == "ok":
                self._answers.append((call, _returned_by(operation)))
            elif operation.outcome == "unknown":
                self._unanswered.append(call)
        poll()

    def _add_enqueue(self, element: Hashable, call: Call) -> None:
        if self._enqueues.setdefault(element, call) is not call:
            raise NotDistinct(f"{abbreviate(element)} is enqueued more than once", self._enqueues[element], call)

    def find_order(self) -> list[Call]:
        """A valid order, in which a drain appears once for each of its dequeues. Raises Violation."""
        returned = self._match_dequeues()
        self._poll()
        for call, elements in self._answers:
            self._add_items(call, elements)
        self._assign_unanswered(returned)
        self._poll()
        points = self._line_up()
        points.sort(key=operator.itemgetter(0))  # The sort is stable, so equal points keep the order of the line.
        return [call for point, call in points if point < NEVER and call.operation is not None]

    def _match_dequeues(self) -> dict[Hashable, Call]:
        """Check rules 1 and 2, and return the dequeue of each returned element."""
        returned: dict[Hashable, Call] = {}
        invented: dict[Hashable, Call] = {}
        repeated: dict[Hashable, Call] = {}
        for call, elements in self._answers:
            for element in elements:
                if element is None:
                    continue
                if call.finish < self._enqueues.get(element, NO_CALL).start:
                    invented.setdefault(element, call)
                elif element in returned:
                    repeated.setdefault(element, call)
                else:
                    returned[element] = call
        for element, call in invented.items():
            if element in self._enqueues:
                calls, reason = [call, self._enqueues[element]], "returned it before its enqueue began"
            elif element in self._failed:
                calls, reason = [call, self._failed[element]], "returned it, but its enqueue failed"
            else:
                calls, reason = [call], "returned it, but no call enqueued it"
            raise Violation("invented", list(invented), calls, reason)
        for element, call in repeated.items():
            reason = "returned it twice" if returned[element] is call else "returned it, and so did another call"
            raise Violation("repeated", list(repeated), [call, returned[element], self._enqueues[element]], reason)
        return returned

    def _add_items(self, call: Call, elements: list[Hashable]) -> None:
        """Add the items of a dequeue or a drain, and check rule 3 within the drain."""
        if len(elements) > 1 and call.operation and isinstance(call.operation.result, set | frozenset):
            elements = [*sorted(elements[:-1], key=lambda element: self._enqueues[element].finish), None]
        newest: _Item | None = None
        for element in elements:
            if element is None:
                after = call if newest is None else max(call, newest.enqueue, key=_by_start)
                item = _Item(None, after, call, call.finish, newest is not None)
            else:
                enqueue = self._enqueues[element]
                item = _Item(element, enqueue, call, min(enqueue.finish, call.finish), newest is not None)
                if newest is None or newest.enqueue.start < enqueue.start:
                    newest = item
                elif enqueue.finish < newest.enqueue.start:
                    _explain_overtaking(item, newest)
            self._items.append(item)

    def _assign_unanswered(self, returned: dict[Hashable, Call]) -> None:
        unreturned = [pair for pair in self._enqueues.items() if pair[0] not in returned and pair[1].finish < NEVER]
        unreturned.sort(key=lambda pair: pair[1].finish)
        for (element, enqueue), dequeue in zip(unreturned, self._unanswered_dequeues(), strict=False):
            self._unreturned.append(_Item(element, enqueue, dequeue, enqueue.finish))
        self._items += self._unreturned

    def _unanswered_dequeues(self) -> Iterator[Call]:
        """An endless series of the calls that can take an unreturned element, by their start."""
        for call in sorted(self._unanswered, key=_by_start):
            yield from itertools.repeat(call) if call.operation and call.operation.kind == "drain" else (call,)
        yield from itertools.repeat(NO_CALL)

    def _line_up(self) -> list[tuple[int, Call]]:
        """The point of each call, in the order of the line. Raises Violation."""
        items = self._items
        # The first remaining item is at the end of these lists. Among the items of a drain, it is the first.
        by_due = sorted(items, key=operator.attrgetter("due"))[::-1]
        by_deadline = sorted(items, key=operator.attrgetter("dequeue.finish"))[::-1]
        # Heaps of (time, index). An item enters them once the items before it in its drain are placed.
        empties: list[tuple[int, int]] = []
        waiting: list[tuple[int, int]] = []  # Elements, by the start of their enqueue.
        candidates: list[tuple[int, int]] = []  # Elements that can be enqueued next, by the start of their dequeue.

        def admit(index: int) -> None:
            item = items[index]
            heapq.heappush(empties if item.element is None else waiting, (item.enqueue.start, index))

        for index, item in enumerate(items):
            if not item.follows:
                admit(index)
        points: list[tuple[int, Call]] = []
        enqueued_at = dequeued_at = -NEVER
        for count in range(len(items)):
            if not count % _ITEMS_PER_POLL:
                self._poll()
            while by_due[-1].is_placed:
                by_due.pop()
            while by_deadline[-1].is_placed:
                by_deadline.pop()
            due = by_due[-1].due
            while waiting and waiting[0][0] <= due:
                _, index = heapq.heappop(waiting)
                heapq.heappush(candidates, (items[index].dequeue.start, index))
            if empties and max(dequeued_at, empties[0][0]) <= due:
                start, index = heapq.heappop(empties)
                enqueued_at = dequeued_at = max(dequeued_at, start)
            elif candidates and candidates[0][0] <= by_deadline[-1].dequeue.finish:
                start, index = heapq.heappop(candidates)
                enqueued_at = max(enqueued_at, items[index].enqueue.start)
                dequeued_at = max(dequeued_at, enqueued_at, start)
                points.append((enqueued_at, items[index].enqueue))
            else:
                self._explain(by_due[-1], by_deadline[-1])
            points.append((dequeued_at, items[index].dequeue))
            items[index].is_placed = True
            if index + 1 < len(items) and items[index + 1].follows:
                admit(index + 1)
        return points

    # Explanations.

    def _explain(self, ahead: _Item, blocked: _Item) -> NoReturn:
        """Report why `_line_up` is stuck. `ahead` and `blocked` are the items m and y of the proof."""
        # A loss is worse than a wrong order, and often its cause. Prefer the evidence that leaves no doubt about which
        # elements are lost, and then the evidence that shows the most.
        counts = [(self._count_unreturned(item), item) for item in self._items if item.element is None]
        if losses := [(not taken, passed - taken, item) for (passed, taken), item in counts if passed > taken]:
            self._explain_unreturned(max(losses, key=operator.itemgetter(0, 1))[2])
        if blocked.element is None:
            self._explain_empty(blocked)
        if ahead.dequeue.finish == NEVER:
            self._explain_unreturned(blocked)
        _explain_overtaking(ahead, blocked)

    def _count_unreturned(self, item: _Item) -> tuple[int, int]:
        """How many unreturned elements are certainly ahead of an item, and how many may have been taken before it."""
        passed = bisect.bisect_left(self._unreturned, item.enqueue.start, key=operator.attrgetter("due"))
        return passed, bisect.bisect(self._unreturned, item.dequeue.finish, key=operator.attrgetter("dequeue.start"))

    def _explain_unreturned(self, blocked: _Item) -> NoReturn:
        """Report that more unreturned elements are ahead of `blocked` than unanswered dequeues can have taken."""
        passed, taken = self._count_unreturned(blocked)
        elements = [item.element for item in self._unreturned[:passed]]
        # Unless the queue was found empty, the elements may still be in it.
        if blocked.element is None:
            kind, others, event = "lost", [], _describe_empty(blocked)
        else:
            kind, others, event = "overtaken", [blocked.element], f"returned {abbreviate(blocked.element)}"
        earlier = "before then" if blocked.element is None else "before it"
        if not taken:
            reason = f"{event}, but {abbreviate(elements[0])} was in the queue {earlier} and never came out"
            calls = [blocked.dequeue, self._unreturned[0].enqueue, blocked.enqueue]
            raise Violation(kind, elements, calls, reason + ", so it may be lost" * bool(others), others=others)
        calls = [blocked.dequeue, blocked.enqueue, *(item.enqueue for item in self._unreturned[:passed])]
        calls += [item.dequeue for item in self._unreturned[:taken]]
        at_least = passed - taken
        claim = f"At least {count_of(at_least, 'element')} {'was' if at_least == 1 else 'were'} {kind}"
        reason = (
            f"{event}, but {passed:,} elements that were in the queue {earlier} never came out. Unanswered dequeues "
            f"can have taken at most {taken:,} of them, and the history does not show which. "
            f"The {passed:,} elements are {name_elements(elements)}"
        )
        raise Violation(kind, elements, calls, reason, claim=claim, at_least=at_least, others=others)

    def _explain_empty(self, empty: _Item) -> NoReturn:
        """Report the fewest elements whose spans cover an empty dequeue."""
        remaining = sorted((item for item in self._items if item.element is not None), key=lambda item: -item.due)
        cover: list[_Item] = []
        time = empty.enqueue.start
        while time <= empty.dequeue.finish:
            enqueued = []
            while remaining and remaining[-1].due < time:
                enqueued.append(remaining.pop())
            cover.append(max(enqueued, key=lambda item: item.dequeue.start))
            assert cover[-1].dequeue.start > time, "an empty dequeue that does not fit is covered"
            time = cover[-1].dequeue.start
        # The span of an unreturned element holds for some unreturned element up to it, but not for a particular one.
        if unreturned := [item for item in cover if item.dequeue.finish == NEVER]:
            cover = list(dict.fromkeys([*cover, *self._unreturned[: self._unreturned.index(unreturned[-1])]]))
        elements = [item.element for item in cover]
        calls = [empty.dequeue, *(call for item in cover for call in (item.enqueue, item.dequeue)), empty.enqueue]
        if len(cover) == 1:
            element = abbreviate(elements[0])
            reason = f"{_describe_empty(empty)}, but {element} was in it, and the dequeue of {element} had not begun"
            raise Violation("missed", elements, calls, reason)
        reason = f"{_describe_empty(empty)}, but at every moment it held at least one of {name_elements(elements)}"
        raise Violation("missed", elements, calls, reason, claim="An element was missed", at_least=1)


def _describe_empty(item: _Item) -> str:
    return "ended with the queue empty" if item.follows else "found the queue empty"


def _explain_overtaking(first: _Item, second: _Item) -> NoReturn:
    one, other = abbreviate(first.element), abbreviate(second.element)
    when = f"before {one}" if first.dequeue is second.dequeue else f"before the dequeue of {one} began"
    reason = f"returned {other} {when}, although {one} was in the queue before {other}"
    calls = [second.dequeue, first.enqueue, second.enqueue, first.dequeue]
    raise Violation("overtaken", [first.element], calls, reason, others=[second.element])


def _returned_by(operation: ModelOperation) -> list[Hashable]:
    """The results of the dequeues that an answered call consists of. None is the result of an empty dequeue."""
    if operation.kind == "drain":
        return [*map(tag_model_value, operation.result or ()), None]
    try:
        hash(operation.result)
    except TypeError:
        raise NotDistinct(f"a dequeue returns {abbreviate(operation.result)}, which is not hashable") from None
    return [tag_model_value(operation.result)]
