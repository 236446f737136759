"""A cluster can go back to 0.2.0 until scripts are first denied to a user."""

import os
import shutil
from unittest import mock

import pytest
from harness.members import exit_code, growable_cluster, member_command, settled, until_logged

import paxoskv
from compat.release import MODES, THIRD
from paxoskv.cli.cluster.status import describe_features
from paxoskv.client.requests.rpc import call
from paxoskv.core import features
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import users
from paxoskv.wire.security.users import Rights

pytestmark = pytest.mark.parametrize("commit", [THIRD])


def connect(cluster):
    return paxoskv.connect(cluster.endpoints, timeout=60, user="root", password="pw")


async def add_root(cluster):
    async with paxoskv.connect(cluster.endpoints, timeout=60) as kv:
        await kv.atomic().put("a", "1").put("b", "2").commit()  # Waits until the other features are on.
        await call(kv, users.ADD, users.UserChange("root", "pw", Rights(admin=True)), type(None), is_write=True)


async def deny_scripts(kv):
    await call(kv, users.DENY_SCRIPTS, users.UserChange("root"), type(None), is_write=True)


@pytest.mark.extended
@pytest.mark.parametrize("mode", [MODES[0], pytest.param(MODES[1], marks=pytest.mark.slow)])
async def test_the_release_opens_a_new_clusters_directories_until_the_first_denial(release, mode, tmp_path):
    cluster = LocalCluster(prepare(tmp_path, 3, free_base_port(3), mode))
    try:
        cluster.start_all()
        await add_root(cluster)
        async with connect(cluster) as kv:
            assert features.SCRIPT_RIGHTS not in "".join(describe_features(await kv.status()))
        cluster.stop_all()
        for node in cluster.config.nodes:
            release.start_node(cluster, node)
        for node in cluster.config.nodes:
            cluster.wait_ready(node)
        async with connect(cluster) as kv:
            assert [entry.value for entry in await kv.snapshot(["a", "b"])] == [b"1", b"2"]
        cluster.stop_all()

        cluster.start_all()
        async with connect(cluster) as kv:
            await deny_scripts(kv)
        assert cluster.stop(3) == 0
        release.start_node(cluster, 3)
        assert await exit_code(cluster, 3) == 3
        assert "does not support (script-rights)" in cluster.nodes[3].log_tail
    finally:
        cluster.stop_all()


@pytest.mark.slow
async def test_a_released_node_joins_until_the_first_denial(release, tmp_path, monkeypatch):
    with growable_cluster(tmp_path, 1) as cluster:
        await add_root(cluster)
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
        async with connect(cluster) as kv:
            with mock.patch.dict(os.environ, release.environment):
                cluster.join(2)
            await settled(kv, 1, 2)
            with pytest.raises(paxoskv.BadRequest, match=r"node 2 is not|unknown call"):
                await deny_scripts(kv)
            assert (await member_command(cluster, "remove", "2")).returncode == 0
            assert await exit_code(cluster, 2) == 0
            await deny_scripts(kv)
            with mock.patch.dict(os.environ, release.environment):
                cluster.join(3)
            assert await exit_code(cluster, 3) != 0
            await until_logged(cluster, 3, "uses the feature script-rights")


@pytest.mark.slow
async def test_a_wiped_node_rejoins_with_the_features_of_its_cluster(release, tmp_path, monkeypatch):
    def wipe(node):
        cluster.kill(node)
        shutil.rmtree(cluster.config.node(node).data)

    cluster = LocalCluster(prepare(tmp_path, 3, free_base_port(3), "paxos"), ["--rejoin"])
    try:
        cluster.start_all()
        await add_root(cluster)
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
        async with connect(cluster) as kv:
            wipe(3)
            release.start_node(cluster, 3)
            await settled(kv, 1, 2, 4)
            assert cluster.stop(3) == 0
            cluster.start(3)
            await settled(kv, 1, 2, 4)
            await deny_scripts(kv)
            wipe(2)
            cluster.start(2)
            await settled(kv, 1, 4, 5)
        async with connect(cluster) as kv:  # The first client may not have reconnected yet.
            enabled = {each["node"] for each in await kv.status() if features.SCRIPT_RIGHTS in each.get("features", ())}
            assert enabled == {1, 4, 5}
    finally:
        cluster.stop_all()
