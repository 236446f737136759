"""The feature `script-rights` turns on at its first use, once no node runs 0.2.0."""

import shutil

import pytest
from harness.members import exit_code, settled

import paxoskv
from compat.clusters import new_cluster
from compat.release import MODES, THIRD
from paxoskv.cli.cluster.status import describe_features
from paxoskv.client.requests.rpc import call
from paxoskv.core import features
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import users
from paxoskv.wire.security.users import Rights


def connect(cluster):
    return paxoskv.connect(cluster.endpoints, timeout=60, user="root", password="pw")


async def add_root(cluster):
    async with paxoskv.connect(cluster.endpoints, timeout=60) as kv:
        await kv.atomic().put("a", "1").put("b", "2").commit()  # Waits until the other features are on.
        await call(kv, users.ADD, users.UserChange("root", "pw", Rights(admin=True)), type(None), is_write=True)


async def deny_scripts(kv):
    await call(kv, users.DENY_SCRIPTS, users.UserChange("root"), type(None), is_write=True)


@pytest.mark.parametrize("commit", [THIRD])
@pytest.mark.parametrize("mode", MODES)
async def test_scripts_are_denied_only_once_all_nodes_are_upgraded(release, mode, tmp_path):
    async def upgrade(node):
        assert cluster.stop(node) == 0
        cluster.start(node)
        async with connect(cluster) as kv:
            await settled(kv, 1, 2, 3)

    with release.running(new_cluster(tmp_path, mode)) as cluster:
        await add_root(cluster)
        await upgrade(1)
        await upgrade(2)
        async with connect(cluster) as kv:
            with pytest.raises(paxoskv.BadRequest, match=r"node 3 is not|unknown call"):
                await deny_scripts(kv)
        await upgrade(3)
        async with connect(cluster) as kv:
            assert features.SCRIPT_RIGHTS not in "".join(describe_features(await kv.status()))
            await deny_scripts(kv)
        assert cluster.stop(3) == 0
        release.start_node(cluster, 3)
        assert await exit_code(cluster, 3) == 3
        assert (
            "does not support (grouped-resends, replica-checksums, script-rights, short-accepts, staged-moves, "
            "take-over, "
            "transaction-groups, write-digests)" in cluster.nodes[3].log_tail
        )


async def test_a_wiped_node_rejoins_with_the_features_of_its_cluster(tmp_path, monkeypatch):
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
            await deny_scripts(kv)
            wipe(2)
            cluster.start(2)
            await settled(kv, 1, 3, 4)
        async with connect(cluster) as kv:  # The first client may not have reconnected yet.
            enabled = {each["node"] for each in await kv.status() if features.SCRIPT_RIGHTS in each.get("features", ())}
            assert enabled == {1, 3, 4}
    finally:
        cluster.stop_all()
