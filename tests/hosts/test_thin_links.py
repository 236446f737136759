"""Large values cross a slow link about once, however long that takes."""

import contextlib

import pytest
from harness.backups import read_backup, write_backup
from hosts import clients
from hosts.cluster import Cluster

# The mode affects only the routing, and TLS only the framing, so two combinations are enough.
SETUPS = pytest.mark.parametrize(("mode", "tls"), [("paxos", True), ("raft", False)], ids=["paxos-tls", "raft"])


@contextlib.contextmanager
def transferring_at_most(host, values):
    """Check the host's traffic in both directions together. Headers and acknowledgements add a tenth."""
    before = sum(host.count_bytes())
    yield
    assert (sum(host.count_bytes()) - before) / clients.VALUE_BYTES <= values


def large_entries(count):
    return [(b"large%d" % number, clients.large_value(number), 1, 0) for number in range(count)]


@SETUPS
def test_a_put_sends_its_value_once(network, mode, tls):
    cluster = Cluster(network, mode, tls=tls)
    network.limit_bandwidth(cluster.app, "2mbit")
    with transferring_at_most(cluster.app, 1.5):
        cluster.run_client(clients.put_large_values, 1)


@SETUPS
def test_a_get_receives_its_value_once(network, mode, tls):
    cluster = Cluster(network, mode, tls=tls)
    cluster.run_client(clients.put_large_values, 1)
    network.limit_bandwidth(cluster.app, "2mbit")
    with transferring_at_most(cluster.app, 1.5):
        cluster.run_client(clients.get_large_values, 1)


@SETUPS
def test_a_restore_sends_each_block_once(network, mode, tls):
    cluster = Cluster(network, mode, tls=tls)
    path = write_backup(cluster.app.directory / "backup", large_entries(5))
    network.limit_bandwidth(cluster.app, "2mbit")
    with transferring_at_most(cluster.app, 6):
        assert "restored 5 keys" in cluster.check("restore", path)


@SETUPS
def test_a_backup_receives_each_page_once(network, mode, tls):
    """Each page takes longer than the default timeout."""
    cluster = Cluster(network, mode, tls=tls)
    cluster.run_client(clients.put_large_values, 2)
    network.limit_bandwidth(cluster.app, "1mbit")
    with transferring_at_most(cluster.app, 2.6):
        cluster.check("backup", "backup", "--require-atomic")
    saved, _ = read_backup(cluster.app.directory / "backup")
    assert [value for value, _, _ in saved.values()] == [clients.large_value(number) for number in range(2)]


def test_a_move_ends_with_every_key_on_the_slow_node(network):
    """Only Paxos has replica sets. Up to two sources send each page."""
    cluster = Cluster(network, nodes=4, replicas=3)
    cluster.run_client(clients.put_large_values, 12)
    lacking = 12 - cluster.status()[3]["keys"]
    assert lacking > 0
    network.limit_bandwidth(cluster.hosts[4], "4mbit")
    with transferring_at_most(cluster.hosts[4], 3 * 12):
        cluster.check("member", "set-replicas", "all", "--yes")
    assert len({node["keys"] for node in cluster.status()}) == 1
