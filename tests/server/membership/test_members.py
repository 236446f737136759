"""Membership changes on real processes: docs/guides/scale.md and docs/guides/replace-a-node.md."""

import asyncio
import json
import random
import shutil
import uuid
from unittest.mock import AsyncMock

import pytest
from harness.members import (
    close_server,
    exit_code,
    growable_cluster,
    member_command,
    read_keys,
    settled,
    until_logged,
    until_members,
    write_keys,
)

import paxoskv
from paxoskv import check
from paxoskv.client.admin import members
from paxoskv.client.requests.rpc import call
from paxoskv.core import features
from paxoskv.server import config
from paxoskv.server.lifecycle import node_files
from paxoskv.server.membership.standby import StandbyProtocol
from paxoskv.sim.workload import Workload
from paxoskv.tools.local import launcher
from paxoskv.tools.local.launcher import prepare
from paxoskv.tools.verify.clients import CallRecorder
from paxoskv.wire import users
from paxoskv.wire.members import Candidate, ChangeReply, JoinRequest, Remove, SetReplicas
from paxoskv.wire.security.users import Rights

MODES = pytest.mark.parametrize("mode", ["paxos", "raft"])


def edit_file(cluster, *replacements):
    text = cluster.config.path.read_text()
    for old, new in replacements:
        text = text.replace(old, new)
    cluster.config.path.write_text(text)
    cluster.config = config.load(cluster.config.path)


def lose_disk(cluster, number):
    cluster.kill(number)
    shutil.rmtree(cluster.nodes[number].config.data)


async def restart(cluster, number, *arguments):
    cluster.kill(number)
    cluster.start(number, arguments)
    await asyncio.to_thread(cluster.wait_ready, number)


async def admit_without_starting(kv, cluster, number):
    """Leave a data directory as if its node had crashed just before it received its admission."""
    first = cluster.config.node(1)
    client, peer = (address._replace(port=address.port + number - 1) for address in (first.client, first.peer))
    candidate = Candidate(str(client), str(peer), "", str(uuid.uuid4()), 0, features.ALL)
    data = first.data.with_name(f"node-{number}")
    data.mkdir()
    node_files.write(data / node_files.TICKET, node_files.Ticket(candidate.disk))
    assert "cannot reach" in (await members.request_join(kv, JoinRequest(candidate))).reason
    server = await asyncio.get_running_loop().create_server(lambda: StandbyProtocol(candidate), *peer)
    while not (await members.request_join(kv, JoinRequest(candidate))).admission:  # noqa: ASYNC110
        await asyncio.sleep(0.05)
    await close_server(server)


async def test_a_dry_run_waits_for_a_late_heartbeat_but_not_for_a_move(monkeypatch):
    busy, accepted = ChangeReply("busy", "node 3 has not stored the current cluster map"), ChangeReply("accepted")
    monkeypatch.setattr(members, "call", AsyncMock(side_effect=[busy, accepted]))
    assert await members.begin_change(None, Remove((1,)), dry_run=True) is accepted

    monkeypatch.setattr(members, "call", AsyncMock(return_value=busy))
    monkeypatch.setattr(members, "_DRY_RUN_WAIT_S", 0.0)
    with pytest.raises(paxoskv.Unavailable, match="has not stored"):
        await members.begin_change(None, Remove((1,)), dry_run=True)


