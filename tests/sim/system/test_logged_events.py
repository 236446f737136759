"""What nodes log about refused peers and membership changes."""

import asyncio
import itertools
import re

import pytest

from paxoskv.client.requests.rpc import call
from paxoskv.core.errors import BadRequest, ProtocolError
from paxoskv.wire import members as wire
from sim.system.changes import apply, settled
from sim.system.scripted import run


def test_both_sides_log_each_reason_for_a_refusal_once_until_the_peer_is_accepted(monkeypatch):
    reasons = itertools.cycle(["first reason", "second reason"])

    def refuse_incoming(hello, expected=None):
        if expected is None:
            raise ProtocolError(next(reasons))

    async def script(stage, kv):
        peers = stage.server(1).node.peers
        for count in (1, 2):
            with monkeypatch.context() as patch:
                patch.setattr(peers, "check_hello", refuse_incoming)
                peers.listener.disconnect(2)
                await asyncio.sleep(4)
            for node in (1, 2):
                assert lines_about_peers(stage, node).count("first reason") == count
                assert lines_about_peers(stage, node).count("second reason") == count
            await asyncio.sleep(3)

    run(script)


def lines_about_peers(stage, node):
    return "\n".join(re.findall(r'event="peer .*', stage.log(node)))


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_member_changes_are_logged_with_their_user_unless_refused_or_dry_runs(mode):
    async def script(stage, kv):
        def changes():
            return re.findall(r'event="member change" (.*)', "\n".join(map(stage.log, (1, 2, 3))))

        stage.cluster.add_joiner()
        await settled(kv, 1, 2, 3, 4)
        [joined] = changes()
        assert re.fullmatch(r"by=anonymous change=join peer=\S+ replaces=none outcome=accepted", joined)
        async with stage.through(1) as admin:
            for connection in stage.server(1).node.clients._native:
                connection._session.user = "ada"
            await call(admin, wire.CHANGE, wire.ChangeRequest(wire.Remove((4,)), dry_run=True), wire.ChangeReply)
            with pytest.raises(BadRequest):
                await apply(admin, wire.Remove((9,)))
            assert changes() == [joined]
            await apply(admin, wire.Remove((4,)))
            assert set(changes()) == {joined, "by=ada change=remove nodes=4 outcome=accepted"}
            await settled(kv, 1, 2, 3)
            await asyncio.sleep(1)  # Node 1 is busy until its peers report the new map.
            with stage.paused(2, 3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(apply(admin, wire.Remove((3,))), 0.2)
                await stage.until_logged(1, "by=ada change=remove nodes=3 outcome=unknown", within_s=1)

    run(script, mode)
