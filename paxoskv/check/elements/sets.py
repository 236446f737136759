"""Checks a set to which no element is added twice. An element may be removed any number of times.

A call *finds* an element if it is a read that has it, or a remove that reports a change. The element's life (see
`lives`) includes a point of each such call, and one of its add. Four rules follow, each about one element:

1. No call finds an element that was not added, or before its add began. Nor does an add report that it was there.
2. No read has an element twice, and no two removes find it.
3. No call finds an element after a remove of it has finished, if that remove found it or began after it was there.
4. An element is certainly in the set from the first finish of its add or of a call that finds it, until the earliest
   end of a life that includes all those calls. No read within that span lacks it, and no remove reports it absent.

The rules are sound but not complete, because a read must also be right about all elements at one moment. `read_order`
decides that exactly. The rules come first because they name the element, and most violations break one of them. Any
other violation is reduced to a few reads and elements. That is sound because a linearizable history stays linearizable
without some of its reads, or without an element.
"""

import contextlib
import operator
from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import Final, NoReturn

from paxoskv.check.elements.calls import NO_CALL, Call, NotDistinct, Violation, name_elements, to_calls
from paxoskv.check.elements.lives import Life, Read, Remove, first_containing
from paxoskv.check.elements.read_order import ReadOrder, place_calls
from paxoskv.check.key_value.normal import OutOfBudget
from paxoskv.check.model.model import ModelOperation
from paxoskv.check.model.notation import abbreviate, in_order
from paxoskv.check.model.tagging import tag_elements, tag_model_value
from paxoskv.check.models import element_of, reports_change
from paxoskv.check.running.meter import Meter
from paxoskv.check.running.stopping import Stopped
from paxoskv.check.sentences import count_of

_INITIAL: Final = Call(-1, -1, None)
_NEARBY_READS: Final = 16
"""How many reads on each side of a dead end are first suspected of causing it."""
_REDUCTION_PASSES: Final = 20
"""The reduction of a violation may take about this many passes over the history. A long proof would need more."""
_REDUCTION_WORK_MIN: Final = 20_000
_by_start: Final = operator.attrgetter("start")
_by_finish: Final = operator.attrgetter("finish")


