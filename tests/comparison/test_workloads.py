"""The scenario that compares threads, inserts and a small cache with etcd."""

from paxoskv.tools.compare.modes import Raft
from paxoskv.tools.compare.system import Layout, node_folders


def test_the_cache_limit_reaches_the_nodes(tmp_path):
    system = Raft()
    system.layout = Layout(node_folders(tmp_path, 3), cache_bytes="10m")
    system.prepare(system.layout)
    assert system.command(1)[0][-2:] == ["--cache-bytes", "10m"]
