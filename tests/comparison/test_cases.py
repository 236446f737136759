"""The scenarios with several processes, a throttled node and large values, and Raft mode's other routing."""

from contextlib import ExitStack
from unittest.mock import MagicMock, Mock, call

import pytest

from comparison.scenarios import ALL as SCENARIOS
from comparison.scenarios import large_values
from comparison.systems import ALL
from comparison.systems import paxoskv as variants
from paxoskv import sync
from paxoskv.server import config
from paxoskv.tools.compare.load import Load
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.system import Layout, node_folders
from paxoskv.tools.load.application import _preferred_endpoints
from paxoskv.tools.load.plan import Plan


@pytest.mark.parametrize("name", ["leaderless-spread-compiled", "raft-compiled", "raft-spread-compiled", "etcd"])
def test_every_system_gets_four_clients_in_every_workload(name, tmp_path):
    SCENARIOS["processes"].run(trial := MagicMock(pace=Pace()))
    loads = [each.args[-1] for each in trial.sample.call_args_list + trial.system.drive.call_args_list]
    system = ALL[name]()
    system.prepare(Layout(node_folders(tmp_path, 3)))
    commands = [" ".join(system.load_command(load, [1, 2, 3])) for load in loads]
    assert ["--processes 4" in each for each in commands] == [True] * 4
    assert {"--route any" in each for each in commands} == {name == "raft-spread-compiled"}


@pytest.mark.parametrize(("round_trip_s", "expected"), [(0.0, 0.1), (0.19, None)])
def test_raft_mode_gets_its_election_timeout_except_across_regions(tmp_path, round_trip_s, expected):
    ALL["raft-100ms-compiled"]().prepare(Layout(node_folders(tmp_path, 3), round_trip_s=round_trip_s))
    assert config.load(tmp_path / "raft-100ms-compiled.toml").election_s == expected


@pytest.mark.parametrize(("ms", "heartbeat"), [(50, 10), (100, 10), (1000, 100)])
def test_etcd_gets_its_election_timeout_and_a_heartbeat_that_it_accepts(ms, heartbeat):
    flags = ALL[f"etcd-{ms}ms"]().configuration()["flags"]
    assert flags[-2:] == [f"--heartbeat-interval={heartbeat}", f"--election-timeout={ms}"]


@pytest.mark.parametrize(("through_all_nodes", "called"), [(False, [2]), (True, [1, 2, 3])])
def test_etcds_clients_can_call_only_the_leader(tmp_path, monkeypatch, through_all_nodes, called):
    system = ALL["etcd-leader"]()
    system.prepare(Layout(node_folders(tmp_path, 3)))
    monkeypatch.setattr(system, "leader", lambda: 2)
    assert system.endpoints(called) in system.load_command(Load(through_all_nodes=through_all_nodes), [1, 2, 3])


@pytest.mark.parametrize("expected", [["abc"], ["ac", "b"], ["a", "b", "c", "a"]])
def test_with_route_any_the_processes_divide_the_nodes(expected):
    plans = [Plan(list("abc"), route="any", part=part, parts=len(expected)) for part in range(len(expected))]
    assert ["".join(_preferred_endpoints(plan)) for plan in plans] == expected


@pytest.mark.parametrize(("leader", "victim"), [(3, 3), (None, 1)])
def test_the_leader_or_preferred_node_is_throttled(leader, victim):
    trial = Mock(pace=Pace(0.05), wants={"rate": 300}.__eq__)
    trial.system.require_leader.return_value = leader
    SCENARIOS["throttled"].run(trial)
    assert trial.system.method_calls[-2:] == [call.pause(victim), call.resume(victim)]


def test_the_expire_load_sets_ttls_on_large_values(tmp_path):
    system = ALL["leaderless"]()
    system.start(Layout(node_folders(tmp_path, 1)))
    try:
        trial = Mock(system=system, pace=Pace(0.1), wants={"case": large_values.EXPIRE}.__eq__)
        with ExitStack() as trial.stack:
            SCENARIOS["large-values"].run(trial)
        with sync.connect(system.endpoints([1])) as kv:
            assert len(kv.get("bench/0").value) == 256 << 10
            assert 0 < kv.ttl("bench/0") < 4000
    finally:
        system.stop()


def test_interpreted_sources_are_not_measured_as_the_compiled_build(monkeypatch):
    monkeypatch.setattr(variants, "_update_compiled_build", lambda: None)
    monkeypatch.setattr("subprocess.run", Mock(return_value=Mock(returncode=0, stdout="interpreted\n", stderr="")))
    with pytest.raises(Missing, match="unset PYTHONPATH"):
        ALL["raft-compiled"]().install()
