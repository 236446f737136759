"""Symmetry reduction for values that no operation can distinguish."""

import bisect
import itertools
from typing import Final

from paxoskv.check.history import APPEND, CAS, INCR, Argument, Columns, Value
from paxoskv.check.semantics import number_of

_SEARCHED_MAX: Final = 1_000_000_000
"""Maximum number of bytes to scan for the suffixes of unanswered appends."""


class Alike:
    """Maps equivalent values of a key to one representative.

    If no operation returned or expected a value, or an extension of it, only its presence and length matter. Crashed
    clients leave hundreds of such values, and the search would otherwise try every subset. Numbers stay distinct if the
    key is incremented.
    """

    def __init__(self, columns: Columns, unknowns: list[int]) -> None:
        kinds = columns.kinds
        self._shown: list[bytes] = []
        """The values that were returned or expected, sorted."""
        self._filler = b""
        """With appends, a byte that occurs in no shown value; otherwise an unshown value. Empty disables the
        reduction."""
        self._all = b""
        self._grow = APPEND in kinds
        self._count = INCR in kinds
        # An append can turn a non-number into a number.
        if not unknowns or (self._grow and self._count):
            return
        shown = {result for result in columns.results if isinstance(result, bytes)}
        if CAS in kinds:
            shown.update(condition for condition in columns.conditions if isinstance(condition, bytes))
        if not self._grow:
            self._shown = sorted(shown)
            self._filler = next(value for value in map(_text, itertools.count()) if value not in shown)
            return
        together = b"".join(shown)
        filler = next((byte for byte in map(_byte, range(256)) if byte not in together), b"")
        if filler:
            self._filler = filler
            self._shown = sorted(shown)
            appends = sum(kinds[row] == APPEND for row in unknowns)
            if appends and appends * len(together) <= _SEARCHED_MAX:
                self._all = filler.join(self._shown)

    def of(self, value: Value) -> Value:
        """The representative of `value`."""
        if not self._filler or value is None:
            return value
        at = bisect.bisect_left(self._shown, value)
        if not self._grow:
            is_shown = at < len(self._shown) and self._shown[at] == value
            return value if is_shown or (self._count and number_of(value) is not None) else self._filler
        if at < len(self._shown) and self._shown[at].startswith(value):
            return value
        return self._filler * len(value)

    def stands_for_others(self, value: Value) -> bool:
        """Whether `value` is a placeholder for unobserved values, or extends one."""
        if not self._filler or value is None:
            return False
        return self._filler in value if self._grow else self._filler == value

    def of_argument(self, kind: int, argument: Argument) -> Argument:
        """The representative of a mutation's argument."""
        if not isinstance(argument, bytes):
            return argument
        if kind != APPEND:
            return self.of(argument)
        return argument if not self._all or argument in self._all else self._filler * len(argument)

    def is_shown(self, kind: int, argument: Argument) -> bool:
        """Whether some response may depend on this exact argument."""
        return self.of_argument(kind, argument) == argument


def _byte(number: int) -> bytes:
    return bytes((number,))


def _text(number: int) -> bytes:
    return b"?%d" % number
