"""What was seen later tells which unknown mutations came, and in which order."""

from typing import TYPE_CHECKING

from paxoskv.check.gaps.layout import Layout
from paxoskv.check.history import APPEND, CAS, INCR, SWAP, Value
from paxoskv.check.normal import NOBODY
from paxoskv.check.semantics import text_of

if TYPE_CHECKING:
    from paxoskv.check.chain import Chain


def hindsight(chain: "Chain", layout: Layout) -> list[bytes | None]:
    """By gap, what the value that the next mutation finds is the beginning of, None if that is not known.

    It is a guess: something that nobody saw may have replaced what was appended to.
    """
    columns, seen, numbers = chain.columns, chain.seen, chain.numbers
    only_appends = all(each.kind == APPEND for each in layout.classes)
    reserved = {each.only_for: each.rows[0] for each in layout.classes}
    unknown_cas = _UnknownCas(layout)
    following: Value = None
    found: list[bytes | None] = [None]
    for position in range(len(numbers) - 1, 0, -1):
        number = numbers[position]
        row = chain.writers.get(number, reserved.get(position, NOBODY))
        kind = columns.kinds[row] if row >= 0 else NOBODY
        if kind == APPEND:
            added, length = columns.arguments[row], columns.results[row]
            before = _before(seen.get(number, following), added, length, number in seen)
            following = before or _before(unknown_cas.replaced_by(following), added, length, False)
        elif kind == INCR:
            result, amount = columns.results[row], columns.arguments[row]
            following = text_of(result - amount) if isinstance(result, int) and isinstance(amount, int) else None
        elif kind in (CAS, SWAP):
            needed = columns.conditions[row] if kind == CAS else columns.results[row]
            following = needed if isinstance(needed, bytes) else None
        else:
            following = seen.get(number, following) if row < 0 and only_appends else None
        found.append(following)
    found.reverse()
    return found


class _UnknownCas:
    """Unknown cas: where one has taken effect, its condition tells what was there."""

    def __init__(self, layout: Layout) -> None:
        self._conditions = {
            each.argument: each.condition
            for each in layout.classes
            if each.kind == CAS and isinstance(each.argument, bytes) and isinstance(each.condition, bytes)
        }
        self._lengths = sorted({len(value) for value in self._conditions}, reverse=True)

    def replaced_by(self, value: Value) -> Value:
        """The condition of one that wrote what `value` begins with; None if none did."""
        beginnings = [value[:length] for length in self._lengths] if value else []
        return next((self._conditions[each] for each in beginnings if each in self._conditions), None)


def _before(after: Value, added: object, length: object, exact: bool) -> Value:
    """What was there before an append, if `after` is what came of it, or, unless that is `exact`, begins with that."""
    if after is None or not (exact or isinstance(length, int)):
        return after
    assert isinstance(added, bytes)
    before = max(0, (len(after) if exact or not isinstance(length, int) else length) - len(added))
    # If it does not hold there what was added, something replaced that.
    return after[:before] or None if after.startswith(added, before) else None
