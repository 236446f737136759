"""Runs an application's test in the system simulator, once for each seed."""

import asyncio
import inspect
import os
import sys
import warnings
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from typing import Final

from paxoskv.sim.system import nodes as simulated_nodes
from paxoskv.sim.system.loop import ProcessLoop
from paxoskv.sim.system.network import Route
from paxoskv.sim.system.scenario import ROOMY, draw
from paxoskv.sim.system.world import World
from paxoskv.testing.cluster import Cluster, as_default, check_settings
from paxoskv.testing.faults import RandomFaults
from paxoskv.testing.sandbox import ApplicationLoop, SimulationError, sandbox

SEED_VARIABLE: Final = "PAXOSKV_TEST_SEED"
_FORMATION_S_MAX: Final = 10.0
_SETTLING_S: Final = 2.0
_TIMER_SLACK_S: Final = 0.05
_FOREVER_S: Final = 1e9


def simulate(
    test: Callable[[Cluster], Awaitable[object]],
    *,
    seeds: int | Iterable[int] = 20,
    faults: bool = True,
    isolate_clients: bool = False,
    mode: str = "paxos",
    nodes: int = 3,
    time_limit: float = 600,
) -> None:
    """Run `await test(cluster)` in virtual time, once for each seed, each time on a new and empty `Cluster`.

    The first failure ends the search. Its exception is raised with a note that lists the faults and says how to replay
    the seed. An exception that a background task raises and nobody retrieves is a failure too, even if the test cancels
    the dead task. During a run, `PAXOSKV_ENDPOINTS` names the cluster, and the variables for credentials are unset.

    After a pass with random faults, a line on standard error says how many runs had one during a call. If none did,
    there is also a `RuntimeWarning`, unless `PAXOSKV_TEST_SEED` is set.

    Args:
        test: An `async def` function. It must create its own clients and state, because it runs many times.
        seeds: The number of seeds, counted from 0, or the seeds themselves. If `PAXOSKV_TEST_SEED` is set, only that
            seed runs.
        faults: Whether to inject random faults. Without them, seeds still vary the order and timing of messages.
        isolate_clients: Whether the random faults also cut one client off from all nodes, for up to 12 s, while the
            other clients go on. Some seeds aim at a write by the holder of a lock or a lease. Use it to test locks,
            leases and elections, with one client for each worker.
        mode: "paxos" or "raft".
        nodes: The number of nodes, from 1 to 9.
        time_limit: The virtual seconds that one run may take.

    Raises:
        SimulationError: The test uses threads or real I/O or does not end, or an event loop is already running.
    """
    __tracebackhide__ = True
    check_settings(mode, nodes)
    if not time_limit > 0:
        raise ValueError(f"time_limit is a positive number of seconds, not {time_limit!r}")
    if isolate_clients and not faults:
        raise ValueError("isolate_clients adds a random fault, so it needs faults=True")
    if not callable(test):
        raise TypeError(f"give simulate() the async function itself, without calling it, not {test!r}")
    if asyncio._get_running_loop() is not None:
        raise SimulationError("simulate() runs its own event loops; call it from a plain `def` test, without await")
    chosen, hits = _chosen(seeds), 0
    for seed in chosen:
        run = _Run(seed, mode, nodes, isolate_clients)
        with sandbox(seed), as_default(run):
            error = run._execute(test, faults, time_limit)
        if error is not None:
            error.add_note(run._describe_failure())
            raise error
        hits += run._faults.has_hit_call
    if faults:
        print(f"paxoskv: {hits} of {len(chosen)} runs had a random fault during a call", file=sys.stderr)
        if not hits and not os.environ.get(SEED_VARIABLE):  # The variable cuts every test of a suite to one seed.
            advice = "call the cluster before heal(), use more seeds, or pass faults=False"
            warnings.warn(f"no run had a random fault during a call; {advice}", RuntimeWarning, stacklevel=2)


def _chosen(seeds: int | Iterable[int]) -> list[int]:
    if text := os.environ.get(SEED_VARIABLE):
        try:
            return [int(text)]
        except ValueError:
            raise ValueError(f"{SEED_VARIABLE} is a whole number, not {text!r}") from None
    chosen = list(range(seeds) if isinstance(seeds, int) else seeds)
    if not chosen or any([type(seed) is not int for seed in chosen]):
        raise ValueError(f"seeds is a count of at least 1, or a list of whole numbers such as [0], not {seeds!r}")
    return chosen


