"""A gateway process on free loopback ports, for the test kit and for benchmarks."""

import contextlib
import socket
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from paxoskv.core.address import Address
from paxoskv.core.errors import ConfigurationError
from paxoskv.runtime.child import Child
from paxoskv.tools.local.launcher import free_ports, own_python

_READY_S_MAX: Final = 60.0
_STOP_S_MAX: Final = 15.0


class LocalGateway:
    """Runs `paxoskv gateway` with both APIs. It keeps its addresses when it is started again."""

    def __init__(
        self, endpoints: Sequence[str], log_path: Path, environment: Mapping[str, str], options: Sequence[str] = ()
    ) -> None:
        """`environment` is the whole environment of the process, and `options` are further flags."""
        self.redis, self.api = [Address("127.0.0.1", port) for port in free_ports(2)]
        self.log_path = log_path
        self.child: Child | None = None
        """The latest process."""
        self._environment = environment
        self._command = [
            *own_python(),
            "-m",
            "paxoskv",
            "gateway",
            "--stop-with-stdin",
            "--endpoints",
            ",".join(endpoints),
        ]
        self._command += ["--listen-redis", str(self.redis), "--listen-api", str(self.api), *options]

    def start(self) -> None:
        """Start the process, and wait until it accepts connections. Raises ConfigurationError."""
        child = self.child = Child(self._command, self.log_path, self._environment)
        try:
            if problem := child.wait_until(self._is_listening, _READY_S_MAX):
                raise ConfigurationError(f"the gateway {problem}")
        except BaseException:
            child.kill()
            raise

    def _is_listening(self) -> bool:
        # The API is the last port to open.
        with contextlib.suppress(OSError), socket.create_connection(self.api, timeout=1):
            return True
        return False

    def kill(self) -> None:
        """Send SIGKILL, and wait for the exit."""
        if self.child is not None:
            self.child.kill()

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        assert self.child is not None
        self.child.process.terminate()
        try:
            return self.child.wait(_STOP_S_MAX)
        except subprocess.TimeoutExpired:
            self.child.kill()
            return self.child.wait()
