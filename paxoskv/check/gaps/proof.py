"""Proves violations locally, by giving a gap every operation that real time allows in it."""

import collections
from typing import Final, NoReturn

from paxoskv.check.chain import Chain
from paxoskv.check.gaps import explain
from paxoskv.check.gaps.configuration import Antichain, Configuration, Loose
from paxoskv.check.gaps.layout import Layout
from paxoskv.check.gaps.transitions import Moves
from paxoskv.check.history import DELETE, Value
from paxoskv.check.normal import NOT_SEEN, Tick
from paxoskv.check.semantics import REFUSED, effect

_STATES_MAX: Final = 20_000
_GAPS_MAX: Final = 1_000


class Proof:
    """Looks for a violation at the gap where a walk failed."""

    def __init__(self, chain: Chain, layout: Layout, moves: Moves, tick: Tick) -> None:
        self._tick = tick
        self._chain = chain
        self._layout = layout
        self._moves = moves
        self._columns = chain.columns
        self._numbers = chain.numbers

    def of_one_gap(self, gap: int) -> None:
        """Raise Violated if one gap alone, or those of one loose operation, show that there is no order."""
        last = len(self._numbers) - 1
        if gap < last:
            relaxed = self._relax(gap)
            if relaxed is not None and not relaxed[1]:
                explain.link(self._chain, self._layout.classes, gap, relaxed[0])
        for loose in self._layout.members(gap):
            if loose.low <= gap <= loose.high and loose.high - loose.low <= _GAPS_MAX:
                for each in range(loose.low, loose.high + 1):
                    relaxed = self._relax(each)
                    if relaxed is None or self._suits(loose, relaxed[0]):
                        break
                else:
                    explain.stuck(self._chain, self._layout.members(loose.low), loose)

    def _suits(self, loose: Loose, contents: list[Value]) -> bool:
        """Whether `loose` is possible on one of these values."""
        if not loose.is_delete:
            return None in contents
        # A delete without a result may have found the key absent.
        tells = self._columns.results[loose.row] is not None or self._columns.conditions[loose.row] is not None
        return not tells or any(value is not None for value in contents)

    def _relax(self, gap: int) -> tuple[list[Value], bool] | None:
        """A superset of the key's values in a gap, and whether the next state may be reachable.

        Returns None if the gap's first value is unknown or there are too many states.
        """
        value = self._layout.solid_value(gap)
        if value is NOT_SEEN:
            return None
        assert value is None or isinstance(value, bytes)
        columns = self._columns
        calls = {
            (columns.conditions[loose.row], columns.results[loose.row])
            for loose in self._layout.members(gap)
            if loose.is_delete and loose.low <= gap <= loose.high
        }
        until = self._chain.finish_after(gap)
        unseen = self._moves.unseen(gap)
        work: collections.deque[Configuration] = collections.deque()
        fresh = [Configuration(value, True, 0, 0, 0, None)]
        visited = Antichain(self._layout.alike)
        contents: dict[Value, None] = {}
        leaves = False
        states = 0
        while True:
            kept = [each for each in fresh if visited.add(each)]
            work.extend(kept)
            states += len(kept)
            # These states are outside the budget, but a timeout must still interrupt them.
            self._tick(len(kept))
            if states > _STATES_MAX:
                return None
            if not work:
                break
            now = work.popleft()
            fresh = []
            contents[now.content] = None
            leaves = leaves or bool(self._moves.end(now, gap, until))
            version = self._numbers[gap] if now.direct else None
            for condition, result in calls:
                if effect(DELETE, None, condition, result, True, now.content, version) is not REFUSED:
                    fresh.append(Configuration(None, now.direct and now.content is None, 0, 0, now.used, None))
            if unseen is not None:
                fresh.extend(self._moves.hidden(now, gap, until, True, unseen))
        return list(contents), leaves

    def of_dead_end(self, gap: int) -> NoReturn:
        """Raise Violated for a gap that the exhaustive walk could not leave."""
        due = [loose for loose in self._layout.members(gap) if loose.high == gap]
        stuck: collections.Counter[int] = collections.Counter()
        contents: dict[Value, None] = {}
        for now in self._moves.dead:
            missing = [at for at, loose in enumerate(due) if not (now.deletes | now.absences) & loose.bit]
            stuck.update(missing)
            if not missing:
                contents[now.content] = None
        if contents and gap + 1 < len(self._numbers):
            explain.link(self._chain, self._layout.classes, gap, list(contents))
        loose = due[stuck.most_common(1)[0][0]]
        explain.stuck(self._chain, self._layout.members(loose.low), loose)
