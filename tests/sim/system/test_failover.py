"""A node that fails or restarts under load costs an application no errors, and every increment counts exactly once."""

import asyncio
import contextlib
import random
from collections import Counter, defaultdict

import pytest
from harness.victims import busiest_node

from sim.system.scripted import run

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
TASKS = 16
CALLS_PER_PHASE = 3


class Increments:
    """Closed-loop tasks that share a client. Any error fails the script."""

    def __init__(self, stage, kv, keys):
        self.slowest_s = 0.0
        self._stage, self._kv, self._keys = stage, kv, keys
        self._results = defaultdict(list)
        self._calls = Counter()
        self._is_stopping = False

    @contextlib.asynccontextmanager
    async def running(self):
        async with asyncio.TaskGroup() as group:
            for task in range(TASKS):
                group.create_task(self._run(task))
            await self.advance()
            yield
            await self.advance()
            self._is_stopping = True

    async def _run(self, task):
        rng = random.Random(task)
        while not self._is_stopping:
            key, began = f"counter/{rng.randrange(self._keys)}", self._stage.now
            self._results[key].append((await self._kv.incr(key)).value)
            self.slowest_s = max(self.slowest_s, self._stage.now - began)
            self._calls[task] += 1

    async def advance(self):
        """Wait until every task has finished more calls, so that none can skip a fault."""
        self._calls.clear()
        await self._stage.until(lambda: all(self._calls[task] >= CALLS_PER_PHASE for task in range(TASKS)))

    async def check_counters(self, kv):
        entries = await asyncio.gather(*map(kv.get, self._results))
        for values, entry in zip(self._results.values(), entries, strict=True):
            assert sorted(values) == list(range(1, int(entry.value) + 1))


@contextlib.contextmanager
def hung_disk(stage, node):
    storage = stage.server(node).drive.database.user
    storage.stall(True)
    yield
    storage.stall(False)


@contextlib.contextmanager
def partitioned(stage, node):
    """The hardest kind to detect: no connection breaks, and the node still answers the client's pings."""
    one, other = {1, 2, 3} - {node}
    with stage.cut_link(node, one), stage.cut_link(node, other):
        yield


FAULTS = {
    "kill": lambda stage, node: stage.killed(node),
    "pause": lambda stage, node: stage.paused(node),
    "hung disk": hung_disk,
    "partition": partitioned,
}


@MODES
@pytest.mark.parametrize("keys", [1000, 1], ids=["random keys", "hot key"])
@pytest.mark.parametrize("fault", FAULTS)
def test_every_task_continues_during_the_fault(mode, fault, keys):
    async def script(stage, kv):
        load = Increments(stage, kv, keys)
        async with load.running():
            victim = await busiest_node(kv)
            with FAULTS[fault](stage, victim):
                await load.advance()
        assert load.slowest_s < (0.15 if mode == "paxos" else 1.0)  # Raft may need an election.
        # Reading through the recovered node also flushes out any copies that it still holds.
        await stage.until(lambda: stage.server(victim).node)
        async with stage.through(victim) as recovered:
            await load.check_counters(recovered)

    run(script, mode)


@MODES
def test_a_rolling_restart_leaves_no_outcome_unknown(mode):
    async def script(stage, kv):
        load = Increments(stage, kv, keys=48)
        async with load.running():
            for node in (1, 2, 3):
                await stage.restart(node)
                assert "event=stopped operations_unfinished=0" in stage.log(node)
                await load.advance()
        assert load.slowest_s < 0.15
        await load.check_counters(kv)

    run(script, mode)
