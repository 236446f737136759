"""Name resolution. tests/server/test_node.py covers hung name servers."""

import socket
import weakref

import pytest
from harness.waiting import eventually_async

from paxoskv.wire.net.names import Name


@pytest.mark.usefixtures("without_garbage_collector")
async def test_a_failed_lookup_raises_its_error_and_is_freed_without_the_garbage_collector(monkeypatch):
    def refuse(*_, **__):
        raise socket.gaierror(socket.EAI_NONAME, "unknown name")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    name = Name("peer.example")
    with pytest.raises(socket.gaierror, match="unknown name") as caught:
        await name.attempts(60)
    assert caught.value.errno == socket.EAI_NONAME
    reference = weakref.ref(name)
    del name, caught
    await eventually_async(lambda: reference() is None)
