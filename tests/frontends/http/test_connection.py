"""Races and leaks of one connection, with a stand-in for the node."""

import asyncio
import time
import weakref
from unittest.mock import Mock

import pytest

from paxoskv.frontends.http.connection import Connection
from paxoskv.frontends.http.responses import respond
from paxoskv.runtime.output_backlog import OutputBudget
from paxoskv.runtime.partial_requests import PartialRequests
from paxoskv.runtime.pauses import Pauses

HEAD = b"PUT /v1/kv/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n"


class Routes:
    def __init__(self):
        self.written = []

    async def put(self, request):
        self.written.append(await request.read_body(100))
        return respond(204, {})


async def settle():
    for _ in range(10):
        await asyncio.sleep(0)


def connect(routes):
    resources = Mock(clients_max=10, output_budget=OutputBudget(1000), pauses=Pauses())
    resources.partial_requests = PartialRequests(print)
    host = Mock(key_bytes_max=10, stopping=False, resources=resources, now=time.monotonic)
    host.check.return_value = None
    transport = Mock(asyncio.Transport, **{"is_closing.return_value": False, "get_write_buffer_size.return_value": 0})
    transport.get_extra_info.return_value = None
    transport.close.side_effect = lambda: transport.is_closing.configure_mock(return_value=True)
    connection = Connection(host, Mock(http={}, excess={}, is_over_limit=False), routes, frozenset(["localhost"]))
    connection.connection_made(transport)
    return connection, transport


@pytest.mark.parametrize("split", [len(HEAD) - 1, len(HEAD) + 1], ids=["in the headers", "in the body"])
async def test_a_request_that_ends_as_it_is_refused_does_not_run(split):
    connection, transport = connect(routes := Routes())
    connection.data_received((HEAD + b"ab")[:split])
    await settle()
    for _ in range(9):
        connection.tick()
    connection.data_received((HEAD + b"ab")[split:])
    connection.tick()
    await settle()
    connection.connection_lost(None)
    await settle()
    assert (transport.write.call_args_list[0].args[0][:12], routes.written) == (b"HTTP/1.1 408", [])


async def test_a_closed_connection_is_freed_without_the_collector(without_garbage_collector):
    connection, _ = connect(routes := Routes())
    connection.data_received(HEAD + b"ab")
    await settle()
    connection.connection_lost(None)
    await settle()
    assert routes.written == [b"ab"]
    reference = weakref.ref(connection)
    del connection
    assert reference() is None
