"""Decides between :time and file order where they disagree about which calls precede which.

:time is used. If it reorders the calls of one process, which ran one at a time, it is known to be wrong, and the
history is refused unless file order gives the same verdict. Between processes either order may be the true one:
threads append to a history slightly late, and files may be concatenated. That only gives a warning.

A check that ignores time needs only the order within each process. If :time is known to be wrong, the file gives that.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

from paxoskv.check.formats.ambiguity import Ambiguous, have_same_verdict
from paxoskv.check.formats.jepsen.calls import USE_FILE_ORDER, BadClock, Recording, pair_entries
from paxoskv.check.formats.jepsen.entries import Entry
from paxoskv.check.formats.source import Progress
from paxoskv.check.history import FAILED, OK, History
from paxoskv.check.model.model import ModelHistory

_INVOCATION: Final = 0
_COMPLETION: Final = 1


def convert_in_order[Converted: History | ModelHistory](
    recording: Recording, convert: Callable[[Recording], Converted], progress: Progress | None
) -> Converted:
    """`convert` the calls as :time orders them. Raises Unreadable if a clock that stepped back decides the verdict."""
    step_back = _find_step_back(recording)
    if step_back is None:
        _warn_of_swap(recording)
        return convert(recording)
    in_file_order = replace(recording.copy(recording.calls), times=recording.numbers)
    history = convert(recording)
    if not have_same_verdict((history, convert(in_file_order)), progress):
        raise _to_error(*step_back)
    line, problem = step_back
    history.warnings.append(f"line {line}: {problem}; the verdict is the same with --order file")
    return history


def require_order(recording: Recording) -> None:
    """Like `convert_in_order`, for a history whose verdict the reader cannot compute: any step back is refused."""
    if step_back := _find_step_back(recording):
        raise _to_error(*step_back)
    _warn_of_swap(recording)


def pair_despite_clock(entries: Iterable[Entry], ignored: Counter[str], keys: str) -> Recording:
    """Like `pair_entries`, for a check that ignores time. Where `require_order` would refuse, file order is used."""
    entries = list(entries)
    try:
        recording = pair_entries(entries, ignored.copy(), "time", keys)
        if step_back := _find_step_back(recording):
            raise BadClock(*step_back)
    except BadClock as error:
        recording = pair_entries(entries, ignored, "file", keys)
        recording.warnings.append(f"line {error.line}: {error.problem}, so the order of the file is used instead")
    return recording


def _to_error(line: int, problem: str) -> Ambiguous:
    return Ambiguous(line, f"{problem}; {USE_FILE_ORDER}")


def _find_step_back(recording: Recording) -> tuple[int, str] | None:
    """The first invocation that :time puts before its process's previous call. Failed calls order nothing."""
    if not recording.is_reordered:
        return None
    times, lines = recording.times, recording.lines
    latest: dict[int | str, int] = {}
    for call in recording.calls:
        if call.outcome != FAILED:
            previous = latest.get(call.client, call.invoked)
            if times[call.invoked] < times[previous]:
                problem = f"the :time of process {call.client} is earlier than on line {lines[previous]}"
                return lines[call.invoked], problem
            latest[call.client] = call.completed if call.outcome == OK else call.invoked
    return None


def _warn_of_swap(recording: Recording) -> None:
    """Warn of the first completion and invocation that :time and the file put in different orders."""
    if not recording.is_reordered:
        return
    times, lines = recording.times, recording.lines
    events = [(call.invoked, _INVOCATION) for call in recording.calls if call.outcome != FAILED]
    events += [(call.completed, _COMPLETION) for call in recording.calls if call.outcome == OK]
    latest: dict[int, int] = {}
    for entry, kind in sorted(events):
        other = latest.get(_COMPLETION if kind == _INVOCATION else _INVOCATION, entry)
        if times[entry] < times[other]:
            recording.warnings.append(
                f"line {lines[entry]}: :time is earlier than on line {lines[other]}, and was used to order the calls; "
                + USE_FILE_ORDER
            )
            return
        if times[entry] >= times[latest.get(kind, entry)]:
            latest[kind] = entry
