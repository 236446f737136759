"""Name resolution. tests/server/test_node.py covers hung name servers."""

import asyncio
import socket
import weakref
from types import SimpleNamespace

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


async def test_an_address_passes_on_its_unused_time_but_not_its_overrun(monkeypatch):
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: [(0, 0, 0, "", (host, 0)) for host in "abc"])
    attempts, now, shares_s = await Name("peer.example").attempts(60), 0, []
    with monkeypatch.context() as patch:
        patch.setattr(asyncio, "get_running_loop", lambda: SimpleNamespace(time=lambda: now))
        for (_, share_s), used_s in zip(attempts, [0, 100, 0], strict=True):
            shares_s.append(share_s)
            now += used_s
    assert shares_s == [20, 30, 30]
