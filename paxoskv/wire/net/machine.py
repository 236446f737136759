"""The clocks and randomness of the machine that runs a node or a client.

Nodes and clients get timers and sockets from their event loop, and everything else that varies between runs from a
`Machine`. The simulator's event loops supply their own (`paxoskv.sim.system`), so the same code runs in virtual time.
"""

import asyncio
import functools
import os
import random
import time
from collections.abc import Callable
from typing import Final

real_monotonic: Callable[[], float] = functools.partial(
    time.clock_gettime, getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)
)
"""The clock of `time.monotonic`. freezegun replaces that function, which would keep an expired lock valid."""


class Machine:
    """The real machine."""

    rng: random.Random = random.SystemRandom()
    """Stateless, so forked processes never draw the same numbers. Cryptographically secure."""
    clients_max: int | None = None
    """A node's connection limit, if not derived from the process's file limit. It affects the size of heartbeats."""
    monotonic: Callable[[], float] = staticmethod(real_monotonic)
    """Returns seconds on a clock that never steps. The loop's clock is coarser and may have another origin.
    A node reads it about twenty times for a lone request, so it runs no Python code."""

    def byte_source(self, seed: int) -> Callable[[int], bytes]:
        """Return a source of random bytes for frequent use. On the real machine it has no state in this process.

        A simulated machine derives it from `seed`, so that the number of draws does not change the rest of a run.
        """
        return os.urandom if self.rng is Machine.rng else random.Random(seed).randbytes

    def cpu_s(self) -> float:
        """Return the CPU time that the calling thread has used."""
        return time.thread_time()

    def process_name(self) -> str:
        """Return what tells an operator where this process runs."""
        host = os.fsencode(os.uname().nodename).decode(errors="backslashreplace")
        return f"{host} pid {os.getpid()}"

    def wall_ms(self) -> int:
        """Return milliseconds since the Unix epoch by this machine's clock, which may be wrong."""
        return time.time_ns() // 1_000_000


_REAL: Final = Machine()


def current_machine() -> Machine:
    """Return the machine of the running event loop, or the real one if the loop has none."""
    try:
        return getattr(asyncio.get_running_loop(), "machine", _REAL)
    except RuntimeError:
        return _REAL
