"""A node that is shown that its disk has lost votes marks it and exits, and nothing else makes a node do so (V1 to V4).

The simulator fails any run in which a drive is marked that was not restored from an image.
"""

import asyncio
import contextlib
import json
from dataclasses import replace

import pytest
from harness.mutants import MethodMutant, Mutant, planted
from harness.rules import Rules
from msgspec import structs

from paxoskv.core.address import Address
from paxoskv.core.errors import PaxosKVError
from paxoskv.core.lost_votes import LostVotes
from paxoskv.server.peers import evidence
from paxoskv.server.peers.quarantine import HOLD_S_MAX
from paxoskv.sim.system.nodes import CLIENT_PORT, PEER_PORT
from paxoskv.wire import framing, peer
from sim.system.scripted import run

both_modes = pytest.mark.parametrize("mode", ["paxos", "raft"])
rules = Rules()
KEYS = [f"k{number}" for number in range(10)]
STORED_S = 2
"""Time for a heartbeat to report a node's commits, and for its peers to store them."""


async def write(stage, value, through=1, rounds=1):
    async with stage.through(through, timeout=20) as kv:
        for key in KEYS * rounds:
            await kv.put(key, value)
    await asyncio.sleep(STORED_S)


async def read(stage, through=1):
    async with stage.through(through, timeout=20) as kv:
        return {(await kv.get(key)).value for key in KEYS}


def take_images(stage, *nodes):
    return {node: stage.server(node).drive.take_image() for node in nodes}


def restore(stage, images):
    for node, image in images.items():
        stage.server(node).kill()
        stage.server(node).drive.restore(image)
    for node in images:
        stage.server(node).start()


def marked(stage):
    return [number for number, server in enumerate(stage.cluster.servers, 1) if server.drive.is_marked]


async def until_only_marked(stage, *nodes):
    assert await stage.world.wait_until(lambda: len(marked(stage)) >= len(nodes), 10), "a restored node still runs"
    await asyncio.sleep(5)
    assert marked(stage) == list(nodes)
    assert [(stage.server(node).is_running, stage.server(node).exit_code) for node in nodes] == [(False, 3)] * len(
        nodes
    )


async def assert_healthy(stage, value):
    await asyncio.sleep(5)
    assert marked(stage) == []
    for node in (1, 2, 3):
        assert sorted(stage.server(node).node.peers.reachable()) == [1, 2, 3]
        assert await read(stage, node) == {value}


# Evidence.


async def restored_majority(stage, _):
    await write(stage, "old")
    images = take_images(stage, 2, 3)
    await write(stage, "new")
    restore(stage, images)
    await until_only_marked(stage, 2, 3)
    assert stage.server(1).is_running
    for text in ("has lost votes: according to node 1", "--replace", "paxoskv salvage"):
        assert text in stage.log(2)

    stage.server(1).kill()  # The mark needs no witness.
    for node in (2, 3):
        stage.server(node).start()
    await asyncio.sleep(1)
    assert not any(stage.server(node).is_running for node in (2, 3))
    assert "has lost votes: according to node 1" in stage.server(2).exit_reason


@both_modes
def test_a_restored_majority_marks_its_disks_and_never_starts_again(mode):
    run(restored_majority, mode)


@both_modes
def test_the_old_limits_in_a_restored_cluster_file_do_not_hide_the_evidence(mode):
    async def script(stage, _):
        images = take_images(stage, 2, 3)
        await write(stage, "new")
        witness = stage.server(1).node.peers
        witness.registry.own = witness._hello = structs.replace(witness._hello, value_bytes_max=2 << 20)
        restore(stage, images)
        await until_only_marked(stage, 2, 3)

    run(script, mode)


@both_modes
def test_one_restored_node_exits_and_the_others_serve_until_its_latest_disk_is_back(mode):
    async def script(stage, _):
        images = take_images(stage, 3)
        await write(stage, "new")
        stage.server(3).kill()
        latest = take_images(stage, 3)
        restore(stage, images)
        await until_only_marked(stage, 3)
        assert await read(stage) == {b"new"}
        restore(stage, latest)
        await assert_healthy(stage, b"new")

    run(script, mode)


