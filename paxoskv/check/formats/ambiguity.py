"""Settles input that allows several readings: each is checked, and the input is refused unless the verdicts agree.

Comparisons nest. A reading that was chosen this way has the verdict of all those it was compared with.
"""

from collections.abc import Callable, Iterable

from paxoskv.check.checker import BUDGET, check
from paxoskv.check.formats.source import Progress
from paxoskv.check.formats.unreadable import Unreadable
from paxoskv.check.history import History
from paxoskv.check.model.model import ModelHistory
from paxoskv.check.verdict import Verdict


class Ambiguous(Unreadable):
    """The verdict depends on the reading. Unlike other errors, this does not rule out the reading that raised it."""


def convert_valid[Reading, Converted: History | ModelHistory](
    readings: Iterable[Reading], convert: Callable[[Reading], Converted]
) -> dict[Reading, Converted]:
    """The history of each reading that has one, in order. Raises the first error if none does."""
    histories: dict[Reading, Converted] = {}
    errors: list[Unreadable] = []
    for reading in readings:
        try:
            histories[reading] = convert(reading)
        except Ambiguous:
            raise
        except Unreadable as error:
            errors.append(error)
    if not histories:
        raise errors[0]
    return histories


def have_same_verdict(histories: Iterable[History | ModelHistory], progress: Progress | None) -> bool:
    """Whether all pass or all fail."""
    verdicts = {find_verdict(each, progress) for each in histories}
    return verdicts in ({Verdict.OK}, {Verdict.ILLEGAL})


def find_verdict(history: History | ModelHistory, progress: Progress | None) -> Verdict:
    """Check one reading. It passes if no call was answered."""

    def tick(states: int) -> None:
        if progress is not None:
            progress(0)  # The caller may enforce a time limit by raising an exception.

    tick(0)
    result = check(history, budget=BUDGET + 4 * len(history), tick=tick)
    return result.verdict if result.answered else Verdict.OK
