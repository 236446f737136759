"""What the scale-out scenario loads, what it adds up, and what its report claims."""

import copy
import io
import itertools
from dataclasses import replace

import pytest
from rich.console import Console

from paxoskv.server import config
from paxoskv.tools.compare import machine, runner
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.modes import Leaderless, Raft
from paxoskv.tools.compare.report import content, page, terminal, verdict
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.scenarios.more_nodes import MoreNodes
from paxoskv.tools.compare.system import Layout, node_folders

WORKLOAD = Load(keys=100, fill=True)
ESTIMATE = "Estimated writes per second with a core per node"
MEASUREMENT = "Measured writes per second with a core for every process"


@pytest.fixture(scope="module")
def empty_results(tmp_path_factory):
    return runner.new_results(runner.Plan([], [], 1, Pace(), tmp_path_factory.mktemp("more-nodes")))


@pytest.fixture
def run(empty_results, tmp_path, monkeypatch):
    def run(cores, systems, sizes, workload=WORKLOAD):
        monkeypatch.setattr(machine, "usable_cores", lambda: cores)
        scenario, results = MoreNodes(sizes), copy.deepcopy(empty_results)
        runner.run(runner.Plan(systems, [scenario], 1, Pace(0.5, quick=True), tmp_path, workload), results, print)
        assert results.complete, results.failures
        return results, content.sections(results, [scenario])

    return run


def canned(mode, loads, per_cpu):
    """Return the mode without processes. `per_cpu` has its operations per CPU second by number of clients."""

    class Canned(mode):
        def install(self):
            return {}

        def start(self, layout):
            self.layout = layout
            self.prepare(layout)

        def drive(self, load, numbers=()):
            if not load.fill:
                loads.append(load)
            figures = {"ops_per_s": load.clients, "ops_per_busiest_cpu_s": per_cpu.get(load.clients)}
            return figures | {"server_cpu_us": 1, "errors": {"unavailable": 1}}

    return Canned


def test_with_too_few_cores_the_shards_are_loaded_alone_and_their_sum_is_labelled(run):
    paxos, raft = [], []
    systems = [canned(Leaderless, paxos, {384: 1000, 1152: 1700}), canned(Raft, raft, {384: 1100, 1152: 1200})]
    results, sections = run(17, systems, (3, 9))
    assert [(each.clients, each.keys) for each in paxos] == [(384, 100)] * 4 + [(1152, 300)]
    assert len({each.prefix for each in paxos[1:]}) == 4
    assert [each.clients for each in raft] == [384, 1152]
    assert {(each.driver, each.processes) for each in paxos + raft} == {("client", 1)}
    assert [(each.figure, each.paxos, each.raft) for each in verdict.findings(sections) if each.case == "9 nodes"] == [
        (ESTIMATE, 3000, 1200),
        ("Writes per CPU second of the busiest node, all shards loaded", 1700, 1200),
        ("Writes per second on this machine, all shards loaded", 1152, 1152),
    ]
    console = Console(file=io.StringIO(), width=10_000)
    terminal.render(console, results, sections)
    for text in (console.file.getvalue(), page.render(results, sections)):
        assert all(each in text for each in results.records[0]["data"]["estimate_assumes"])
        assert "Estimated capacity of 9 nodes over 3: Paxos mode 3; Raft mode 1.09." in text
        assert "over 3 separate clusters (Raft mode), with one routing each: 0.909." in text
        assert "gain comes from sharding" in text
        assert "Failed calls in all rounds: Paxos mode 5, Raft mode 2." in text
        assert "Measured" not in text