@both_modes
@pytest.mark.parametrize("dialer", ["witness", "restored node"])
def test_the_evidence_arrives_whichever_side_dials(mode, dialer):
    async def script(stage, _):
        images = take_images(stage, 2)
        await write(stage, "new")
        for node in (1, 2, 3):
            stage.server(node).kill()
        stage.server(1).start()
        restore(stage, images)
        await until_only_marked(stage, 2)

    deaf = 2 if dialer == "witness" else 1
    no_dialing = Mutant(
        "one node never dials",
        "",
        "paxoskv.server.peers.link:PeerLink._connect",
        "name, port = self.target.peer",
        f"name, port = self.target.peer\n    if self._context.id == {deaf} and self._host.hello().incarnation > 1:\n"
        "        raise OSError('no route')",
    )
    with planted(no_dialing):
        run(script, mode)


async def outgrown_loss(stage, _, stops_for_image=False):
    """The restored nodes run without the witness until they have more commits and starts than it knows."""
    await write(stage, "old")
    if stops_for_image:
        await stage.stop(2, 3)
    images = take_images(stage, 2, 3)
    if stops_for_image:
        await stage.start(2, 3)
    await write(stage, "new")
    known = stage.server(1).node.peers.registry.reported_commits(2)
    stage.server(1).kill(cuts_power=True)
    restore(stage, images)
    await asyncio.sleep(3)
    await write(stage, "forked", through=2, rounds=5)
    for _ in range(2):
        await stage.restart(2, 3)
    assert stage.server(2).node.peers.hello().commits > known
    stage.server(1).start()
    await until_only_marked(stage, 2, 3)
    assert stage.server(1).is_running


async def outgrown_incarnation(stage, kv):
    await outgrown_loss(stage, kv, stops_for_image=True)


@both_modes
@pytest.mark.parametrize("script", [outgrown_loss, outgrown_incarnation])
def test_later_writes_and_restarts_do_not_hide_the_loss(mode, script):
    run(script, mode)


@both_modes
def test_a_shutdown_right_after_the_writes_keeps_the_evidence(mode):
    async def script(stage, kv):
        images = take_images(stage, 2, 3)
        await kv.put_many(dict.fromkeys(KEYS, "new"))
        await asyncio.sleep(0.02)
        for node in (3, 2, 1):
            await stage.stop(node)
        stage.server(1).start()
        restore(stage, images)
        await until_only_marked(stage, 2, 3)

    run(script, mode)


async def reused_incarnation(stage, _):
    stage.server(3).kill()
    images = take_images(stage, 3)
    await stage.start(3)
    await asyncio.sleep(0.1)
    restore(stage, images)
    await until_only_marked(stage, 3)
    assert "incarnation 2" in stage.log(3)


def test_an_incarnation_that_was_used_before_is_evidence_without_any_commit():
    run(reused_incarnation)


async def short_log(stage, kv):
    leader = (await kv.status())[0]["raft"]["leader"]
    follower = leader % 3 + 1
    await write(stage, "old")
    images = take_images(stage, follower)
    registry = stage.server(leader).node.peers.registry
    known = registry.reported_commits(follower)
    stage.server(follower).node.peers.send_heartbeats = lambda: None
    async with stage.through(leader) as direct:
        await direct.put("last", "v")
    await asyncio.sleep(0.1)
    assert registry.reported_commits(follower) == known
    restore(stage, images)
    await until_only_marked(stage, follower)
    assert "it acknowledged entry" in stage.log(follower)


def test_a_raft_log_that_lacks_acknowledged_entries_is_evidence_before_any_heartbeat():
    run(short_log, "raft")


async def engine_evidence(stage, _):
    def find_own_forgotten_write(*_):
        raise LostVotes("this node's disk has lost writes to key b'k'")

    server = stage.server(2)
    server.drive.is_restored = True
    server.node.driver.runner.feed = find_own_forgotten_write
    server.process.loop.call_soon(server.node.driver.wake)
    await until_only_marked(stage, 2)
    assert "has lost writes to key b'k'" in stage.log(2)


def test_the_engine_can_supply_the_evidence():
    run(engine_evidence)


@both_modes
def test_a_process_that_resumes_from_a_memory_snapshot_is_exposed_by_its_own_heartbeats(mode):
    async def script(stage, _):
        await write(stage, "old")
        stage.server(2).drive.is_restored = True
        # Node 1 has had a heartbeat that node 2 does not remember sending.
        registry = stage.server(1).node.peers.registry
        registry.record_heartbeat(2, registry.reported_commits(2) + 100, votes=True, founder=True)
        await asyncio.sleep(STORED_S)
        await stage.restart(1)
        await until_only_marked(stage, 2)

    run(script, mode)