class _Run(Cluster):
    """The cluster of one seed, and the processes around it."""

    def __init__(self, seed: int, mode: str, nodes: int, isolates_clients: bool) -> None:
        scenario = replace(draw(seed, mode, nodes), replicas=0, ambush=0.0, timer_slack_s=_TIMER_SLACK_S, **ROOMY)
        self._lines: list[str] = []
        self._world = world = World(scenario, self._lines.append)
        self._cluster = simulated_nodes.Cluster(world)
        self._errors: list[BaseException] = []
        self._application = ApplicationLoop(world, self._fail, isolates_clients)
        self._faults = RandomFaults(self._cluster, self._application)
        self._nemesis: ProcessLoop | None = None
        self._cut: list[Route] = []
        self._ended_at = 0.0
        self.endpoints = list(self._cluster.first_endpoints)

    def _execute(
        self, test: Callable[[Cluster], Awaitable[object]], has_faults: bool, time_limit_s: float
    ) -> BaseException | None:
        """Run the test, and return the error that ended it."""
        world, application = self._world, self._application

        async def run_test() -> None:
            try:
                if not inspect.isawaitable(running := test(self)):
                    raise TypeError("simulate() needs an `async def` function that takes the cluster")
                await running
            except BaseException as error:  # pytest's outcomes are not Exceptions.
                if application.is_alive:
                    self._fail(error)
            self._stop()

        async def direct(loop: ProcessLoop) -> None:
            self._faults.heal()
            assert await world.wait_until(self._cluster.has_formed, _FORMATION_S_MAX), "the cluster did not form"
            await asyncio.sleep(_SETTLING_S)
            if has_faults:
                self._nemesis = world.start_process(loop.machine, self._faults.run)
            world.log("test", "begins")
            application.create_task(run_test())
            await asyncio.sleep(time_limit_s)
            message = f"the test has not ended after {time_limit_s:g} virtual seconds; if it is not stuck, raise "
            self._fail(SimulationError(f"{message}time_limit{application.describe_tasks()}"))

        try:
            world.start_process(world.add_host("director"), direct)
            world.scheduler.run()
        finally:
            self._ended_at, failure = world.scheduler.now, world.failure
            application.kill()  # This reports the exceptions of background tasks.
            world.shut_down()
        if failure is not None:
            return SimulationError(f"paxoskv itself has failed; please report this: {failure.message}")
        # A skip, which is no Exception, must not hide a failure.
        self._errors.sort(key=lambda error: not isinstance(error, Exception | KeyboardInterrupt))
        return self._errors[0] if self._errors else None

    def _fail(self, error: BaseException) -> None:
        if not any([error is known for known in self._errors]):
            self._errors.append(error)
        self._stop()

    def _stop(self) -> None:
        if not self._world.is_over:  # Afterwards the scheduler must go on, so that all tasks unwind.
            self._world.scheduler.is_stopped = True

    def _describe_failure(self) -> str:
        seed = self._world.scenario.seed
        lines = [f"Seed {seed} failed at {self._ended_at:.3f} s of virtual time, after these events:"]
        lines += [line for line in self._lines if line.split(maxsplit=2)[1] in ("nemesis:", "test:")]
        lines += [f"Also raised: {error!r}" for error in self._errors[1:]]
        return "\n".join([*lines, f"To replay it, pass seeds=[{seed}] to simulate(), or set {SEED_VARIABLE}={seed}."])

    def heal(self) -> None:
        self._world.log("test", "heals the cluster")
        if self._nemesis is not None:
            self._nemesis.kill()
        self._world.network.blocked.subtract(self._cut)
        self._cut.clear()
        self._world.network.retransmit()
        self._faults.heal()

    def logs(self) -> str:
        return "".join([f"{line}\n" for line in self._lines])

    def _kill(self, node: int) -> None:
        self._world.log("test", f"kills server-{node}")
        self._cluster.servers[node - 1].kill()

    def _start(self, nodes: list[int]) -> None:
        for node in nodes:
            self._world.log("test", f"starts server-{node}")
            self._cluster.servers[node - 1].start()

    def _set_paused(self, node: int, is_paused: bool) -> None:
        self._world.log("test", f"{'pauses' if is_paused else 'resumes'} server-{node}")
        if (process := self._cluster.servers[node - 1].process) is not None and process.loop.is_alive:
            process.loop.pause(_FOREVER_S if is_paused else 0)

    def _isolate(self, node: int) -> None:
        self._world.log("test", f"isolates server-{node}")
        addresses = [server.host.address for server in self._cluster.servers]
        own = addresses.pop(node - 1)
        routes = [route for other in addresses for route in ((own, other), (other, own))]
        self._cut += routes
        self._world.network.blocked.update(routes)
