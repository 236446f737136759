"""A node of this release rejoins members of the second release, which cannot check its certificate."""

import asyncio
import shutil
from datetime import timedelta

import pytest
from harness.members import settled

import paxoskv
from compat.release import SECOND
from paxoskv.client.requests.rpc import call
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare
from paxoskv.wire import users
from paxoskv.wire.security.certificates import Authority
from paxoskv.wire.security.users import Rights


@pytest.mark.parametrize("commit", [SECOND])
async def test_older_members_need_an_admins_login_and_the_error_says_so(release, tmp_path, monkeypatch):
    cluster = LocalCluster(prepare(tmp_path, 3, free_base_port(3), "paxos", secure=True), ["--rejoin"])
    options = {"tls": tmp_path / "certs/ca.crt", "timeout": 60}
    try:
        for node in cluster.config.nodes.values():
            name = cluster.config.cluster
            Authority(tmp_path / "certs").issue(node.tls_dir, name, node.id, node.peer, [], timedelta(days=1))
            release.start_node(cluster, node.id)
        async with paxoskv.connect(cluster.endpoints, **options) as kv:
            await settled(kv, 1, 2, 3)
            await call(kv, users.ADD, users.UserChange("root", "pw", Rights(admin=True)), type(None))
        cluster.kill(3)
        shutil.rmtree(cluster.config.node(3).data)
        refused = cluster.start(3)
        assert await asyncio.to_thread(refused.wait, 60) != 0
        assert "runs an older release" in refused.log_path.read_text()
        monkeypatch.setenv("PAXOSKV_USER", "root")
        monkeypatch.setenv("PAXOSKV_PASSWORD", "pw")
        cluster.start(3)
        async with paxoskv.connect(cluster.endpoints, **options) as kv:
            await settled(kv, 1, 2, 4)
    finally:
        cluster.stop_all()
