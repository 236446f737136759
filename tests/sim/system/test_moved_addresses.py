"""A running client follows nodes to new addresses, and keeps using endpoints that still lead to them."""

import asyncio
import contextlib

import pytest
from harness.mutants import Mutant, planted

import paxoskv
from paxoskv.client.admin import members
from paxoskv.client.nodes.topology import Topology
from paxoskv.core.address import Address
from paxoskv.sim.system.world import new_client
from paxoskv.wire.members import Remove
from sim.system import scripted

pytestmark = pytest.mark.interpreted
both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
both_sources = pytest.mark.parametrize("source", ["file", "stored map"])


async def prepare(stage, source):
    if source == "stored map":
        stage.cluster.add_joiner()
        await asyncio.sleep(3)
        await stage.remote(lambda kv: members.begin_change(kv, Remove((4,))))
        await asyncio.sleep(5)
        assert not stage.cluster.servers.pop().is_running
    assert bool(stage.cluster.map.epoch) == (source == "stored map")


def edit_file(stage, port, *servers):
    for server in servers:
        server.client_address = f"{server.host.address}:{port}"
    stage.cluster.write_file(dict(enumerate(stage.cluster.servers, 1)), epoch=1)


async def restart(server, how="stop"):
    if how == "stop":
        server.request_stop()
    else:
        server.kill(cuts_power=how == "power cut")
    await asyncio.sleep(2)
    assert not server.is_running
    server.start()
    await asyncio.sleep(2)


async def move_all(stage, port, how="stop"):
    for server in stage.cluster.servers:
        edit_file(stage, port, server)
        await restart(server, how)


def advertised(stage):
    return [server.client_address for server in stage.cluster.servers]


def connections(stage):
    return [end for end in stage.world.network.connections if end.route[0] == stage.here.address]


async def shown(kv):
    return [(status["address"], status.get("node")) for status in await kv.status()]