@pytest.mark.smoke
@pytest.mark.parametrize("mode", ["paxos", pytest.param("raft", marks=pytest.mark.extended)])
async def test_a_single_node_grows_to_three_and_is_removed(tmp_path, mode):
    with growable_cluster(tmp_path, 1, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            expected = await write_keys(kv)
            await admit_without_starting(kv, cluster, 2)
            cluster.join(2)
            cluster.join(3, "--zone", "c")
            assert [member.zone for member in (await settled(kv, 1, 2, 3)).members] == ["", "", "c"]

            cluster.kill(3)
            await settled(kv, 1, 2)
            refused = await member_command(cluster, "remove", "1")
            assert refused.returncode == 3
            assert "nodes 2, 3 would have no quorum (unreachable: 3)" in refused.stderr
            await restart(cluster, 3, "--data", str(tmp_path / "node-3"))
            for endpoint in cluster.endpoints:  # The command may ask any node, and each has its own view.
                async with paxoskv.connect(endpoint, discover=False) as one:
                    before = await settled(one, 1, 2, 3)
            planned = await member_command(cluster, "remove", "1", "--dry-run", "--json")
            assert planned.returncode == 0, planned.stdout
            plan = json.loads(planned.stdout)
            assert plan["transfers"][0] == {"node": 1, "before": 16384, "gains": 0, "loses": 16384}
            assert (await members.list_members(kv)).epoch == before.epoch

        removed = await member_command(cluster, "remove", "1")
        assert removed.returncode == 0, removed.stderr
        assert await exit_code(cluster, 1) == 0
        with pytest.raises(paxoskv.ConfigurationError, match=r"exit code 3.* was removed from its cluster"):
            await restart(cluster, 1)
        async with paxoskv.connect(cluster.endpoints) as kv:
            assert await read_keys(kv) == expected


@MODES
@pytest.mark.slow
async def test_a_lost_disk_is_replaced_at_the_same_address(tmp_path, mode):
    with growable_cluster(tmp_path, 3, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            pod = ["--config", str(cluster.config.path), "--node", "paxoskv-2", "--rejoin"]
            for new in (4, 5):
                lose_disk(cluster, 3)
                cluster.start(3, pod)
                await settled(kv, 1, 2, new)
            cluster.kill(3)
            with cluster.config.path.open("a") as file:  # The operator does not know that id 5 is taken.
                client, peer = (
                    f"{host}:{port + 2}" for host, port in (cluster.config.node(3).client, cluster.config.node(3).peer)
                )
                file.write(f'[[nodes]]\nid = 5\nclient = "{client}"\npeer = "{peer}"\n')
            cluster.start(3, pod)
            await until_logged(cluster, 3, "node id in use")
            await until_logged(cluster, 3, "node=5 event=ready")
            await settled(kv, 1, 2, 5)

            lose_disk(cluster, 2)
            cluster.join(2)
            await until_logged(cluster, 2, "paxoskv member replace 2")
            replaced = await member_command(cluster, "replace", "2")
            assert replaced.returncode == 0, replaced.stderr
            await settled(kv, 1, 5, 6)
            cluster.kill(1)
            assert await read_keys(kv) == expected


@MODES
@pytest.mark.slow
async def test_an_aborted_join_removes_the_new_node(tmp_path, mode):
    with growable_cluster(tmp_path, 3, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            await admit_without_starting(kv, cluster, 4)
            await until_members(kv, lambda found: found.moving)
            aborted = await member_command(cluster, "abort", "--json")
            assert aborted.returncode == 0, aborted.stderr
            assert [member["id"] for member in json.loads(aborted.stdout)["members"]] == [1, 2, 3]

            # A node that loses its disk right after its admission ends that move itself.
            shutil.rmtree(tmp_path / "node-4")
            await admit_without_starting(kv, cluster, 4)
            shutil.rmtree(tmp_path / "node-4")
            cluster.join(4, "--rejoin")
            await settled(kv, 1, 2, 3, 6)


@MODES
@pytest.mark.slow
async def test_status_shows_a_new_node_as_joining_until_its_move_ends(tmp_path, mode):
    with growable_cluster(tmp_path, 3, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            await admit_without_starting(kv, cluster, 4)
        cluster.stop(2)
        cluster.stop(3)
        cluster.join(4)
        async with paxoskv.connect(cluster.endpoints[3], discover=False) as kv:
            await asyncio.to_thread(cluster.wait_ready, 4)
            assert (await kv.status())[0]["joining"]
            cluster.start(2)
            await settled(kv, 1, 2, 4)
            assert not (await kv.status())[0]["joining"]


@MODES
@pytest.mark.slow
async def test_a_node_that_knows_no_current_member_catches_up(tmp_path, mode):
    with growable_cluster(tmp_path, 3, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
        cluster.kill(3)
        cluster.join(4, "--replace", "1")
        cluster.join(5, "--replace", "2")
        assert [await exit_code(cluster, number) for number in (1, 2)] == [0, 0]
        await restart(cluster, 3)
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 3, 4, 5)
            cluster.kill(4)
            assert await read_keys(kv) == expected
    assert list(prepare(tmp_path, None, None, None).nodes) == [3]


@MODES
@pytest.mark.slow
async def test_an_edited_file_becomes_a_move_even_for_a_node_that_missed_the_first_one(tmp_path, mode):
    with growable_cluster(tmp_path, 4, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3, 4)
            expected = await write_keys(kv)
            cluster.stop(1)
            await members.begin_change(kv, Remove((4,)))
            assert await exit_code(cluster, 4) == 0
            edit_file(cluster, ("epoch = 1", "epoch = 2"), ("id = 4", "id = 5"), ("node-4", "node-5"))
            cluster.start(5)
            cluster.start(1)
            assert (await settled(kv, 1, 2, 3, 5)).epoch == 4
            cluster.kill(2)
            assert await read_keys(kv) == expected


@pytest.mark.slow
async def test_edited_replicas_take_effect_only_through_a_move(tmp_path):
    with growable_cluster(tmp_path, 3, replicas=1) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            edit_file(cluster, ("replicas = 1", "replicas = 3"))
            await restart(cluster, 1)
            await until_logged(cluster, 1, "its replicas differ")
            assert (await settled(kv, 1, 2, 3)).epoch == 0
            assert await read_keys(kv) == expected
            edit_file(cluster, ("epoch = 1", "epoch = 2"))
            await restart(cluster, 1)
            await until_members(kv, lambda found: found.replicas == 3)
            await settled(kv, 1, 2, 3)
            cluster.kill(2)
            assert await read_keys(kv) == expected


@pytest.mark.slow
async def test_a_join_resumes_although_logins_need_the_joining_node(tmp_path, monkeypatch):
    with growable_cluster(tmp_path, 1) as cluster:
        async with paxoskv.connect(cluster.endpoints, timeout=60) as kv:
            await call(kv, users.ADD, users.UserChange("root", "root-secret", Rights(admin=True)), type(None))
            with pytest.raises(paxoskv.AuthenticationFailed):
                await members.begin_change(kv, SetReplicas(1))
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "root-secret")
        async with paxoskv.connect(cluster.endpoints, timeout=60) as kv:
            await admit_without_starting(kv, cluster, 2)
            cluster.stop(1)
            await restart(cluster, 1)
            cluster.join(2)
            await settled(kv, 1, 2)


@pytest.mark.slow
async def test_the_launcher_replaces_a_lost_node_of_a_sharded_cluster(tmp_path):
    with growable_cluster(tmp_path, 4, replicas=3) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3, 4)
            expected = await write_keys(kv)
        cluster.stop_all()
        lose_disk(cluster, 2)
        assert launcher.replace(tmp_path, [2]) == {2: 5}
        cluster.config = prepare(tmp_path, None, None, None)
        cluster.start_all()
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 3, 4, 5)
            cluster.kill(3)
            assert await read_keys(kv) == expected


@pytest.mark.slow
async def test_a_restored_ticket_is_not_admitted_again(tmp_path):
    with growable_cluster(tmp_path, 1) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await write_keys(kv, 1)
            await admit_without_starting(kv, cluster, 2)
            shutil.copytree(tmp_path / "node-2", tmp_path / "snapshot")
            cluster.join(2)
            await settled(kv, 1, 2)
        lose_disk(cluster, 2)
        (tmp_path / "snapshot").rename(tmp_path / "node-2")
        with pytest.raises(paxoskv.ConfigurationError, match="old copy of node 2"):
            await restart(cluster, 2)


@pytest.mark.slow
async def test_a_joined_node_publishes_its_new_address(tmp_path):
    with growable_cluster(tmp_path, 1) as cluster:
        cluster.join(2)
        async with paxoskv.connect(cluster.endpoints[0]) as kv:
            await settled(kv, 1, 2)
            address = f"127.0.0.1:{cluster.config.node(1).peer.port + 5}"
            await restart(
                cluster, 2, "--data", str(tmp_path / "node-2"), "--listen-peer", address, "--advertise-peer", address
            )
            await until_members(kv, lambda found: found.members[1].peer == address and not found.moving)
            assert await kv.put("k", "v")


@MODES
@pytest.mark.slow
async def test_clients_see_no_error_from_1_to_3_6_9_and_4_nodes(tmp_path, mode):
    recorder, done = CallRecorder(), asyncio.Event()
    workload = Workload("mixed", 16, reads=0.35, hot=0.1, rng=random.Random(1))

    async def run_client(kv):
        client = recorder.new_client()
        while not done.is_set():
            await recorder.call(kv, client, workload.draw(), 30.0)
            await asyncio.sleep(0.02)

    with growable_cluster(tmp_path, 1, mode) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv, asyncio.TaskGroup() as clients:
            expected = await write_keys(kv, 2000)
            for _ in range(4):
                clients.create_task(run_client(kv))
            for size in (3, 6, 9):
                for number in range(len(cluster.nodes) + 1, size + 1):
                    cluster.join(number)
                if size == 6:
                    await until_members(kv, lambda found: found.moving)
                    await restart(cluster, 2)
                await settled(kv, *range(1, size + 1))
                if mode == "paxos":
                    await members.wait_for_move(kv, (await members.begin_change(kv, SetReplicas(3))).epoch)
            await members.begin_change(kv, Remove((1, 2, 3, 5, 7)))
            await settled(kv, 4, 6, 8, 9)
            assert await exit_code(cluster, 1) == 0
            done.set()
            assert await read_keys(kv) == expected
    assert not [each for each in recorder.history if each.outcome in ("unknown", "failed")]
    assert check.check(recorder.history).verdict is check.Verdict.OK