@both_modes
def test_a_voter_whose_id_has_voted_with_another_disk_is_marked(mode):
    async def script(stage, _):
        await write(stage, "v")
        images = take_images(stage, 3)
        images[3].database.uuid = "another disk of the same cluster"
        restore(stage, images)
        await until_only_marked(stage, 3)

    run(script, mode)


# The window before the witness is heard.


async def distant_witness(stage, _):
    await write(stage, "old")
    images = take_images(stage, 2, 3)
    await write(stage, "new")
    values = set()

    async def keep_reading():
        async with stage.through(2, timeout=0.2) as kv:
            while True:
                with contextlib.suppress(PaxosKVError):
                    values.add((await kv.get(KEYS[0])).value)
                await asyncio.sleep(0.01)

    with stage.paused(1):
        restore(stage, images)
        reading = asyncio.ensure_future(keep_reading())
        await asyncio.sleep(0.9 * HOLD_S_MAX)
    await until_only_marked(stage, 2, 3)
    reading.cancel()
    assert values == set()


@both_modes
def test_restored_nodes_serve_nothing_while_the_witness_is_slow_to_answer(mode):
    run(distant_witness, mode)


@pytest.mark.parametrize(
    ("cuts_power", "restarted", "delay_s"), [(False, (2, 3), 0), (True, (2,), 0), (True, (2, 3), HOLD_S_MAX)]
)
def test_an_honest_restart_waits_only_if_a_majority_restarts_beside_a_silent_machine(cuts_power, restarted, delay_s):
    async def script(stage, _):
        await write(stage, "v")
        stage.server(1).kill(cuts_power)
        await asyncio.sleep(5)
        await stage.stop(*restarted)
        began = stage.now
        for node in restarted:
            stage.server(node).start()
        await stage.until(lambda: stage.server(2).node and stage.server(2).node.peers.has_quorum())
        async with stage.through(2) as kv:
            assert (await kv.get(KEYS[0])).value == b"v"
        assert stage.now - began < delay_s + 0.3

    run(script)


# What is not evidence.


async def honest_restarts(stage, kv):
    async def keep_writing():
        while True:
            with contextlib.suppress(PaxosKVError):
                await kv.incr("counter")
            await asyncio.sleep(0.02)

    await write(stage, "v")
    writing = asyncio.ensure_future(keep_writing())
    for nodes in ((1,), (2,), (1, 2), (2, 3), (1, 2, 3)):
        for cuts_power, uptime_s in ((False, 0.004), (True, 0.02), (False, 0.7), (True, 1.6)):
            for node in nodes:
                stage.server(node).kill(cuts_power)
                stage.server(node).start()
            await asyncio.sleep(uptime_s)
    writing.cancel()
    await assert_healthy(stage, b"v")


@both_modes
def test_kills_and_power_cuts_of_nodes_and_witnesses_are_not_evidence(mode):
    run(honest_restarts, mode)


async def send_hello(stage, node, hello):
    """Return the first frame of a node's reply."""
    reader, writer = await asyncio.open_connection(*Address.parse(stage.server(node).peer_address))
    with contextlib.closing(writer):
        writer.write(peer.pack_hello(hello))
        buffer = framing.FrameBuffer(1 << 20)
        while not (frames := buffer.feed(await reader.readexactly(1))):
            pass  # The reply may arrive in several segments.
        return framing.unpack(frames[0])


async def delayed_handshakes(stage, _):
    def hellos():
        pairs = [(node, other) for node in (1, 2, 3) for other in (1, 2, 3) if node != other]
        return [(other, stage.server(node).node.peers.hello_for(other)) for node, other in pairs]

    delayed = []
    for node in (1, 2, 2, 3):
        await write(stage, "v")
        delayed += hellos()
        await stage.restart(node)
    await write(stage, "v")
    replies = [(await send_hello(stage, node, hello))[0] for node, hello in delayed]
    assert set(replies) == {peer.PEER_HELLO, peer.GOODBYE}
    await assert_healthy(stage, b"v")
    await stage.restart(1, 2, 3)
    await assert_healthy(stage, b"v")


@both_modes
def test_handshakes_of_earlier_incarnations_are_not_evidence(mode):
    run(delayed_handshakes, mode)


