"""The scenario that compares threads, inserts and a small cache with etcd."""

from comparison.scenarios.workloads import Workloads
from paxoskv.tools.compare.modes import Raft
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.system import Layout, node_folders


def test_the_cache_limit_reaches_the_nodes(tmp_path):
    system = Raft()
    system.layout = Layout(node_folders(tmp_path, 3), cache_bytes="10m")
    system.prepare(system.layout)
    assert system.command(1)[0][-2:] == ["--cache-bytes", "10m"]


def test_ratios_pair_the_samples_of_one_round():
    rates = {"raft": {0: 20, 1: 90, 2: 40, 3: 1}, "etcd": {0: 10, 1: 30, 2: 10}}
    records = [
        {
            "scenario": Workloads.name,
            "system": system,
            "repeat": repeat,
            "point": {"workload": "reads"},
            "data": {"ops_per_s": rate},
        }
        for system, rounds in rates.items()
        for repeat, rate in rounds.items()
    ]
    results = Results({"systems": {name: {"title": name} for name in rates}}, records)
    assert Workloads().notes(results) == ["Throughput of raft over etcd's in the same round: reads, 3 (2\N{EN DASH}4)."]
