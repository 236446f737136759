"""Precomputes the operations to place and the gaps that each can use."""

import bisect
from dataclasses import replace

from paxoskv.check.history import CAS, DELETE, INCR, OK, PUT, SWAP
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps import explain
from paxoskv.check.key_value.gaps.configuration import UnknownClass, Unnumbered
from paxoskv.check.key_value.gaps.index import ProducerIndex
from paxoskv.check.key_value.normal import NO_ROW, NOT_SEEN
from paxoskv.check.key_value.semantics import REFUSED, effect, text_of
from paxoskv.check.key_value.symmetry import Symmetry


class Layout:
    """The unnumbered operations and unanswered mutations of one key.

    Raises Violated if an unnumbered operation has no possible gap, or an observed state has no possible writer.
    """

    def __init__(self, chain: Chain) -> None:
        self.components: list[tuple[int, int, list[Unnumbered]]] = []
        """Groups of unnumbered operations with overlapping intervals: first gap, last gap, members by first gap."""
        self.classes: list[UnknownClass] = []
        self.observable_bits = 0
        """Bits of the unanswered mutations that a later response may depend on."""
        self.symmetry = Symmetry(chain.columns, chain.form.unknowns)
        self._chain = chain
        self._poll = chain.form.poll
        self._columns = chain.columns
        self._numbers = chain.numbers
        self._writers = chain.writers
        self._seen = chain.seen
        self._build_components()
        self._group_unknowns()
        self.producers = ProducerIndex(self.classes)
        self._reserve_writers()
        self._first_start = min([each.starts[0] for each in self.classes], default=None)
        self._from_absent = {
            effect(each.kind, each.argument, each.condition, None, False, None, None) for each in self.classes
        }
        """The values that one unanswered mutation can produce from an absent key."""

    def _build_components(self) -> None:
        """Compute each unnumbered operation's interval of gaps, and merge overlapping intervals into components."""
        chain, columns = self._chain, self._columns
        operations: list[Unnumbered] = []
        for row in chain.unnumbered:
            self._poll()
            is_delete = columns.kinds[row] == DELETE and columns.results[row] is not False
            is_delete = is_delete and columns.conditions[row] != 0 and columns.outcomes[row] == OK
            start, finish = columns.starts[row], columns.finishes[row]
            operation = Unnumbered(row, is_delete, chain.first_gap(start), chain.last_gap(finish), start, finish)
            if operation.low > operation.high:
                explain.interrupted_state(chain, operation)
            operations.append(operation)
        operations.sort(key=lambda operation: operation.low)
        for operation in operations:
            if self.components and operation.low <= self.components[-1][1]:
                low, high, members = self.components[-1]
                members.append(operation)
                self.components[-1] = low, max(high, operation.high), members
            else:
                self.components.append((operation.low, operation.high, [operation]))

    def _group_unknowns(self) -> None:
        """Group equivalent unanswered mutations into classes, and give each mutation a bit."""
        columns = self._columns
        classes: dict[tuple[int, object, object], list[int]] = {}
        for row in self._chain.form.unknowns:
            self._poll()
            kind = columns.kinds[row]
            call = kind, self.symmetry.canonical_argument(kind, columns.arguments[row]), columns.conditions[row]
            classes.setdefault(call, []).append(row)
        offset = 0
        for (kind, _, _), rows in classes.items():
            self._poll()
            rows.sort(key=columns.starts.__getitem__)
            first = rows[0]
            self.classes.append(
                UnknownClass(
                    kind,
                    columns.arguments[first],
                    columns.conditions[first],
                    rows,
                    [columns.starts[row] for row in rows],
                    offset,
                    (1 << len(rows)) - 1,
                )
            )
            if self.symmetry.is_observed(kind, columns.arguments[first]):
                self.observable_bits |= self.classes[-1].mask << offset
            offset += len(rows)

    def _reserve_writers(self) -> None:
        """Reserve unanswered mutations for the states that nothing else can have written."""
        without_writer = self._seen.keys() - self._writers.keys()
        without_writer.discard(self._numbers[0])
        for number in sorted(without_writer):
            self._poll()
            producers = self.producers.of(self._seen[number])
            if len(producers) > 1 or (producers and len(producers[0].rows) > 1):
                continue
            if not producers or producers[0].reserved_for >= 0:
                explain.missing_writer(self._chain, self.classes, number)
            producers[0].reserved_for = bisect.bisect_left(self._numbers, number)

    def known_value(self, position: int) -> object:
        """The value of the state at `position`, or NOT_SEEN if its writer and readers do not determine it."""
        if position == 0:
            return self._chain.form.initial
        number = self._numbers[position]
        row = self._writers.get(number, NO_ROW)
        if row >= 0:
            kind = self._columns.kinds[row]
            if kind in (PUT, CAS, SWAP):
                return self._columns.arguments[row]
            if kind == DELETE:
                return None
            if kind == INCR and self._columns.results[row] is not None:
                result = self._columns.results[row]
                assert isinstance(result, int)
                return text_of(result)
        return self._seen.get(number, NOT_SEEN)

    def last_known_gap(self, gap: int) -> int:
        """The last gap up to `gap` that starts with a known value and with no unnumbered operation pending."""
        component = bisect.bisect_right(self.components, gap, key=lambda each: each[0]) - 1
        while gap > 0:
            while component >= 0 and self.components[component][0] >= gap:
                component -= 1
            if component >= 0 and self.components[component][0] < gap <= self.components[component][1]:
                gap = self.components[component][0]
            elif self.known_value(gap) is not NOT_SEEN:
                return gap
            else:
                gap -= 1
        return 0

    def members(self, gap: int) -> list[Unnumbered]:
        """The unnumbered operations of the component that contains `gap`."""
        at = bisect.bisect_right(self.components, gap, key=lambda each: each[0]) - 1
        return self.components[at][2] if at >= 0 and self.components[at][1] >= gap else []

    def narrowed(self, operation: Unnumbered) -> Unnumbered:
        """End a conditional delete's interval at the gap after its expected version.

        The interval's start is kept, so that the delete still blocks operations that follow it in real time.
        """
        expected = self._columns.conditions[operation.row]
        if not operation.is_delete or not isinstance(expected, int):
            return operation
        gap = bisect.bisect_left(self._numbers, expected, operation.low, operation.high)
        return replace(operation, high=gap) if self._numbers[gap] == expected else operation

    def can_be_absent(self, gap: int) -> bool:
        """Whether the next mutation lets the key be absent before it."""
        if gap + 1 == len(self._numbers):
            return True
        following = self._numbers[gap + 1]
        row = self._writers.get(following, NO_ROW)
        if row < 0:
            return self._seen[following] in self._from_absent if following in self._seen else bool(self.classes)
        columns = self._columns
        kind, argument, condition = columns.kinds[row], columns.arguments[row], columns.conditions[row]
        value = effect(kind, argument, condition, columns.results[row], True, None, None)
        return value is not REFUSED and self._seen.get(following, value) == value

    def has_unanswered(self, gap: int) -> bool:
        """Whether an unanswered mutation started early enough to take effect in `gap`."""
        return self._first_start is not None and self._first_start <= self._chain.finish_after(gap)