async def refounded_cluster(stage, _):
    """Node 3 of the old cluster keeps running while the others are erased, and later returns to the new one."""
    await write(stage, "old")
    old_hello = stage.server(3).node.peers.hello_for(1)
    old_disk = take_images(stage, 3)
    for nodes in ((1, 2), (1, 2, 3)):
        await stage.stop(*nodes)
        for node in nodes:
            stage.server(node).drive.files.clear()
            stage.server(node).drive.discard_database()
        await stage.start(*nodes)
        await asyncio.sleep(5)
    await write(stage, "new")
    assert (await send_hello(stage, 1, old_hello))[0] == peer.GOODBYE
    await assert_healthy(stage, b"new")
    restore(stage, old_disk)
    await asyncio.sleep(5)
    assert marked(stage) == []
    assert "different clusters" in stage.log(3)


@both_modes
def test_a_cluster_with_the_same_name_ids_and_addresses_is_not_evidence(mode):
    run(refounded_cluster, mode)


async def meant_for_another_node(stage, _):
    """A link to a replaced node reaches the successor at its address."""
    await write(stage, "v")
    assert (await send_hello(stage, 2, stage.server(1).node.peers.hello_for(3)))[0] == peer.PEER_HELLO
    await assert_healthy(stage, b"v")


def test_a_handshake_that_was_meant_for_another_node_is_not_evidence():
    run(meant_for_another_node)


def start_copy(stage, node, image):
    """Run a second process as `node`, on a machine that its peers do not dial."""
    twin = stage.cluster.add_server()
    address = twin.host.address
    listen = {"listen_client": f"{address}:{CLIENT_PORT}", "listen_peer": f"{address}:{PEER_PORT}"}
    twin.startup = replace(stage.server(node).startup, overrides=listen)
    twin.drive.restore(image)
    twin.start()
    return twin


async def displace(stage, image=None):
    """Start a copy of node 3 while the original is paused, so that its peers accept the copy."""
    with stage.paused(3):
        await asyncio.sleep(3)
        twin = start_copy(stage, 3, image or stage.server(3).drive.take_image())
        await stage.until(lambda: all(stage.server(node).node.peers.incarnation_of(3) > 1 for node in (1, 2)))
    await stage.until_logged(1, "node 3 is started twice")
    return twin


async def started_twice(stage, _):
    await write(stage, "v")
    twin = await displace(stage)
    await asyncio.sleep(15)
    twin.kill()
    await asyncio.sleep(5)
    for _ in range(2):  # The copy has used the next incarnation.
        await stage.restart(3)
        await asyncio.sleep(3)
    await assert_healthy(stage, b"v")


@both_modes
def test_a_copy_that_displaces_the_original_does_not_get_it_marked(mode):
    run(started_twice, mode)


async def displaced_by_a_writer(stage, _):
    await write(stage, "v")
    twin = await displace(stage)
    registry = stage.server(1).node.peers.registry
    registry.record_heartbeat(3, registry.reported_commits(3) + 1, votes=True, founder=True)
    await asyncio.sleep(STORED_S)
    twin.kill()
    await asyncio.sleep(5)
    assert marked(stage) == []
    await stage.restart(3)
    await asyncio.sleep(1)
    assert marked(stage) == []
    assert 3 not in stage.server(1).node.peers.reachable()


def test_an_original_is_refused_but_not_marked_if_its_copy_has_made_commits():
    run(displaced_by_a_writer)


@both_modes
def test_a_copy_that_comes_and_goes_while_the_original_is_paused_does_not_get_it_marked(mode):
    async def script(stage, _):
        await write(stage, "v")
        with stage.paused(3):
            twin = start_copy(stage, 3, stage.server(3).drive.take_image())
            await stage.until(lambda: stage.server(1).node.peers.incarnation_of(3) == 2)
            twin.kill()
            await asyncio.sleep(6)
        await asyncio.sleep(5)
        for _ in range(2):
            await stage.restart(3)
            await asyncio.sleep(3)
        await assert_healthy(stage, b"v")

    run(script, mode)


