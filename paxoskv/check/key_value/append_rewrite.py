"""Rewrites a key with writes and distinguishable appends as a register, which `zones` checks without a search.

An observed value is a written value followed by appends. Each of those appends replaced one known value by another, so
it becomes a cas. No read falls between an unobserved append and the next write, so that append becomes a put of an
unobserved value.
"""

import itertools
from collections.abc import Iterable
from typing import Final

from paxoskv.check.history import APPEND, CAS, DELETE, INCR, OK, PUT, SWAP, Columns, Value
from paxoskv.check.key_value.normal import NormalForm, Violated
from paxoskv.check.key_value.numbering import kinds_of
from paxoskv.check.key_value.zones import AmbiguousWrites
from paxoskv.check.sentences import RowFormatter
from paxoskv.check.verdict import WITNESS_OPERATIONS_MAX

_WORK_BYTES_MAX: Final = 1 << 30
"""Maximum number of bytes to split before falling back to the search."""


class AppendRewrite:
    """Builds `register`, the equivalent register history with the same rows.

    Raises AmbiguousWrites if appends are ambiguous, and Violated if one must have taken effect twice.
    """

    def __init__(self, form: NormalForm, fmt: RowFormatter) -> None:
        self._form = form
        self._fmt = fmt
        self._observed_by: dict[int, int] = {}
        """For each append, an operation that observed a value containing it."""
        self._appended = self._index_suffixes()
        self._lengths = sorted({len(suffix) for suffix in self._appended})
        self._base_values = self._written_values()
        self._before: dict[int, Value] = {}
        """For each observed append, the value before it."""
        self._after: dict[int, bytes] = {}
        self._split_observed_values()
        self.register = self._build_register()

    def extend_witness(self, witness: tuple[int, ...]) -> tuple[int, ...]:
        """Extend a witness with the operations that observed its appends."""
        observers = [self._observed_by[row] for row in witness if row in self._observed_by]
        return tuple(dict.fromkeys([*witness, *observers]))[:WITNESS_OPERATIONS_MAX]

    def _index_suffixes(self) -> dict[bytes, int]:
        """Map each suffix to the row that appended it. No suffix may end with another."""
        form, columns = self._form, self._form.columns
        appended: dict[bytes, int] = {}
        for row in (*form.mutations, *form.unknowns):
            if columns.kinds[row] != APPEND:
                continue
            suffix = columns.arguments[row]
            assert isinstance(suffix, bytes)
            if not suffix:
                raise AmbiguousWrites("an empty append cannot be observed")
            if appended.setdefault(suffix, row) != row:
                raise AmbiguousWrites("the same suffix was appended twice")
        backwards = sorted(suffix[::-1] for suffix in appended)
        if any(longer.startswith(shorter) for shorter, longer in itertools.pairwise(backwards)):
            raise AmbiguousWrites("one appended value is a suffix of another")
        return appended

    def _written_values(self) -> set[bytes]:
        """The initial and written values, to which appends can be added."""
        form, columns = self._form, self._form.columns
        written: set[bytes] = set()
        for row in (*form.mutations, *form.unknowns):
            if columns.kinds[row] in (PUT, CAS, SWAP):
                value = columns.arguments[row]
                assert isinstance(value, bytes)
                written.add(value)
        if form.initial is not None:
            written.add(form.initial)
        if any(self._suffix_length(value) for value in written):
            raise AmbiguousWrites("a written value ends with an appended one")
        if form.initial is None and b"" in written:
            raise AmbiguousWrites("a first append may have followed an empty value or an absent key")
        return written

    def _suffix_length(self, text: bytes) -> int:
        """The length of the appended suffix that `text` ends with, or 0."""
        self._form.poll()
        for length in self._lengths:
            if text[-length:] in self._appended:
                return length
        return 0

    def _observations(self) -> Iterable[tuple[int, bytes]]:
        """Each row that observed a value, with that value."""
        form, columns = self._form, self._form.columns
        for row in form.value_reads:
            value = columns.results[row]
            if isinstance(value, bytes):
                yield row, value
        for row in form.mutations:
            kind = columns.kinds[row]
            value = columns.conditions[row] if kind == CAS else columns.results[row] if kind == SWAP else None
            if isinstance(value, bytes):
                yield row, value

    def _split_observed_values(self) -> None:
        """Split every observed value into a written value and appends, and record each append's old and new value."""
        already_split: set[bytes] = set()
        work = 0
        for observer, text in self._observations():
            added: list[tuple[int, bytes]] = []
            rest = text
            while rest not in already_split and (length := self._suffix_length(rest)):
                added.append((self._appended[rest[-length:]], rest))
                rest = rest[:-length]
                work += len(rest)
                if work > _WORK_BYTES_MAX:
                    raise AmbiguousWrites("the values are too long to split into appends")
            absent = not rest and self._form.initial != b"" and rest not in self._base_values
            if not (absent or rest in already_split or rest in self._base_values):
                # The prefix was never written; `zones` will report the whole value.
                continue
            already_split.update(text for _, text in added)
            before: Value = None if absent else rest
            for row, after in reversed(added):
                self._record_append(row, before, after, observer)
                before = after
        columns = self._form.columns
        for row in self._form.unknowns:
            condition = columns.conditions[row] if columns.kinds[row] == CAS else None
            if isinstance(condition, bytes) and condition not in already_split and self._suffix_length(condition):
                raise AmbiguousWrites("a cas of unknown outcome expects an unobserved result of an append")

    def _record_append(self, row: int, before: Value, after: bytes, observer: int) -> None:
        known = self._after.setdefault(row, after)
        if known != after:
            other = self._observed_by[row]
            raise Violated(
                f"{self._fmt.describe(observer)}, but {self._fmt.describe(other)}: "
                f"{self._fmt.identify(row)} cannot have extended two different values.",
                observer,
                other,
                row,
            )
        self._before[row] = before
        self._observed_by.setdefault(row, observer)

    def _build_register(self) -> NormalForm:
        form, columns = self._form, self._form.columns
        register = Columns()
        register.extend_lists(columns.lists())
        seen = {text for _, text in self._observations()}
        for suffix, row in self._appended.items():
            form.poll()
            length = columns.results[row] if columns.outcomes[row] == OK else None
            after = self._after.get(row)
            if length is not None and (after is None or len(after) != length):
                raise AmbiguousWrites("appends report the lengths of unobserved values")
            register.results[row] = None
            if after is None:
                # Choose a value that differs from all observed values and from those of other appends.
                unseen = suffix
                while unseen in seen:
                    unseen = b"?" + unseen
                register.kinds[row], register.arguments[row] = PUT, unseen
            else:
                register.kinds[row], register.arguments[row] = CAS, after
                register.conditions[row] = self._before[row]
        return NormalForm(register, form.initial, form.initial_version, form.poll)


def is_rewritable(form: NormalForm) -> bool:
    """Whether the key has appends but no deletes or increments."""
    kinds = kinds_of(form)
    return APPEND in kinds and INCR not in kinds and DELETE not in kinds
