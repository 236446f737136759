"""Starts, awaits and stops one server process. Local clusters and all benchmarked systems launch their nodes here."""

import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

_POLL_S: Final = 0.01


class Child:
    """A process in its own session, whose output is appended to a log.

    Its standard input is a pipe that closes when this process exits, so that it can notice and stop too.
    """

    def __init__(self, command: Sequence[str], log_path: Path, environment: Mapping[str, str]) -> None:
        self.log_path = log_path
        log_path.touch(mode=0o600)
        with log_path.open("ab") as log:
            self.log_begin = log.tell()
            """The offset in the log file at which this process's output starts."""
            self.process = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True, env=environment
            )

    @property
    def log_tail(self) -> str:
        """The last line that the process logged."""
        return last_line(self.log_path, self.log_begin)

    def has_logged(self, text: str) -> bool:
        """Whether this process's output contains the text."""
        with self.log_path.open("rb") as log:
            log.seek(self.log_begin)
            return text.encode() in log.read()

    def wait_until(self, is_ready: Callable[[], bool], timeout_s: float) -> str:
        """Poll until the process is ready and return "". If it exits or times out, return a phrase that says so."""
        deadline = time.monotonic() + timeout_s
        while not is_ready():
            if (code := self.process.poll()) is not None:
                return f"{describe_exit(code)} before it was ready; last in {self.log_path}: {self.log_tail}"
            if time.monotonic() > deadline:
                return f"is not ready after {timeout_s:.0f} s; last in {self.log_path}: {self.log_tail}"
            time.sleep(_POLL_S)
        return ""

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit."""
        self.process.kill()
        self.wait()

    def wait(self, timeout_s: float | None = None) -> int:
        """Wait for the exit, close the pipe and return the exit code. Raises TimeoutExpired."""
        code = self.process.wait(timeout_s)
        if self.process.stdin is not None:
            with contextlib.suppress(OSError):
                self.process.stdin.close()
        return code


def describe_exit(code: int) -> str:
    """Describe a process's return code."""
    if code >= 0:
        return f"ended with exit code {code}"
    # Real-time signals have no names.
    return "was killed by " + {each.value: each.name for each in signal.Signals}.get(-code, f"signal {-code}")


def last_line(path: Path, begin: int = 0) -> str:
    """Return the last line of a log after offset `begin`."""
    with path.open("rb") as log:
        log.seek(max(begin, os.path.getsize(path) - 4096))
        lines = log.read().decode(errors="replace").strip().splitlines()
    return lines[-1] if lines else "it logged nothing"