class Forwarder:
    """A published port on the client's host. It leads to wherever its server listens."""

    def __init__(self, stage, server, port):
        self.address = f"{stage.here.address}:{port}"
        self.sent_bytes = 0
        self._server = server
        self._writers = []

    async def start(self):
        self._listener = await asyncio.start_server(self._forward, *Address.parse(self.address))
        return self

    def stop(self):
        self._listener.close()
        for writer in self._writers:
            writer.close()

    async def _forward(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            far_reader, far_writer = await asyncio.open_connection(*Address.parse(self._server.client_address))
            self._writers += [writer, far_writer]
            await asyncio.gather(self._copy(reader, far_writer), self._copy(far_reader, writer))

    async def _copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                self.sent_bytes += len(data)
                writer.write(data)


@both_modes
@both_sources
@pytest.mark.parametrize("how", ["stop", "kill", "power cut"])
def test_an_idle_client_follows_every_node_twice(mode, source, how):
    async def script(stage, kv):
        await prepare(stage, source)
        await kv.put("k", "v")
        for port in (7401, 7402):
            await move_all(stage, port, how)
        assert await shown(kv) == list(zip(advertised(stage), (1, 2, 3), strict=True))
        assert (await kv.get("k")).value == b"v"
        assert len(kv._router.links) == 6
        for status in await kv.status():
            assert [member["client"] for member in status["membership"]["members"]] == advertised(stage)

    scripted.run(script, mode)


@both_modes
@both_sources
def test_new_peer_addresses_are_no_obstacle(mode, source):
    """Peers cannot dial a moved node until they restart, so it may be unable to publish its address in the map."""

    async def script(stage, kv):
        await prepare(stage, source)
        stage.cluster.check_clock_majority = lambda: None  # It finds servers by the peer addresses in the map.
        for server in stage.cluster.servers:
            server.peer_address = f"{server.host.address}:7501"
            edit_file(stage, 7401, server)
            await restart(server)
        assert await shown(kv) == list(zip(advertised(stage), (1, 2, 3), strict=True))
        for server in stage.cluster.servers[:2]:
            await restart(server)
        await kv.put("k", "v")

    scripted.run(script, mode)


@both_sources
def test_the_file_may_list_every_new_address_before_the_first_restart(source):
    async def script(stage, kv):
        await prepare(stage, source)
        edit_file(stage, 7401, *stage.cluster.servers)
        for server in stage.cluster.servers:
            await restart(server)
            assert all(status["up"] for status in await kv.status())

    scripted.run(script)


@both_modes
@both_sources
def test_writes_watches_locks_and_leases_outlast_the_moves(mode, source):
    async def script(stage, kv):
        async def count():
            while not moving.done():
                values.append((await kv.incr("n")).value)
                await asyncio.sleep(0.05)

        await prepare(stage, source)
        values = []
        async with kv.lock("lock", ttl=6) as lock, kv.lease(ttl=6) as lease, kv.watch("watched") as events:
            await lease.put("leased", "v")
            await anext(events)
            moving = asyncio.create_task(move_all(stage, 7401, "kill"))
            await count()
            await moving
            await asyncio.sleep(10)
            assert lock.held
            assert (await kv.get("leased")).value == b"v"
            await kv.put("watched", "after")
            assert (await anext(events)).value == b"after"
        assert values == list(range(1, len(values) + 1))

    scripted.run(script, mode)


def test_a_sharded_cluster_is_followed_from_one_endpoint():
    async def script(stage, kv):
        async with new_client(advertised(stage)[:1]) as single:
            await move_all(stage, 7401)
            assert all(type(version) is int for version in await single.put_many((str(n), "v") for n in range(50)))
            assert [single._router.link_to(node).address for node in range(1, 6)] == advertised(stage)

    scripted.run(script, nodes=5, replicas=3)


@both_sources
def test_moving_back_and_closing_leave_no_connection_or_task(source):
    async def script(stage, kv):
        await prepare(stage, source)
        tasks, endpoints = len(asyncio.all_tasks()), advertised(stage)
        await move_all(stage, 7401)
        assert len(connections(stage)) == 3
        await move_all(stage, 7400)
        assert [link.address for link in kv._router.links] == endpoints
        assert (len(connections(stage)), len(asyncio.all_tasks())) == (3, tasks)
        await move_all(stage, 7402)
        await kv.close()
        assert (connections(stage), asyncio.all_tasks()) == ([], {asyncio.current_task()})

    scripted.run(script)


def test_prefer_and_the_order_of_status_follow_the_node():
    async def script(stage, kv):
        async with new_client(reversed(advertised(stage)), prefer=0) as ordered:
            await move_all(stage, 7401)
            assert [node for _, node in await shown(ordered)] == [3, 2, 1]
            assert {ordered._router.pick(b"%d" % n, (), False).node for n in range(20)} == {3}

    scripted.run(script)


def test_nothing_is_followed_without_discovery():
    async def script(stage, kv):
        await move_all(stage, 7401)
        with pytest.raises(paxoskv.NotReached):
            await kv.get("k")
        assert len(kv._router.links) == 3

    scripted.run(script, discover=False)


@both_sources
def test_a_forwarded_port_stays_in_use_and_is_not_bypassed(source):
    async def script(stage, kv):
        await kv.close()
        await prepare(stage, source)
        servers = stage.cluster.servers
        ports = [await Forwarder(stage, server, 9000 + n).start() for n, server in enumerate(servers)]
        endpoints = [port.address for port in ports]
        async with new_client(endpoints, prefer=0) as forwarded:
            await move_all(stage, 7401)
            before = ports[0].sent_bytes
            await forwarded.put("k", bytes(10_000))
            assert ports[0].sent_bytes > before + 10_000
            ports[0].stop()
            await asyncio.sleep(5)
            assert await shown(forwarded) == list(zip(endpoints, (None, 2, 3), strict=True))
            assert [link.address for link in forwarded._router.links] == endpoints

    scripted.run(script)


@both_sources
def test_a_node_that_missed_a_move_does_not_take_the_client_back(source):
    async def script(stage, kv):
        await prepare(stage, source)
        first, *_, last = stage.cluster.servers
        others = [server.host.address for server in stage.cluster.servers[:-1]]
        stage.world.network.blocked.update(route for other in others for route in both_ways(other, last.host.address))
        old_startup = last.startup
        edit_file(stage, 7401, first)
        await restart(first)
        moved = kv._router.link_to(1).connection
        last.startup = old_startup
        await restart(last)
        assert kv._router.link_to(3).usable
        assert kv._router.link_to(1).connection is moved
        assert (await shown(kv))[0] == (first.client_address, 1)

    def both_ways(one, other):
        return (one, other), (other, one)

    scripted.run(script)


def test_the_test_of_a_missed_move_catches_a_client_that_believes_the_last_report():
    keep, forget = "addresses.update(", "addresses = set("
    where = "paxoskv.client.nodes.address_book:AddressBook.addresses_of"
    with planted(Mutant("last report wins", "", where, keep, forget)), pytest.raises(AssertionError):
        test_a_node_that_missed_a_move_does_not_take_the_client_back("file")


def test_a_half_open_old_connection_is_closed_and_causes_no_more_fetches(monkeypatch):
    async def script(stage, kv):
        first, _, last = stage.cluster.servers
        last.kill()
        await asyncio.sleep(1)
        edit_file(stage, 7401, *stage.cluster.servers)
        await restart(first, "power cut")
        monkeypatch.setattr(Topology, "_fetch_map", lambda *_: pytest.fail("the map was fetched again"))
        await asyncio.sleep(30)
        assert kv._router.links[0].connection is None
        assert (await shown(kv))[0] == (first.client_address, 1)

    scripted.run(script)


@pytest.mark.parametrize("cuts_power", [False, True])
def test_the_report_of_a_dead_node_does_not_bypass_a_forwarded_port(cuts_power):
    async def script(stage, kv):
        servers = stage.cluster.servers
        ports = [await Forwarder(stage, server, 9000 + n).start() for n, server in enumerate(servers)]
        endpoints = [port.address for port in ports]
        async with new_client(endpoints) as forwarded:
            await asyncio.sleep(1)
            servers[2].kill(cuts_power=cuts_power)
            await asyncio.sleep(1)
            edit_file(stage, 7401, servers[0])
            await restart(servers[0])
            ports[0].stop()
            await asyncio.sleep(3)
            assert [link.address for link in forwarded._router.links] == endpoints
            assert (await shown(forwarded))[0] == (endpoints[0], None)

    scripted.run(script)


def test_children_that_are_forked_during_an_outage_inherit_the_new_addresses():
    def fork(stage, parent):
        child = paxoskv.Client(stage.cluster.first_endpoints, timeout=20, prefer=None)
        child._router.inherit(parent._router)
        child._start()
        return child

    async def script(stage, kv):
        await move_all(stage, 7401)
        with stage.killed(1, 2, 3):
            await asyncio.sleep(1)
            child = fork(stage, kv)
            await asyncio.sleep(1)
            grandchild = fork(stage, child)
        await asyncio.sleep(5)
        for client in (child, grandchild):
            await client.put("k", "v")
            await client.close()

    scripted.run(script)


def test_a_node_that_is_down_at_first_keeps_its_place_when_it_returns_elsewhere():
    async def script(stage, kv):
        first = stage.cluster.servers[0]
        first.kill()
        await asyncio.sleep(1)
        async with new_client(advertised(stage), prefer=0) as late:
            edit_file(stage, 7401, first)
            first.start()
            await asyncio.sleep(5)
            assert await shown(late) == list(zip(advertised(stage), (1, 2, 3), strict=True))
            assert {late._router.pick(b"%d" % n, (), False).node for n in range(20)} == {1}

    scripted.run(script)


def test_an_endpoint_that_leads_to_another_node_stands_for_that_node():
    async def script(stage, kv):
        first, second, _ = stage.cluster.servers
        port = await Forwarder(stage, first, 9000).start()
        async with new_client([port.address], prefer=0) as forwarded:
            port.stop()
            await Forwarder(stage, second, 9000).start()
            await asyncio.sleep(3)
            assert await shown(forwarded) == [(port.address, 2)]
            assert forwarded._router.pick(b"k", (), False).node == 2
            assert forwarded._router.link_to(1).usable

    scripted.run(script)


@pytest.mark.parametrize("moment", ["handshake", "map", "dial"])
def test_closing_during_a_move_leaves_no_connection_or_task(moment):
    async def script(stage, kv):
        first, topology = stage.cluster.servers[0], kv._router._topology
        has_come = {
            "map": lambda: not topology.fetch.done(),
            "dial": lambda: len(topology.links) == 4,
            "handshake": lambda: len(topology.links) == 4 and len(connections(stage)) == 3,
        }[moment]
        first.kill()
        await asyncio.sleep(1)
        edit_file(stage, 7401, first)
        first.start()
        assert await stage.world.wait_until(has_come, 5, poll_s=0.0001)
        await kv.close()
        await asyncio.sleep(2)
        assert (connections(stage), asyncio.all_tasks()) == ([], {asyncio.current_task()})

    scripted.run(script)
