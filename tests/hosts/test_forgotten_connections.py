"""A firewall or NAT loses its state. Open connections go silent, while new ones work at once."""

from hosts import clients
from hosts.cluster import Cluster


def test_a_busy_client_loses_no_call_and_keeps_its_lock(network, mode):
    cluster = Cluster(network, mode)
    cluster.run_client(clients.count_under_lock, fault=lambda: network.forget_connections(cluster.app))


def test_the_next_call_of_an_idle_client_succeeds(network):
    cluster = Cluster(network)
    cluster.run_client(clients.write_after_idling, fault=lambda: network.forget_connections(cluster.app))


def test_peers_reconnect_before_a_write_times_out(network, mode):
    cluster = Cluster(network, mode)
    hosts = cluster.hosts.values()
    cluster.run_client(clients.write_on_new_connections, fault=lambda: network.forget_connections(*hosts))
