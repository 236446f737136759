"""Raft mode with real processes, real sockets, real disks."""

import asyncio
import contextlib
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from harness.processes import check_all_operations, fill, move_data, running_cluster, small_disk
from harness.waiting import eventually_async
from sim.system.scripted import run

import paxoskv
from paxoskv.client.admin.leadership import transfer_to
from paxoskv.client.nodes.dialing import open_connection
from paxoskv.core.errors import BadRequest, ConfigurationError
from paxoskv.tools.local.launcher import LocalCluster

pytestmark = pytest.mark.cluster("raft")


def only(cluster: LocalCluster, number: int, timeout: float = 30.0) -> paxoskv.Client:
    """Connect a client that knows only one node."""
    return paxoskv.connect(cluster.endpoints[number - 1], timeout=timeout, discover=False)


async def raft_of(cluster: LocalCluster, number: int) -> dict[str, Any]:
    """Return a node's Raft status, or an empty one if it is unreachable."""
    with contextlib.suppress(paxoskv.PaxosKVError):
        async with only(cluster, number, timeout=5) as kv:
            [status] = await kv.status()
            return status if status["up"] else {}
    return {}


async def leader_of(cluster: LocalCluster, among: tuple[int, ...] = (1, 2, 3)) -> int:
    """Wait until these nodes agree on a leader, and return it."""

    async def agreed_leader() -> int:
        statuses = [await raft_of(cluster, number) for number in among]
        leaders = {status["raft"]["leader"] if status else 0 for status in statuses}
        assert len(leaders) == 1
        assert leaders < set(among)
        return int(leaders.pop())

    return await eventually_async(agreed_leader)


async def command(cluster: LocalCluster, number: int, name: str, argument: object) -> None:
    client = cluster.config.node(number).client
    connection = await open_connection(client.host, client.port, 10.0, lambda connection, reason: None)
    try:
        await connection.command(name, argument)
    finally:
        connection.close()


async def transfer(cluster: LocalCluster, target: int) -> None:
    """Ask until the node leads. A single request is abandoned if a process stalls for an election timeout."""
    await transfer_to(target, ",".join(cluster.endpoints), 60)


async def stall(cluster: LocalCluster, number: int, stalled: bool) -> None:
    client = cluster.config.node(number).client
    connection = await open_connection(client.host, client.port, 10.0, lambda connection, reason: None)
    try:
        await connection.inject_fault("disk-stall", stalled)
    finally:
        connection.close()