@pytest.mark.parametrize(("per_cpu", "is_waiting"), [(1200, False), (2000, True)])
def test_with_a_core_for_every_process_all_shards_are_loaded_and_nothing_is_estimated(run, per_cpu, is_waiting):
    loads = []
    _, [section] = run(18, [canned(Leaderless, loads, {384: 400, 1152: per_cpu})], (3, 9))
    assert [(each.processes, each.prefix) for each in loads] == [(3, "bench/"), (9, "bench/")]
    assert [cell.median for cell in section.tables[0].rows[0].cells] == [384, 1152]
    text = " ".join([*section.notes, *[each.table.title for each in section.tables]])
    assert "Measured capacity of 9 nodes over 3: Paxos mode 3." in text
    assert "stimate" not in text
    assert ("may have been the limit" in text) == is_waiting


@pytest.mark.parametrize(
    ("nodes", "changes"), [(6, {"op": "scan"}), (6, {"distribution": "one-key"}), (6, {"prefix": "{a}"}), (7, {})]
)
def test_shards_are_not_added_up_if_the_load_or_the_nodes_cannot_be_divided(run, nodes, changes):
    results, _ = run(2, [canned(Leaderless, [], {128 * nodes: 1000})], (nodes,), replace(WORKLOAD, **changes))
    assert results.values("more-nodes", "leaderless", "estimated_ops_per_s") == [1000]


def test_paxos_mode_is_compared_with_the_best_separate_raft_clusters_of_the_same_build(run):
    raft = canned(Raft, [], {384: 1000})
    other = type("Other", (canned(Raft, [], {384: 4000}),), {"name": "other", "title": "Other", "build": "other"})
    routed = type("Routed", (canned(Raft, [], {384: 2000}),), {"name": "routed", "title": "Routed"})
    _, [section] = run(2, [canned(Leaderless, [], {384: 500}), raft, routed, other], (3, 9))
    assert [note for note in section.notes if "best routing" in note] == [
        "9 nodes (Paxos mode) over 3 separate clusters (Routed), each with its best routing in this run: 0.25."
    ]
    separate = [each.cells[-1] and each.cells[-1].median for each in section.tables[0].rows]
    assert separate == [None, 3000, 6000, 12_000]


def test_without_cpu_times_there_is_no_estimate(run):
    _, [section] = run(2, [canned(Leaderless, [], {})], (3, 6))
    assert [each.table.title for each in section.tables] == ["Writes per second on this machine, all shards loaded"]
    assert "stimate" not in " ".join(section.notes)


def test_nine_nodes_are_three_hosts_of_three_and_each_shard_spans_the_hosts(tmp_path):
    system = canned(Leaderless, [], {})()
    system.start(Layout(node_folders(tmp_path, 9), zones=3))
    nodes = config.load(tmp_path / "leaderless.toml").nodes
    assert [len(list(each)) for _, each in itertools.groupby(node.zone for node in nodes.values())] == [3, 3, 3]
    assert [len({nodes[number].zone for number in row.nodes}) for row in system.key_shards()] == [3, 3, 3]


def test_a_real_cluster_is_estimated_from_loads_that_each_stay_on_their_shard(run):
    class Checked(Leaderless):
        def start(self, layout):
            super().start(layout)
            for row in self.key_shards():
                found = self.drive(Load(4, 0.3, keys=100, prefix=row.prefix))
                assert found["coordinators"]
                assert set(found["coordinators"]) <= set(self.endpoints(row.nodes).split(","))

    results, [section] = run(2, [Checked], (6,))
    [data] = [each["data"] for each in results.records]
    rates = [row["ops_per_busiest_cpu_s"] for row in data["rows"]]
    assert (len(rates), section.tables[0].table.title) == (2, ESTIMATE)
    assert data["estimated_ops_per_s"] == pytest.approx(sum(rates))


def test_a_real_cluster_is_measured_from_a_load_process_per_node(run):
    results, [section] = run(6, [Leaderless], (3,))
    [data] = [each["data"] for each in results.records]
    assert (data["processes"], section.tables[0].table.title) == (3, MEASUREMENT)
    assert data["measured_ops_per_s"] == data["ops_per_s"]


def test_a_cpu_quota_limits_the_usable_cores(monkeypatch):
    monkeypatch.setattr(machine, "cpu_limit", lambda: 0.5)
    assert machine.usable_cores() == 0.5
