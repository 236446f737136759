"""Turns a cycle of dependencies into an anomaly: its name, and a sentence and two steps per edge."""

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from paxoskv.check.transactions.graph import KINDS, PROCESS, RW, WR, Dependency
from paxoskv.check.transactions.history import Transaction
from paxoskv.check.transactions.result import Anomaly, Edge
from paxoskv.check.transactions.text import label, show, show_key

_MEANINGS: Final = {
    "G0": "Transactions overwrote each other's writes (a dirty write).",
    "G1c": "Each transaction read or overwrote a write of the one before it (circular information flow).",
    "G-single": "A transaction missed a write that precedes it through other dependencies (read skew).",
    "G-nonadjacent": "Transactions saw writes in incompatible orders (as in a long fork).",
    "G2-item": "Two transactions in a row each missed a write of the next one (as in write skew).",
    "G0-process": "The order of some writes contradicts the order in which a client ran its transactions.",
    "G1c-process": "A client's transaction depends on a write that the same client made later.",
    "G-single-process": "A transaction missed a write that a client's own order puts before it.",
    "G-nonadjacent-process": "Transactions missed each other's writes in an order that contradicts a client's own.",
    "G2-item-process": "Transactions missed each other's writes in an order that contradicts a client's own.",
    "G0-realtime": "The order of some writes contradicts real time.",
    "G1c-realtime": "A transaction read a write, directly or through others, but finished before the writer began.",
    "G-single-realtime": "A transaction missed a write that real time puts before it (a stale read).",
    "G-nonadjacent-realtime": "Transactions missed each other's writes in an order that contradicts real time.",
    "G2-item-realtime": "Transactions missed each other's writes in an order that contradicts real time.",
}
CYCLE_NAMES: Final = tuple(_MEANINGS)
"""From the most severe to the least."""


class Link(NamedTuple):
    source: int
    target: int
    dependency: Dependency | None
    """None for a real-time edge."""

    @property
    def kind(self) -> int | None:
        return None if self.dependency is None else self.dependency.kind


def shortened(cycle: list[Link]) -> list[Link]:
    """The cycle from its first transaction on, with one link for each run of session edges or of real-time edges."""
    at = next(at for at, link in enumerate(cycle) if link.kind not in (PROCESS, None))
    links: list[Link] = []
    for link in cycle[at:] + cycle[:at]:
        if link.kind in (PROCESS, None) and links[-1].kind == link.kind:
            link = link._replace(source=links.pop().source)
        links.append(link)
    first = links.index(min(links, key=lambda link: link.source))
    return links[first:] + links[:first]


def name_cycle(cycle: list[Link]) -> str:
    """Adya's name for the cycle, with Elle's suffix."""
    kinds = [link.kind for link in cycle]
    if kinds.count(RW) < 2:
        name = "G-single" if RW in kinds else "G1c" if WR in kinds else "G0"
    else:
        is_adjacent = any(kinds[at - 1] == kinds[at] == RW for at in range(len(kinds)))
        name = "G2-item" if is_adjacent else "G-nonadjacent"
    if any(link.dependency is None or link.dependency.real_time for link in cycle):
        return f"{name}-realtime"
    return f"{name}-process" if PROCESS in kinds else name


def to_anomaly(cycle: list[Link], transactions: Sequence[Transaction], sentence: str = "") -> Anomaly:
    """By default, the sentence says what this kind of cycle means."""
    name = name_cycle(cycle)
    return Anomaly(
        name,
        sentence or f"{_MEANINGS[name]} These {len(cycle):,} transactions form a cycle.",
        tuple(transactions[link.source] for link in cycle),
        tuple(_to_edge(link, transactions) for link in cycle),
    )


def _to_edge(link: Link, transactions: Sequence[Transaction]) -> Edge:
    source, target, dependency = transactions[link.source], transactions[link.target], link.dependency
    names = {"source": label(source), "target": label(target)}
    kind, key, template = "realtime", "", "{source} finished before {target} began"
    source_step = target_step = None
    if dependency is not None:
        kind, template = KINDS[dependency.kind], dependency.template
    if dependency is not None and dependency.kind != PROCESS:
        key, old, new = show(dependency.key), dependency.old, dependency.new
        names |= {"key": show_key(dependency.key), "old": show(old), "new": show(new)}
        for field, pair in (("earlier", "later"), dependency.real_time), (("first", "second"), dependency.writers):
            names |= {each: label(transactions[index]) for each, index in zip(field, pair or (), strict=False)}
        source_step = _find_step(source, dependency.key, new if dependency.kind == WR else old, dependency.kind == RW)
        target_step = _find_step(target, dependency.key, old if dependency.kind == WR else new, dependency.kind == WR)
    sentence = f"{{source}} precedes {{target}}, because {template}.".format_map(names)
    return Edge(source.number, target.number, kind, key, sentence, source_step, target_step)


def _find_step(transaction: Transaction, key: Any, value: Any, is_read: bool) -> int | None:
    """The position of the first read or write of `value`. An absent list counts as empty."""
    for at, (action, other, found) in enumerate(transaction.steps):
        if (action == "r") == is_read and other == key and (found == value or (found is None and value == ())):
            return at
    return None
