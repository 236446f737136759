"""Connections between nodes that are forgotten, thin, or lose their large packets."""

import asyncio
import contextlib
import random

import pytest
from harness.rules import Rules

from paxoskv.runtime.logs import Log
from paxoskv.server.monitoring.health import check_stop
from paxoskv.server.monitoring.survey import assess, view_of
from paxoskv.sim.system.network import Transport
from paxoskv.sim.system.world import new_client
from sim.system.faults import break_links, leader_of, pause, seen_by
from sim.system.scripted import run

rules = Rules()
catches = rules.catches
LINK = "server.peers.link:PeerLink."
PATH = "server.peers.path_mtu:PathMtu."
MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])
NODES = (1, 2, 3)


@pytest.fixture
def warnings(monkeypatch):
    """Each warning of any node, as its event and reason. A script clears those of the startup."""
    logged = []
    monkeypatch.setattr(Log, "warning", lambda _, event, **fields: logged.append((event, fields.get("reason", ""))))
    return logged


def client_of(stage, node, **options):
    return new_client([stage.cluster.servers[node - 1].client_address], discover=False, **options)


def link_of(stage, node, other):
    return stage.cluster.servers[node - 1].node.peers.links[other]


def forget_peer_connections(stage):
    for node, other in [(1, 2), (1, 3), (2, 3)]:
        stage.forget_connections(node, other)


@catches(
    "progress",
    "no second dial",
    f"{LINK}_replace_when_stalled",
    "self._stall_s - connection.stalled_s()",
    "1",
    "paxos",
    0,
    [],
)
@MODES
@pytest.mark.parametrize("idle_s", [0.0, 0.3])
def test_service_returns_soon_after_a_nat_forgets_all_peer_connections(mode, idle_s, warnings):
    async def script(stage, kv):
        await kv.put("k", "0")
        await asyncio.sleep(idle_s)
        forget_peer_connections(stage)
        async with asyncio.timeout(1.3 if mode == "paxos" else 2.0):  # Raft may need an election.
            assert (await kv.incr("k")).value == 1
        await asyncio.sleep(6)
        assert not assess(await kv.status()).findings
        assert not [reason for _, reason in warnings if "MTU" in reason]

    run(script, mode)


@catches(
    "progress", "no receipts", "server.peers.listener:PeerConnection.data_received", "self._send_receipt()", "pass"
)
@catches(
    "progress", "the spare always wins", f"{LINK}_race_spare", "is_needed = stalled", "is_needed = True or stalled"
)
def test_a_connection_survives_a_pause_of_its_peer():
    async def script(stage, kv):
        link = link_of(stage, 1, 3)
        connection = link._connection
        pause(stage, 3, 1.5)
        await asyncio.sleep(4)
        assert link._connection is connection

    run(script)


@catches("progress", "silence overrules receipts", f"{LINK}check_liveness", " and not is_delivering", "")
def test_a_connection_that_works_is_kept_while_the_opposite_one_is_blocked():
    async def script(stage, kv):
        link = link_of(stage, 1, 2)
        connection = link._connection
        stage.world.network.filtered.update([(stage.host(2).address, stage.host(1).address)])
        await asyncio.sleep(9)
        assert (link.state, link._connection) == ("silent", connection)

    run(script)


def test_a_round_trip_above_the_stall_time_loses_no_connection(warnings):
    async def script(stage, kv):
        warnings.clear()
        ends = stage.host(1).address, stage.host(2).address
        stage.world.network.slow.update({ends: 0.4, ends[::-1]: 0.4})
        await asyncio.sleep(10)
        assert not warnings

    run(script)


@MODES
def test_large_writes_cross_a_thin_link_once(mode, warnings):
    values, size = 3, 500_000

    async def script(stage, kv):
        await asyncio.sleep(5)  # Anti-entropy's first pass would repair what is still on its way.
        node = leader_of(stage) or 1
        # Requests arrive quickly, so that only the peers share the thin link.
        network, here = stage.world.network, stage.here.address
        network.lanes = lambda route, lanes=network.lanes: [] if here in route else lanes(route)
        stage.limit_bandwidth(2e6, node, queue_s=0.3)
        warnings.clear()
        links = stage.cluster.servers[node - 1].node.peers.links.values()
        before, dropped = stage.sent_bytes(node), [link.dropped_frames for link in links]
        async with client_of(stage, node, timeout=30) as client:
            await asyncio.gather(*[client.put(f"k{n}", random.Random(n).randbytes(size)) for n in range(values)])
        await asyncio.sleep(5)
        assert stage.sent_bytes(node) - before < 1.1 * 2 * values * size
        assert not warnings
        assert [link.dropped_frames for link in links] == dropped

    run(script, mode)


