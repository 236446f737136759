"""Pseudo-terminals, for tests of commands that prompt or get Ctrl-C."""

import contextlib
import os
import select
import sys
from collections.abc import Iterator
from typing import IO

from harness.commands import WAIT_S

# Runs the rest of its arguments with standard input as their controlling terminal.
ON_TERMINAL = (
    *(sys.executable, "-S", "-c"),
    "import os, sys; out = os.dup(1); os.login_tty(0); os.dup2(out, 1); os.execvp(sys.argv[1], sys.argv[1:])",
)


@contextlib.contextmanager
def opened_terminal() -> Iterator[tuple[IO[bytes], IO[bytes]]]:
    """The keyboard and screen of a terminal, and the descriptor for a program."""
    primary, secondary = os.openpty()
    with open(primary, "r+b", buffering=0) as user, open(secondary, "rb") as device:
        yield user, device


def read_until(screen: IO[bytes], text: bytes) -> None:
    shown = b""
    while text not in shown:
        assert select.select([screen], [], [], WAIT_S)[0], shown
        shown += screen.read(1000)