@both_modes
def test_the_latest_disk_is_accepted_after_an_outdated_one_was_tried_during_an_upgrade(mode):
    async def script(stage, _):
        await write(stage, "old")
        outdated = take_images(stage, 3)
        await stage.restart(3)
        await write(stage, "new")
        await stage.stop(1, 2, 3)
        for database in (outdated[3].database, *[server.drive.database for server in stage.cluster.servers]):
            # Releases up to 0.3.0 store no starts, and only a part of each sighting.
            sightings = evidence.load_sightings(database.metadata, {})
            counts = json.dumps([(node, seen.nonce, seen.commits) for node, seen in sightings.items()])
            kept = {k: v for k, v in database.metadata.items() if k not in ("starts", "peer_sightings")}
            database.metadata = kept | {"peer_commits": counts}
        latest = take_images(stage, 3)
        await stage.start(1, 2)
        restore(stage, outdated)
        await until_only_marked(stage, 3)
        restore(stage, latest)
        await assert_healthy(stage, b"new")

    run(script, mode)


async def started_together(stage, _):
    await write(stage, "v")
    await stage.stop(3)
    twin = start_copy(stage, 3, stage.server(3).drive.take_image())
    await asyncio.sleep(0.1)
    await stage.start(3)
    await asyncio.sleep(3)
    twin.kill()
    await asyncio.sleep(5)
    await stage.restart(3)
    await assert_healthy(stage, b"v")


@both_modes
def test_a_copy_that_takes_the_next_incarnation_first_does_not_get_the_original_marked(mode):
    run(started_together, mode)


@both_modes
@pytest.mark.parametrize("is_current", [False, True])
def test_an_older_copy_beside_the_original_does_not_disturb_it(mode, is_current):
    async def script(stage, _):
        await write(stage, "old")
        await stage.stop(3)
        image = stage.server(3).drive.take_image()
        await stage.start(3)
        if not is_current:
            await write(stage, "old")
            await stage.restart(3)
        await write(stage, "v")
        twin = start_copy(stage, 3, image)
        await asyncio.sleep(5)
        # Of two processes with one incarnation, the peers cannot tell which is the original.
        assert twin.drive.is_marked != is_current
        twin.kill()
        twin.drive.files.clear()
        await stage.restart(3)
        await assert_healthy(stage, b"v")

    run(script, mode)


async def copy_beside_original(stage, _):
    await write(stage, "v")
    twin = start_copy(stage, 3, stage.server(3).drive.take_image())
    await stage.until_logged(twin, "node 3 is started twice")
    with stage.paused(1):
        await asyncio.sleep(3)
    await asyncio.sleep(1)
    assert [stage.server(node).node.peers.incarnation_of(3) for node in (1, 2)] == [1, 1]
    assert await read(stage, 3) == {b"v"}


@both_modes
def test_no_successor_is_accepted_while_its_predecessor_sends_heartbeats(mode):
    run(copy_beside_original, mode)


def test_a_refused_copy_does_not_succeed_while_the_original_reconnects():
    async def script(stage, _):
        await write(stage, "v")
        twin = start_copy(stage, 3, stage.server(3).drive.take_image())
        await stage.until_logged(twin, "node 3 is started twice")
        peers = stage.server(1).node.peers
        hello = twin.node.peers.hello_for(1)
        with stage.paused(3):
            peers.listener.disconnect(3)  # As after a damaged frame.
            await asyncio.sleep(0.01)
            assert (await send_hello(stage, 1, hello))[0] == peer.GOODBYE
        await asyncio.sleep(3)
        assert peers.incarnation_of(3) == 1
        stage.server(3).kill()
        await stage.until(lambda: peers.incarnation_of(3) == 2, 5)

    run(script)


async def quick_reboot(stage, _):
    for cuts_power in (False, True):
        stage.server(3).kill(cuts_power)
        stage.server(3).start()
        await stage.until(lambda: stage.server(3).node and len(stage.server(3).node.peers.reachable()) == 3, 0.1)
        await asyncio.sleep(0.6)
    assert "started twice" not in stage.log(3)


@both_modes
def test_a_node_that_reboots_at_once_does_not_wait_for_its_predecessor(mode):
    run(quick_reboot, mode)


def with_staging_copy(script):
    """Pass `script` the disks of a copy of its quiet cluster, which has since taken writes in a world of its own."""

    def run_both(mode):
        images = {}

        async def run_copy(stage, _):
            await write(stage, "v")
            await stage.restart(1, 2, 3)
            await write(stage, "staging")
            images.update(take_images(stage, 1, 2, 3))

        async def run_original(stage, _):
            await write(stage, "v")
            await script(stage, images)
            assert all(stage.server(node).is_running for node in (1, 2, 3))

        run(run_copy, mode)
        run(run_original, mode)

    return run_both


