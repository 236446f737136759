"""Checks one key of a key-value history with the fastest algorithm that is exact for it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.check.history import DELETE, Columns, Value
from paxoskv.check.key_value.append_rewrite import AppendRewrite, is_rewritable
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps.walk import Walk
from paxoskv.check.key_value.normal import Finding, NormalForm, OutOfBudget, Tick, Violated
from paxoskv.check.key_value.numbering import NotMonotonic, is_counter, is_list, number_counter, number_list
from paxoskv.check.key_value.search import explains, search
from paxoskv.check.key_value.zones import AmbiguousWrites, Zones
from paxoskv.check.running.meter import Meter
from paxoskv.check.sentences import RowFormatter
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX, KeyVerdict, Verdict, Way


@dataclass(frozen=True, slots=True)
class KeyValueTask:
    """One key of a `History`, ready to be checked in any process."""

    key: bytes
    columns: Columns
    initial: tuple[Value, int | None]
    time_unit: str
    keep_order: bool
    notation: str = "text"

    def __len__(self) -> int:
        return len(self.columns)

    def decide(self, budget: int, tick: Tick) -> KeyVerdict:
        """Check the key."""
        columns = self.columns
        form = NormalForm(columns, *self.initial, Meter(budget, tick).poll)
        fmt = RowFormatter(columns, self.time_unit, self.notation)
        finding, why = _decide(form, fmt, budget, tick, self.keep_order)
        if finding.witness and self.notation == "edn":
            _mention_other_type(finding, columns, fmt)
        order = None
        if self.keep_order and finding.order is not None:
            order = list(map(columns.numbers.__getitem__, finding.order))
        return KeyVerdict(
            key=self.key,
            verdict=finding.verdict,
            way=finding.way,
            why=why,
            operations=len(columns),
            sentence=finding.sentence[:1].upper() + finding.sentence[1:],
            witness=tuple(columns.operation(self.key, row) for row in finding.witness),
            order=order,
            states=finding.states,
        )


def _mention_other_type(finding: Finding, columns: Columns, fmt: RowFormatter) -> None:
    """If a read returned "2" and only 2 was written, say so: the client probably converts values."""
    seen = columns.results[finding.witness[0]]
    if not isinstance(seen, bytes) or seen in columns.arguments:
        return
    for row, written in enumerate(columns.arguments):
        if isinstance(written, bytes) and written.strip(b'":') == seen.strip(b'":'):
            finding.sentence += f" It differs in type from the value of {fmt.identify(row)}."
            finding.witness = tuple(dict.fromkeys((*finding.witness, row)))[:WITNESS_OPERATIONS_MAX]
            return


def _decide(form: NormalForm, fmt: RowFormatter, budget: int, tick: Tick, orders: bool) -> tuple[Finding, str]:
    """The finding, and the reason for the choice of algorithm."""
    if form.impossible is not None:
        row, problem = form.impossible
        sentence = f"{fmt.describe(row)}, {problem}."
        return Finding(Verdict.ILLEGAL, Way.ANSWER, None, sentence, (row,)), "one response contradicts itself"
    if not _lacks_version(form):
        found = _by_number(form, form.columns.versions, form.initial_version or 0, fmt, Way.CHAIN, budget, tick)
        if found is not None:
            return found, "every response has a version" if any(form.columns.versions) else "no response shows a value"
    # If some responses have versions, an order derived from values must also match those.
    has_versions = any(form.columns.versions) or bool(form.initial_version)
    try:
        finding = _by_value(form, fmt, budget, tick, orders or has_versions)
        if not has_versions or finding.order is None or explains(form, finding.order):
            return finding, _WHY[finding.way]
        why = "the order inferred from values conflicts with the versions"
    except (NotMonotonic, AmbiguousWrites) as reason:
        why = str(reason)
    return search(form, fmt, budget, tick), why


_NOUNS: Final = {Way.CHAIN: "version", Way.COUNTER: "number", Way.LIST: "list"}
_WHY: Final = {
    Way.COUNTER: "all writes are positive increments with results",
    Way.LIST: "all writes are distinct appends",
    Way.ZONES: "every write has a unique value",
}


def _by_value(form: NormalForm, fmt: RowFormatter, budget: int, tick: Tick, orders: bool) -> Finding:
    """Check a key whose writes are identified by their values. Raises NotMonotonic or AmbiguousWrites otherwise."""
    if is_counter(form):
        try:
            numbers, initial = number_counter(form)
        except NotMonotonic:
            # A counter that also decreases may still have unique values.
            pass
        else:
            found = _by_number(form, numbers, initial, fmt, Way.COUNTER, budget, tick)
            assert found is not None
            return found
    elif is_list(form):
        try:
            numbers, initial = number_list(form, fmt)
        except Violated as violated:
            return Finding(Verdict.ILLEGAL, Way.LIST, None, violated.sentence, violated.witness)
        found = _by_number(form, numbers, initial, fmt, Way.LIST, budget, tick)
        assert found is not None
        return found
    rewrite = None
    if is_rewritable(form):
        try:
            rewrite = AppendRewrite(form, fmt)
        except Violated as violated:
            return Finding(Verdict.ILLEGAL, Way.ZONES, None, violated.sentence, violated.witness)
        form = rewrite.register
    zones = Zones(form, fmt, orders)
    finding = zones.check()
    if rewrite is not None:
        finding.witness = rewrite.extend_witness(finding.witness)
    if finding.verdict is Verdict.ILLEGAL and not zones.exact:
        raise AmbiguousWrites("an unknown mutation may have had an effect that no value identifies")
    return finding


def _by_number(
    form: NormalForm, numbers: Sequence[int | None], initial: int, fmt: RowFormatter, way: Way, budget: int, tick: Tick
) -> Finding | None:
    """Check a key whose states have increasing numbers. Returns None if the result would not be exact."""
    chain = walk = None
    try:
        chain = Chain(form, numbers, initial, fmt, _NOUNS[way])
        walk = Walk(chain, budget, tick)
        order = walk.find_order()
    except Violated as violated:
        # A violation within the chain itself holds whatever the unanswered calls did.
        if chain is not None and not chain.is_exact():
            return None
        return Finding(Verdict.ILLEGAL, way, None, violated.sentence, violated.witness, walk.states if walk else 0)
    except OutOfBudget:
        sentence = f"The budget of {budget:,} states was exhausted without a verdict."
        return Finding(Verdict.UNKNOWN, way, None, sentence, (), budget)
    return Finding(Verdict.OK, way, order, states=walk.states)


def _lacks_version(form: NormalForm) -> bool:
    """Whether versions are insufficient to number the states."""
    columns = form.columns
    versions = columns.versions
    if form.initial is not None and not form.initial_version:
        return True
    if not all(map(versions.__getitem__, form.value_reads)):
        return True
    kinds = columns.kinds
    unversioned = [row for row in form.mutations if not versions[row]]
    if any(kinds[row] != DELETE for row in unversioned):
        return True
    # If absent states have versions, a delete without one could have created any of them.
    return bool(unversioned) and any(map(versions.__getitem__, form.absent_reads))
