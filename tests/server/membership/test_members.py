"""Membership changes on real processes: docs/guides/scale.md.

These tests cover the commands and the data directories. tests/sim/system/test_members.py has the faults, in both modes.
"""

import asyncio
import json
import shutil
from unittest.mock import AsyncMock

import pytest
from harness.joiners import admit_without_starting, restart_without_staging
from harness.members import (
    exit_code,
    growable_cluster,
    member_command,
    read_keys,
    settled,
    until_logged,
    write_keys,
)

import paxoskv
from paxoskv.client.admin import members
from paxoskv.client.requests.rpc import call
from paxoskv.tools.local import launcher
from paxoskv.tools.local.launcher import prepare
from paxoskv.wire import users
from paxoskv.wire.members import ChangeReply, Remove, SetReplicas
from paxoskv.wire.security.users import Rights


def lose_disk(cluster, number):
    cluster.kill(number)
    shutil.rmtree(cluster.nodes[number].config.data)


async def restart(cluster, number, *arguments):
    cluster.kill(number)
    cluster.start(number, arguments)
    await asyncio.to_thread(cluster.wait_ready, number)


async def test_a_dry_run_waits_for_a_late_heartbeat_but_not_for_a_move(monkeypatch):
    busy, accepted = ChangeReply("busy", "node 3 has not stored the current cluster map"), ChangeReply("accepted")
    monkeypatch.setattr(members, "call", AsyncMock(side_effect=[busy, accepted]))
    assert await members.begin_change(None, Remove((1,)), dry_run=True) is accepted

    monkeypatch.setattr(members, "call", AsyncMock(return_value=busy))
    monkeypatch.setattr(members, "_DRY_RUN_WAIT_S", 0.0)
    with pytest.raises(paxoskv.Unavailable, match="has not stored"):
        await members.begin_change(None, Remove((1,)), dry_run=True)


async def test_a_single_node_grows_to_three_and_is_removed(tmp_path):
    with growable_cluster(tmp_path, 1) as cluster:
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


async def test_a_lost_disk_is_replaced_at_the_same_address(tmp_path):
    with growable_cluster(tmp_path, 3) as cluster:
        async with paxoskv.connect(cluster.endpoints) as kv:
            await settled(kv, 1, 2, 3)
            expected = await write_keys(kv)
            pod = ["--config", str(cluster.config.path), "--node", "paxoskv-2", "--rejoin"]
            lose_disk(cluster, 3)
            cluster.start(3, pod)
            await settled(kv, 1, 2, 4)
            cluster.kill(3)
            cluster.start(3, pod)
            await until_logged(cluster, 3, "node=4 event=ready")
            await settled(kv, 1, 2, 4)

            lose_disk(cluster, 2)
            cluster.join(2)
            await until_logged(cluster, 2, "paxoskv member replace 2")
            replaced = await member_command(cluster, "replace", "2")
            assert replaced.returncode == 0, replaced.stderr
            await settled(kv, 1, 4, 5)
            cluster.kill(1)
            assert await read_keys(kv) == expected
    assert list(prepare(tmp_path, None, None, None).nodes) == [1], "the launcher starts no node that was replaced"


async def test_a_join_resumes_although_logins_need_the_joining_node(tmp_path, monkeypatch):
    with growable_cluster(tmp_path, 1) as cluster:
        restart_without_staging(cluster)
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