@both_modes
@rules.catches(
    "V2", "copied peers succeed", "server.peers.peers:Peers.check_hello", "self._check_lineage(hello)", "pass", "paxos"
)
@with_staging_copy
async def test_a_staging_copy_of_a_quiet_cluster_does_not_disturb_the_originals(stage, images):
    for node, image in images.items():
        start_copy(stage, node, image)
    await asyncio.sleep(2)
    stage.server(3).kill()
    await asyncio.sleep(3)
    assert [stage.server(node).node.peers.incarnation_of(3) for node in (1, 2)] == [1, 1]
    for twin in stage.cluster.servers[3:]:
        twin.kill()
    await stage.start(3)
    assert await read(stage, 3) == {b"v"}


@both_modes
@rules.catches(
    "V3", "a copy condemns", "server.peers.peers:Peers._find_own_loss", "in self._accepted_by", "in ()", "paxos"
)
@with_staging_copy
async def test_a_copy_with_more_commits_does_not_condemn_the_original_that_it_has_displaced(stage, images):
    images[3].database.metadata |= {"peer_sightings": "{}", "peer_commits": "[]"}  # It has met no other copy.
    twin = await displace(stage, images[3])
    twin.kill()
    await asyncio.sleep(3)


@pytest.mark.parametrize("mode", ["paxos"])
@rules.catches(
    "V2",
    "only later copies count",
    "server.peers.peers:Peers._check_lineage",
    "evidence.find_rival(self._starts[-1:], seen)",
    "seen.incarnation > self._storage.incarnation",
    "paxos",
)
@with_staging_copy
async def test_a_staging_copy_does_not_succeed_at_an_original_that_has_restarted_as_often(stage, images):
    # Both worlds have one seed, so the copy and the original of node 1 would draw the same nonce.
    metadata = images[3].database.metadata
    nonce = str(evidence.load_sightings(metadata, {})[1].nonce)
    metadata |= {name: metadata[name].replace(nonce, "1") for name in ("peer_sightings", "peer_commits")}
    await stage.restart(1)
    await asyncio.sleep(1)
    twin = start_copy(stage, 3, images[3])
    stage.server(3).kill()
    await asyncio.sleep(1)
    assert stage.server(1).node.peers.incarnation_of(3) == 1
    twin.kill()
    await stage.start(3)
    assert await read(stage, 3) == {b"v"}


def test_a_copied_witness_with_a_full_list_of_predecessors_does_not_condemn_an_original():
    async def script(stage, _):
        await write(stage, "v")
        hello = stage.server(1).node.peers.hello_for(3)
        earlier = tuple(peer.Predecessor(number, 0, number) for number in range(1, peer.STARTS_MAX + 1))
        copy = peer.Sighting(hello.sighting.disk, 2 * peer.STARTS_MAX, -1, 1000, 1000, predecessors=earlier)
        await send_hello(stage, 3, structs.replace(hello, sighting=copy))
        await assert_healthy(stage, b"v")

    run(script)


async def resumed_after_restart(stage, _):
    """Node 3 has resumed from a memory snapshot, after which it had made commits and was restarted."""
    await write(stage, "v")
    stage.server(3).drive.is_restored = True
    registry, hello = stage.server(1).node.peers.registry, stage.server(3).node.peers.hello()
    commits = registry.reported_commits(3) + 100
    registry.record_heartbeat(3, commits, votes=True, founder=True)
    for later in (2, 3):
        registry.record_hello(structs.replace(hello, incarnation=later, process_nonce=later, commits=commits))
    await until_only_marked(stage, 3)


def test_a_memory_snapshot_is_exposed_even_if_the_node_was_restarted_after_it():
    run(resumed_after_restart)


@pytest.mark.parametrize(
    "restarts", [1, 2, peer.STARTS_MAX + 1], ids=["release 0.4.0", "upgraded since", "many restarts"]
)
def test_a_memory_snapshot_is_exposed_by_a_witness_that_does_not_list_its_process(restarts):
    async def script(stage, _):
        stage.server(3).drive.is_restored = True
        registry, hello = stage.server(1).node.peers.registry, stage.server(3).node.peers.hello()
        commits = registry.reported_commits(3) + 100
        registry.record_heartbeat(3, commits, votes=True, founder=True)
        for later in range(2, 2 + restarts):
            registry.record_hello(structs.replace(hello, incarnation=later, process_nonce=later, commits=commits))
            if later == 2 and restarts <= 2:  # The witness ran release 0.4.0 at this restart.
                registry.sightings[3] = structs.replace(registry.sightings[3], predecessors=())
        await until_only_marked(stage, 3)

    run(script)


