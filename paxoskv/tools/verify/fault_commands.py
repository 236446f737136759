"""Runs the shell commands with which the user starts and heals a fault.

A command's text reaches the shell unchanged, and the node to strike is in its environment. It has a session of its
own, so that Ctrl-C does not reach it. Processes that it leaves in the background, such as a restarted node, stay.
"""

import asyncio
import contextlib
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from paxoskv.client.nodes.credentials import PASSWORD_VARIABLE, USER_VARIABLE
from paxoskv.core.address import Address
from paxoskv.runtime.child import describe_exit

LOG_NAME: Final = "faults.log"
_POLL_S: Final = 0.01


class FaultCommand(NamedTuple):
    """A fault that the user defines."""

    name: str
    start: str
    heal: str


@dataclass(frozen=True, slots=True)
class Shell:
    """Runs commands against one node."""

    endpoint: str
    log_path: Path
    timeout_s: float

    def describe(self, command: str) -> str:
        """Return a line that runs the command in the same way from the user's shell."""
        variables = [f"{name}={shlex.quote(value)}" for name, value in self._variables.items()]
        line = " ".join([*variables, "sh -c", shlex.quote(command)])
        try:
            return f"(cd {shlex.quote(os.getcwd())} && {line})"
        except OSError:
            return line  # A removed directory must not prevent healing.

    def log(self, text: str) -> None:
        """Add a line to the log, if it can be written."""
        with contextlib.suppress(OSError), self.log_path.open("ab") as log:
            log.write(os.fsencode(f"# {text}\n"))

    async def run(self, command: str, on_cancel: Callable[[], None] = lambda: None) -> str:
        """Run a command to its end or its timeout. Return "" if it succeeded, or else a phrase that says why not.

        Cancellation only calls `on_cancel`, so the caller must check `Task.cancelling`. Killing ssh does not stop the
        remote command, which could then start the fault after its healing.
        """
        self.log(self.describe(command))
        try:
            process = self._spawn(command)
        except OSError as error:
            return f"could not be run: {error}"
        deadline = time.monotonic() + self.timeout_s
        try:
            while (code := process.poll()) is None and time.monotonic() < deadline:
                try:
                    await asyncio.sleep(_POLL_S)
                except asyncio.CancelledError:
                    on_cancel()
        finally:
            if process.returncode is None:
                # A command under sudo may be out of reach.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(process.pid, signal.SIGKILL)
                    process.wait()
        if code is None:
            return f"did not finish within {self.timeout_s:g} s (--fault-timeout)"
        return f"{describe_exit(code)}; its output is in {self.log_path}" if code else ""

    def _spawn(self, command: str) -> subprocess.Popen[bytes]:
        # A command could print the password to the log, or send it to another host.
        inherited = {name: text for name, text in os.environ.items() if name not in (USER_VARIABLE, PASSWORD_VARIABLE)}
        # A full disk or a removed directory must not prevent healing.
        with open(self.log_path if os.access(self.log_path, os.W_OK) else os.devnull, "ab") as log:
            return subprocess.Popen(
                ["/bin/sh", "-c", command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=inherited | self._variables,
                start_new_session=True,
            )

    @property
    def _variables(self) -> dict[str, str]:
        host, port = Address.parse(self.endpoint)
        return {"FAULT_HOST": host, "FAULT_PORT": str(port)}
