"""`linger=` and `--linger/--no-linger` are accepted and have no effect."""

import asyncio
from unittest.mock import Mock

import click
import pytest
from client.fake_node import FakeNode, threaded_nodes

import paxoskv
import paxoskv.sync
from paxoskv.cli.lab.bench import bench
from paxoskv.cli.lab.compare import compare
from paxoskv.client.nodes.connection import UNSENT, Connection
from paxoskv.core.operations import PUT


@pytest.mark.parametrize("linger", [False, True])
async def test_writes_are_sent_while_earlier_ones_await_replies(node: FakeNode, linger: bool) -> None:
    async with paxoskv.connect(node.address, linger=linger) as kv, asyncio.TaskGroup() as tasks:
        node.hold = True
        for number in range(20):
            tasks.create_task(kv.put(b"%d" % number, b""))
        await node.until(lambda: len(node.seen) == 20)
        tasks.create_task(kv.put(b"last", b""))
        await node.until(lambda: len(node.seen) == 21)
        node.release()
    assert node.frames == [20, 1]


@pytest.mark.parametrize("linger", [False, True])
def test_the_blocking_client_accepts_the_argument(linger: bool) -> None:
    with threaded_nodes(1) as nodes, paxoskv.sync.connect(nodes.endpoints, linger=linger) as kv:
        kv.put("key", "value")
        assert kv.get("key").value == b"value"


@pytest.mark.parametrize("flag", ["--linger", "--no-linger"])
@pytest.mark.parametrize("command", [bench, compare], ids=["bench", "compare"])
def test_the_flag_changes_no_parameter(command: click.Command, flag: str) -> None:
    assert command.make_context("paxoskv", [flag]).params == command.make_context("paxoskv", []).params


async def test_a_write_that_is_still_queued_at_a_disconnect_fails_as_unsent() -> None:
    connection, callback = Connection("node", Mock()), Mock()
    connection.connection_made(Mock())
    connection.submit(PUT, b"key", b"value", None, 5000, callback)
    connection.connection_lost(None)
    assert [call.args[0] for call in callback.call_args_list] == [UNSENT]
