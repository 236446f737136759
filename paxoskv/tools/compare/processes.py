"""The environment of a benchmark's processes, and the means to probe and measure them."""

import contextlib
import functools
import os
import socket
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_SETPRIV: Final = ("setpriv", "--pdeathsig", "KILL")
LOOPBACK: Final = "127.0.0.1"
_CPUCLOCK_SCHED: Final = 2


class Missing(Exception):
    """A system cannot be installed or started."""


@dataclass(frozen=True, slots=True)
class Usage:
    """A process's resource use since it started."""

    cpu_s: float = 0.0
    written_bytes: int = 0
    """`write_bytes` in /proc/PID/io."""
    resident_bytes: int = 0


def usage(pid: int) -> Usage:
    """Measure a process and its threads. Returns zeros if it has exited, or without /proc."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        written = 0
        for line in Path(f"/proc/{pid}/io").read_text().splitlines():
            if line.startswith("write_bytes:"):
                written = int(line.split(":")[1])
        # This is the clock that clock_getcpuclockid(3) returns on Linux. /proc counts in steps of 10 ms, which is more
        # than a node uses in a sample with few calls.
        cpu_s = time.clock_gettime(~pid << 3 | _CPUCLOCK_SCHED)
    except OSError:
        return Usage()
    return Usage(cpu_s, written, int(stat[21]) * os.sysconf("SC_PAGE_SIZE"))


def loopback_bytes() -> int:
    """Return the bytes that all processes have sent over loopback, or 0 without /proc."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/net/dev").read_text().splitlines():
            name, _, counters = line.partition(":")
            if name.strip() == "lo":
                return int(counters.split()[8])
    return 0


def environment() -> dict[str, str]:
    """Return the environment without paxoskv's variables, which may name a real cluster's data or credentials.

    Proxy settings are left out too, because etcd and its client would send their traffic to the proxy.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if name == "PAXOSKV_IO_URING" or not (name.startswith("PAXOSKV_") or name.lower().endswith("_proxy"))
    }


def tied_to_parent(command: Sequence[str]) -> list[str]:
    """Make the command die with this process, if util-linux's setpriv is available."""
    return [*_SETPRIV, *command] if _has_setpriv() else list(command)


@functools.cache
def _has_setpriv() -> bool:
    try:
        output([*_SETPRIV, "true"])
    except Missing:
        return False
    return True


def output(command: Sequence[str]) -> str:
    """Return what a command prints. Raises Missing if it fails."""
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError) as error:
        raise Missing(f"{command[0]}: {error}") from None


def ask(port: int, request: bytes, end: bytes = b"", host: str = LOOPBACK) -> bytes:
    """Send a request on a new connection, and read up to `end` or until the connection closes."""
    answer = b""
    with contextlib.suppress(OSError), socket.create_connection((host, port), timeout=1.0) as connection:
        connection.sendall(request)
        while (data := connection.recv(65_536)) and not (end and end in answer + data):
            answer += data
        answer += data
    return answer


def answers_redis(port: int, host: str = LOOPBACK) -> bool:
    """Whether a Redis GET succeeds."""
    return ask(port, b"*2\r\n$3\r\nGET\r\n$5\r\nprobe\r\n", b"\r\n", host).startswith(b"$")
