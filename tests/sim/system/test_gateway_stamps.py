"""A gateway's stamped gets reach a node's engine, and bring their stamps back."""

import asyncio

import pytest

from paxoskv.core import features
from paxoskv.core.operations import OK
from paxoskv.core.results import Result
from paxoskv.core.stamps import StampedGet, is_unchanged
from paxoskv.server.membership.cluster_state import ClusterState
from sim.system.gateways import start_gateway
from sim.system.scripted import run

ABSENT = Result(OK, None, 0)
MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


class Target:
    result = None

    def completed(self, reply, result):
        self.result = result
        return False


async def read(stage, gateway, pins=False):
    """Return the result and the stamp of a get of "k"."""
    host, target = gateway.gateway.host, Target()

    def submit():
        gets.append(StampedGet(b"k", host.now() + 5, pins))
        gets[0].target = target
        host.submit(gets, host.access.open_session("127.0.0.1"))

    gets = []
    host._loop.call_soon(submit)
    await stage.until(lambda: target.result)
    return target.result, gets[0].stamp


@MODES
def test_a_stamp_arrives_from_the_first_attempt_and_from_a_hedge(mode):
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        result, first = await read(stage, gateway)
        assert result == ABSENT
        for node in (1, 2, 3):
            with stage.paused(node):
                result, later = await read(stage, gateway)
            assert result == ABSENT
            assert is_unchanged(first, later)
            await asyncio.sleep(1)
        assert gateway.gateway.host.relay.resent
        version = await kv.put("k", "v")
        assert await read(stage, gateway) == (Result(OK, b"v", version), None)
        await kv.delete("k")
        result, deleted = await read(stage, gateway)
        assert result == ABSENT
        assert deleted is not None
        assert not is_unchanged(first, deleted)

    run(script, mode)


def test_only_a_pin_leaves_a_tombstone():
    async def script(stage, kv):
        gateway = await start_gateway(stage)
        for pins in (False, True):
            assert (await read(stage, gateway, pins))[0] == ABSENT
            await asyncio.sleep(0.1)
            record = stage.server(1).node.driver.engine.records.resident.get(b"k")
            assert bool(record and record.accepted) == pins

    run(script)


@pytest.mark.interpreted
def test_a_get_is_sent_plain_until_all_nodes_know_stamps(monkeypatch):
    initialize = ClusterState.__init__

    def start(state, *arguments):
        initialize(state, *arguments)
        state.capabilities = tuple([each for each in state.capabilities if each != features.CHECKED_READS])

    async def script(stage, kv):
        assert await read(stage, await start_gateway(stage), pins=True) == (ABSENT, None)

    monkeypatch.setattr(ClusterState, "__init__", start)
    run(script)
