"""A heuristic that uses later responses to guess which unanswered mutations took effect."""

from paxoskv.check.chain import Chain
from paxoskv.check.gaps.layout import Layout
from paxoskv.check.history import APPEND, CAS, INCR, SWAP, Value
from paxoskv.check.normal import NOBODY
from paxoskv.check.semantics import text_of


def hindsight(chain: Chain, layout: Layout) -> list[bytes | None]:
    """For each gap, a value that probably extends the value at the gap's end, or None.

    It is only a hint, because an unobserved write may have replaced the value.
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
    """Unanswered cas operations. If one took effect, its condition reveals the previous value."""

    def __init__(self, layout: Layout) -> None:
        self._conditions = {
            each.argument: each.condition
            for each in layout.classes
            if each.kind == CAS and isinstance(each.argument, bytes) and isinstance(each.condition, bytes)
        }
        self._lengths = sorted({len(value) for value in self._conditions}, reverse=True)

    def replaced_by(self, value: Value) -> Value:
        """The condition of a cas that wrote a prefix of `value`, or None."""
        beginnings = [value[:length] for length in self._lengths] if value else []
        return next((self._conditions[each] for each in beginnings if each in self._conditions), None)


def _before(after: Value, added: object, length: object, exact: bool) -> Value:
    """The value before an append. `after` is its new value or, unless `exact`, an extension of it."""
    if after is None or not (exact or isinstance(length, int)):
        return after
    assert isinstance(added, bytes)
    before = max(0, (len(after) if exact or not isinstance(length, int) else length) - len(added))
    # If the suffix is not at that position, the value was overwritten.
    return after[:before] or None if after.startswith(added, before) else None
