"""The examples of docs/guides/coordinate.md keep their promises in the asyncio client."""

import asyncio
import contextlib

import pytest
from harness.coordination_guide import BLOCKS, Application, check_promises_under_faults

import paxoskv
from paxoskv.testing import simulate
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


@pytest.mark.parametrize("settings", [{"nodes": 4, "replicas": 3}, {"mode": "raft"}], ids=["sharded", "raft"])
def test_the_examples_survive_a_kill_a_pause_and_an_outage(settings):
    async def script(stage, kv):
        async with Application("asyncio", wait_s=15).started(stage.connect) as app:
            await check_promises_under_faults(app, kv, Servers(stage))

    run(script, **settings)


@pytest.mark.parametrize(("mode", "faults"), [("paxos", False), ("raft", False), ("paxos", True)])
def test_the_long_lived_examples_go_on_after_outages_when_the_job_uses_the_store(mode, faults):
    recipes = {}
    exec("\n".join(BLOCKS), recipes)

    async def follow_routes(kv, routes):
        """The example gives up if it gets no first state within 30 s, and random faults can last that long."""
        while True:
            try:
                return await recipes["follow_routes"](kv, routes.append, lambda is_current: None)
            except paxoskv.Unavailable:
                if routes or not faults:
                    raise

    async def scenario(cluster):
        settings, addresses, routes = [], {}, []
        async with cluster.connect() as kv:
            works = [
                *[recipes["lead"](kv, name, lambda token: kv.incr("runs"), interval=1) for name in "ab"],
                recipes["announce"](kv, "own", "here:80"),
                recipes["track"](kv, addresses),
                recipes["follow_settings"](kv, settings.append),
                follow_routes(kv, routes),
            ]
            tasks = [asyncio.create_task(work) for work in works]
            for victims, outage_s in [((1, 2), 7), ((1, 2, 3), 25)]:
                await asyncio.sleep(12)
                cluster.kill(*victims)
                await asyncio.sleep(outage_s)
                cluster.restart(*victims)
            cluster.heal()
            await asyncio.sleep(15)
            runs = (await kv.get("runs")).value
            await kv.put("config/app", "[1]")
            await kv.put("routes/1", "up")
            await asyncio.sleep(3)
            assert not [task for task in tasks if task.done()]
            assert (await kv.get("runs")).value != runs
            assert (settings[-1], routes[-1]) == ([1], {b"routes/1": b"up"})
            assert addresses == {b"services/own": b"here:80"}
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    simulate(scenario, mode=mode, faults=faults, seeds=3 if faults else 1)
