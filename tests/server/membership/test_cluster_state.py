"""Cluster ids and features, on nodes that run in this process with real disks and sockets."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from harness.members import close_server, edit_members
from harness.mutants import MethodMutant, planted
from harness.waiting import eventually_async
from msgspec.structs import replace

from paxoskv.core import errors, features, operations
from paxoskv.core.cluster.map import ClusterMap
from paxoskv.core.cluster.membership import Identity
from paxoskv.runtime.logs import NodeLog
from paxoskv.server.config import Options
from paxoskv.server.membership import move_plan
from paxoskv.server.membership.cluster_state import enable_founding_features
from paxoskv.server.membership.map_exchange import MapExchange
from paxoskv.server.modes import MODES
from paxoskv.server.node import Node
from paxoskv.storage.sqlite import SqliteStorage
from paxoskv.tools.local.launcher import free_base_port, prepare
from paxoskv.wire import client as wire
from paxoskv.wire import framing, peer


class Cluster:
    def __init__(self, folder: Path, mode: str) -> None:
        self.config = prepare(folder, 3, free_base_port(3), mode)
        self.running: dict[int, contextlib.AsyncExitStack] = {}

    async def open_storage(self, number: int) -> SqliteStorage:
        identity = Identity(self.config.cluster, number, self.config.mode, tuple(self.config.nodes), self.config.epoch)
        return await SqliteStorage.open(self.config.node(number).data, identity)

    async def create_voter(self, number: int, **metadata: str) -> None:
        """Create the disk of an established member. Without metadata it predates cluster ids."""
        storage = await self.open_storage(number)
        await storage.remember(lambda membership: membership.joined(False))
        await storage.save_metadata(metadata)
        await storage.close()

    async def start(self, number: int, *capabilities: str) -> Node:
        stack = self.running[number] = contextlib.AsyncExitStack()
        storage = await self.open_storage(number)
        stack.push_async_callback(storage.close)
        mode, own = MODES[self.config.mode], self.config.node(number)
        engine = mode.build(self.config, number, Options(), storage)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(peer, "CAPABILITIES", capabilities)
            node = Node(self.config, number, Options(), storage, engine, mode.codec, NodeLog(number, "error"))
        stack.push_async_callback(node.stop)
        await node.recover()
        for accept, address in ((node.clients.accept, own.client), (node.peers.listener.accept, own.peer)):
            stack.push_async_callback(close_server, await asyncio.get_running_loop().create_server(accept, *address))
        node.start()
        return node

    async def stop(self, *numbers: int) -> None:
        for number in numbers:
            await self.running.pop(number).aclose()


@pytest.fixture(params=MODES)
async def cluster(tmp_path: Path, request: pytest.FixtureRequest, monkeypatch) -> AsyncIterator[Cluster]:
    monkeypatch.setattr(peer, "check_release", lambda hello: None)  # These nodes have made-up capabilities.
    made = Cluster(tmp_path, request.param)
    yield made
    await made.stop(*made.running)


async def read_frame(reader: asyncio.StreamReader, kind: int) -> tuple[Any, ...]:
    async with asyncio.timeout(60):
        while True:
            body = framing.unpack(await reader.readexactly(int.from_bytes(await reader.readexactly(4))))
            if body[0] == kind:
                return body


async def test_a_new_cluster_gets_one_durable_id(cluster: Cluster) -> None:
    nodes = await asyncio.gather(*map(cluster.start, (1, 2, 3)))
    await eventually_async(lambda: all(node.cluster.has_stored_id for node in nodes))
    [cluster_id] = {node.status()["cluster_id"] for node in nodes}
    await cluster.stop(1, 2, 3)
    assert (await cluster.start(2)).status()["cluster_id"] == cluster_id


async def test_a_majority_of_an_existing_cluster_chooses_the_id_for_all(cluster: Cluster) -> None:
    for number in (1, 2, 3):
        await cluster.create_voter(number)
    two, three = await cluster.start(2), await cluster.start(3)
    await eventually_async(lambda: two.cluster.id and three.cluster.id)
    await cluster.stop(3)
    one = await cluster.start(1)
    await eventually_async(lambda: one.cluster.id == two.cluster.id == three.cluster.id)


async def test_a_replacement_node_cannot_overturn_an_id_that_its_predecessor_accepted(cluster: Cluster) -> None:
    await cluster.create_voter(1, cluster_id_vote='[257, 257, "chosen"]')
    await cluster.create_voter(2)
    storage = await cluster.open_storage(3)  # An earlier release has added it.
    await storage.remember(lambda membership: dataclasses.replace(membership, joins_by_copy=True))
    await storage.close()
    two, new = await cluster.start(2), await cluster.start(3)
    await eventually_async(
        lambda: two.cluster.id or two.cluster.vote.promised > 2 * 256
    )  # The first ballot has timed out.
    assert (two.cluster.id, new.cluster.vote.promised) == ("", 0)
    await cluster.start(1)
    await eventually_async(lambda: not new.status()["joining"])
    assert new.cluster.has_stored_id
    assert new.cluster.id == "chosen"


async def test_only_the_node_from_another_cluster_is_refused(cluster: Cluster) -> None:
    for number, cluster_id in ((1, "ours"), (2, "ours"), (3, "theirs")):
        await cluster.create_voter(number, cluster_id=cluster_id)
    nodes = [await cluster.start(number) for number in (1, 2, 3)]
    await eventually_async(lambda: nodes[0].peers.links[3].refusal)
    await eventually_async(lambda: [node.status()["state"] for node in nodes] == ["ready", "ready", "refused"])
    assert "cluster id theirs" in nodes[2].status()["refusal"]


@pytest.mark.interpreted
async def test_a_pinned_client_executes_nothing_on_a_rebuilt_cluster(cluster: Cluster, monkeypatch) -> None:
    node = await cluster.start(1)
    submitted, submit = [], node.driver.submit
    monkeypatch.setattr(node.driver, "submit", lambda operations: (submitted.extend(operations), submit(operations)))
    reader, writer = await asyncio.open_connection(*cluster.config.node(1).client)

    async def statuses() -> set[int]:
        writer.write(wire.pack_requests([wire.Request(1, operations.PUT, b"k", b"v", None, 1000)]))
        [answer] = (await read_frame(reader, wire.ANSWERS))[1]
        writer.write(framing.pack((wire.SCAN, 2, b"", None, None, False, 1000, None)))
        return {answer[1], (await read_frame(reader, wire.PAGE))[2]}

    with contextlib.closing(writer):
        writer.write(wire.pack_hello("previous"))
        assert wire.parse_node_hello(await read_frame(reader, wire.HELLO)).cluster_id == ""
        assert await statuses() == {errors.Unavailable.status}
        await asyncio.gather(cluster.start(2), cluster.start(3))
        assert wire.parse_node_hello(await read_frame(reader, wire.HELLO)).cluster_id == node.cluster.id != ""
        assert await statuses() == {errors.BadRequest.status}
    # The node also reads system keys of its own.
    assert b"k" not in [operation.key for operation in submitted]


async def test_a_feature_needs_all_members_and_then_stays_on(cluster: Cluster) -> None:
    nodes = [await cluster.start(1, "a", "b"), await cluster.start(2, "a", "b"), await cluster.start(3, "a")]
    await eventually_async(lambda: all(node.cluster.features for node in nodes))
    assert [node.status()["features"] for node in nodes] == [["a"]] * 3
    await cluster.stop(3)
    nodes[2] = await cluster.start(3, "a", "b")
    await eventually_async(lambda: all(node.cluster.features == ("a", "b") for node in nodes))
    await cluster.stop(1, 2, 3)
    assert (await cluster.start(1, "a", "b")).cluster.features == ("a", "b")
    with pytest.raises(errors.StorageError, match=r"does not support \(b\); upgrade"):
        await cluster.start(2, "a")


async def test_a_peer_without_an_enabled_feature_is_refused(cluster: Cluster) -> None:
    await cluster.create_voter(1, cluster_id="ours", features="a")
    await cluster.start(1, "a")
    old = await cluster.start(2)
    await eventually_async(old.peers.refusal)
    assert "upgrade paxoskv on node 2" in old.peers.refusal().reason


async def test_no_map_is_proposed_until_a_majority_has_pinned(cluster, monkeypatch):
    for number in (1, 2, 3):
        await cluster.create_voter(number, cluster_id="ours")
    requests, pin = [], MapExchange.pin
    # Nodes 2 and 3 stand for a released version whose disk has not stored the pin yet.
    monkeypatch.setattr(MapExchange, "pin", lambda self: pin(self) if self._context.id == 1 else None)
    nodes = [await cluster.start(number, "cluster-map") for number in (1, 2, 3)]
    await eventually_async(lambda: all(not node.peers.missing_voters() for node in nodes))
    has_majority = nodes[0].members._has_pinned_majority
    monkeypatch.setattr(nodes[0].members, "_has_pinned_majority", lambda: requests.append(1) or has_majority())
    raising = asyncio.create_task(nodes[0].members.raise_version_floor(1 << 45))
    await eventually_async(lambda: len(requests) >= 30)
    assert [node.context.cluster_map.epoch for node in nodes] == [0, 0, 0]
    # The mutant without the rule proposes at once, so nothing else was holding the map back.
    monkeypatch.setattr(nodes[0].members, "_has_pinned_majority", lambda: True)
    await raising
    result = await nodes[1].dispatcher.execute(
        operations.Operation(operations.PUT, b"k", b"v", deadline=nodes[1].context.now() + 30)
    )
    assert result.version > 1 << 45


def take_list_from_file(self, identity):
    return self if self.pinned else dataclasses.replace(self, file_epoch=identity.file_epoch, nodes=identity.nodes)


CHANGES_BY_RESTART = MethodMutant(
    "an unpinned voter takes its node list from the file",
    "N1",
    "paxoskv.core.cluster.membership:Membership.with_file",
    take_list_from_file,
)


@pytest.mark.parametrize("is_mutated", [False, True])
async def test_an_edit_after_an_interrupted_member_command_splits_only_the_mutant(cluster, is_mutated):
    for number in (1, 2):
        await cluster.create_voter(number, cluster_id="ours")
    storage = await cluster.open_storage(1)
    await storage.remember(lambda membership: membership.pin(ClusterMap.of((1, 2, 3)).encode()))
    await storage.close()
    edit_members(cluster, replacing=[3])
    with planted(CHANGES_BY_RESTART) if is_mutated else contextlib.nullcontext():
        one, _ = await cluster.start(1), await cluster.start(2)
        await eventually_async(lambda: one.peers.has_quorum() or one.peers.links[2].refusal)
    assert one.peers.has_quorum() != is_mutated


async def test_a_node_that_is_about_to_take_another_list_learns_no_map_of_its_own_list(cluster):
    for number in (1, 2):
        await cluster.create_voter(number, cluster_id="ours")
    two = (await cluster.start(2)).peers.hello()
    await cluster.stop(2)
    one = await cluster.start(1)
    first = one.context.cluster_map
    chosen = first.begin_move(first.members[:2], 0)
    with pytest.raises(errors.ProtocolError):
        one.peers.check_hello(replace(two, node=3, storage_uuid="three", nodes=(1, 2, 3, 4)))
    assert one.context.exit.result().first_map.ids == (1, 2, 3, 4)
    with pytest.raises(errors.ProtocolError, match="is restarting"):
        one.peers.check_hello(replace(two, pinned=True, map_epoch=chosen.epoch, cluster_map=chosen.encode()))
    assert one.driver.engine.cluster_map.epoch == 0


async def test_the_map_of_a_copied_disk_is_not_installed(cluster):
    for number in (1, 2):
        await cluster.create_voter(number, cluster_id="ours")
    one, two = await cluster.start(1), await cluster.start(2)
    await eventually_async(lambda: 2 in one.peers.heartbeats)
    first = one.context.cluster_map
    forked = first.begin_move(first.members[1:], 0).finish_move()
    with pytest.raises(errors.ProtocolError, match="restored from a copy"):
        one.peers.check_hello(replace(two.peers.hello(), process_nonce=1, map_epoch=2, cluster_map=forked.encode()))
    assert one.driver.engine.cluster_map.epoch == 0


async def test_a_change_of_placement_supersedes_a_waiting_edit(cluster):
    for number in (1, 2, 3):
        await cluster.create_voter(number, cluster_id="ours", features="cluster-map")
    one = await cluster.start(1, "cluster-map")
    edit_members(cluster, adding=1)
    await cluster.start(2, "cluster-map")
    await eventually_async(one.peers.has_quorum)
    joint = one.members.preview(lambda current: move_plan.without_nodes(current, [3]))
    assert move_plan.from_file(one.context.cluster_map, cluster.config.as_change(), {4: "disk"}, (1, 2, 3))
    assert move_plan.from_file(joint.finish_move(), cluster.config.as_change(), {4: "disk"}, (1, 2, 3)) is None


async def test_the_first_move_waits_for_a_listed_node_that_has_never_voted(cluster):
    for number in (1, 2):
        await cluster.create_voter(number, cluster_id="ours", features="cluster-map")
    one, _ = [await cluster.start(number, "cluster-map") for number in (1, 2)]
    await eventually_async(one.peers.has_quorum)
    with pytest.raises(move_plan.Busy, match="node 3 has not joined"):
        one.members.preview(lambda current: move_plan.with_version_floor(current, 1))
    assert one.members.preview(lambda current: move_plan.without_nodes(current, [3]))


async def test_a_founder_stores_the_common_features_before_it_votes(cluster, monkeypatch):
    stored, remember = [], SqliteStorage.remember

    async def record(storage, change):
        if storage.membership.joining and not change(storage.membership).joining:
            stored.append(storage.metadata.get("features"))
        await remember(storage, change)

    monkeypatch.setattr(SqliteStorage, "remember", record)
    await asyncio.gather(cluster.start(1, "a", "b"), cluster.start(2, "a", "b"), cluster.start(3, "a"))
    await eventually_async(lambda: len(stored) == 3)
    assert stored == ["a"] * 3


async def test_an_empty_directory_assumes_only_the_features_of_every_release(cluster):
    storage = await cluster.open_storage(1)
    await enable_founding_features(storage)
    await storage.close()
    node = await cluster.start(1, *features.ALL)
    assert node.cluster.features == features.BASELINE
    assert node.dispatcher.policy.check_transactions() is not None


async def test_an_older_member_that_is_down_keeps_a_feature_off_until_it_is_removed(cluster):
    nodes = [await cluster.start(1, "a", "b"), await cluster.start(2, "a", "b"), await cluster.start(3, "a")]
    await eventually_async(
        lambda: all(node.cluster.has_stored_id and not node.peers.missing_voters() for node in nodes)
    )
    await cluster.stop(3)
    await eventually_async(lambda: not nodes[0].peers.links[3].up)
    seen = nodes[0].peers.heartbeats.get(2)
    await eventually_async(lambda: nodes[0].peers.heartbeats.get(2) is not seen)
    await nodes[0].cluster.store()
    assert nodes[0].cluster.features == ("a",)
    await nodes[0].members.begin(lambda current: move_plan.without_nodes(current, [3]))
    await eventually_async(lambda: all(node.cluster.features == ("a", "b") for node in nodes[:2]))
    removed = await cluster.start(3, "a")
    await eventually_async(removed.peers.refusal)
    assert "stop node 3" in removed.peers.refusal().reason
