"""Real clusters that share a name. tests/sim/system/test_amnesia.py rebuilds one on the same addresses."""

import contextlib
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
def orders_cluster(folder: Path) -> Iterator[LocalCluster]:
    """Run a one-node cluster named "orders" that holds one key, "ready"."""
    generated = prepare(folder, 1, free_base_port(1), None)
    generated.path.write_text(generated.path.read_text().replace(generated.cluster, "orders"))
    cluster = LocalCluster(config.load(generated.path))
    cluster.start_all()
    try:
        with paxoskv.sync.connect(cluster.endpoints, timeout=30) as kv:
            kv.put("ready", "")
        yield cluster
    finally:
        cluster.stop_all()


def test_mixed_endpoints_are_refused_before_any_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # Wait for both handshakes even on a busy machine. A foreign node that responds late is only skipped.
    monkeypatch.setattr(routing, "_GRACE_S_MIN", 30)
    monkeypatch.setattr(routing, "_GRACE_S_MAX", 30)
    with orders_cluster(tmp_path / "a") as first, orders_cluster(tmp_path / "b") as second:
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
