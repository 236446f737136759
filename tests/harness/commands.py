"""Shell commands with hard-to-find descendants, for tests of `paxoskv lock` and `paxoskv watch`."""

import contextlib
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from harness.processes import started
from paxoskv.tools.local.launcher import LocalCluster

WAIT_S = 30
PROGRAM = (sys.executable, "-m", "paxoskv")

# Each of these starts a process that reports to a `Fifo` when it is in place, and then waits.
_SLEEP = "sh -c 'echo ready >&3; exec sleep 100'"
IN_GROUP = f"{_SLEEP} &"
IN_OTHER_GROUP = f"timeout 100 {_SLEEP} &"
IN_OTHER_SESSION = f"setsid {_SLEEP} &"
DAEMON = f"(setsid {_SLEEP} &);"
ESCAPING = (IN_GROUP, IN_OTHER_GROUP, IN_OTHER_SESSION, DAEMON)


class Fifo:
    """A named pipe that a script and its descendants hold open as descriptor 3. It ends when the last one has died."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self._path = path
        self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    def script(self, *parts: str) -> list[str]:
        return ["sh", "-c", " ".join([f"exec 3>'{self._path}';", *parts])]

    def read_line(self, timeout: float = WAIT_S) -> str:
        """Return the next line, or an empty string at the end."""
        line = b""
        while not line.endswith(b"\n"):
            assert select.select([self._descriptor], [], [], timeout)[0], "a silent process still has the pipe open"
            if not (byte := os.read(self._descriptor, 1)):
                break
            line += byte
        return line.decode().strip()

    def wait_ready(self, count: int = 1) -> None:
        assert [self.read_line() for _ in range(count)] == ["ready"] * count

    def has_ended(self) -> bool:
        return bool(select.select([self._descriptor], [], [], 0)[0]) and not self.read_line()

    def close(self) -> None:
        os.close(self._descriptor)


def running(
    cluster: LocalCluster, name: str, *arguments: str, program: Sequence[str] = PROGRAM, **options: Any
) -> contextlib.AbstractContextManager[subprocess.Popen[Any]]:
    """Start a paxoskv command for the cluster."""
    command = [*program, name, "--endpoints", ",".join(cluster.endpoints), *arguments]
    return started(command, **{"stdin": subprocess.DEVNULL} | options)


@contextlib.contextmanager
def paused(cluster: LocalCluster, *nodes: int) -> Iterator[None]:
    for node in nodes:
        cluster.signal(node, signal.SIGSTOP)
    try:
        yield
    finally:
        for node in nodes:
            cluster.signal(node, signal.SIGCONT)
