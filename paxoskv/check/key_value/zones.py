"""Checks a register with unique written values, without a search.

A value's cluster is its writer and its readers. A mutation that reports the value it replaced links its cluster
directly after that value's. Linked clusters form a block. If a block's earliest finish precedes its latest start, it
occupies the interval between them: a forward zone (Gibbons and Korach, Testing Shared Memories, 1997). The history is
linearizable exactly if:
- Rule 1: every observed value was written.
- Rule 2: no read finishes before its writer starts.
- Rule 3: no value is replaced twice.
- Rule 4: links are acyclic and agree with real time.
- Rule 5: forward zones do not overlap, and no other block's zone lies inside one.

An unanswered mutation lasts from its start to infinity if its value was observed, and is dropped otherwise.
"""

import itertools
import math
import operator
from typing import Final

from paxoskv.check.history import CAS, DELETE, FAILED, INCR, OK, PUT, SWAP, Value
from paxoskv.check.key_value.normal import Finding, NormalForm, Violated
from paxoskv.check.key_value.semantics import text_of
from paxoskv.check.sentences import RowFormatter
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX, Verdict, Way

_NONE: Final = -1
_INITIAL: Final = 0
_ZERO: Final = b""
"""Placeholder for the value before an increment from 0, which is either "0" or absent."""
_WRITES: Final = frozenset((PUT, CAS, SWAP))


class AmbiguousWrites(Exception):
    """Values do not identify this key's writes. The message gives the reason."""