async def restored_witness(stage, _):
    """Copies of nodes 1 and 2 have run together, so that of node 2 knows a later incarnation of node 1."""
    await write(stage, "old")
    images = take_images(stage, 1, 2)
    await write(stage, "new")
    for node in (1, 2, 3):
        stage.server(node).kill()
    intact = take_images(stage, 1)
    restore(stage, images)
    await asyncio.sleep(3)
    await write(stage, "forked", rounds=5)
    await stage.restart(1)
    await write(stage, "forked")
    restore(stage, intact)
    await asyncio.sleep(5)
    assert marked(stage) == [], "each refuses the other, so neither is believed"
    stage.server(3).start()
    await until_only_marked(stage, 2)
    assert await read(stage) == {b"new"}


@both_modes
def test_a_restored_node_cannot_get_an_intact_one_marked(mode):
    run(restored_witness, mode)


_EVIDENCE = "paxoskv.server.peers.evidence:"
_PEERS = "paxoskv.server.peers.peers:Peers."
_REGISTRY = "paxoskv.server.peers.registry:PeerRegistry."
_RUN = "paxoskv.server.lifecycle.run:"
MUTANTS = [
    (Mutant("a marked disk serves", "V3", _RUN + "serve", "is not None:", "is not None and False:"), restored_majority),
    (Mutant("the engine's evidence is a crash", "V3", _RUN + "_serve_from", "LostVotes):", "()):"), engine_evidence),
    (MethodMutant("only the last start counts", "V1", _EVIDENCE + "load_starts", lambda _, now: (now,)), outgrown_loss),
    (MethodMutant("nonces are ignored", "V1", _EVIDENCE + "find_rival", lambda *_: None), outgrown_incarnation),
    (MethodMutant("a witness forgets", "V2", _EVIDENCE + "load_sightings", lambda *_: {}), outgrown_loss),
    (MethodMutant("a short log is ignored", "V1", _EVIDENCE + "find_loss_in_log", lambda *_: ""), short_log),
    (
        Mutant("earlier starts count too", "V1", _EVIDENCE + "_find_loss_at_restart", " > seen.incarnation]", "]"),
        honest_restarts,
    ),
    (
        Mutant("a second process is evidence", "V3", _EVIDENCE + "_find_loss_to_rival", "seen.is_doubled or", ""),
        started_together,
    ),
    (
        Mutant("a displaced node is marked", "V3", _EVIDENCE + "_find_loss_to_rival", " or seen.has_displaced", ""),
        displaced_by_a_writer,
    ),
    (
        Mutant("an empty disk is marked", "V3", _PEERS + "_find_own_loss", "= is_same_cluster and", "="),
        refounded_cluster,
    ),
    (
        Mutant("a successor is marked", "V3", _PEERS + "_find_own_loss", " and seen.voter == self._context.id", ""),
        meant_for_another_node,
    ),
    (
        Mutant("any witness is believed", "V3", _PEERS + "on_refused", "self._check_identity(witness)", "pass"),
        restored_witness,
    ),
    (
        MethodMutant("a copy succeeds at once", "V2", _PEERS + "_sends_heartbeats", lambda *_: False),
        copy_beside_original,
    ),
    (
        Mutant(
            "a dead predecessor is awaited",
            "V2",
            "paxoskv.server.peers.listener:PeerConnection._hold",
            "predecessor._write",
            "",
        ),
        quick_reboot,
    ),
    (
        MethodMutant("a restart hides a snapshot", "V1", _EVIDENCE + "find_loss_after_displacement", lambda *_: ""),
        resumed_after_restart,
    ),
    (Mutant("votes are not held", "V4", _PEERS + "on_messages", "self._quarantine.is_over", "True"), distant_witness),
]


@pytest.mark.interpreted
@pytest.mark.parametrize(("mutant", "script"), MUTANTS, ids=[mutant.name for mutant, _ in MUTANTS])
def test_the_scripts_catch_a_mutant(mutant, script):
    with planted(mutant), pytest.raises(AssertionError):
        run(script, "raft" if script is short_log else "paxos")


test_each_mutant_is_caught = rules.mutant_test()
