"""The scenario `workers`, and its drivers for other systems."""

import shutil
from dataclasses import replace
from unittest.mock import MagicMock

import pytest

from comparison.install import python_versions
from comparison.scenarios import ALL as SCENARIOS
from comparison.systems import ALL
from paxoskv.tools.compare import runner
from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.scenario import Pace
from paxoskv.tools.compare.system import Layout, node_folders


def prepared(name, tmp_path, monkeypatch):
    system = ALL[name]()
    system.layout = Layout(node_folders(tmp_path, 3))
    system.prepare(system.layout)
    monkeypatch.setattr(system, "leader", lambda: 2)
    return system


@pytest.mark.parametrize("name", ["leaderless", "etcd-leader"])
def test_each_sample_is_recorded_under_the_load_that_the_system_gets(name, tmp_path, monkeypatch):
    SCENARIOS["workers"].run(trial := MagicMock(pace=Pace()))
    system, points = prepared(name, tmp_path, monkeypatch), set()
    for point, load in (each.args for each in trial.sample.call_args_list):
        command = " ".join(system.load_command(load, [1, 2, 3]))
        assert "--driver workers" in command
        assert f"--clients {point['workers']} " in command
        assert ("--read-ratio 1.0" in command) == (point["op"] == "get")
        assert ("--pause 0.05" in command) == (point["pause_ms"] == 50)
        points.add(tuple(point.values()))
    assert points == {(count, op, pause) for count in (1, 8, 64) for op in ("put", "get") for pause in (0, 50)}


def test_etcds_python_client_calls_the_leader(tmp_path, monkeypatch):
    system = prepared("pyetcd", tmp_path, monkeypatch)
    assert system.load_command(Load(driver="workers"), [1, 2, 3])[-3:-1] == ["pyetcd", system.endpoints([2])]


@pytest.mark.parametrize("name", ["pyetcd", "redis-py"])
def test_a_python_client_is_never_credited_with_the_go_drivers_figures(name, tmp_path):
    plan = runner.Plan([ALL[name]], list(SCENARIOS.values()), 1, Pace(), tmp_path, exhaustive=True)
    assert [each.name for each in plan.scenarios if not plan.why_excluded(each, ALL[name])] == ["workers"]


def test_a_missing_python_client_names_the_extra():
    with pytest.raises(Missing, match=r"no-such-client .*\[compare\]"):
        python_versions("no-such-client")


@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_workers_measure_redis_through_redis_py_and_report_a_server_that_is_down(tmp_path):
    system, load = ALL["redis-py"](), Load(2, 0.3, read_ratio=0.5, keys=10, driver="workers", pause_s=0.01)
    system.start(Layout(node_folders(tmp_path, 1)))
    try:
        for seconds in (0.3, 2.0, 20.0):  # A stalled machine may complete no call in a short run.
            if (found := system.drive(replace(load, seconds=seconds)))["operations"]:
                break
    finally:
        system.stop()
    assert found["errors"] == {}
    assert found["client_cpu_us"] > 0
    assert found["server_cpu_us"] > 0, "a few calls take less than a clock tick"
    with pytest.raises(LoadFailed, match="ConnectionError"):
        system.drive(load, [1])
