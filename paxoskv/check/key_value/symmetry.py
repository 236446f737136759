"""Symmetry reduction for values that no operation can distinguish."""

import bisect
import itertools
from typing import Final

from paxoskv.check.history import APPEND, CAS, INCR, Argument, Columns, Value
from paxoskv.check.key_value.semantics import number_of

_SCAN_BYTES_MAX: Final = 1_000_000_000
"""Maximum number of bytes to scan for the suffixes of unanswered appends."""


class Symmetry:
    """Maps equivalent values of a key to one representative.

    If no operation returned or expected a value, or an extension of it, only its presence and length matter. Crashed
    clients leave hundreds of such values, and the search would otherwise try every subset. Numbers stay distinct if the
    key is incremented.
    """

    def __init__(self, columns: Columns, unknowns: list[int]) -> None:
        kinds = columns.kinds
        self._observed: list[bytes] = []
        """The values that were returned or expected, sorted."""
        self._placeholder = b""
        """With appends, a byte that occurs in no observed value; otherwise an unobserved value. Empty disables the
        reduction."""
        self._joined = b""
        """The observed values, joined by the placeholder. If empty, suffixes are not reduced."""
        self._has_appends = APPEND in kinds
        self._has_increments = INCR in kinds
        # An append can turn a non-number into a number.
        if not unknowns or (self._has_appends and self._has_increments):
            return
        observed = {result for result in columns.results if isinstance(result, bytes)}
        if CAS in kinds:
            observed.update(condition for condition in columns.conditions if isinstance(condition, bytes))
        if not self._has_appends:
            self._observed = sorted(observed)
            self._placeholder = next(
                value for value in map(_placeholder_candidate, itertools.count()) if value not in observed
            )
            return
        concatenated = b"".join(observed)
        placeholder = next((byte for byte in map(_byte, range(256)) if byte not in concatenated), b"")
        if placeholder:
            self._placeholder = placeholder
            self._observed = sorted(observed)
            appends = sum(kinds[row] == APPEND for row in unknowns)
            if appends and appends * len(concatenated) <= _SCAN_BYTES_MAX:
                self._joined = placeholder.join(self._observed)

    def canonical(self, value: Value) -> Value:
        """The representative of `value`."""
        if not self._placeholder or value is None:
            return value
        at = bisect.bisect_left(self._observed, value)
        if not self._has_appends:
            is_observed = at < len(self._observed) and self._observed[at] == value
            return (
                value if is_observed or (self._has_increments and number_of(value) is not None) else self._placeholder
            )
        if at < len(self._observed) and self._observed[at].startswith(value):
            return value
        return self._placeholder * len(value)

    def is_placeholder(self, value: Value) -> bool:
        """Whether `value` is a placeholder for unobserved values, or extends one."""
        if not self._placeholder or value is None:
            return False
        return self._placeholder in value if self._has_appends else self._placeholder == value

    def canonical_argument(self, kind: int, argument: Argument) -> Argument:
        """The representative of a mutation's argument."""
        if not isinstance(argument, bytes):
            return argument
        if kind != APPEND:
            return self.canonical(argument)
        return argument if not self._joined or argument in self._joined else self._placeholder * len(argument)

    def is_observed(self, kind: int, argument: Argument) -> bool:
        """Whether some response may depend on this exact argument."""
        return self.canonical_argument(kind, argument) == argument


def _byte(number: int) -> bytes:
    return bytes((number,))


def _placeholder_candidate(number: int) -> bytes:
    return b"?%d" % number
