"""Real clusters that share a name: side by side, and rebuilt on the same addresses."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

import paxoskv.sync
from paxoskv.cli import BAD_USAGE, main
from paxoskv.client.nodes import routing
from paxoskv.server import config
from paxoskv.tools.local.launcher import LocalCluster, free_base_port, prepare


@contextlib.contextmanager
def orders_cluster(folder: Path, nodes: int, mode: str = "paxos") -> Iterator[LocalCluster]:
    """Run a cluster named "orders" that holds one key, "ready"."""
    generated = prepare(folder, nodes, free_base_port(nodes), mode)
    generated.path.write_text(generated.path.read_text().replace(generated.cluster, "orders"))
    cluster = LocalCluster(config.load(generated.path))
    cluster.start_all()
    try:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put("ready", "")
        yield cluster
    finally:
        cluster.stop_all()


@pytest.mark.extended
def test_mixed_endpoints_are_refused_before_any_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Wait for both handshakes even on a busy machine. A foreign node that responds late is only skipped.
    monkeypatch.setattr(routing, "_GRACE_S_MIN", 30)
    monkeypatch.setattr(routing, "_GRACE_S_MAX", 30)
    with orders_cluster(tmp_path / "a", 1) as first, orders_cluster(tmp_path / "b", 1) as second:
        mixed = ",".join(first.endpoints + second.endpoints)
        with pytest.raises(paxoskv.BadRequest, match=r"belongs to cluster 'orders' \(id \w+\)"):
            paxoskv.sync.connect(mixed).close()
        for command in (["put", "k", "v"], ["bench", "--keys", "30", "--duration", "0.1"]):
            result = CliRunner().invoke(main, [*command, "--endpoints", mixed])
            assert result.exit_code == BAD_USAGE
            assert "give the endpoints of one cluster" in result.stderr
        for cluster in (first, second):
            with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
                assert [found.key for found in kv.scan()] == [b"ready"]


@pytest.mark.parametrize("mode", ["paxos", "raft"])
@pytest.mark.slow
def test_a_client_survives_a_restart_but_refuses_a_rebuilt_cluster(tmp_path: Path, mode: str) -> None:
    with orders_cluster(tmp_path, 3, mode) as cluster, paxoskv.sync.connect(cluster.endpoints, timeout=30) as old:
        version = old.put("lock", "first holder", if_version=0)
        cluster.stop_all()
        cluster.start_all()
        assert old.get("lock").version == version

        cluster.stop_all()
        for node in cluster.config.nodes.values():
            shutil.rmtree(node.data)
        cluster.start_all()
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as new:
            new.put("lock", "second holder", if_version=0)
            with pytest.raises(paxoskv.BadRequest, match="rebuilt"):
                old.delete("lock", if_version=version)
            assert new.get("lock").value == b"second holder"
