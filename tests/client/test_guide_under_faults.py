"""The examples of docs/guides/coordinate.md keep their promises in the blocking client, whose threads need real time.

tests/sim/system/test_coordination_guide.py runs them in the asyncio client.
"""

import ast
import asyncio
import contextlib
import signal

from harness.coordination_guide import BLOCKS, EXERCISED, Application, check_promises_under_faults
from harness.processes import running_cluster

import paxoskv.sync

WAIT_S = 60


def test_every_example_is_exercised():
    defined = []
    for block in BLOCKS:
        statements = [each for each in ast.parse(block).body if not isinstance(each, ast.Import | ast.ImportFrom)]
        assert statements
        assert all(isinstance(each, ast.AsyncFunctionDef) for each in statements), f"not only functions:\n{block}"
        defined += [each.name for each in statements]
    assert sorted(defined) == sorted(EXERCISED)


class Processes:
    def __init__(self, cluster):
        self.ids = list(cluster.config.nodes)
        self._cluster = cluster

    @contextlib.asynccontextmanager
    async def killed(self, *nodes):
        for node in nodes:
            await asyncio.to_thread(self._cluster.kill, node)
        yield
        for node in nodes:
            self._cluster.start(node)
        for node in nodes:
            await asyncio.to_thread(self._cluster.wait_ready, node)

    @contextlib.contextmanager
    def paused(self, node):
        self._cluster.signal(node, signal.SIGSTOP)
        try:
            yield
        finally:
            self._cluster.signal(node, signal.SIGCONT)


async def test_the_blocking_examples_survive_a_kill_a_pause_and_an_outage(tmp_path):
    with running_cluster(tmp_path, nodes=4, replicas=3) as cluster:
        async with (
            paxoskv.connect(cluster.endpoints, timeout=WAIT_S) as kv,
            Application("blocking", WAIT_S).started(lambda: paxoskv.sync.connect(cluster.endpoints)) as app,
        ):
            await check_promises_under_faults(app, kv, Processes(cluster))
