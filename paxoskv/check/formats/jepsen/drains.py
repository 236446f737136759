"""Reads the forms in which Jepsen's queue clients record an empty queue and a drain."""

from collections.abc import Iterable, Iterator

from paxoskv.check.formats.jepsen.entries import Entry
from paxoskv.check.models import EMPTY_QUEUE


def mark_empty_dequeues(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Drop each entry's last field, its error. If that says that a dequeue found nothing, it becomes the value."""
    for line, process, type_, function, value, time, key, error in entries:
        is_empty = (type_, function) == ("fail", "dequeue") and error in EMPTY_QUEUE
        yield line, process, type_, function, error if is_empty else value, time, key


def unnest(entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yield the entries, with the dequeues inside each drain as complete calls of another process.

    Some clients log each dequeue of a drain, and complete the `:drain` with `:exhausted`. Meanwhile, the same process
    either invokes and completes each `:dequeue`, or completes a `:dequeue` and then invokes `:drain` again. Both break
    the rule that a process has one call open at a time.
    """
    # For each process that is draining, the type of its latest dequeue entry, or None before the first.
    latest: dict[int | str, object] = {}
    arguments: dict[int | str, object] = {}
    for entry in entries:
        line, process, type_, function, value, time, key = entry
        if not isinstance(process, int | str):
            yield entry
        elif process in latest and function == "dequeue":
            inner = f"{process} (drain)"
            if type_ != "invoke" and latest[process] != "invoke":
                yield line, inner, "invoke", function, arguments[process], time, key
            latest[process] = type_
            yield line, inner, type_, function, value, time, key
        elif (type_, function) != ("invoke", "drain"):
            latest.pop(process, None)
            yield entry
        elif latest.setdefault(process) is None:
            arguments[process] = value  # With keys in pairs, it names the key.
            yield entry
