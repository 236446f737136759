"""The published run, with its real scenarios on systems that return prepared figures."""

import subprocess
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner

from comparison import __main__ as command
from comparison import headline, published, report, saved_run
from comparison.systems import ALL
from paxoskv.tools.compare import interference, machine
from paxoskv.tools.compare.load import LoadFailed
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Trial
from paxoskv.tools.compare.scenarios import wide_area
from paxoskv.tools.compare.scenarios.failure import Failure

RATES = {"leaderless": 200, "raft": 200, "etcd": 100}
OUTAGES = {"leaderless": 0, "raft": 500, "etcd": 1500, "etcd-keepalive": 1400, "etcd-tuned": 10}
HOT = "Two-key transactions/s on ten hot keys"


def prepared(kind, hot_rates):
    class Prepared(kind):
        def install(self):
            return {"etcd": "3.5"}

        def start(self, layout):
            self.layout = layout

        def rows(self):
            return []

        def require_leader(self):
            return None

        def move_leader(self, number):
            pass

        def drive(self, load, numbers=()):
            is_hot = load.transaction and load.keys == 10 and self.name == "leaderless"
            rate = next(hot_rates) if is_hot else RATES.get(self.name, 1)
            if rate is None:
                raise LoadFailed("a node crashed")
            figures = dict.fromkeys(("p50_ms", "ops_per_busiest_cpu_s", "server_cpu_us"), 1)
            return figures | {"ops_per_s": rate, "errors": {}, "total": {"correct": True}}

    return Prepared


def record_fault(self, trial, fault, inject, after_s=0.0):
    data = dict.fromkeys(("nobody_ms", "slowest_ms", "errors_count"), OUTAGES[trial.system.name])
    trial.record({"fault": fault}, data | {"fault_s": 1.0, "timeline": {"errors": [0] * 1200 + [1] if after_s else []}})


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(Failure, "measure", record_fault)
    monkeypatch.setattr(Trial, "start_linked", lambda *_: None)
    monkeypatch.setattr(wide_area, "_measure", lambda trial, kind, _: trial.record({"kind": kind, "best": True}, {}))
    monkeypatch.setattr(interference, "other_cpu_s", lambda: None)
    monkeypatch.setattr(interference, "share_before_run", lambda: 0.5)
    monkeypatch.setattr(machine, "usable_cores", lambda: 2)
    monkeypatch.setattr(Results, "save", save_at_the_end(Results.save))

    def run(hot_rates, *arguments):
        rates = iter(hot_rates)
        monkeypatch.setattr(command, "SYSTEMS", {name: prepared(kind, rates) for name, kind in ALL.items()})
        places = ["--dir", str(tmp_path), "--out", str(tmp_path / "out.json")]
        code = CliRunner().invoke(command.main, [*places, *arguments], catch_exceptions=False).exit_code
        return code, Results.load(tmp_path / "out.json")

    return run


def save_at_the_end(save):
    """Saving before each of a hundred trials would take most of a test's time."""
    return lambda results, path: (
        save(results, path) if results.complete or results.failures or not results.records else None
    )


def page(results):
    return report.render(results, Path("out.json"))["README.md"]


def rounds(results, row):
    return {len(results.values(row.scenario, system, row.figure, **row.point)) for system in row.systems}


def test_headline_rows_have_five_rounds_and_the_report_opens_with_its_verdict(run):
    code, results = run([50] * 5)
    assert code == 0
    assert all(rounds(results, row) == {5} for row in published.HEADLINES)
    samples = Counter((each["scenario"], each["system"], str(each["point"])) for each in results.records)
    assert set(samples.values()) == {3, 5}
    opening, method = page(results).split("## Method")
    assert "> The machine was busy" in opening
    assert "Rows that needed a repeat: 0." in method
    assert "'etcd, keepalive' failed after 11 s" in method
    wins, ties, losses = opening.split("### Against etcd")[1].split("**Paxos mode ")[1:]
    assert "Transfers, transactions per second on 10,000 accounts" in wins
    assert "Node failure, outage in ms: node killed; node paused" in ties, "against the best variant"
    assert "Transfers, transactions per second on 10 accounts" in losses
    assert "| etcd 3.5 | etcd, keepalive and short timeouts |" in headline.pause_table(results)


@pytest.mark.parametrize(
    ("repeat", "median", "words"),
    [([90, 90, 90], 70, "not wide within the repeat"), ([5, 10, 50], 50, "wide again in the repeat, for Paxos mode")],
)
def test_a_wide_row_is_repeated_once_and_all_its_rounds_are_pooled(run, repeat, median, words):
    code, results = run([10, 50, 50, 50, 90, *repeat])
    assert code == 0
    assert {row.title: rounds(results, row) for row in published.HEADLINES if rounds(results, row) != {5}} == {HOT: {8}}
    assert f"| {HOT} | {median} |" in headline.overview_table(results)
    assert f"Rows that needed a repeat: 1.\n\n- {HOT}: {words}." in page(results)
    assert run([], "--resume")[1].records == results.records


def test_a_repeat_does_not_hide_a_failed_trial(run):
    code, results = run([10, None, 50, 50, 90, 50, 50, 50, 50])
    assert code != 0
    assert len(results.failures) == 1


def test_a_resumed_run_keeps_the_published_plan(run):
    assert run([], "--minutes", "0")[0] == command.NOTHING
    code, results = run([10, 50, 50, 50, 90, 1, 1, 1], "--resume")
    assert (code, max(each["repeat"] for each in results.records)) == (0, 7)


def test_only_changes_to_the_code_make_the_tree_dirty(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_run, "REPOSITORY", tmp_path)
    for arguments in ("init", "-c user.name=a -c user.email=a@example.com commit --allow-empty -m first"):
        subprocess.run(["git", *arguments.split()], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "comparison").mkdir()
    (tmp_path / "comparison" / "README.md").write_text("a report")
    assert saved_run._checkout()["clean"]
    (tmp_path / "comparison" / "new.py").write_text("")
    found = saved_run._checkout()
    assert (found["clean"], found["commit"].endswith("-dirty")) == (False, True)
