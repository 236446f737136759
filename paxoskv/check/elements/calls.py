"""What the checks of queues and sets share: calls with integer times, and the form of a violation.

Both checks give each call a *point*, a time between its start and its finish at which it takes effect. Sorting the
calls by their points gives an order that respects real time. Calls with equal points are concurrent, so they may come
in any order.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from paxoskv.check.model.model import ModelOperation
from paxoskv.check.model.notation import abbreviate

Poll = Callable[[], None]
"""Called between pieces of work. It raises `Stopped` if the check is to end."""

NEVER: Final = 1 << 60
"""Later than every time of a history. It is the finish of an unanswered call, and the point of one that never ran."""
NAMED_MAX: Final = 10


@dataclass(slots=True, eq=False)
class Call:
    """An operation whose times are replaced by their ranks, from 0. Negative times are before the history."""

    start: int
    finish: int
    operation: ModelOperation | None
    """None for a call that stands for the initial state, and for `NO_CALL`."""


NO_CALL: Final = Call(NEVER, NEVER, None)
"""Takes the place of a call that the history does not have."""


def to_calls(operations: Sequence[ModelOperation]) -> list[Call]:
    """The calls, in the same order. Unlike times, ranks are finite and leave room for the initial state."""
    times = [each.start for each in operations]
    times += [each.finish for each in operations if each.finish is not None]
    times.sort()
    ranks: dict[float | None, int] = dict(zip(times, range(len(times)), strict=True))
    return [Call(ranks[each.start], ranks[each.finish] if each.outcome == "ok" else NEVER, each) for each in operations]


class NotDistinct(Exception):
    """The elements do not identify their calls, so the history needs the general search. The message says why."""

    def __init__(self, why: str, *calls: Call) -> None:
        super().__init__(why)
        self.operations = [call.operation for call in calls if call.operation is not None]


class Violation(Exception):
    """The history is not linearizable. Its explanation is `claim`, the first of `calls` as a subject, and `reason`."""

    def __init__(
        self,
        kind: str,
        elements: Sequence[Hashable],
        calls: Iterable[Call],
        reason: str,
        *,
        claim: str = "",
        at_least: int = 0,
        others: Sequence[Hashable] = (),
    ) -> None:
        """Without a `claim`, all `elements` suffered the anomaly, and the calls prove that for the first of them."""
        self.kind = kind
        self.elements = elements
        self.at_least = at_least or len(elements)
        self.calls = [call for call in dict.fromkeys(calls) if call.operation is not None]
        """The call with the impossible result, and then the others by their importance for the proof."""
        self.claim = claim or f"Element {abbreviate(elements[0])} was {kind}"
        self.reason = f"{reason}."
        self.mentioned = [*(() if claim else elements[:1]), *others[:NAMED_MAX]]
        """The elements to point out in a long result."""
        if not claim and len(elements) > 1:
            self.reason += f" Also {kind}: {name_elements(elements[1:])}."


def name_elements(elements: Sequence[Hashable]) -> str:
    """The first few elements, as in "1, 2 and 3" or "1, 2 and 98 more"."""
    return join_names([abbreviate(each) for each in elements[:NAMED_MAX]], len(elements))


def join_names(all_names: Sequence[str], count: int = 0) -> str:
    """Like `name_elements`, for elements that are already text. `count` is their number, if not all are given."""
    names, count = list(all_names[:NAMED_MAX]), count or len(all_names)
    if count > len(names):
        names.append(f"{count - len(names):,} more")
    return f"{', '.join(names[:-1])} and {names[-1]}" if len(names) > 1 else names[0]
