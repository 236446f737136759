"""Clients reach one node of a healthy cluster, as through a load balancer or a forwarded port."""

import pytest
from harness.backups import read_backup, read_header, write_backup
from hosts.cluster import Cluster


@pytest.fixture
def cluster(network, mode):
    cluster = Cluster(network, mode)
    network.cut(cluster.app, cluster.hosts[2], cluster.hosts[3])
    cluster.app.environment["PAXOSKV_ENDPOINTS"] = cluster.endpoint(1)
    return cluster


def test_health_claims_no_lost_quorum(cluster):
    result = cluster.run("health")
    assert result.returncode in (0, 1), result.stdout
    assert "no quorum" not in result.stdout
    assert "salvage" not in result.stdout


def test_restore_and_backup_work(cluster):
    keys = [b"key%d" % number for number in range(10)]
    cluster.check("restore", write_backup(cluster.app.directory / "old", [(key, b"v", 1, 0) for key in keys]))
    assert "consistent per key only" in cluster.check("backup", "new", "--allow-non-atomic")
    assert list(read_backup(cluster.app.directory / "new")[0]) == keys
    assert read_header(cluster.app.directory / "new").atomic is False
