"""`health` names a disk that has died while idle, and a replica whose contents differ."""

import asyncio
import errno

import pytest
from harness.rules import Rules

from paxoskv.server.monitoring.damage import PROBE_S
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import assess, view_of
from sim.system.scripted import run

RULES = Rules()
CHECK = "server.monitoring.damage:DifferenceWatch.check"


@RULES.catches(
    "I5",
    "no probe",
    "server.monitoring.damage:probe_disk",
    "== commits",
    "< 0",
    "paxos",
    also=["server.monitoring.monitor"],
)
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_no_stop_is_safe_once_the_disk_of_an_idle_node_has_died(mode):
    async def script(stage, kv):
        await asyncio.sleep(3)
        assert check_stop(view_of(await kv.status()), [3]).safe
        stage.server(2).drive.database.user.fail(OSError(errno.EIO, "Input/output error"))
        await asyncio.sleep(2 * PROBE_S)
        assert not check_stop(view_of(await kv.status(timeout=1)), [3]).safe
        assert not stage.server(2).drive.is_marked

    run(script, mode)


async def diverge(stage, finder):
    """Give node 1 another value under the same version, and let one node compare its checksums."""
    stage.server(1).drive.is_damaged = True
    record = stage.server(1).node.driver.engine.records.resident[b"k"]
    record.register = record.register.replace(b"=100", b"=900")
    stage.server(finder).node.driver.engine.sweeps.anti_entropy.compare_checksums_now()
    await asyncio.sleep(4)


async def named(kv):
    findings = assess(await kv.status(timeout=1)).findings
    return [each.node for each in findings if (each.kind, each.severity) == ("replica-differs", "critical")]


def marked(stage):
    return [node for node in (1, 2, 3) if stage.server(node).drive.is_marked]


@RULES.catches("I3", "the finder stops", CHECK, " and context.id in difference.suspects", "", 2)
@pytest.mark.parametrize("finder", [1, 2])
def test_an_outvoted_replica_marks_itself_and_health_names_it(finder):
    async def script(stage, kv):
        await kv.put("k", "amount=100")
        await asyncio.sleep(1)
        await diverge(stage, finder)
        assert marked(stage) == await named(kv) == [1]
        assert (await kv.get("k")).value == b"amount=100"

    run(script)


@RULES.catches("I3", "a suspect stops", CHECK, "difference.is_outvoted and ", "")
def test_two_replicas_that_disagree_keep_running_until_the_third_decides():
    async def script(stage, kv):
        await kv.put("k", "amount=100")
        await asyncio.sleep(1)
        with stage.killed(3):
            await diverge(stage, 2)
            assert (marked(stage), await named(kv)) == ([], [1, 2])
        await asyncio.sleep(6)
        assert marked(stage) == await named(kv) == [1]

    run(script)


test_mutant = RULES.mutant_test()
