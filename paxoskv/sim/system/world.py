"""The state that all parts of a run share: time, the network, the history, the counters and the verdict."""

import asyncio
import math
import random
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from paxoskv.client.client import Client, connect
from paxoskv.sim.engine.simulation import Failure
from paxoskv.sim.system.history import History
from paxoskv.sim.system.loop import Host, ProcessLoop, Scheduler
from paxoskv.sim.system.network import Network
from paxoskv.sim.system.scenario import Scenario

_CLOCK_SKEW_S: Final = 0.01
_POLL_S: Final = 0.05


class World:
    """One run. `write_log` gets a line for each event."""

    def __init__(self, scenario: Scenario, write_log: Callable[[str], object] | None) -> None:
        self.scenario = scenario
        self.scheduler = Scheduler()
        self.network = Network(self.scheduler, self.new_rng("network"), scenario.latency_s, scenario.window_bytes)
        self.marks: Counter[str] = self.network.marks
        """How often each fault and each rare branch has occurred."""
        self.history = History(self.scheduler, self.log)
        self.failure: Failure | None = None
        self.faults_end_at = math.inf
        self.is_calm = False
        """Whether the fault phase is over."""
        self.is_over = False
        self.trusts_clocks = True
        """False once half of the members' clocks may have been wrong. TTLs and locks then have no guarantees."""
        self.lock_holder: ProcessLoop | None = None
        """The client process that last acquired the lock."""
        self.client_processes: list[ProcessLoop] = []
        self.is_logging = write_log is not None
        self._write_log = write_log
        self._processes: list[ProcessLoop] = []

    def new_rng(self, name: str) -> random.Random:
        """Return a generator for one component, so that its draws are independent of the others."""
        return random.Random(f"{self.scenario.seed} {name}")

    def log(self, source: str, text: str) -> None:
        """Add a line to the run's log, if it has one."""
        if self._write_log is not None:
            self._write_log(f"{self.scheduler.now:10.6f} {source}: {text}")

    def fail(self, kind: str, message: str) -> None:
        """End the run with a violation. Only the first one is reported."""
        if self.failure is None:
            self.failure = Failure(kind, f"at {self.scheduler.now:.3f} s, {message}")
            self.log("failure", self.failure.message)
        self.scheduler.is_stopped = True

    def fail_with(self, source: str, error: BaseException) -> None:
        """End the run because of an unexpected exception."""
        kind = "assertion" if isinstance(error, AssertionError) else "exception"
        self.fail(kind, f"{source}: " + "".join(traceback.format_exception(error, limit=-6)).rstrip())

    def add_host(self, name: str) -> Host:
        """Create a machine with the next free address."""
        number, rng = len(self.network.hosts) + 1, self.new_rng(name)
        host = Host(self.scheduler, name, f"192.0.2.{number}", rng)
        host.wall_error_s = rng.uniform(-_CLOCK_SKEW_S, _CLOCK_SKEW_S)
        self.network.hosts[host.address] = host
        return host

    def start_process(self, host: Host, main: Callable[[ProcessLoop], Coroutine[Any, Any, None]]) -> ProcessLoop:
        """Run `main` in a new process, which exits when it returns. An exception fails the run."""
        loop = ProcessLoop(host, self.network, self.scenario.batch_s, lambda error: self.fail_with(host.name, error))

        def finish(task: asyncio.Task[None]) -> None:
            if not task.cancelled() and (error := task.exception()) is not None and loop.is_alive:
                self.fail_with(host.name, error)
            loop.kill()

        loop.create_task(main(loop)).add_done_callback(finish)
        self._processes.append(loop)
        return loop

    async def idle(self, seconds: float) -> None:
        """Sleep between calls, but not much beyond the end of the faults."""
        await asyncio.sleep(min(seconds, self.faults_end_at - self.scheduler.now + _POLL_S))

    async def wait_until(self, condition: Callable[[], object], seconds: float, poll_s: float = _POLL_S) -> bool:
        """Poll a condition that another process changes. Return False on timeout."""
        deadline = self.scheduler.now + seconds
        while not condition():
            if self.scheduler.now >= deadline:
                return False
            await asyncio.sleep(poll_s)
        return True

    def shut_down(self) -> None:
        """Kill all processes and let their tasks unwind."""
        self.is_over = True
        for loop in self._processes:
            loop.kill()
        self._write_log = None
        self.scheduler.is_stopped = False
        self.scheduler.run()


def new_client(endpoints: Iterable[str], **options: Any) -> Client:
    """Create a client that ignores the credentials in the environment."""
    options.update(tls=False, user="")
    return connect(endpoints, **options)
