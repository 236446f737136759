"""Decides whether calls fit one total order, given real time and rules about which call precedes which.

A rule is a formula over `Before`. Most rules are plain edges, or become edges because all their other alternatives
would close a cycle. Adding those edges until nothing changes finds nearly every violation, and names its cycle. This is
the pruning of a polygraph, as in Tan et al., "Cobra" (OSDI 2020).

The rules that stay open concern calls that little else constrains, so almost any choice satisfies them. A backtracking
search makes those choices. The problem is NP-complete, so that search has a budget.
"""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

REAL_TIME: Final = "it was answered before the next was sent"
_ASSUMED: Final = "assumed; the opposite fails too"


class Before(NamedTuple):
    """One call precedes another. Calls are numbered from 0, in the order in which they were sent."""

    first: int
    second: int


class AllOf(NamedTuple):
    """True if it has no parts."""

    parts: Sequence[Formula]


class AnyOf(NamedTuple):
    """False if it has no parts. The search tries them in order."""

    parts: Sequence[Formula]


Formula = Before | AllOf | AnyOf


class Rule(NamedTuple):
    """A formula that the order must satisfy, and the fact that requires it."""

    formula: Formula
    reason: str


class Link(NamedTuple):
    """A call of a cycle, and why it precedes the next."""

    call: int
    reason: str


class Conflict(NamedTuple):
    """A rule that no order satisfies, with the cycle that each of its alternatives would close."""

    reason: str
    cycles: list[list[Link]]


class OutOfBudget(Exception):
    """The search has taken back too many choices."""


_Open = list[tuple[Formula, Rule]]
"""Rules that are not satisfied yet, each after what is left of its formula."""


def find_conflict(ends: Sequence[int], rules: Sequence[Rule], budget: int) -> Conflict | None:
    """Return None if an order exists. Raises OutOfBudget after taking back `budget` choices.

    `ends` has, for each call, the number of calls that had been sent when it was answered, or else that of all calls.
    """
    order = _PartialOrder(ends)
    left: _Open | Rule = order.propagate([(rule.formula, rule) for rule in rules])
    choices: list[tuple[Before, _PartialOrder, _Open]] = []
    # Choices that have failed are made first from then on. Otherwise the search would try every combination of the
    # unrelated choices that lie between a wrong one and its consequence.
    failed: dict[Before, None] = {}
    while left:
        if isinstance(left, Rule):
            if not choices:
                return Conflict(left.reason, [order.cycle_of(each) for each in order.obstacles(left.formula)])
            if (budget := budget - 1) < 0:
                raise OutOfBudget
            choice, order, left = choices.pop()
            order.add(Before(choice.second, choice.first), _ASSUMED)
            left = order.propagate(left)
            continue
        choice = next((each for each in reversed(failed) if order.is_open(each)), None) or _first_edge(left[0][0])
        choices.append((choice, order.copy(), left))
        order.add(choice, _ASSUMED)
        if isinstance(left := order.propagate(left), Rule):
            failed.pop(choice, None)
            failed[choice] = None
    return None


def _first_edge(formula: Formula) -> Before:
    return formula if isinstance(formula, Before) else _first_edge(formula.parts[0])


def _members(calls: int) -> Iterator[int]:
    while calls:
        call = calls.bit_length() - 1
        calls ^= 1 << call
        yield call


class _PartialOrder:
    """The transitive closure of real time and the edges so far. A set of calls is an integer, with a bit for each."""

    def __init__(self, ends: Sequence[int]) -> None:
        self._ends = ends
        self._later = [(1 << len(ends)) - (1 << end) for end in ends]
        self._earlier = [0] * (len(ends) + 1)
        for call, end in enumerate(ends):
            self._earlier[end] |= 1 << call
        for call in range(1, len(ends)):
            self._earlier[call] |= self._earlier[call - 1]
        self._reasons: dict[Before, str] = {}
        """The edges that did not follow from earlier ones."""

    def copy(self) -> _PartialOrder:
        other = _PartialOrder(())
        other._ends, other._reasons = self._ends, dict(self._reasons)
        other._later, other._earlier = list(self._later), list(self._earlier)
        return other

    def is_open(self, edge: Before) -> bool:
        return self._simplify(edge) is edge

    def add(self, edge: Before, reason: str) -> None:
        """Add an edge that is open."""
        self._reasons[edge] = reason
        earlier, later = self._earlier[edge.first] | 1 << edge.first, self._later[edge.second] | 1 << edge.second
        sources, targets = earlier & ~self._earlier[edge.second], later & ~self._later[edge.first]
        for call in _members(sources):
            self._later[call] |= later
        for call in _members(targets):
            self._earlier[call] |= earlier

    def propagate(self, rules: _Open) -> _Open | Rule:
        """Add every edge that the rules force. Return those that stay open, or else one that has become false."""
        while True:
            edges, still_open = len(self._reasons), []
            for formula, rule in rules:
                left = self._simplify(formula)
                if left is False or (left is not True and not self._enforce(left, rule.reason)):
                    return rule
                if not isinstance(left, (bool, Before)):
                    still_open.append((left, rule))
            if len(self._reasons) == edges:
                return list(still_open)
            rules = list(still_open)

    def _enforce(self, formula: Formula, reason: str) -> bool:
        """Add the edges that have no alternative. Return False if one would close a cycle."""
        if isinstance(formula, AllOf):
            return all([self._enforce(part, reason) for part in formula.parts])
        if isinstance(formula, Before):
            if isinstance(known := self._simplify(formula), bool):
                return known
            self.add(formula, reason)
        return True

    def _simplify(self, formula: Formula) -> Formula | bool:
        """Return the formula's value if the edges so far decide it, and else its open parts."""
        if isinstance(formula, Before):
            first, second = formula
            if self._later[first] >> second & 1:
                return True
            return False if first == second or self._later[second] >> first & 1 else formula
        decisive, parts = isinstance(formula, AnyOf), []
        for part in formula.parts:
            left = self._simplify(part)
            if left is decisive:
                return decisive
            if not isinstance(left, bool):
                parts.append(left)
        return type(formula)(parts) if len(parts) > 1 else parts[0] if parts else not decisive

    def obstacles(self, formula: Formula) -> list[Before]:
        """Return the edges that make a false formula false: one for each alternative."""
        if isinstance(formula, Before):
            return [formula]
        false = [part for part in formula.parts if self._simplify(part) is False]
        return [edge for part in false[: 1 if isinstance(formula, AllOf) else None] for edge in self.obstacles(part)]

    def cycle_of(self, edge: Before) -> list[Link]:
        """Return a shortest cycle that the edge would close. It comes first, without a reason."""
        between = self._later[edge.second] & (self._earlier[edge.first] | 1 << edge.first)
        paths, queue = {edge.second: [Link(edge.first, "")]}, deque([edge.second])
        while edge.first not in paths:
            call = queue.popleft()
            for other in _members(between):
                if reason := REAL_TIME if self._ends[call] <= other else self._reasons.get(Before(call, other)):
                    paths[other] = [*paths[call], Link(call, reason)]
                    between ^= 1 << other
                    queue.append(other)
        return paths[edge.first]
