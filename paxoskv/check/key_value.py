"""Checks one key of a key-value history with the fastest algorithm that is exact for it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.check.chain import Chain
from paxoskv.check.gaps.walk import Walk
from paxoskv.check.growing import DoesNotGrow, is_counter, is_list, number_counter, number_list
from paxoskv.check.history import DELETE, Columns, Value
from paxoskv.check.normal import Finding, NormalForm, OutOfBudget, Tick, Violated
from paxoskv.check.search import explains, search
from paxoskv.check.sentences import Speaker
from paxoskv.check.texts import Texts, is_text
from paxoskv.check.verdict import KeyVerdict, Verdict, Way
from paxoskv.check.zones import NotRecognisable, Zones


@dataclass(frozen=True, slots=True)
class KeyValueTask:
    """One key of a `History`, ready to be checked in any process."""

    key: bytes
    columns: Columns
    initial: tuple[Value, int | None]
    time_unit: str
    keep_order: bool

    def __len__(self) -> int:
        return len(self.columns)

    def decide(self, budget: int, tick: Tick) -> KeyVerdict:
        """Check the key."""
        columns = self.columns
        form = NormalForm(columns, *self.initial)
        finding, why = _decide(form, Speaker(columns, self.time_unit), budget, tick, self.keep_order)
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


def _decide(form: NormalForm, speaker: Speaker, budget: int, tick: Tick, orders: bool) -> tuple[Finding, str]:
    """The finding, and the reason for the choice of algorithm."""
    if form.impossible is not None:
        row, why_not = form.impossible
        sentence = f"{speaker.saw(row)}, {why_not}."
        return Finding(Verdict.ILLEGAL, Way.ANSWER, None, sentence, (row,)), "one answer contradicts itself"
    if not _lacks_version(form):
        found = _by_number(form, form.columns.versions, form.initial_version or 0, speaker, Way.CHAIN, budget, tick)
        if found is not None:
            return found, "every answer tells a version"
    # If some responses have versions, an order derived from values must also match those.
    told = any(form.columns.versions) or bool(form.initial_version)
    try:
        finding = _by_value(form, speaker, budget, tick, orders or told)
        if not told or finding.order is None or explains(form, finding.order):
            return finding, _WHY[finding.way]
        why = "the order that values suggest does not suit versions"
    except (DoesNotGrow, NotRecognisable) as reason:
        why = str(reason)
    return search(form, speaker, budget, tick), why


_NOUNS: Final = {Way.CHAIN: "version", Way.COUNTER: "number", Way.LIST: "list"}
_WHY: Final = {
    Way.COUNTER: "it only ever grew, by increments that told their result",
    Way.LIST: "it only ever grew, by appends that can be told apart",
    Way.ZONES: "every write can be told by its value",
}


def _by_value(form: NormalForm, speaker: Speaker, budget: int, tick: Tick, orders: bool) -> Finding:
    """Check a key whose writes are identified by their values. Raises DoesNotGrow or NotRecognisable otherwise."""
    if is_counter(form):
        try:
            numbers, initial = number_counter(form)
        except DoesNotGrow:
            # A counter that also decreases may still have unique values.
            pass
        else:
            found = _by_number(form, numbers, initial, speaker, Way.COUNTER, budget, tick)
            assert found is not None
            return found
    elif is_list(form):
        try:
            numbers, initial = number_list(form, speaker)
        except Violated as violated:
            return Finding(Verdict.ILLEGAL, Way.LIST, None, violated.sentence, violated.witness)
        found = _by_number(form, numbers, initial, speaker, Way.LIST, budget, tick)
        assert found is not None
        return found
    texts = None
    if is_text(form):
        try:
            texts = Texts(form, speaker)
        except Violated as violated:
            return Finding(Verdict.ILLEGAL, Way.ZONES, None, violated.sentence, violated.witness)
        form = texts.register
    zones = Zones(form, speaker, orders)
    finding = zones.check()
    if texts is not None:
        finding.witness = texts.proof(finding.witness)
    if finding.verdict is Verdict.ILLEGAL and not zones.exact:
        raise NotRecognisable("an unknown mutation may have had an effect that no value identifies")
    return finding


def _by_number(
    form: NormalForm, numbers: Sequence[int | None], initial: int, speaker: Speaker, way: Way, budget: int, tick: Tick
) -> Finding | None:
    """Check a key whose states have increasing numbers. Returns None if the result would not be exact."""
    chain = walk = None
    try:
        chain = Chain(form, numbers, initial, speaker, _NOUNS[way])
        walk = Walk(chain, budget, tick)
        order = walk.find_order()
    except Violated as violated:
        # A violation within the chain itself holds whatever the unanswered calls did.
        if chain is not None and not chain.is_exact():
            return None
        return Finding(Verdict.ILLEGAL, way, None, violated.sentence, violated.witness, walk.states if walk else 0)
    except OutOfBudget:
        sentence = f"The budget of {budget:,} states was used up before an order was found or excluded."
        return Finding(Verdict.UNKNOWN, way, None, sentence, (), budget)
    return Finding(Verdict.OK, way, order, states=walk.states)


def _lacks_version(form: NormalForm) -> bool:
    """Whether versions are insufficient to number the states."""
    columns = form.columns
    versions = columns.versions
    if form.initial is not None and not form.initial_version:
        return True
    if not all(map(versions.__getitem__, form.sightings)):
        return True
    kinds = columns.kinds
    silent = [row for row in form.mutations if not versions[row]]
    if any(kinds[row] != DELETE for row in silent):
        return True
    # If absent states have versions, a delete without one could have created any of them.
    return bool(silent) and any(map(versions.__getitem__, form.absences))
