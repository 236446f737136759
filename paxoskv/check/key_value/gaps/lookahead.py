"""A heuristic that uses later responses to guess which unanswered mutations took effect."""

from paxoskv.check.history import APPEND, CAS, INCR, SWAP, Value
from paxoskv.check.key_value.chain import Chain
from paxoskv.check.key_value.gaps.layout import Layout
from paxoskv.check.key_value.normal import NO_ROW
from paxoskv.check.key_value.semantics import text_of


def predict_values(chain: Chain, layout: Layout) -> list[bytes | None]:
    """For each gap, a value that probably has the key's value at the end of the gap as a prefix, or None.

    It is computed backwards, by undoing each numbered mutation. It is only a prediction, because an unobserved write
    may have replaced the value.
    """
    columns, seen, numbers = chain.columns, chain.seen, chain.numbers
    only_appends = all(each.kind == APPEND for each in layout.classes)
    reserved = {each.reserved_for: each.rows[0] for each in layout.classes}
    unknown_cas = _UnknownCas(layout)
    following: Value = None
    predictions: list[bytes | None] = [None]
    for position in range(len(numbers) - 1, 0, -1):
        chain.form.poll()
        number = numbers[position]
        row = chain.writers.get(number, reserved.get(position, NO_ROW))
        kind = columns.kinds[row] if row >= 0 else NO_ROW
        if kind == APPEND:
            suffix, length = columns.arguments[row], columns.results[row]
            before = _value_before_append(seen.get(number, following), suffix, length, number in seen)
            following = before or _value_before_append(unknown_cas.replaced_by(following), suffix, length, False)
        elif kind == INCR:
            result, amount = columns.results[row], columns.arguments[row]
            following = text_of(result - amount) if isinstance(result, int) and isinstance(amount, int) else None
        elif kind in (CAS, SWAP):
            needed = columns.conditions[row] if kind == CAS else columns.results[row]
            following = needed if isinstance(needed, bytes) else None
        else:
            following = seen.get(number, following) if row < 0 and only_appends else None
        predictions.append(following)
    predictions.reverse()
    return predictions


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
        prefixes = [value[:length] for length in self._lengths] if value else []
        return next((self._conditions[each] for each in prefixes if each in self._conditions), None)


def _value_before_append(after: Value, suffix: object, length: object, exact: bool) -> Value:
    """The value before an append. `after` is its new value or, unless `exact`, an extension of it."""
    if after is None or not (exact or isinstance(length, int)):
        return after
    assert isinstance(suffix, bytes)
    before = max(0, (len(after) if exact or not isinstance(length, int) else length) - len(suffix))
    # If the suffix is not at that position, the value was overwritten.
    return after[:before] or None if after.startswith(suffix, before) else None
