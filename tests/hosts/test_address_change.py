"""A running node's host gets another address, and its name follows."""

from harness.waiting import eventually
from hosts.cluster import Cluster


def test_the_node_serves_clients_and_peers_at_its_new_address(network, mode):
    cluster = Cluster(network, mode)
    moved = cluster.hosts[3]
    network.assign_new_address(moved)
    eventually(lambda: all(f"bound={moved.address}:{port}" in cluster.log(3) for port in (7401, 7501)), timeout_s=20)
    # Without node 1, a write needs the moved node's vote.
    network.cut(cluster.hosts[1], cluster.hosts[2], moved)
    cluster.check("put", "key", "value", "--endpoints", cluster.endpoint(3), "--timeout", 30)
