"""TTLs while wall clocks are hours wrong. test_time.py has the clocks that drift."""

import asyncio

import pytest
from harness.waiting import eventually_async

from paxoskv.core.errors import Unavailable
from paxoskv.server.monitoring.survey import assess
from sim.system.faults import pause, seen_by
from sim.system.scripted import run

HOUR_S = 3600


async def set_clock(stage, node, error_s):
    """Step a node's wall clock, and wait until the node has measured its error."""
    stage.host(node).wall_error_s = error_s
    async with stage.through(node) as kv:

        async def has_measured_it():
            return (await kv.status())[0]["clock"]["offset_s"] == pytest.approx(error_s, abs=1)

        await eventually_async(has_measured_it, timeout_s=3, interval_s=0.1)


@pytest.mark.parametrize(("mode", "nodes", "replicas"), [("paxos", 3, 0), ("raft", 3, 0), ("paxos", 5, 3)])
def test_one_wrong_clock_changes_no_ttl(mode, nodes, replicas):
    async def script(stage, _):
        expiries_s = {}

        def unix_s():
            return stage.here.wall_ms() / 1000

        stage.host(1).wall_error_s = 8 * HOUR_S
        await stage.start(*range(1, nodes + 1))
        for step, (wrong, error_s) in enumerate([(1, 8 * HOUR_S), (1, -8 * HOUR_S), (2, 8 * HOUR_S), (3, 8 * HOUR_S)]):
            async with stage.through(wrong) as kv:
                # This write arrives before the node has noticed the step.
                stage.host(wrong).wall_error_s = error_s
                await kv.put(f"native/{step}", "x", ttl=HOUR_S)
                expiries_s[f"native/{step}"] = unix_s() + HOUR_S
                await set_clock(stage, wrong, error_s)
                assert await stage.redis(wrong, f"SET redis/{step} x EX {HOUR_S}") == ["+OK"]
                expiries_s[f"redis/{step}"] = unix_s() + HOUR_S

                assert int((await stage.redis(wrong, "TIME"))[2]) == pytest.approx(unix_s(), abs=1.1)
                for key, expiry_s in expiries_s.items():
                    assert unix_s() + await kv.ttl(key) == pytest.approx(expiry_s, abs=0.5)
                    [reply] = await stage.redis(wrong, f"EXPIRETIME {key}")
                    assert int(reply.removeprefix(":")) == pytest.approx(expiry_s, abs=1.1)
                assert [found.key.decode() async for found in kv.scan()] == sorted(expiries_s)
            if wrong != 3:
                await set_clock(stage, wrong, 0)
        async with stage.connect() as kv:
            assert [(each.kind, each.node) for each in assess(await kv.status()).findings] == [("clock-wrong", 3)]

    run(script, mode, nodes, replicas, is_formed=False)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_two_restarted_nodes_that_disagree_refuse_only_new_ttls(mode):
    async def script(stage, kv):
        await kv.put("session", "x", ttl=HOUR_S)
        written_at = stage.now
        for server in stage.cluster.servers:
            server.kill()
        stage.host(2).wall_error_s = 8 * HOUR_S
        await stage.start(1, 2)
        async with stage.through(2) as wrong:
            await wrong.put("plain", "x")
            assert (await wrong.get("session")).value == b"x"
            with pytest.raises(Unavailable, match="does not know the time"):
                await wrong.put("lease", "x", ttl=HOUR_S, timeout=3)
            [refusal] = await stage.redis(2, f"SET lease x EX {HOUR_S}")
            assert refusal.startswith("-")
            assert "does not know the time" in refusal

            stage.server(3).start()
            await wrong.put("lease", "x", ttl=HOUR_S, timeout=2)
            assert await wrong.ttl("lease") == pytest.approx(HOUR_S, abs=0.5)
            assert await wrong.ttl("session") == pytest.approx(written_at + HOUR_S - stage.now, abs=0.5)

    run(script, mode)


def reports_of(stage, nodes):
    """What `paxoskv health` says at this instant, and then each node's dashboard and `finding` metric."""
    servers = [stage.server(node) for node in nodes]
    statuses = [each.node.status() | {"up": True, "endpoint": each.client_address} for each in servers]
    return [assess(statuses), *[seen_by(stage, node) for node in nodes]]


def blamed_by(health):
    return [each.node for each in health.findings if each.kind in ("time-unknown", "clock-wrong")]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.parametrize(("nodes", "frozen"), [(3, [3]), (3, [2, 3]), (3, [1, 2, 3]), (5, [3, 4, 5])], ids=str)
def test_nodes_that_resume_from_a_freeze_refuse_ttls_but_no_report_blames_the_clocks(mode, nodes, frozen):
    async def script(stage, _):
        members = range(1, nodes + 1)
        await asyncio.sleep(3)
        for node in frozen:
            pause(stage, node, 12)
        await asyncio.sleep(12)
        resumed_at, refusing = stage.now, set()
        while (elapsed_s := stage.now - resumed_at) < 4:
            refusing |= {node for node in members if not stage.server(node).node.context.clocks.knows_time()}
            for health in reports_of(stage, members):
                assert blamed_by(health) == []
                assert [each.clock_problem for each in health.members if each.clock_problem] == []
            await asyncio.sleep(0.001 if elapsed_s < 0.01 else 0.2)
        assert refusing >= set(frozen)
        for node in members:
            assert stage.server(node).node.context.clocks.knows_time()
            assert "time unknown" not in stage.log(node)
            assert "clock" not in stage.log(node)

    run(script, mode, nodes)


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_disagreement_refuses_ttls_at_once_and_is_reported_when_it_lasts(mode):
    async def script(stage, _):
        for server in stage.cluster.servers:
            server.kill()
        stage.host(2).wall_error_s = 8 * HOUR_S
        await stage.start(1, 2)

        def reports():
            return [blamed_by(health) for health in reports_of(stage, (1, 2))]

        async with stage.through(2) as wrong:
            with pytest.raises(Unavailable, match="does not know the time"):
                await wrong.put("lease", "x", ttl=HOUR_S, timeout=0.5)
        assert reports() == [[]] * 3
        await stage.until(lambda: reports() == [[1, 2]] * 3, within_s=3)
        for _ in range(30):
            await asyncio.sleep(0.3)
            assert reports() == [[1, 2]] * 3
        assert "time unknown" in stage.log(1)
        stage.server(3).start()
        await stage.until(lambda: reports()[1:] == [[2]] * 2, within_s=3)

    run(script, mode)
