"""`health` and the log report no more and no less than the network shows."""

import time

from harness.waiting import eventually
from hosts.cluster import Cluster


def test_health_waits_for_a_slow_lookup(network):
    cluster = Cluster(network)
    network.delay_lookups(cluster.app, seconds=5)
    cluster.check("health", "--timeout", 30)


def test_a_node_is_not_safe_to_stop_while_another_is_behind_an_mtu_black_hole(network, mode):
    def is_reported():
        result = cluster.run("health", "--without", 1)
        return result.returncode != 0 and "MTU" in result.stdout

    cluster = Cluster(network, mode)
    cluster.check("health", "--without", 1)
    network.cut(cluster.hosts[3], cluster.hosts[1], cluster.hosts[2], larger_than=1400)
    eventually(is_reported, timeout_s=40)


def test_an_ordinary_partition_logs_no_mtu_advice(network):
    cluster = Cluster(network)
    network.cut(cluster.hosts[3], cluster.hosts[1], cluster.hosts[2])
    cluster.check("put", "key", "v" * 4000)
    eventually(lambda: all('event="peer lost"' in cluster.log(node) for node in cluster.hosts))
    time.sleep(10)  # Lets several attempts to reconnect fail.
    assert [line for node in cluster.hosts for line in cluster.log(node).splitlines() if "MTU" in line] == []
