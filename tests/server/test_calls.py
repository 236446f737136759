"""Named calls: replies, errors, cancellation, limits and shutdown."""

import asyncio

import pytest
from harness.native import NativeConnection, node_in_thread
from harness.waiting import eventually

from paxoskv.core import errors
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.server.clients import call_runner
from paxoskv.server.clients.calls import Access
from paxoskv.wire import client as wire
from paxoskv.wire import framing


@pytest.fixture
def served(tmp_path):
    waiting = set()

    async def wait(caller, number):
        waiting.add(number)
        try:
            await asyncio.Event().wait()
        finally:
            waiting.remove(number)

    async def invert(caller, number):
        return 1 / number

    with node_in_thread(tmp_path) as (node, address), NativeConnection(address) as connection:
        node.dispatcher.calls.register("wait", int, wait, Access.USER)
        node.dispatcher.calls.register("admin-wait", int, wait, Access.ADMIN)
        node.dispatcher.calls.register("invert", int, invert, Access.USER)
        yield node, connection, waiting


def test_a_failed_call_leaves_the_connection_usable(served):
    node, connection, _ = served
    for name, request, message in (("x", 1, "unknown call"), ("invert", "x", "malformed"), ("invert", 0, "internal")):
        with pytest.raises(errors.PaxosKVError, match=message):
            connection.call(name, request)
    assert connection.call("invert", 2) == 0.5
    assert ClusterMap.decode(connection.call("map")) == node.context.cluster_map
    assert node.context.wall_ms() <= connection.ask(wire.PING, 1)[2] <= node.context.wall_ms()


def test_calls_are_bounded_and_end_on_cancel_or_disconnect(served, monkeypatch):
    _, connection, waiting = served
    monkeypatch.setattr(call_runner, "CALLS_MAX", 2)
    for number in (7, 8):
        connection.send(wire.CALL, number, "wait", framing.encode(number))
    assert connection.try_call("map").status == errors.Overloaded.status
    connection.send(wire.CANCEL, 7)
    eventually(lambda: waiting == {8})
    assert connection.call("invert", 1) == 1
    connection.close()
    eventually(lambda: not waiting)


def test_shutdown_ends_calls_and_reports_admin_calls_as_in_doubt(served):
    node, connection, waiting = served
    connection.ask(wire.HELLO, wire.WIRE_VERSION)
    for number, name in enumerate(("wait", "admin-wait")):
        connection.send(wire.CALL, number, name, framing.encode(number))
    eventually(lambda: len(waiting) == 2)
    node.context.loop.call_soon_threadsafe(node.clients.announce_shutdown)
    assert connection.receive() == (wire.LEAVING,)
    assert [connection.receive()[2] for _ in range(2)] == [errors.ShuttingDown.status, errors.OutcomeUnknown.status]
