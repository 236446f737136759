"""The soak flags leaks and violations, passes what is bounded, and cleans up when it is interrupted."""

import asyncio
import json
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from xml.etree import ElementTree

import pytest

import paxoskv
from bench.soak import report
from bench.soak.checks import Holders, Increments, Violation
from bench.soak.cluster import Faults, running
from bench.soak.growth import find_trends, required_trends, series
from bench.soak.run import Result, Settings, read_samples
from bench.soak.sampling import MIB

REPOSITORY = Path(__file__).parents[2]
WARM_UP_S = 600


def trends_of(value_at, gauge="resident_bytes", seconds=1800, restartable=()):
    samples = [{"seconds": at, "processes": {"node 1": {gauge: value_at(at)}}} for at in range(0, seconds, 10)]
    return find_trends(samples, WARM_UP_S, restartable)


def problems_of(trends, outcomes=None, required=()):
    result = Result(Settings("paxos", 1800, WARM_UP_S, 1, 1), False, [], {}, outcomes or {}, [])
    return report.find_problems(result, trends, required)


def sawtooth(seconds, period=70):
    return 80 * MIB + 32 * MIB * (seconds % period) / period


@pytest.mark.parametrize("period", [30, 70, 110, 170])
def test_a_sawtooth_passes_and_a_smaller_leak_beneath_it_does_not(period):
    [flat] = trends_of(lambda at: sawtooth(at, period))
    [leaking] = trends_of(lambda at: sawtooth(at, period) + at * 16384)
    assert not flat.is_growing
    assert leaking.is_growing


def test_a_cache_that_fills_during_the_warm_up_passes():
    [trend] = trends_of(lambda at: sawtooth(at) + min(at, WARM_UP_S) * MIB)
    assert not trend.is_growing


def test_early_dips_and_late_peaks_during_faults_pass():
    [trend] = trends_of(lambda at: 40 if at % 60 else 10 if at < 1200 else 200, "descriptors")
    assert not trend.is_growing


def test_one_descriptor_lost_with_each_fault_fails_the_run():
    assert problems_of(trends_of(lambda at: 40 + at // 60, "descriptors")) == [
        "node 1 grows: Open descriptors: from 51.0 to 66.0, but may rise by only 4.0"
    ]


def test_only_the_disk_of_a_restarted_node_is_judged():
    assert trends_of(lambda at: at * MIB, "resident_bytes", restartable=["node 1"]) == []
    [trend] = trends_of(lambda at: at * MIB, "database_bytes", restartable=["node 1"])
    assert trend.is_growing


def test_a_short_run_is_not_judged():
    assert trends_of(lambda at: at * MIB, seconds=900) == []


def test_a_run_without_a_measurement_or_a_completed_call_fails():
    assert problems_of(trends_of(sawtooth), required=[("node 1", "descriptors")]) == [
        "node 1: Open descriptors: not measured"
    ]
    assert problems_of([], {"read": {"Unavailable": 9}}) == ["no activity completed"]


def test_one_process_with_a_gauge_does_not_excuse_another_without_it():
    processes = {"client": {"python_blocks": 1}, "node 1": {}}
    trends = find_trends([{"seconds": at, "processes": processes} for at in range(0, 1800, 10)], WARM_UP_S, [])
    problems = problems_of(trends, required=required_trends(processes, [], "paxos"))
    assert "node 1: Python memory blocks: not measured" in problems
    assert "client: Python memory blocks: not measured" not in problems


def test_a_cluster_that_refuses_the_load_fails_the_run():
    outcomes = {"read": {"ok": 99, "Unavailable": 1}, "transfer": {"ok": 50, "skipped": 50}}
    assert problems_of(trends_of(sawtooth), outcomes) == ["transfer: only 50 of 100 completed"]


@pytest.mark.parametrize(("value", "is_possible"), [(b"0", False), (b"1", True), (b"2", True), (b"3", False)])
async def test_a_counter_must_have_the_acknowledged_increments_and_may_have_the_unknown_ones(value, is_possible):
    async def get(key):
        return SimpleNamespace(value=value)

    counter = Increments("counter")
    with counter.attempt():
        pass
    for error in (paxoskv.Unavailable, paxoskv.OutcomeUnknown):
        with pytest.raises(error), counter.attempt():
            raise error("failed")
    if is_possible:
        await counter.check(SimpleNamespace(get=get))
    else:
        with pytest.raises(Violation, match="from 1 to 2"):
            await counter.check(SimpleNamespace(get=get))


@pytest.mark.parametrize(("is_still_held", "token", "message"), [(True, 6, "two holders"), (False, 5, "token 5 after")])
def test_a_second_holder_and_a_repeated_token_are_violations(is_still_held, token, message):
    holders, first = Holders(), SimpleNamespace(name=b"lock", slot=0, token=5, held=True)
    holders.record(first)
    holders.record(SimpleNamespace(name=b"lock", slot=1, token=1, held=True))
    first.held = is_still_held
    with pytest.raises(Violation, match=message):
        holders.record(SimpleNamespace(name=b"lock", slot=0, token=token, held=True))


def start(out, *options):
    command = [sys.executable, "-m", "bench.soak", "--scale", "0.5", "--out", str(out), *options]
    return subprocess.Popen(command, cwd=REPOSITORY, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(soak):
    try:
        return soak.communicate(timeout=240)[0]
    finally:
        soak.terminate()  # Unlike a kill, this resumes a paused node.


@pytest.mark.skipif(sys.platform != "linux", reason="the soak reads /proc")
def test_ctrl_c_heals_the_fault_checks_the_data_reports_and_stops_the_nodes(tmp_path):
    with start(tmp_path, "--minutes", "0.2") as soak:
        for line in soak.stdout:
            if "pause node" in line:
                soak.send_signal(signal.SIGINT)
                break
        printed = finish(soak)
    assert soak.returncode == 130, printed
    assert "too short" in printed
    result = json.loads((tmp_path / "result.json").read_text())
    assert result["faults"]["pause"] == 1
    assert all(result["outcomes"].values())
    processes = read_samples(tmp_path)[0]["processes"]
    assert list(processes) == ["node 1", "node 2", "node 3", "node 4", "node 5", "client"]
    assert all(each["resident_bytes"] and each["descriptors"] for each in processes.values())
    assert ElementTree.parse(tmp_path / "soak.svg").getroot().tag.endswith("svg")
    for number in range(1, 6):
        assert "event=stopped" in (tmp_path / f"node-{number}.log").read_text()


async def test_a_crashed_node_ends_the_run_before_a_fault_can_restart_it(tmp_path):
    async with running(tmp_path, "raft", 1) as cluster:
        cluster.local.nodes[3].process.kill()
        cluster.local.nodes[3].process.wait()
        faults, stop = Faults(cluster, 1, print), asyncio.Event()
        await asyncio.wait_for(faults.run(0.01, stop), 60)
        assert (stop.is_set(), faults.kinds) == (True, [])
        assert [failure[:6] for failure in cluster.find_failures()] == ["node 3"]


@pytest.mark.skipif(sys.platform != "linux", reason="the soak reads /proc")
def test_a_short_run_in_raft_mode_passes(tmp_path):
    with start(tmp_path, "--mode", "raft", "--minutes", "0.2") as soak:
        printed = finish(soak)
    assert soak.returncode == 0, printed
    for process, gauge in required_trends(["node 1", "client"], [], "raft"):
        assert any(gauge in sample["processes"][process] for sample in read_samples(tmp_path)), (process, gauge)
    assert min(series(read_samples(tmp_path), "node 1", "raft.log_bytes")) < 3 * MIB
