"""The CPU use of other programs, read from a stand-in for /proc."""

import os

import pytest

from paxoskv.tools.compare import interference, runner
from paxoskv.tools.compare.scenario import Pace

SECOND = os.sysconf("SC_CLK_TCK")


@pytest.fixture
def proc(tmp_path, monkeypatch):
    monkeypatch.setattr(interference, "_PROC", tmp_path)
    return tmp_path


def process(proc, pid, parent, own_s, reaped_s=0, flags=0):
    (proc / str(pid)).mkdir(exist_ok=True)
    times = f"{own_s * SECOND} 0 {reaped_s * SECOND} 0"
    (proc / str(pid) / "stat").write_text(f"{pid} (a) b) S {parent} 0 0 0 0 {flags} 0 0 0 0 {times} 20 0")


@pytest.mark.parametrize(("stolen_s", "share"), [(0, 0.25), (4, 0.45)])
def test_only_other_programs_their_reaped_children_and_other_guests_count(proc, monkeypatch, stolen_s, share):
    (proc / "stat").write_text(f"cpu 1 1 1 1 1 1 1 {SECOND} 0 0")
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    me = os.getpid()
    process(proc, me + 1, 0, 5)
    before = interference.other_cpu_s()
    process(proc, me + 1, 0, 7, reaped_s=3)
    process(proc, me, me + 1, 100)
    process(proc, me + 2, me, 100)
    process(proc, me + 3, me + 2, 100)
    process(proc, me + 4, 0, 100, flags=0x00200000)
    (proc / "stat").write_text(f"cpu 900 900 900 900 900 900 900 {(1 + stolen_s) * SECOND} 0 0")
    assert interference.share_since(before, 10.0) == share


@pytest.mark.parametrize(("busy", "idle", "warns"), [(60, 40, True), (5, 95, False)])
def test_a_new_run_warns_at_once_if_the_cores_are_busy(proc, monkeypatch, busy, idle, warns):
    (proc / "stat").write_text("cpu 900 0 0 100 0 0 0 0 0 0")
    after = f"cpu {900 + busy} 0 0 {100 + idle} 0 0 0 0 0 0"
    monkeypatch.setattr(interference.time, "sleep", lambda _: (proc / "stat").write_text(after))
    shown = []
    results = runner.new_results(runner.Plan([], [], 1, Pace(), proc), shown.append)
    assert results.about["machine"]["other_cpu_share"] == busy / 100
    assert any("the machine is busy" in each for each in shown) == warns


def test_without_proc_the_use_is_unknown(proc):
    assert interference.share_before_run() is None
    assert interference.share_since(interference.other_cpu_s(), 1.0) is None