async def test_any_node_takes_any_operation(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as one, only(cluster, 2) as two, only(cluster, 3) as three:
        await check_all_operations(one, two, three)


async def test_the_largest_values_fit_an_entry_and_a_frame(cluster: LocalCluster) -> None:
    large, other = b"a" * (1 << 20), b"b" * (1 << 20)
    async with only(cluster, 1) as one, only(cluster, 2) as two, only(cluster, 3) as three:
        await one.put("large", large)
        await two.cas("large", large, other)
        await asyncio.gather(*[three.cas(f"large/{number}", None, large) for number in range(8)])
        assert (await three.get("large")).value == other
        assert (await one.get("large/7")).value == large


async def test_leadership_transfers_under_load(cluster: LocalCluster) -> None:
    async with only(cluster, 1) as kv:
        begun = await leader_of(cluster)
        target = begun % 3 + 1
        transferring = asyncio.create_task(transfer(cluster, target))

        async def write() -> int:
            count = 0
            while not transferring.done():
                await kv.incr("handed over")
                count += 1
            return count

        *counts, _ = await asyncio.gather(*[write() for _ in range(50)], transferring)
        assert (await kv.get("handed over")).value == b"%d" % sum(counts)

    async def ask_former_leader() -> bool:
        """It accepts only if it has been elected again, and then hands over again."""
        await command(cluster, begun, "raft-transfer", target)
        return False

    with pytest.raises(BadRequest, match="does not lead"):
        await eventually_async(ask_former_leader)


async def test_clients_are_notified_of_leader_changes(cluster: LocalCluster) -> None:
    clients = [node.client for node in cluster.config.nodes.values()]
    connections = [await open_connection(*client, 10.0, lambda connection, reason: None) for client in clients]
    changed = asyncio.Event()
    for connection in connections:
        connection.on_route = changed.set

    async def all_say(number: int) -> bool:
        await transfer(cluster, number)  # Undoes an unplanned election.
        return {connection.leader_hint for connection in connections} == {number}

    try:
        await eventually_async(partial(all_say, 1))
        changed.clear()
        await eventually_async(partial(all_say, 2))
        assert changed.is_set()
    finally:
        for connection in connections:
            connection.close()


async def test_a_leader_whose_disk_hangs_hands_over_and_writes_go_on(cluster: LocalCluster) -> None:
    leader = await leader_of(cluster)
    other = leader % 3 + 1
    await stall(cluster, leader, True)
    try:
        async with only(cluster, other) as kv:
            writes = asyncio.create_task(_write(kv, "hangs", 20))

            async def handed_over() -> bool:
                return (await raft_of(cluster, other))["raft"]["leader"] not in (0, leader)

            await eventually_async(handed_over)
            await writes
            assert (await kv.get("hangs")).value == b"20"
    finally:
        await stall(cluster, leader, False)


async def _write(kv: paxoskv.Client, key: str, count: int) -> None:
    for _ in range(count):
        await kv.incr(key)
        await asyncio.sleep(0.01)


async def test_a_dead_leader_is_replaced_and_nothing_that_was_acknowledged_is_lost(cluster: LocalCluster) -> None:
    leader = await leader_of(cluster)
    others = tuple(number for number in (1, 2, 3) if number != leader)
    async with only(cluster, others[0]) as kv:
        await asyncio.gather(*[kv.append("list", b"%d " % number) for number in range(50)])
        cluster.kill(leader)
        try:
            await asyncio.gather(*[kv.append("list", b"%d " % number) for number in range(50, 100)])
            assert await leader_of(cluster, others) != leader
        finally:
            cluster.start(leader)
            cluster.wait_ready(leader)
        async with only(cluster, leader) as back:
            assert sorted(map(int, ((await back.get("list")).value or b"").split())) == list(range(100))


def test_a_stopped_leader_hands_over_by_itself() -> None:
    """In virtual time, because a stalled process would cause further elections."""

    async def script(stage, kv):
        await kv.put("k", "v")
        others = list(stage.cluster.servers)
        leader = others.pop(others[0].node.status()["raft"]["leader"] - 1)
        before = [server.node.status() for server in others]
        leader.request_stop()
        assert await stage.world.wait_until(lambda: not leader.is_running, 60, poll_s=0.001)
        assert not leader.exit_reason
        assert all(server.node.status()["raft"]["term"] > before[0]["raft"]["term"] for server in others)
        await asyncio.sleep(0.1)  # The old leader does not wait for the votes. This is less than an election timeout.
        for server, earlier in zip(others, before, strict=True):
            status = server.node.status()
            assert status["raft"]["leader"] in [each["node"] for each in before]
            assert status["raft"]["term"] == earlier["raft"]["term"] + 1, "the transfer took one election"
            assert status["engine"]["trials"] == earlier["engine"]["trials"], "no pre-vote was needed"

    run(script, "raft")


async def test_data_directory_of_the_other_mode_is_refused(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 1, mode="raft") as cluster:
        cluster.stop_all()
        path = cluster.config.path
        path.write_text(path.read_text().replace('mode = "raft"', 'mode = "paxos"'))
        with pytest.raises(
            ConfigurationError,
            match=r"mode 'raft'.* mode 'paxos'",
        ):
            cluster.start_all()


async def test_a_wiped_disk_under_an_old_id_is_refused_by_all(tmp_path: Path) -> None:
    """It would vote twice in a term, and lack entries that it acknowledged."""
    with running_cluster(tmp_path, 3, mode="raft") as cluster:
        async with only(cluster, 1) as kv:
            await kv.put("k", "v")
        await leader_of(cluster)
        cluster.kill(3)
        shutil.rmtree(cluster.config.node(3).data)
        cluster.start(3)
        cluster.wait_ready(3)

        async def refused() -> bool:
            reasons = [status["peers"]["3"]["reason"] for status in [await raft_of(cluster, n) for n in (1, 2)]]
            return all("different disk" in reason for reason in reasons)

        await eventually_async(refused)
        status = await raft_of(cluster, 3)
        assert (status["raft"]["leader"], status["raft"]["last_index"]) == (0, 0)
        assert await leader_of(cluster, (1, 2)) in (1, 2)
        async with only(cluster, 1) as kv:
            assert (await kv.get("k")).value == b"v"


async def test_follower_catches_up_by_snapshot_under_writes(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3, "--journal-bytes", "8m", mode="raft") as cluster:
        leader = await leader_of(cluster)
        away = leader % 3 + 1
        value = b"v" * 4096
        async with only(cluster, leader) as kv:
            await kv.put("k0", value)
            cluster.kill(away)
            for start in range(0, 12_000, 500):
                await asyncio.gather(*[kv.put(f"k{i}", value) for i in range(start, start + 500)])
            assert (await kv.status())[0]["raft"]["first_index"] > 1, "the entries that the follower lacks are trimmed"
            cluster.start(away)
            cluster.wait_ready(away)
            stopping = False

            async def write() -> None:
                number = 0
                while not stopping:
                    number += 1
                    await asyncio.gather(*[kv.put(f"k{i}", b"%d" % number) for i in range(50)])

            writing = asyncio.create_task(write())

            async def caught_up() -> bool:
                # A pause can change the leader, but only to a node that has caught up.
                leads = await leader_of(cluster)
                ours, theirs = await raft_of(cluster, leads), await raft_of(cluster, away)
                if not (ours and theirs and theirs["raft"]["applied_index"] + 100 > ours["raft"]["commit_index"]):
                    return False
                return leads == away or ours["raft"]["followers"].get(str(away), {}).get("state") == "replicate"

            await eventually_async(caught_up)
            stopping = True
            await writing
            assert (await raft_of(cluster, away))["engine"]["snapshots_taken"] >= 1
            last = await kv.get("k0")
        async with only(cluster, away) as kv:
            assert await kv.get("k0") == last
            assert (await kv.get("k11999")).value == value
    logs = {number: (tmp_path / f"node-{number}.log").read_text() for number in (1, 2, 3)}
    assert f'event="leader found" leader={leader} term=' in logs[leader]
    assert 'event="snapshot taken" peer=' in logs[away]
    assert any(f'event="snapshot begun" peer={away} ' in log for log in logs.values())


async def test_lease_reads_need_no_quorum_round(tmp_path: Path) -> None:
    with running_cluster(tmp_path, 3, "--lease-reads", mode="raft") as cluster:
        async with only(cluster, 1) as kv:
            await kv.put("k", "v")

        async def leased() -> bool:
            async with only(cluster, await leader_of(cluster)) as kv:
                if (value := (await kv.get("k")).value) != b"v":
                    pytest.fail(f"the leader read {value!r}")
                return int((await kv.status())[0]["engine"]["leases_used"]) > 0

        await eventually_async(leased)


async def test_a_leader_whose_disk_is_full_steps_down_and_comes_back_when_there_is_room(tmp_path: Path) -> None:
    with small_disk(tmp_path / "small") as disk, running_cluster(tmp_path / "cluster", 3, mode="raft") as cluster:
        cluster.stop_all()
        move_data(cluster, 2, disk)
        cluster.start_all()

        async def leads() -> bool:
            await transfer(cluster, 2)
            return await leader_of(cluster) == 2

        await eventually_async(leads)
        fill(disk / "filler")
        async with only(cluster, 2) as full, only(cluster, 1) as healthy:
            number = 0
            # Do not stop at `disk_full`, which a failed write to a file other than the journal can set briefly.
            while (await raft_of(cluster, 1))["raft"]["leader"] not in (1, 3):
                number += 1
                await full.put(f"k{number}", b"x" * 65536)
            for i in range(10):
                await full.put(f"on/{i}", "through the others")
                assert (await healthy.get(f"on/{i}")).value == b"through the others"
            (disk / "filler").unlink()

            async def has_room() -> bool:
                return not (await full.status())[0]["storage"]["disk_full"]

            await eventually_async(has_room)
            cluster.kill(3)  # Now node 2's disk is needed.
            await healthy.put("needed", "2")
            assert (await full.get("needed")).value == b"2"
