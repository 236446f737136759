"""Tombstones that pile up behind a missing node are reported, and the manual's queue consumer does not slow down."""

import asyncio

import pytest
from harness.manual import example

import paxoskv
from paxoskv.server.monitoring import findings
from paxoskv.server.monitoring.survey import assess
from sim.system.faults import seen_by
from sim.system.scripted import run

pytestmark = pytest.mark.parametrize("mode", ["paxos", "raft"])
JOBS = {f"jobs/{number:04}": "" for number in range(1100)}


def test_health_reports_tombstones_until_the_missing_node_returns(mode, monkeypatch):
    def reported(health):
        return [(each.node, each.message) for each in health.findings if each.kind == "tombstones-waiting"]

    async def count(kv):
        return max([each.get("tombstones") or 0 for each in await kv.status()])

    async def script(stage, kv):
        with stage.killed(3):
            await kv.put_many(JOBS | {"kept": ""})
            await kv.delete_many(JOBS)
            for _ in range(20):  # A key that is deleted again and again has one tombstone.
                await kv.put("jobs/0000", "")
                await kv.delete("jobs/0000")
            assert await stage.world.wait_until(lambda: reported(seen_by(stage, 1)), 130, poll_s=1)
            await asyncio.sleep(2)
            for health in assess(await kv.status()), seen_by(stage, 1), seen_by(stage, 2):
                [(node, message)] = reported(health)
                assert node == 3
                assert "about 1,100" in message
        await asyncio.sleep(5)
        assert not reported(assess(await kv.status()))
        began = stage.now
        while await count(kv) == len(JOBS):
            assert stage.now < began + 200
            await asyncio.sleep(5)

    monkeypatch.setattr(findings, "_MANY_TOMBSTONES", 1000)
    run(script, mode)


def test_the_consumer_skips_tombstones_and_finds_late_jobs(mode):
    exec(example("docs/guides/values.md", "def drain("), page := {"paxoskv": paxoskv})

    async def script(stage, kv):
        def scan(start):
            starts.append(start)
            return plain.scan(start=start)

        plain, jobs, handled, starts = kv.view("jobs/"), kv.view("jobs/"), asyncio.Queue(), []
        jobs.scan = scan
        consumer = asyncio.create_task(page["consume"](jobs, handled.put))
        with stage.killed(3):
            for name in "bcd":
                await plain.put(name, name.encode())
                assert await asyncio.wait_for(handled.get(), 5) == name.encode()
            with stage.killed(2):
                await asyncio.sleep(8)
            await asyncio.sleep(5)
            await plain.put("a", b"late")
            assert starts[-1] is not None
            while await asyncio.wait_for(handled.get(), 70) != b"late":
                pass
        assert starts.count(None) < 5
        consumer.cancel()

    run(script, mode)
