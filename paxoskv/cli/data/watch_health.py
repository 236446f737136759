"""Reports on standard error when a watch loses and regains the cluster."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Final, Protocol

from paxoskv.cli.streams import say, warn

_CHECK_S: Final = 0.25
# A state is reported once this many checks in a row have found it, so that a change of node passes in silence.
_CHECKS: Final = 4
_HEALTHY: Final = ""


class _Watch(Protocol):
    """The watch of either client."""

    @property
    def is_connected(self) -> bool: ...

    @property
    def error(self) -> BaseException | None: ...


@contextlib.contextmanager
def reporting_health(watch: _Watch) -> Iterator[None]:
    """Check the watch from a thread, since the caller may be busy with an event for a long time."""
    is_done = threading.Event()
    thread = threading.Thread(target=_report_changes, args=(watch, is_done), daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join(_CHECK_S)  # It may be blocked on standard error.


def _report_changes(watch: _Watch, is_done: threading.Event) -> None:
    reported, previous, count = _HEALTHY, _HEALTHY, 0
    while not is_done.wait(_CHECK_S):
        error = watch.error
        if not watch.is_connected:
            state = "the watch has no connection to a quorum, and keeps trying"
        else:
            state = _HEALTHY if error is None else "the watch cannot read some of its keys, and keeps trying"
        count, previous = count + 1 if state == previous else 1, state
        if state != reported and count >= _CHECKS:
            if state == _HEALTHY:
                say("the watch is connected, and can read all its keys", err=True)
            else:
                warn(state if error is None else f"{state}: {error}")
            reported = state