def test_a_raft_leader_probes_a_reconnected_follower_with_one_copy_of_a_large_entry():
    async def script(stage, kv):
        follower = leader_of(stage) % 3 + 1
        stage.limit_bandwidth(2e6, follower)
        stage.forget_connections(leader_of(stage), follower)
        before = stage.received_bytes(follower)
        async with client_of(stage, leader_of(stage)) as client:
            await client.put("k", random.Random(0).randbytes(500_000))
        await asyncio.sleep(6)
        assert 500_000 < stage.received_bytes(follower) - before < 700_000

    run(script, "raft")


class BlackHole:
    """Drops the large packets between node 3 and its peers. TCP then delivers nothing that follows them."""

    def __init__(self, monkeypatch):
        self._routes = set()
        transmit = Transport._transmit

        def drop_large(end, segment, leaves_at):
            if end.route in self._routes and type(segment) is bytes and len(segment) > 1400:
                end.is_forgotten = True
            transmit(end, segment, leaves_at)

        monkeypatch.setattr(Transport, "_transmit", drop_large)

    def open(self, stage):
        pairs = [(stage.host(3).address, stage.host(other).address) for other in (1, 2)]
        self._routes = {*pairs, *[pair[::-1] for pair in pairs]}

    def close(self):
        self._routes = set()


@MODES
def test_an_idle_cluster_finds_an_mtu_black_hole_and_its_repair(mode, monkeypatch, warnings):
    hole = BlackHole(monkeypatch)

    async def script(stage, kv):
        hole.open(stage)
        await asyncio.sleep(11)
        view = view_of(statuses := await kv.status())
        for health in (assess(statuses), seen_by(stage, 1)):
            assert [(each.kind, each.node) for each in health.findings] == [("mtu-black-hole", 3)]
        assert [check_stop(view, [node]).safe for node in NODES] == [False, False, True]
        assert [event for event, reason in warnings if "check the path MTU" in reason] == ["large packets lost"] * 4
        warnings.clear()
        await asyncio.sleep(10)
        assert not warnings, "small messages keep passing"
        hole.close()
        await asyncio.sleep(8)
        assert not assess(await kv.status()).findings

    run(script, mode)


@pytest.mark.parametrize("fault", ["partition", "pause"])
def test_other_faults_are_not_blamed_on_the_mtu(fault, warnings):
    async def script(stage, kv):
        pause(stage, 3, 10 if fault == "pause" else 0)
        with stage.cut_link(1, 3) if fault == "partition" else contextlib.nullcontext():
            await asyncio.sleep(10)
        await asyncio.sleep(5)
        assert "peer lost" in [event for event, _ in warnings]
        assert not [reason for _, reason in warnings if "MTU" in reason]

    run(script)


@catches("mtu", "one failure is enough", f"{PATH}run", "failures >= _FAILURES_MIN", "failures")
@catches("mtu", "a failed handshake counts", f"{PATH}run", "has_passed is False", "not has_passed")
def test_a_partition_that_begins_during_the_test_of_a_path_is_not_blamed_on_the_mtu():
    async def script(stage, kv):
        path = link_of(stage, 1, 3).path
        connect = path._connect

        async def connect_and_cut():
            connection = await connect()
            break_links(stage, [(1, 3)])
            return connection

        path._connect = connect_and_cut
        path.suspect()
        await asyncio.sleep(5)
        assert (link_of(stage, 1, 3).up, path.drops_large_packets) == (False, False)

    run(script)


@catches("mtu", "no padding", f"{PATH}pad_if_due", "connection.write(_PADDING)", "pass")
@catches("mtu", "a handshake clears the path", f"{PATH}_test", "connection.write(_PADDING)", "pass")
def test_padding_exposes_an_mtu_black_hole():
    async def script(stage, kv):
        hole.open(stage)
        assert await stage.world.wait_until(lambda: link_of(stage, 1, 3).path.drops_large_packets, 10)

    with pytest.MonkeyPatch.context() as monkeypatch:
        hole = BlackHole(monkeypatch)
        run(script)


test_mutant = rules.mutant_test()
