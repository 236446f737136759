"""Orders the states of a key by an increasing number: a version, a counter's value or a list's length.

The writer and readers of each numbered state are known, so only one order is possible, and one pass compares it with
real time. `gaps` then checks that each state follows from the previous one, and places the unnumbered operations.
"""

import bisect
import collections
import itertools
import math
import operator
from collections.abc import Sequence

from paxoskv.check.history import APPEND, CAS, DELETE, INCR, PUT, SWAP, Answer, Columns, Value
from paxoskv.check.key_value.normal import NO_ROW, NOT_SEEN, NormalForm, Violated
from paxoskv.check.key_value.semantics import text_of
from paxoskv.check.sentences import RowFormatter


class Chain:
    """The numbered states of one key. The constructor raises Violated if they contradict each other or real time.

    `versions` holds the number of the state that each row wrote or read, with 0 or None for no number. `initial` is the
    number of the initial state, or 0. `noun` is the name of these numbers in messages.
    """

    def __init__(
        self,
        form: NormalForm,
        versions: Sequence[int | None],
        initial: int,
        fmt: RowFormatter,
        noun: str = "version",
    ) -> None:
        self.form = form
        self.columns: Columns = form.columns
        self.versions = versions
        self.fmt = fmt
        self.noun = noun
        self.numbers: list[int] = []
        """State numbers in ascending order, starting with the initial state."""
        self.writers: dict[int, int] = {}
        """The row that wrote each state, by state number."""
        self.seen: dict[int, Value] = {}
        """The value read from each state, by state number."""
        self.order: list[int] = []
        """The rows that have a state number, in the only possible order."""
        self.unnumbered: list[int] = []
        """Deletes, and reads of the absent key, that have no number."""
        self._expected_by_unanswered: dict[int, int] = {}
        """Unanswered puts that took effect, by the expected version that only they mention."""
        self._initial = initial
        self._numbers_in_order: list[int] = []
        """For each position in `order`, the state number."""
        self._latest_start: list[float] = []
        """For each position in `order`, the latest start up to there."""
        self._earliest_finish: list[float] = []
        """For each position in `order`, the earliest finish from there on."""
        form.poll()
        self._number_states()
        form.poll()
        self._put_in_order()
        form.poll()

    def is_exact(self) -> bool:
        """Whether a failure of the walk through the gaps proves that the key is not linearizable."""
        columns, form = self.columns, self.form
        kinds, conditions = columns.kinds, columns.conditions
        # An unobserved state may have had the version that an unanswered mutation expected.
        known = set(self.numbers)
        if any(
            kinds[row] in (PUT, DELETE) and conditions[row] and conditions[row] not in known for row in form.unknowns
        ):
            return False
        # An unnumbered read of the absent key may belong among the reads of a numbered state.
        return None not in self.seen.values() or all(map(self.versions.__getitem__, form.absent_reads))

    # Checks that do not depend on time.

    def _number_states(self) -> None:
        form, columns, versions = self.form, self.columns, self.versions
        created = list(map(versions.__getitem__, form.mutations))
        if all(created):
            deletes = []
            numbered_mutations = form.mutations
        else:
            deletes = [row for row in form.mutations if not versions[row]]
            numbered_mutations = [row for row in form.mutations if versions[row]]
            created = list(map(versions.__getitem__, numbered_mutations))
        writers: dict[int, int] = dict(zip(created, numbered_mutations, strict=True))  # type: ignore[arg-type]
        self.writers = writers
        if len(writers) < len(numbered_mutations):
            self._explain_duplicate_writers(numbered_mutations)
        readers = form.value_reads
        values: list[Answer] = list(map(columns.results.__getitem__, readers))
        absent_reads = [row for row in form.absent_reads if not versions[row]]
        if len(absent_reads) < len(form.absent_reads):
            numbered_absent_reads = [row for row in form.absent_reads if versions[row]]
            readers = readers + numbered_absent_reads
            values += [None] * len(numbered_absent_reads)
        read_numbers = list(map(versions.__getitem__, readers))
        seen: dict[int, Value] = dict(zip(read_numbers, values, strict=True))  # type: ignore[arg-type]
        self.seen = seen
        if not all(map(operator.eq, map(seen.__getitem__, read_numbers), values, strict=False)):  # type: ignore[arg-type]
            self._explain_conflicting_reads(readers)
        expected: set[int] = set()
        if int in set(map(type, map(columns.conditions.__getitem__, form.mutations))):
            expected = {
                condition
                for row in form.mutations
                if isinstance(condition := columns.conditions[row], int) and condition > 0
            }
        numbers: set[int] = set()
        if seen.keys() <= writers.keys() and expected <= writers.keys():
            numbers.update(writers)
        else:
            numbers = writers.keys() | seen.keys() | expected
        initial = self._initial
        self._expected_by_unanswered = self._find_expected_by_unanswered(numbers)
        numbers |= self._expected_by_unanswered.keys()
        if initial:
            numbers.discard(initial)
            if initial in writers:
                row = writers[initial]
                raise Violated(f"{self.fmt.describe(row)}, which the key already had before the history began.", row)
            if seen.get(initial, form.initial) != form.initial:
                row = self.reader_of(initial)
                raise Violated(
                    f"{self.fmt.describe(row)}, but initially that {self.noun} was {self.fmt.value(form.initial)}.",
                    row,
                )
        self.numbers = [initial, *sorted(numbers)]
        if len(self.numbers) > 1 and self.numbers[1] < initial:
            version = self.numbers[1]
            if version in writers:
                row = writers[version]
            else:
                row = self.reader_of(version) if version in seen else self.mutation_expecting(version)
            raise Violated(
                f"{self.fmt.describe(row)}, but the key had {self.noun} {initial} before the history began.", row
            )
        self._check_reads()
        self.unnumbered = [*deletes, *absent_reads]

    def _find_expected_by_unanswered(self, numbers: set[int]) -> dict[int, int]:
        """Versions that only an unanswered put expected, each with that put's row.

        Such a version existed if the put's value was observed and no other operation could have written it.
        """
        columns, form = self.columns, self.form
        kinds, arguments, conditions = columns.kinds, columns.arguments, columns.conditions
        candidates = {
            argument: (condition, row)
            for row in form.unknowns
            if kinds[row] == PUT
            and isinstance(argument := arguments[row], bytes)
            and isinstance(condition := conditions[row], int)
            and condition > self._initial
            and condition not in numbers
        }
        if not candidates or INCR in kinds:
            return {}
        observed = self.observers()
        observed.pop(form.initial, None)
        rows = [*form.mutations, *form.unknowns]
        written = collections.Counter(arguments[row] for row in rows if kinds[row] != APPEND)
        suffixes = {suffix for row in rows if kinds[row] == APPEND and isinstance(suffix := arguments[row], bytes)}
        lengths = set(map(len, suffixes))
        expected = {}
        for value, (condition, row) in candidates.items():
            form.poll()
            if value in observed and written[value] == 1:
                endings = (value[len(value) - length :] for length in lengths if length <= len(value))
                if suffixes.isdisjoint(endings):
                    expected[condition] = row
        return expected

    def reader_of(self, version: int, value: object = NOT_SEEN) -> int:
        """The first read of `version`, optionally one that returned `value`."""
        for row in itertools.chain(self.form.value_reads, self.form.absent_reads):
            if self.versions[row] == version and (value is NOT_SEEN or self._value_seen(row) == value):
                return row
        raise AssertionError("no operation observed that version")

    def observers(self) -> dict[Value, int]:
        """For each observed value, a read, cas or swap that observed it."""
        form, columns = self.form, self.columns
        found = {columns.conditions[row]: row for row in form.mutations if columns.kinds[row] == CAS}
        found.update((columns.results[row], row) for row in form.mutations if columns.kinds[row] == SWAP)
        found.update((columns.results[row], row) for row in form.value_reads)
        return found  # type: ignore[return-value]

    def mutation_expecting(self, version: int) -> int:
        """A mutation that expected `version` and took effect, preferably an answered one."""
        conditions = self.columns.conditions
        answered = (row for row in self.form.mutations if conditions[row] == version)
        return next(answered, self._expected_by_unanswered.get(version, NO_ROW))

    def _value_seen(self, row: int) -> Value:
        result = self.columns.results[row]
        return result if isinstance(result, bytes) else None

    def _explain_duplicate_writers(self, numbered_mutations: list[int]) -> None:
        first: dict[int, int] = {}
        columns = self.columns
        for second in numbered_mutations:
            version = self.versions[second]
            assert version
            row = first.setdefault(version, second)
            if row == second:
                continue
            both = f"{self.fmt.identify(row)} and {self.fmt.identify(second)}"
            if self.noun == "version":
                raise Violated(f"{both} both created version {version}.", row, second)
            raise Violated(f"{both} both returned {columns.results[second]!r}, so one of them was lost.", row, second)

    def _explain_conflicting_reads(self, readers: list[int]) -> None:
        first: dict[int, int] = {}
        for row in readers:
            version = self.versions[row]
            assert version
            other = first.setdefault(version, row)
            value = self._value_seen(other)
            if self._value_seen(row) != value:
                raise Violated(
                    f"{self.fmt.describe(row)}, but {self.fmt.identify(other)} found {self.fmt.value(value)} at the "
                    "same version, and a version has only one value.",
                    row,
                    other,
                )

    def _check_reads(self) -> None:
        """Check that the reads of each state match its writer, as far as the writer alone determines the value."""
        columns, seen = self.columns, self.seen
        arguments, results = columns.arguments, columns.results
        kinds, writers = columns.kinds, self.writers
        for version, value in seen.items():
            row = writers.get(version, NO_ROW)
            if row < 0:
                continue
            argument = arguments[row]
            # Appends are checked further during the walk.
            if argument is not None and value == argument:
                continue
            kind = kinds[row]
            if kind in (PUT, CAS, SWAP):
                matches = False
            elif kind == INCR:
                result = results[row]
                matches = result is None or (isinstance(result, int) and value == text_of(result))
            elif kind == APPEND:
                suffix, length = arguments[row], results[row]
                assert isinstance(suffix, bytes)
                matches = isinstance(value, bytes) and value.endswith(suffix) and length in (None, len(value))
            else:
                matches = value is None
            if not matches:
                reader = self.reader_of(version)
                raise Violated(
                    f"{self.fmt.describe(reader)}, but that {self.noun} was created by {self.fmt.describe(row)}.",
                    reader,
                    row,
                )

    # Real time.

    def _put_in_order(self) -> None:
        columns, versions = self.columns, self.versions
        starts, finishes = columns.starts, columns.finishes
        readers = [row for row in self.form.absent_reads if versions[row]] + self.form.value_reads
        for in_order in (False, True):
            if in_order:
                readers.sort(key=starts.__getitem__)
            rows = [*self.writers.values(), *readers]
            # The stable sort keeps each writer before its readers. The readers' recorded order suffices if the history
            # is sorted by start or finish; otherwise the second pass sorts them.
            rows.sort(key=versions.__getitem__)  # type: ignore[arg-type]
            ended = list(map(finishes.__getitem__, rows))
            latest = list(itertools.accumulate(map(starts.__getitem__, rows), max))
            self.order = rows
            if not any(map(operator.gt, latest, ended, strict=False)):
                break
        else:
            self._explain_time(next(at for at, pair in enumerate(zip(latest, ended, strict=True)) if pair[0] > pair[1]))
        if not self.unnumbered and not self.form.unknowns:
            return
        earliest = list(itertools.accumulate(reversed(ended), min))
        earliest.reverse()
        self._latest_start, self._earliest_finish = latest, earliest
        self._numbers_in_order = list(map(versions.__getitem__, rows))  # type: ignore[arg-type]

    def end_of(self, gap: int) -> int:
        """The position in `order` of the first operation after a gap."""
        return bisect.bisect_right(self._numbers_in_order, self.numbers[gap])

    def finish_after(self, gap: int) -> float:
        """The earliest finish of the numbered operations after `gap`. An operation in the gap must start by then."""
        at = self.end_of(gap)
        return self._earliest_finish[at] if at < len(self._earliest_finish) else math.inf

    def first_gap(self, start: float) -> int:
        """The first gap that real time allows for an operation that starts at `start`."""
        at = bisect.bisect_left(self._earliest_finish, start)
        if at == 0:
            return 0
        # Operations that finished earlier belong to this state or a previous one.
        return bisect.bisect_left(self.numbers, self._numbers_in_order[at - 1])

    def last_gap(self, finish: float) -> int:
        """The last gap that real time allows for an operation that finishes at `finish`, or -1."""
        at = bisect.bisect_right(self._latest_start, finish)
        if at == len(self._latest_start):
            return len(self.numbers) - 1
        return bisect.bisect_left(self.numbers, self._numbers_in_order[at]) - 1

    def _explain_time(self, at: int) -> None:
        """Report that the operation at index `at` finished before one that precedes it in `order` started."""
        rows, versions, fmt = self.order, self.versions, self.fmt
        starts = self.columns.starts
        late = rows[at]
        early = max(rows[:at], key=starts.__getitem__)
        low, high = versions[early], versions[late]
        writer = self.writers.get(low or 0)
        if writer is not None and self.noun != "list" and starts[writer] > self.columns.finishes[late]:
            early = writer  # A read of a fresh value is not stale.
        wrote = writer == early
        noun = self.noun
        if low == high:
            raise Violated(
                f"{fmt.describe(late)}, but that value was written only later, by {fmt.identify(early)}.",
                late,
                early,
            )
        if wrote and self.writers.get(high or 0) == late:
            if noun == "list":
                self._explain_list(early, late)
            because = f"{fmt.identify(late)} had created version {high}" if noun == "version" else fmt.describe(late)
            raise Violated(
                f"{fmt.describe(early)}, although it began after {because}, and {noun}s only increase.",
                early,
                late,
            )
        if wrote:
            already = (
                f"{fmt.identify(late)} had already seen version {high}" if noun == "version" else fmt.describe(late)
            )
            raise Violated(f"{fmt.describe(early)}, although before it began {already}.", early, late)
        witness = [early, late]
        text = ""
        if noun == "version" and writer is None and low != self._initial:
            # An unanswered call wrote the value, and may have done so after `late`.
            text = f"{fmt.describe(early)}, although before it began {fmt.describe(late)}, and versions only increase"
        elif noun == "version":
            text = fmt.stale_read(early, late)
        text = text or f"{fmt.describe(early)}, which had been overwritten before it began: {fmt.describe(late)}"
        if high in self.writers and self.writers[high] != late:
            witness.append(self.writers[high])
        if low in self.writers:
            witness.append(self.writers[low])
        raise Violated(f"{text}.", *witness)

    def _explain_list(self, early: int, late: int) -> None:
        """Report two appends that appear in the list against their real-time order."""
        fmt, versions = self.fmt, self.versions
        longest = max(self.form.value_reads, key=lambda row: versions[row] or 0, default=NO_ROW)
        if longest != NO_ROW and (versions[longest] or 0) >= (versions[late] or 0):
            text = f"{fmt.describe(longest)}, where {fmt.identify(early)} comes before {fmt.identify(late)}"
            raise Violated(f"{text}, although the first began after the second had succeeded.", longest, early, late)
        # No read shows the later append, but both returned the list's length.
        text = f"{fmt.describe(early)}, although it began after {fmt.describe(late)}"
        raise Violated(f"{text}, so the list was already longer.", early, late)

    def writer_or_reader(self, position: int) -> int | None:
        """The writer of the state at `position`, or else one of its readers."""
        if position == 0 or position >= len(self.numbers):
            return None
        number = self.numbers[position]
        row = self.writers.get(number)
        if row is None and number in self.seen:
            row = self.reader_of(number)
        return row