class SetCheck:
    """Checks one set. The constructor raises NotDistinct."""

    def __init__(self, operations: Sequence[ModelOperation], initial: frozenset[Hashable], meter: Meter) -> None:
        self._meter = meter
        self._lives = {element: Life(_INITIAL) for element in initial}
        self._reads: list[Read] = []
        """By start."""
        self._failed: dict[Hashable, Call] = {}
        """Failed adds, which serve only to explain an invented element."""
        self._refused: dict[Hashable, Call] = {}
        """Adds that reported that their element was in the set already."""
        results: dict[frozenset[Hashable], frozenset[Hashable]] = {}
        removes: dict[Hashable, list[Remove]] = {}
        for operation, call in zip(operations, to_calls(operations), strict=True):
            if operation.kind == "read":
                if operation.outcome == "ok":
                    elements = tag_elements(operation.result or ())
                    # Equal results share one object, which makes comparing them fast.
                    self._reads.append(Read(call, results.setdefault(elements, elements)))
                    meter.poll()
            elif operation.kind == "add":
                self._record_add(operation, call)
            elif operation.outcome != "failed":
                found = operation.result if reports_change(operation) else None
                removes.setdefault(element_of(operation), []).append(Remove(call, found))
        for element, calls in removes.items():
            self._lives.setdefault(element, Life()).removes = tuple(calls)
        self._reads.sort(key=lambda read: read.call.start)

    def _record_add(self, operation: ModelOperation, call: Call) -> None:
        element = element_of(operation)
        if operation.outcome == "failed":
            self._failed[element] = call
            return
        if element in self._lives:
            raise NotDistinct(f"{abbreviate(element)} is added more than once")
        self._lives[element] = Life(call)
        if operation.result is False and reports_change(operation):
            self._refused[element] = call

    def find_order(self, *, is_wanted: bool) -> list[Call]:
        """A valid order, or an empty list unless it `is_wanted`. Raises Violation or OutOfBudget."""
        first_seen = self._sightings(_by_finish, latest=False)
        last_seen = self._sightings(_by_start, latest=True)
        self._check_invented(first_seen)
        self._check_repeated()
        for element, life in self._lives.items():
            first_seen[element] = min(life.add, first_seen.get(element, NO_CALL), key=_by_finish)
            last_seen[element] = max(last_seen.get(element, life.add), life.add, key=_by_start)
        self._check_resurrected(first_seen, last_seen)
        self._check_absences(first_seen, last_seen)
        search = ReadOrder(self._reads, self._lives, self._meter)
        path = search.find()
        if path is None:
            self._explain_reads(*self._reduce(search.placed_max), search.placed_max)
        return place_calls(path, self._lives) if is_wanted else []

    def _sightings(self, time: Callable[[Call], int], *, latest: bool) -> dict[Hashable, Call]:
        """For each element that some call finds, the one with the earliest or the `latest` time."""
        self._meter.poll()
        reads = sorted(self._reads, key=lambda read: time(read.call), reverse=latest)
        found = {element: read.call for element, read in first_containing(reads).items()}
        for element, life in self._lives.items():
            for call in life.finders() if life.removes else ():
                found[element] = (max if latest else min)(call, found.get(element, call), key=time)
        return found

    def _check_invented(self, first_seen: dict[Hashable, Call]) -> None:
        """Rule 1."""
        absent = Life()
        early = {
            each: call for each, call in first_seen.items() if call.finish < self._lives.get(each, absent).add.start
        }
        if not (invented := early | self._refused):
            return
        elements = _by_time(invented)
        element, call = elements[0], invented[elements[0]]
        add = self._lives.get(element, absent).add
        if add is call:
            reason = "reported that it was in the set already, but no other call added it"
        elif add is not NO_CALL:
            reason = "found it before its add began"
        elif element in self._failed:
            add, reason = self._failed[element], "found it, but its add failed"
        else:
            reason = "found it, but no call added it"
        raise Violation("invented", elements, [call, add], reason)

    def _check_repeated(self) -> None:
        """Rule 2."""
        for read in self._reads:
            result = read.call.operation and read.call.operation.result
            if result and len(result) > len(read.elements):
                counts = Counter(map(tag_model_value, result))
                raise Violation("repeated", [each for each in counts if counts[each] > 1], [read.call], "has it twice")
        if twice := {each: life for each, life in self._lives.items() if life.removes and len(life.finders()) > 1}:
            life = next(iter(twice.values()))
            calls = [*sorted(life.finders(), key=_by_start)[1::-1], life.add]
            raise Violation("repeated", list(twice), calls, "removed it, and so did another call")

    def _check_resurrected(self, first_seen: dict[Hashable, Call], last_seen: dict[Hashable, Call]) -> None:
        """Rule 3. A remove that reported the element absent is left to rule 4."""
        removes = {
            element: remove.call
            for element, life in self._lives.items()
            for remove in life.removes
            if remove.call.finish < last_seen[element].start
            and (remove.found or (remove.found is None and first_seen[element].finish < remove.call.start))
        }
        if removes:
            elements = _by_time(removes)
            element = elements[0]
            calls = [last_seen[element], removes[element], first_seen[element], self._lives[element].add]
            raise Violation("resurrected", elements, calls, "found it after it had been removed")

    def _check_absences(self, first_seen: dict[Hashable, Call], last_seen: dict[Hashable, Call]) -> None:
        """Rule 4. An element is lost if it is absent after the last call that finds it, and otherwise only missed."""
        ends = {element: life.earliest_end(last_seen[element].start)[0] for element, life in self._lives.items()}
        if not (missed := self._find_absences(first_seen, ends)):
            return
        sightings = self._sightings(_by_finish, latest=True)
        final = {each: max(first_seen[each], sightings.get(each, _INITIAL), key=_by_finish) for each in missed}
        lost = self._find_absences(final, ends)
        elements = _by_time(lost or missed)
        element, life = elements[0], self._lives[elements[0]]
        absence = (lost or missed)[element]
        calls = [absence, first_seen[element], last_seen[element], life.add, *(each.call for each in life.removes)]
        was_added = life.add.finish < absence.start
        since = "an earlier call found it" if not was_added else "it was in the set" if life.add is _INITIAL else ""
        until = (
            "a later call found it"
            if absence.finish < last_seen[element].start
            else "no call can have removed it by then"
        )
        reason = f"did not find it, although {since or 'its add had succeeded'} and {until}"
        raise Violation("lost" if lost else "missed", elements, calls, reason)

    def _find_absences(self, seen: dict[Hashable, Call], ends: dict[Hashable, int]) -> dict[Hashable, Call]:
        """For each element, a call that did not find it, and that ran between its call in `seen` and its end."""
        absences = {
            element: remove.call
            for element, call in seen.items()
            for remove in self._lives[element].removes
            if remove.found is False and call.finish < remove.call.start and remove.call.finish < ends[element]
        }
        later = sorted(seen, key=lambda element: -seen[element].finish)
        present: set[Hashable] = set()
        for read in self._reads:
            self._meter.poll()
            while later and seen[later[-1]].finish < read.call.start:
                present.add(later.pop())
            for element in present - read.elements:
                if read.call.finish < ends[element]:
                    absences[element] = read.call
                    present.remove(element)
                elif ends[element] <= read.call.start:
                    present.remove(element)
        return absences

    # Violations that involve several elements or reads.

    def _reduce(self, dead_end: int) -> tuple[list[Read], list[Hashable]]:
        """Few reads and elements that have no valid order. `dead_end` is how many reads the search could place."""
        smallest = self._reads, list(self._lives)
        size = len(self._reads) + len(self._lives) + self._meter.states
        meter = Meter(_REDUCTION_WORK_MIN + _REDUCTION_PASSES * size, lambda _: self._meter.poll())

        def fails(reads: list[Read], elements: list[Hashable]) -> bool:
            nonlocal smallest
            meter.charge(len(reads) + len(elements))
            kept = frozenset(elements)
            projected = [Read(read.call, read.elements & kept) for read in reads]
            if ReadOrder(projected, {each: self._lives[each] for each in elements}, meter).find() is not None:
                return False
            smallest = reads, elements
            return True

        # `smallest` has no valid order at any time, so an early end only leaves needless reads and elements in it.
        with contextlib.suppress(OutOfBudget, Stopped):
            reach = _NEARBY_READS
            while not fails(self._reads[max(0, dead_end - reach) : dead_end + reach], smallest[1]):
                reach *= 4
            _drop_chunks(smallest[1], lambda elements: fails(smallest[0], elements))
            _drop_chunks(smallest[0], lambda reads: fails(reads, smallest[1]))
            _drop_chunks(smallest[1], lambda elements: fails(smallest[0], elements))
        return smallest

    def _explain_reads(self, reads: list[Read], elements: list[Hashable], dead_end: int) -> NoReturn:
        elements = in_order(elements)
        lives = [self._lives[element] for element in elements]
        stuck_at = self._reads[min(dead_end, len(self._reads) - 1)].call.start
        calls = sorted((read.call for read in reads), key=lambda call: abs(call.start - stuck_at))
        calls += [call for life in lives for call in (life.add, *(remove.call for remove in life.removes))]
        if len(reads) == 1 and len(elements) == 2 and not any(life.removes for life in lives):
            lacked, had = sorted(elements, key=reads[0].elements.__contains__)
            reason = f"has {abbreviate(had)} but not {abbreviate(lacked)}, which was added before {abbreviate(had)}"
            raise Violation("overtaken", [lacked], calls, reason, others=[had])
        updates = f"the updates of {name_elements(elements)}"
        if len(reads) == 1:
            claim, reason = "A read is inconsistent", f"fits no order of {updates}"
        else:
            claim = f"{len(reads):,} reads are inconsistent"
            reason = f"and {count_of(len(reads) - 1, 'other read')} cannot all be right, in any order of {updates}"
        raise Violation("inconsistent", elements, calls, reason, claim=claim, others=elements)


def _by_time(calls: dict[Hashable, Call]) -> list[Hashable]:
    """The elements by the finish of their calls. Ties are in the elements' own order, which no hash seed changes."""
    return sorted(in_order(calls), key=lambda element: calls[element].finish)


def _drop_chunks[T](items: list[T], still_fails: Callable[[list[T]], bool]) -> None:
    """Leave out ever smaller chunks of `items`, for as long as the rest `still_fails`."""
    size = len(items)
    while size > 1:
        size, at = (size + 1) // 2, 0
        while at < len(items):
            if still_fails(rest := items[:at] + items[at + size :]):
                items = rest
            else:
                at += size
