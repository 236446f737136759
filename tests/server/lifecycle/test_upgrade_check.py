"""Which handshakes keep a node from starting on the directory of an earlier release. tests/compat runs real ones."""

import asyncio

import pytest
from msgspec.structs import replace

from paxoskv.core import features
from paxoskv.core.cluster.membership import Identity
from paxoskv.runtime.logs import NodeLog
from paxoskv.server.lifecycle import upgrade_check
from paxoskv.server.lifecycle.settings_file import SettingsFile
from paxoskv.server.lifecycle.startup import Startup
from paxoskv.sim.memory_storage import MemoryDisk, MemoryStorage
from paxoskv.storage.directory import datafile
from paxoskv.tools.local.launcher import free_base_port, prepare
from paxoskv.wire import peer

LOG = NodeLog(0, "error")
OLD = {"capabilities": features.BASELINE}
RECENT = {"capabilities": features.ALL, "features": features.ALL}


@pytest.fixture
def startup(tmp_path, monkeypatch):
    monkeypatch.setattr(upgrade_check, "_LISTEN_S", 3600)
    startup = Startup(prepare(tmp_path, 3, free_base_port(3), "paxos"), 1)
    startup.data.mkdir(exist_ok=True)
    (startup.data / datafile.FILE).touch()
    return startup


async def send_hello(startup, fields):
    async def dial():
        try:
            return await asyncio.open_connection(*startup.file.node(1).peer)
        except ConnectionRefusedError:
            await asyncio.sleep(0.01)
            return await dial()

    hello = peer.PeerHello("paxos", startup.file.cluster, 1, 2, 1, 7, "disk", 0, True, (1, 2, 3), 1024, 1 << 20)
    reader, writer = await dial()
    writer.write(peer.pack_hello(replace(hello, **fields)))
    assert await reader.read() == b"", "the node answers nothing"
    writer.close()


@pytest.mark.parametrize("first", [OLD, OLD | {"cluster": "other"}], ids=["removed node", "other cluster"])
async def test_a_peer_whose_cluster_is_upgraded_ends_the_wait_whoever_dialed_before(startup, first):
    checking = asyncio.create_task(upgrade_check.check_upgrade(startup, LOG, asyncio.Event()))
    await send_hello(startup, first)
    assert not checking.done()
    await send_hello(startup, RECENT)
    await checking


async def test_a_stop_ends_the_wait_without_an_error(startup):
    stop = asyncio.Event()
    checking = asyncio.create_task(upgrade_check.check_upgrade(startup, LOG, stop))
    await send_hello(startup, OLD)
    stop.set()
    await checking


async def test_only_the_first_start_listens(startup, monkeypatch):
    storage = await MemoryStorage.open(MemoryDisk("disk"), Identity("c", 1, "paxos", (1,)))
    await SettingsFile(startup.directory, startup.resolve()[1], storage, LOG).save()
    monkeypatch.setattr(upgrade_check, "collect_handshakes", lambda *_, **__: pytest.fail("it listens again"))
    await upgrade_check.check_upgrade(startup, LOG, asyncio.Event())
