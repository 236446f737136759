"""Verifies a reported anomaly against the history, from the definitions in Adya (1999) and Elle (2020)."""

import itertools
import json
import re

from check.transactions.oracle import (
    COMMITTED,
    REAL_TIME,
    SERIALIZABLE,
    SESSION,
    SNAPSHOT,
    STRICT,
    STRONG_SNAPSHOT,
    UNCOMMITTED,
    dirty_anomaly,
    precedes_in_session,
    without_dirty_elements,
)

_CYCLES = ("G0", "G1c", "G-single", "G-nonadjacent", "G2-item")
_ALWAYS = {"G0", "G1a", "G1b", "G1c", "internal", "future-read", "garbage-read", "duplicate-elements"}
FORBIDDEN = {COMMITTED: _ALWAYS | {"incompatible-order", "no-valid-order"}}
FORBIDDEN[SNAPSHOT] = FORBIDDEN[COMMITTED] | {"G-single", "G-nonadjacent", "lost-update"}
FORBIDDEN[SNAPSHOT] |= {"wrong-total", "negative-balance"}
FORBIDDEN[SERIALIZABLE] = FORBIDDEN[SNAPSHOT] | {"G2-item"}
FORBIDDEN[UNCOMMITTED] = {"G0", "garbage-read", "duplicate-elements", "incompatible-order"}
FORBIDDEN |= {
    SESSION + level: names | {f"{name}-process" for name in _CYCLES if name in names}
    for level, names in FORBIDDEN.items()
}
FORBIDDEN[STRICT] = FORBIDDEN[SERIALIZABLE] | {f"{name}-realtime" for name in _CYCLES}
FORBIDDEN[STRONG_SNAPSHOT] = FORBIDDEN[STRICT] - {"G2-item", "G2-item-realtime"}


def name_cycle(kinds):
    if kinds.count("rw") > 1:
        adjacent = any(kinds[at - 1] == kind == "rw" for at, kind in enumerate(kinds))
        name = "G2-item" if adjacent else "G-nonadjacent"
    else:
        name = "G-single" if "rw" in kinds else "G1c" if "wr" in kinds else "G0"
    return f"{name}-realtime" if "realtime" in kinds else f"{name}-process" if "process" in kinds else name


def _writes(steps, key):
    return [value for kind, other, value in steps if kind != "r" and other == key]


def _precedes(first, second):
    return first.outcome == "ok" and first.finish < second.start


