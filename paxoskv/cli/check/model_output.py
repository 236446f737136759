"""Keeps a model's `describe_operation` from holding the command past its time limit."""

import errno
from collections.abc import Callable

from paxoskv.check import History, ModelHistory, TransactionHistory
from paxoskv.check.running.stopping import Stopped, interruptible


def write_in_time(history: History | ModelHistory | TransactionHistory, write: Callable[[], None]) -> None:
    """Write a report or an order. Raises TimeoutError if the history has a model and the time limit interrupts it."""
    if not isinstance(history, ModelHistory):
        write()
        return
    try:
        interruptible(write)
    except Stopped:
        raise TimeoutError(errno.ETIMEDOUT, "timed out; raise --timeout") from None