class Zones:
    """Checks one key, and with `orders` also builds the order. Raises AmbiguousWrites if zones do not apply."""

    def __init__(self, form: NormalForm, fmt: RowFormatter, orders: bool) -> None:
        self._form = form
        self._columns = form.columns
        self._fmt = fmt
        self._orders = orders
        self.exact = True
        """Whether an ILLEGAL verdict is a proof. False if an omitted unanswered mutation may matter. OK is always a
        proof."""
        self._sources: dict[int, Value] = {}
        """The value that each mutation replaced, if known, by row."""
        self._writers: list[int] = [_NONE]
        """The writer's row for each cluster. Cluster 0 belongs to the initial value and has no writer."""
        self._clusters: dict[Value, int] = {form.initial: _INITIAL}
        self._readers: list[int] = []
        """Read-only rows. `_seen` holds the cluster of each."""
        self._seen: list[int] = []
        self._earliest: list[float] = []
        self._latest: list[float] = []
        self._before: list[int] = []
        self._after: list[int] = []
        self._match_writers()

    def check(self) -> Finding:
        """The verdict, with an order or a witness."""
        poll = self._form.poll
        try:
            poll()
            self._check_reads()
            poll()
            self._link_clusters()
            poll()
            blocks = self._blocks()
            poll()
            order = self._put_in_order(blocks) if self._orders else None
        except Violated as violated:
            return Finding(Verdict.ILLEGAL, Way.ZONES, None, violated.sentence, violated.witness)
        return Finding(Verdict.OK, Way.ZONES, order)

    # Match values to writers.

    def _match_writers(self) -> None:
        form, columns = self._form, self._columns
        kinds, arguments, conditions, results = columns.kinds, columns.arguments, columns.conditions, columns.results
        sources = self._sources
        mutations = form.mutations
        written: list[Value] = []
        write = written.append
        for row in mutations:
            kind = kinds[row]
            if kind == PUT:
                condition = conditions[row]
                if condition is not None:
                    if condition != 0:
                        raise AmbiguousWrites("a put requires a version, but some responses have none")
                    sources[row] = None
                write(arguments[row])  # type: ignore[arg-type]
            elif kind == CAS:
                sources[row] = conditions[row]  # type: ignore[assignment]
                write(arguments[row])  # type: ignore[arg-type]
            elif kind == SWAP:
                sources[row] = results[row]  # type: ignore[assignment]
                write(arguments[row])  # type: ignore[arg-type]
            elif kind == INCR and isinstance(results[row], int):
                number, amount = results[row], arguments[row]
                assert isinstance(number, int)
                assert isinstance(amount, int)
                sources[row] = text_of(number - amount) if number != amount else _ZERO
                write(text_of(number))
            elif kind == DELETE:
                raise AmbiguousWrites("the key was deleted, and absent states cannot be distinguished")
            else:
                raise AmbiguousWrites("the value after an append or blind increment depends on the previous one")
        clusters = self._clusters
        clusters.update(zip(written, range(1, len(written) + 1), strict=True))
        if len(clusters) != len(written) + 1:
            raise AmbiguousWrites("the same value was written twice")
        self._writers += mutations
        for row, source in sources.items():
            if source == _ZERO and kinds[row] == INCR:
                if clusters.get(None) == _INITIAL and b"0" in clusters:
                    raise AmbiguousWrites('an increment may have found "0" or an absent key')
                sources[row] = None if None in clusters else b"0"
                self.exact &= all(arguments[each] != b"0" for each in form.unknowns)
        self._admit_unknown()

    def _admit_unknown(self) -> None:
        """Include the unanswered mutations whose values were observed."""
        form, columns = self._form, self._columns
        kinds, arguments, conditions = columns.kinds, columns.arguments, columns.conditions
        if not form.unknowns:
            return
        candidates: dict[Value, int] = {}
        for row in form.unknowns:
            if kinds[row] not in _WRITES or (kinds[row] == PUT and conditions[row]):
                self.exact = False
                continue
            value = arguments[row]
            assert isinstance(value, bytes)
            if value in self._clusters or candidates.setdefault(value, row) != row:
                self.exact = False
        results = columns.results
        missing = {results[row] for row in form.value_reads if results[row] not in self._clusters}
        missing.update(source for source in self._sources.values() if source not in self._clusters)
        work = [value for value in missing if value in candidates]
        while work:
            value = work.pop()
            assert value is None or isinstance(value, bytes)
            if value not in candidates:
                continue
            row = candidates.pop(value)
            self._clusters[value] = len(self._writers)
            self._writers.append(row)
            if kinds[row] == CAS or (kinds[row] == PUT and conditions[row] == 0):
                source = conditions[row] if kinds[row] == CAS else None
                self._sources[row] = source  # type: ignore[assignment]
                if source in candidates:
                    work.append(source)

    # Rules 1 and 2.

    def _check_reads(self) -> None:
        form, columns = self._form, self._columns
        starts, finishes, results = columns.starts, columns.finishes, columns.results
        clusters, writers = self._clusters, self._writers
        readers = form.value_reads + form.absent_reads
        values: list[Value] = list(map(results.__getitem__, form.value_reads))  # type: ignore[arg-type]
        values += [None] * len(form.absent_reads)
        seen = list(map(clusters.get, values))
        if None in seen:
            at = seen.index(None)
            self._explain_unwritten(readers[at], values[at])
        self._readers, self._seen = readers, seen  # type: ignore[assignment]
        earliest = [-math.inf, *map(finishes.__getitem__, writers[1:])]
        latest = [-math.inf, *map(starts.__getitem__, writers[1:])]
        begun = latest.copy()
        times = zip(map(starts.__getitem__, readers), map(finishes.__getitem__, readers), self._seen, strict=True)
        for start, finish, cluster in times:
            if start > latest[cluster]:
                latest[cluster] = start
            if finish < earliest[cluster]:
                earliest[cluster] = finish
        if any(map(operator.lt, earliest, begun, strict=False)):
            self._explain_read_before_write(begun)
        self._earliest, self._latest = earliest, latest

    def _explain_read_before_write(self, begun: list[float]) -> None:
        finishes = self._columns.finishes
        for row, cluster in zip(self._readers, self._seen, strict=True):
            if finishes[row] < begun[cluster]:
                writer = self._writers[cluster]
                raise Violated(
                    f"{self._fmt.describe(row)}, but that value was written later, by {self._fmt.identify(writer)}.",
                    row,
                    writer,
                )

    def _explain_unwritten(self, row: int, value: Value) -> None:
        columns, fmt = self._columns, self._fmt
        if columns.kinds[row] == INCR and row in self._sources:
            text = f"{fmt.describe(row)}, so the key held {fmt.value(value)} before, which no operation wrote"
        elif row in self._sources:
            text = f"{fmt.describe(row)}, so the key held {fmt.value(value)}, which no operation wrote"
        elif value is None:
            text = f"{fmt.describe(row)}, but the key existed initially and was never deleted"
        else:
            text = f"{fmt.describe(row)}, which no operation wrote"
        for failed, outcome in enumerate(columns.outcomes):
            if outcome == FAILED and columns.kinds[failed] in _WRITES and columns.arguments[failed] == value:
                raise Violated(f"{text} except {fmt.identify(failed)}, which had definitely failed.", row, failed)
        raise Violated(f"{text}.", row)

    # Rule 3.

    def _link_clusters(self) -> None:
        clusters, writers, fmt = self._clusters, self._writers, self._fmt
        before = self._before = [_NONE] * len(writers)
        after = self._after = [_NONE] * len(writers)
        sources = self._sources
        if not sources:
            return
        for cluster in range(1, len(writers)):
            row = writers[cluster]
            if row not in sources:
                continue
            source = clusters.get(sources[row], _NONE)
            if source == _NONE:
                self._explain_unwritten(row, sources[row])
            if after[source] != _NONE:
                other = writers[after[source]]
                witness = [row, other]
                if source != _INITIAL:
                    witness.append(writers[source])
                value = sources[row]
                held = "an absent key" if value is None else fmt.value(value)
                raise Violated(
                    f"{fmt.describe(row)} and {fmt.describe(other)}: both replaced {held}, "
                    "but the key was in that state only once.",
                    *witness,
                )
            after[source] = cluster
            before[cluster] = source

    # Rules 4 and 5.

    def _blocks(self) -> list[int]:
        """The first clusters of the blocks, in order."""
        earliest, latest, before, after = self._earliest, self._latest, self._before, self._after
        roots = [cluster for cluster, predecessor in enumerate(before) if predecessor == _NONE]
        # The earliest finish and latest start of each block.
        finishes, starts = list(map(earliest.__getitem__, roots)), list(map(latest.__getitem__, roots))
        reached = len(roots)
        for at, root in enumerate(roots):
            cluster = after[root]
            if cluster == _NONE:
                continue
            finish, start = finishes[at], starts[at]
            while cluster != _NONE:
                if earliest[cluster] < start:
                    self._explain_chain(root, cluster)
                finish = min(finish, earliest[cluster])
                start = max(start, latest[cluster])
                reached += 1
                cluster = after[cluster]
            finishes[at], starts[at] = finish, start
        if reached < len(before):
            self._explain_cycle()
        # Sort forward zones by earliest finish and other blocks by latest start, the latter first on ties. This order
        # respects real time if any does.
        keys = list(map(min, finishes, starts, strict=False))
        is_forward = list(map(operator.lt, finishes, starts, strict=False))
        positions = [at for at, forward in enumerate(is_forward) if not forward]
        positions += itertools.compress(range(len(roots)), is_forward)
        positions.sort(key=keys.__getitem__)
        # It fails if an operation starts after one in a later block has finished.
        begun = list(itertools.accumulate(map(starts.__getitem__, positions), max))
        ended = list(map(finishes.__getitem__, positions))
        if any(map(operator.gt, begun, ended[1:], strict=False)):
            at = next(at for at, pair in enumerate(zip(begun, ended[1:], strict=False)) if pair[0] > pair[1])
            early = max(positions[: at + 1], key=starts.__getitem__)
            self._explain_overlap(roots[early], roots[positions[at + 1]])
        return list(map(roots.__getitem__, positions))

    def _put_in_order(self, roots: list[int]) -> list[int]:
        after, writers = self._after, self._writers
        clusters: list[int] = []
        for root in roots:
            cluster = root
            while cluster != _NONE:
                clusters.append(cluster)
                cluster = after[cluster]
        positions = [0] * len(writers)
        for position, cluster in enumerate(clusters):
            positions[cluster] = position
        starts, finishes = self._columns.starts, self._columns.finishes
        readers = sorted(zip(self._readers, self._seen, strict=True), key=lambda pair: starts[pair[0]])
        keys = dict(zip(writers[1:], positions[1:], strict=True))
        keys.update((row, positions[cluster]) for row, cluster in readers)
        # The stable sort keeps each writer before its readers, which are in start order.
        order = sorted(keys, key=keys.__getitem__)
        latest = itertools.accumulate(map(starts.__getitem__, order), max)
        assert not any(map(operator.gt, latest, map(finishes.__getitem__, order), strict=False)), (
            "the order violates real time"
        )
        return order

    # Explanations.

    def _members(self, clusters: list[int]) -> list[int]:
        wanted = set(clusters)
        rows = [self._writers[cluster] for cluster in clusters if cluster != _INITIAL]
        return rows + [row for row, cluster in zip(self._readers, self._seen, strict=True) if cluster in wanted]

    def _chain_of(self, cluster: int) -> list[int]:
        chain = [cluster]
        while self._after[chain[-1]] != _NONE:
            chain.append(self._after[chain[-1]])
        return chain

    def _value_of(self, row: int) -> Value:
        """The value that a row wrote or saw."""
        columns = self._columns
        kind, result = columns.kinds[row], columns.results[row]
        if row in self._form.unknowns or (columns.outcomes[row] == OK and kind in _WRITES):
            return columns.arguments[row]  # type: ignore[return-value]
        if kind == INCR and isinstance(result, int) and columns.outcomes[row] == OK:
            return text_of(result)
        return result if isinstance(result, bytes) else None

    def _fresh_writer(self, late: int, newer: int) -> int:
        """The writer of the value of `late` if it began after `newer` had finished, so that the value is not stale."""
        writer = self._writers[self._clusters[self._value_of(late)]]
        return writer if writer != _NONE and self._columns.starts[writer] > self._columns.finishes[newer] else _NONE

    def _blame(self, late: int, newer: int) -> int:
        """The fresh writer in place of its reader, unless only that reader shows that the write took effect."""
        writer = self._fresh_writer(late, newer)
        return late if writer == _NONE or writer in self._form.unknowns else writer

    def _describe_stale(self, late: int, newer: int) -> str:
        return self._fmt.stale_read(late, newer) if self._fresh_writer(late, newer) == _NONE else ""

    def _explain_chain(self, root: int, cluster: int) -> None:
        """Report linked clusters whose order contradicts real time."""
        starts, finishes, fmt = self._columns.starts, self._columns.finishes, self._fmt
        earlier = self._chain_of(root)
        earlier = earlier[: earlier.index(cluster)]
        first = min(self._members([cluster]), key=finishes.__getitem__)
        late = self._blame(max(self._members(earlier), key=starts.__getitem__), first)
        source = self._before[cluster]
        replacer = self._writers[cluster]
        witness = [late, first, replacer]
        stale = self._describe_stale(late, first)
        text = stale or f"{fmt.describe(late)}, but before it began {fmt.describe(first)}"
        if first != replacer:
            text += f", a newer value written by {fmt.identify(replacer)}"
        if late != self._writers[source] and source != _INITIAL:
            witness.append(self._writers[source])
        if late in self._readers:
            text += "." if stale else ", so the older value had already been replaced."
        else:
            text += ", which is possible only after that write."
        raise Violated(text, *dict.fromkeys(witness))

    def _explain_cycle(self) -> None:
        reached = set()
        for root, predecessor in enumerate(self._before):
            if predecessor == _NONE:
                reached.update(self._chain_of(root))
        cluster = next(each for each in range(len(self._before)) if each not in reached)
        cycle = [cluster]
        while self._after[cycle[-1]] != cluster:
            cycle.append(self._after[cycle[-1]])
        rows = [self._writers[each] for each in cycle]
        shown = rows[:WITNESS_OPERATIONS_MAX]
        more = f" and {len(rows) - len(shown)} more" if len(rows) > len(shown) else ""
        descriptions = "; ".join(self._fmt.describe(row) for row in shown)
        raise Violated(
            f"{descriptions}{more}: each of these replaced a value that another one wrote, so none can be first.",
            *shown,
        )

    def _explain_overlap(self, one: int, other: int) -> None:
        """Report two blocks that must each precede the other."""
        starts, finishes, fmt = self._columns.starts, self._columns.finishes, self._fmt
        members = [self._members(self._chain_of(root)) for root in (one, other)]
        firsts = [min(each, key=finishes.__getitem__, default=_NONE) for each in members]

        def find_late(side: int) -> int:
            return self._blame(max(members[side], key=starts.__getitem__), firsts[1 - side])

        def rank(side: int) -> tuple[bool, float]:
            late = find_late(side)
            return late in self._readers and self._fresh_writer(late, firsts[1 - side]) == _NONE, starts[late]

        # Blame the initial block, or else the one with a stale read, or else the one with the last start.
        if _INITIAL in (one, other):
            side = (one, other).index(_INITIAL)
        else:
            side = max((0, 1), key=rank)
        late, newer = find_late(side), firsts[1 - side]
        if side:
            one, other = other, one
            members.reverse()
        witness = [late, newer]
        stale = self._describe_stale(late, newer)
        text = stale or f"{fmt.describe(late)}, but before it began {fmt.describe(newer)}"
        if one == _INITIAL:
            if self._value_of(late) == self._form.initial:
                held = "was absent" if self._form.initial is None else f"held {fmt.value(self._form.initial)}"
                text += f", and the key {held} only before the first write."
            else:
                text += "." if stale else ", and the value that it found had been overwritten by then."
        else:
            older = min(members[0], key=finishes.__getitem__)
            then = newer if finishes[older] < starts[newer] else max(members[1], key=starts.__getitem__)
            witness += [older, then]
            text += f". The order of the two values is known: {fmt.describe(older)} before {fmt.identify(then)} began"
            if then in self._readers:
                # A read stands for the write of its value, which may overlap `older`.
                seen = self._value_of(then)
                text += f", and that call saw {'an absent key' if seen is None else fmt.value(seen)}"
            text += "."
        for row in (late, newer):
            writer = self._writers[self._clusters[self._value_of(row)]]
            if writer != _NONE:
                witness.append(writer)
        raise Violated(text, *witness)
