"""The feature `script-rights` turns on at its first use, and a replacement inherits it."""

import shutil

from harness.members import settled

import paxoskv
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
