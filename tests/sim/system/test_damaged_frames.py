"""A frame that is damaged between two nodes costs a connection, and nothing else."""

import asyncio

import pytest
from harness.rules import Rules
from msgspec.structs import replace

from paxoskv.core.errors import ProtocolError
from paxoskv.core.features import REPLICA_CHECKSUMS
from paxoskv.sim.system.network import flip_bit
from paxoskv.sim.system.nodes import PEER_PORT
from paxoskv.wire import client, framing, peer
from sim.system.scripted import run
from sim.system.test_lost_votes import send_hello

rules = Rules()


def damage_once(stage, text, offset_bits, node=3):
    """Flip a bit in the next frame to a node that contains `text`, counting from there."""

    def damage(end, data):
        if end.route[1] != stage.host(node).address or text not in data:
            return data
        stage.world.network.damage.clear()
        return flip_bit(data, 8 * data.index(text) + offset_bits)

    stage.world.network.damage[PEER_PORT] = damage


def corrupt_frames(stage):
    return [server.node.peers.listener.corrupt_frames for server in stage.cluster.servers]


def is_connected(stage):
    return all(server.node and len(server.node.peers.reachable()) == 3 for server in stage.cluster.servers)


@rules.catches(
    "checksums", "not compared", "wire.checksums:CheckedFrameBuffer.feed", "crc32(body) != checksum", "False", "paxos"
)
@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_a_damaged_value_reaches_no_replica(mode):
    async def script(stage, _):
        damage_once(stage, b"=100", 11)
        async with stage.through(1) as first, stage.through(3) as third:
            await first.put("payment", "amount=100")
            await asyncio.sleep(1)
            await third.append("payment", ";sent")
            assert {(await kv.get("payment")).value for kv in (first, third)} == {b"amount=100;sent"}
        assert corrupt_frames(stage) == [0, 0, 1]

    run(script, mode)


def test_a_damaged_receipt_is_counted_too():
    async def script(stage, _):
        damage_once(stage, peer.pack_receipt(1000)[:-2], 60)
        await asyncio.sleep(1)
        assert corrupt_frames(stage) == [0, 0, 1]
        assert is_connected(stage)

    run(script)


@pytest.mark.parametrize(
    ("text", "bit", "within_s"), [(REPLICA_CHECKSUMS.encode(), 0, 0.2), (b"", 8, 2.2)], ids=["capability", "length"]
)
def test_a_damaged_handshake_is_repeated(text, bit, within_s):
    async def script(stage, _):
        await stage.stop(1)
        stage.server(1).start()
        damage_once(stage, text, bit, node=1)
        await stage.until(lambda: is_connected(stage), within_s)
        assert not stage.world.network.damage

    run(script)


def test_a_link_that_keeps_damaging_frames_is_logged_once_and_redialed_at_a_limited_rate():
    async def script(stage, kv):
        route = stage.host(1).address, stage.host(3).address
        stage.world.network.damage[PEER_PORT] = lambda end, data: (
            flip_bit(data, 100) if end.route == route and REPLICA_CHECKSUMS.encode() not in data else data
        )
        before = [len(stage.log(node).splitlines()) for node in (1, 3)]
        await asyncio.sleep(2)
        await kv.put("k", "v")
        assert 5 < corrupt_frames(stage)[2] <= 22
        for node, count in zip((1, 3), before, strict=True):
            assert len(stage.log(node).splitlines()) - count <= 5, stage.log(node)
        assert "corrupt frame" in stage.log(3)

    run(script)


def test_a_clock_reading_that_could_not_be_echoed_does_not_end_its_recipient():
    async def script(stage, _):
        peers, heartbeat = stage.server(1).node.peers, stage.server(2).node.peers.heartbeats[1]
        peers.links[2].send_if_writable(
            framing.pack(replace(heartbeat, clock=replace(heartbeat.clock, monotonic_ms=2**64 - 1)))
        )
        with stage.paused(1):
            await asyncio.sleep(1)
        await stage.until(lambda: is_connected(stage))

    run(script)


def test_a_raft_position_in_a_handshake_does_not_end_a_paxos_node():
    async def script(stage, _):
        hello = stage.server(1).node.peers.hello_for(2)
        reply = await send_hello(stage, 2, replace(hello, sighting=replace(hello.sighting, match=9)))
        assert reply[0] == peer.PEER_HELLO

    run(script)


def test_a_client_that_dials_the_peer_port_gets_a_refusal_that_it_can_read():
    with pytest.raises(ProtocolError) as raised:
        peer.parse_hello(framing.unpack(client.pack_hello()[framing.LENGTH_BYTES :]))
    assert peer.pack_goodbye(raised.value) == framing.pack((client.GOODBYE, "expected a peer's HELLO"))


test_each_mutant_is_caught = rules.mutant_test()
