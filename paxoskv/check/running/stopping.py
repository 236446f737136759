"""Stops a check that is past its time limit or no longer needed.

Stopping is cooperative: a search calls its `tick` regularly, and the tick raises `Stopped`. That cannot end a call into
a user's model, or a read from a stalled pipe. A process that we own (the command, or a worker) therefore also sends
itself a signal, whose handler raises `Stopped` if the main thread is inside `interruptible`. The library installs no
handler in its caller's process.
"""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Final

TICK_S: Final = 0.02
"""A search ticks after any call into its model that ends at least this long after the previous tick."""
GRACE_S: Final = 5 * TICK_S
"""The time before the first interrupt, and between interrupts. As it exceeds `TICK_S`, a model that swallows an
interrupt is stopped by a tick before the result of that call is used."""
_TIMER_MAX_S: Final = 1e8


class Stopped(BaseException):
    """The work must end now. It is not an `Exception`, so that error handlers let it pass."""


def interruptible[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function that may be abandoned at any point. The caller handles `Stopped`."""
    return function(*args, **kwargs)


def interrupt(signal_number: int, frame: FrameType | None) -> None:
    """A signal handler. It looks at the stack because a flag could be interrupted before it is cleared."""
    while frame is not None:
        if frame.f_code is interruptible.__code__:
            raise Stopped
        frame = frame.f_back


@contextlib.contextmanager
def interrupts_after(seconds: float) -> Iterator[None]:
    """Interrupt repeatedly from `GRACE_S` after a time limit. Only the main thread can be interrupted."""
    if seconds > _TIMER_MAX_S or threading.current_thread() is not threading.main_thread():
        yield
        return
    began = time.monotonic()
    outer_delay, outer_interval = signal.setitimer(signal.ITIMER_REAL, 0)
    outer_handler = signal.signal(signal.SIGALRM, interrupt)
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds + GRACE_S, GRACE_S)
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, outer_handler)
        if outer_delay:
            signal.setitimer(signal.ITIMER_REAL, max(TICK_S, began + outer_delay - time.monotonic()), outer_interval)
