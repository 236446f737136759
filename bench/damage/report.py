"""The tables of a run, in Markdown."""

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from bench.damage import endings, faults, layout
from bench.damage.trial import ONE, SEVERAL, STATES, Result

_OUTCOMES: Final = {
    ONE: "One damaged node: all three vote again",
    SEVERAL: "Two or three damaged nodes: every key is served",
}
_EXPLAINED: Final = (endings.REJOINED, endings.NEEDS_A_PERSON)


def describe(result: Result) -> str:
    """Return a trial's line of progress."""
    verdict = "FAILED" if result.violations else "recovered" if result.has_recovered else "not recovered"
    damage = [f"{each.kind} in a {each.state} node's {each.file}: {each.ending}" for each in result.damage]
    return f"{result.kind}, seed {result.seed}, {result.seconds:.0f} s: {verdict} ({'; '.join(damage)})"


def render(results: Sequence[Result]) -> str:
    """Return the outcomes, the endings by kind of damage, their reasons, and every violation."""
    groups = {kind: found for kind in _OUTCOMES if (found := [each for each in results if each.kind == kind])}
    rows = [_count_outcomes(_OUTCOMES[kind], group) for kind, group in groups.items()]
    several = groups.get(SEVERAL, [])
    for has_all, label in ((True, "Of these, only databases are damaged"), (False, "A WAL or journal is damaged too")):
        if found := [each for each in several if ({d.file for d in each.damage} == {layout.DATABASE}) == has_all]:
            rows.append(_count_outcomes(label, found))
    sections = [_table(["Outcome, without a person", "Trials", "Reached", "Wrong answers", "Lost writes"], rows)]
    for kind, group in groups.items():
        title = _OUTCOMES[kind].partition(":")[0]
        sections.append(_table([title, *map(str.capitalize, endings.ENDINGS)], _count_endings(group)))
    drastic = [each for result in results for each in result.damage if each.ending in _EXPLAINED]
    reasons = Counter([(each.ending, endings.generalize(each.reason)) for each in drastic])
    ordered = sorted(reasons.items(), key=lambda item: (endings.ENDINGS.index(item[0][0]), -item[1]))
    sections.append(_table(["Ending and logged reason", "Nodes"], [(f"{a}: {b}", n) for (a, b), n in ordered]))
    sections.append(f"{sum([each.answers for each in results]):,} answers were checked.")
    for kind, group in groups.items():
        if seeds := sorted([each.seed for each in group if not each.has_recovered]):
            sections.append(f"Not recovered with --kind {kind}: seeds {', '.join(map(str, seeds))}.")
    sections += [f"FAILED: {each.kind}, seed {each.seed}: {text}" for each in results for text in each.violations[:5]]
    return "\n\n".join(sections)


def _count_outcomes(label: str, results: Sequence[Result]) -> Sequence[object]:
    reached = sum([each.has_recovered for each in results])
    wrong, lost = sum([len(each.wrong_answers) for each in results]), sum([len(each.lost_writes) for each in results])
    return label, len(results), f"{reached} ({reached / len(results):.1%})", wrong, lost


def _count_endings(results: Sequence[Result]) -> list[Sequence[object]]:
    """Count each damaged node once by kind of damage and file, and once by its state."""
    counts: Counter[tuple[str, str]] = Counter()
    for damage in [each for result in results for each in result.damage]:
        counts.update([(f"{damage.kind}, {damage.file}", damage.ending), (f"all, node {damage.state}", damage.ending)])
    labels = [f"{kind}, {file}" for kind in faults.KINDS for file in layout.FILE_NAMES]
    labels += [f"all, node {state}" for state in STATES]
    return [(label[0].upper() + label[1:], *[counts[label, name] for name in endings.ENDINGS]) for label in labels]


def _table(head: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    lines = [head, ["---", *["---:"] * (len(head) - 1)], *rows]
    return "\n".join([f"| {' | '.join(map(str, line))} |" for line in lines])
