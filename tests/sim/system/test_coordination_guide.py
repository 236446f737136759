"""The examples of docs/guides/coordinate.md keep their promises in the asyncio client."""

import contextlib

import pytest
from harness.coordination_guide import Application, check_promises_under_faults

from sim.system.scripted import run


class Servers:
    def __init__(self, stage):
        self.ids = list(stage.cluster.map.ids)
        self.paused = stage.paused
        self._stage = stage

    @contextlib.asynccontextmanager
    async def killed(self, *nodes):
        for node in nodes:
            self._stage.server(node).kill()
        yield
        await self._stage.start(*nodes)


@pytest.mark.extended
@pytest.mark.parametrize("settings", [{"nodes": 4, "replicas": 3}, {"mode": "raft"}], ids=["sharded", "raft"])
def test_the_examples_survive_a_kill_a_pause_and_an_outage(settings):
    async def script(stage, kv):
        async with Application("asyncio", wait_s=15).started(stage.connect) as app:
            await check_promises_under_faults(app, kv, Servers(stage))

    run(script, **settings)