class Evidence:
    """What a history proves about the order of its transactions. Values are compared as lists of elements."""

    def __init__(self, history, level):
        self.history = history
        self.level = level
        self.lists = history.model == "list-append"
        self.by_number = {each.number: each for each in history}
        self.keys = {json.dumps(key): key for each in history for _, key, _ in each.steps}
        # A failed attempt may have the same values as its retry, which then counts as their writer.
        attempts = sorted(history, key=lambda each: each.outcome != "failed")
        self.writers = {(key, value): each for each in attempts for kind, key, value in each.steps if kind != "r"}
        self.reads = {key: [] for key in self.keys.values()}
        """For each key: the reader, the position of the read among its steps, and the elements that it saw."""
        for each in history:
            for at, (kind, key, result) in enumerate(each.steps):
                if kind == "r" and each.outcome == "ok":
                    self.reads[key].append((each, at, self._elements(result)))
        if self.lists and level.endswith(UNCOMMITTED):
            for key, reads in self.reads.items():
                reads[:] = [(each, at, without_dirty_elements(history, key, seen)) for each, at, seen in reads]

    def _elements(self, result):
        return () if result is None else result if self.lists else (result,)

    def _initial(self, key):
        return self._elements(self.history.initial.get(key))

    def _seen_by(self, reader, key):
        return [seen for each, _, seen in self.reads[key] if each is reader]

    def _has_committed(self, transaction):
        return transaction.outcome == "ok" or (
            transaction.outcome == "unknown"
            and any(
                kind != "r" and value in seen for kind, key, value in transaction.steps for *_, seen in self.reads[key]
            )
        )

    def _has_read_from(self, reader, writer, key):
        return any(value in seen for seen in self._seen_by(reader, key) for value in _writes(writer.steps, key))

    def _is_overwritten(self, value, target, key, real_time):
        """Whether the write of `target` to a register must follow that of `value`."""
        if (key, value) not in self.writers:
            return False
        writers = [each for each in self.history if _writes(each.steps, key) and self._has_committed(each)]
        witnesses = {
            writer.number: [
                writer,
                *(each for each, _, seen in self.reads[key] if {*seen} & {*_writes(writer.steps, key)}),
            ]
            for writer in [*writers, self.writers[key, value]]
        }

        def follows(earlier, later):
            pairs = itertools.product(witnesses[earlier.number], witnesses[later.number]) if real_time else ()
            return self._has_read_from(later, earlier, key) or any(_precedes(*pair) for pair in pairs)

        found, pending = [], [self.writers[key, value]]
        while pending:
            earlier = pending.pop()
            later = [each for each in writers if each not in found and each is not earlier and follows(earlier, each)]
            found += later
            pending += later
        return target in found

    def justifies(self, source, target, kind, key, real_time=False):
        """Whether the dependency holds in every execution, directly or through later versions of the key.

        With `real_time`, the versions of a register are also ordered by when they were written and read.
        """
        if source is target or not (self._has_committed(source) and self._has_committed(target)):
            return False
        if kind == "realtime":
            return _precedes(source, target)
        if kind == "process":
            return precedes_in_session(source, target)
        if kind == "wr":
            return self._has_read_from(target, source, key)
        later = _writes(target.steps, key)
        if kind == "rw" and self.lists:
            return any(value not in seen for seen in self._seen_by(source, key) for value in later)
        if kind == "rw":
            return bool(later) and any(
                seen == self._initial(key) or (seen and self._is_overwritten(seen[0], target, key, real_time))
                for seen in self._seen_by(source, key)
            )
        if not self.lists:
            return any(self._is_overwritten(value, target, key, real_time) for value in _writes(source.steps, key))
        return any(
            first in seen and second not in seen[: seen.index(first)]
            for *_, seen in self.reads[key]
            for first in _writes(source.steps, key)
            for second in later
        )

    def _direct_dependencies(self):
        """Yield the dependencies that Elle's paper derives from adjacent versions."""
        for key, reads in self.reads.items():
            if self.lists:
                order = max([seen for *_, seen in reads], key=len, default=())
                versions = [(order[:at], order[at]) for at in range(len(order))]
            else:
                versions = [
                    (seen, _writes(each.steps, key)[-1])
                    for each, at, seen in reads
                    if _writes(each.steps[at:], key) and not _writes(each.steps[:at], key)
                ]
            external = [(each, seen) for each, at, seen in reads if not _writes(each.steps[:at], key)]
            for reader, seen in external:
                yield seen and self.writers.get((key, seen[-1])), reader, "wr"
            for old, new in versions:
                writer = self.writers.get((key, new))
                yield old and self.writers.get((key, old[-1])), writer, "ww"
                yield from ((reader, writer, "rw") for reader, seen in external if seen == old)

    def _has_stronger_edge(self, source, target, kind):
        kinds = ("ww", "wr", "rw", "realtime")
        return any(
            self.justifies(self.by_number[source], self.by_number[target], stronger, key, self.level in REAL_TIME)
            for stronger in kinds[: kinds.index(kind)]
            for key in self.reads
        )

    def cycles(self, shorter_than):
        """Yield the name and length of each simple cycle of direct dependencies. Takes exponential time."""
        if shorter_than <= 2:
            return
        edges = [(a.number, b.number, kind) for a, b, kind in self._direct_dependencies() if a and b and a is not b]
        for a, b in itertools.permutations(self.history, 2):
            if _precedes(a, b):
                edges.append((a.number, b.number, "realtime"))
        # Of several dependencies between two transactions, only the first of ww, wr, rw and real time counts.
        kinds = {(a, b): kind for a, b, kind in edges if not self._has_stronger_edge(a, b, kind)}
        for length in range(2, shorter_than):
            for ring in itertools.permutations(self.by_number, length):
                path = [kinds.get(pair) for pair in itertools.pairwise((*ring, ring[0]))]
                if None not in path:
                    yield name_cycle(path), length

    def _cycle_error(self, anomaly, orders=()):
        """`orders` gives the key and the two writers for each way in which a sentence may end."""
        numbers = [each.number for each in anomaly.transactions]
        if len(set(numbers)) != len(numbers):
            return "visits a transaction twice"
        if [(edge.source, edge.target) for edge in anomaly.cycle] != list(itertools.pairwise([*numbers, numbers[0]])):
            return "is not a closed path through its transactions"
        name = name_cycle([edge.kind for edge in anomaly.cycle])
        # An edge between two versions of a register may itself rest on real time.
        may_use_time = anomaly.name.endswith("-realtime") and not self.lists
        if anomaly.name != name and not (may_use_time and anomaly.name == f"{name}-realtime"):
            return f"has the edges of {name}"
        for edge in anomaly.cycle:
            source, target, key = self.by_number[edge.source], self.by_number[edge.target], self.keys.get(edge.key)
            if (note := edge.sentence.rpartition(" (")[2]) in orders:
                is_justified = self._follows_from(orders[note], source, target, edge.kind, key)
            else:
                is_justified = edge.sentence and self.justifies(source, target, edge.kind, key, may_use_time)
            if not is_justified:
                return f"has an unjustified edge: {edge}"
            if edge.sentence != "Text." and key is not None and not self._has_right_steps(edge, source, target, key):
                return f"names the wrong steps: {edge}"
        return None

    def _has_right_steps(self, edge, source, target, key):
        steps = source.steps[edge.source_step], target.steps[edge.target_step]
        return [("r" if kind == "r" else "w", other) for kind, other, _ in steps] == [(each, key) for each in edge.kind]

    def _follows_from(self, order, source, target, kind, key):
        other, first, second = order
        if (other, second) != (key, target) or not all(
            _writes(each.steps, key) and self._has_committed(each) for each in (first, second)
        ):
            return False
        return source is first if kind == "ww" else kind == "rw" and self._has_read_from(source, first, key)

    def _proof_error(self, anomaly):
        """Each case must refute its assumption with a forbidden cycle. The first two must assume opposite orders."""
        assumptions = []
        for case in anomaly.cases:
            first, key, second = re.match(r"If T(\d+) wrote (?:key )?(\S+) before T(\d+),", case.sentence).groups()
            assumptions.append((self.keys[key], self.by_number[int(first)], self.by_number[int(second)]))
        opposites = [(key, second, first) for key, first, second in assumptions]
        if assumptions[1] != opposites[0] or set(anomaly.transactions) != set(assumptions[0][1:]):
            return "does not cover both orders"
        orders, pending = {}, dict(enumerate(anomaly.cases))
        while pending:
            errors = {
                at: self._cycle_error(case, orders | {"assumed).": assumptions[at]}) for at, case in pending.items()
            }
            if all(errors.values()):
                return f"has unproved cases: {errors}"
            for at in (at for at, error in errors.items() if not error):
                if pending.pop(at).name not in FORBIDDEN[self.level]:
                    return "has a case whose cycle is allowed"
                orders[f"by case {at + 1})."] = opposites[at]
        return None

    def _read_anomalies(self, reader, at, key, seen):
        """Yield the names of the anomalies that one read shows."""
        own = tuple(_writes(reader.steps[:at], key))
        initial = self._initial(key)
        writers = [self.writers.get((key, value)) for value in seen]
        snapshots = {self._foreign(key, *read) for read in self.reads[key] if read[0] is reader} - {None}
        if any(writer and writer.outcome == "failed" for writer in writers):
            yield "G1a"
        if any(not writer and value not in initial for writer, value in zip(writers, seen, strict=True)):
            yield "garbage-read"
        if initial and not seen and not self.lists:
            yield "garbage-read"
        if len(set(seen)) < len(seen):
            yield "duplicate-elements"
        if set(seen) & set(_writes(reader.steps[at:], key)):
            yield "future-read"
        if own and (seen[-len(own) :] != own if self.lists else seen != own[-1:]):
            yield "internal"
        if not self.level.endswith(COMMITTED) and len(snapshots) > 1:
            yield "internal"
        for writer in writers:
            if writer and writer is not reader:
                written = _writes(writer.steps, key)
                if [value for value in seen if value in written][-1] != written[-1]:
                    yield "G1b"
        if self.lists and self.level.endswith(UNCOMMITTED):
            yield dirty_anomaly(self.history, key)
        if self.lists:
            others = [other for *_, other in self.reads[key]]
            if seen[: len(initial)] != initial or any(seen[: len(other)] != other[: len(seen)] for other in others):
                yield "incompatible-order"
            for writer in filter(None, writers):
                written = _writes(writer.steps, key)
                if (visible := [value for value in seen if value in written]) != written[: len(visible)]:
                    yield "incompatible-order"
        if _writes(reader.steps, key) and any(
            other is not reader and _writes(other.steps, key) and self._foreign(key, other, *read) in snapshots
            for other, *read in self.reads[key]
        ):
            yield "lost-update"

    def _foreign(self, key, reader, at, seen):
        """A read without the reader's own earlier writes, or None if those hide the rest."""
        own = len(_writes(reader.steps[:at], key))
        return seen[: len(seen) - own] if self.lists or not own else None

    def _shown_by(self, transaction):
        """The names of the anomalies that a transaction's reads show."""
        reads = [(at, key, seen) for key, own in self.reads.items() for each, at, seen in own if each is transaction]
        if self.history.model != "bank":
            return {name for read in reads for name in self._read_anomalies(transaction, *read)}
        balances = [balance for *_, seen in reads for balance in seen]
        shown = {
            "wrong-total": bool(reads) and sum(balances) != sum(self.history.initial.values()),
            "negative-balance": min(balances, default=0) < 0,
        }
        return {name for name in shown if shown[name]}

    def error(self, anomaly):
        """Return what is wrong with a reported anomaly, or None."""
        if anomaly.name not in FORBIDDEN[self.level]:
            return "is allowed at this level"
        if any(self.by_number[each.number] != each for each in anomaly.transactions):
            return "names a transaction that is not in the history"
        if anomaly.cases:
            return self._proof_error(anomaly)
        if anomaly.cycle or anomaly.name.removesuffix("-realtime") in _CYCLES:
            return self._cycle_error(anomaly)
        shown = [name for each in anomaly.transactions for name in self._shown_by(self.by_number[each.number])]
        return None if anomaly.name in (*shown, "no-valid-order") else "is not shown by its transactions"
