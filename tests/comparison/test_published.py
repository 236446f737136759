"""The published run, with its real scenarios on systems that return prepared figures."""

import shutil
import subprocess
from collections import Counter

import pytest
from click.testing import CliRunner
from harness.manual import REPOSITORY

from comparison import __main__ as command
from comparison import headline, published, saved_run
from comparison.scenarios.hung_disk import LONG_PAUSE
from comparison.scenarios.large_values import LargeValues
from comparison.scenarios.throttled import Throttled
from comparison.systems import ALL
from paxoskv.tools.compare import interference, machine
from paxoskv.tools.compare.load import LoadFailed
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.runner import Part
from paxoskv.tools.compare.scenario import Trial
from paxoskv.tools.compare.scenarios import wide_area
from paxoskv.tools.compare.scenarios.failure import Failure

RATES = {published.PAXOS: 200, published.INTERPRETED: 150, published.RAFT: 200, "etcd": 100}
OUTAGES = {published.PAXOS: 0, published.RAFT: 500, "etcd": 1500, "etcd-tuned": 10}
PAGES = (headline.README, headline.BENCHMARKS)


def prepared(kind, hot_rates):
    class Prepared(kind):
        def install(self):
            return {"etcd": "3.5"}

        def start(self, layout):
            self.layout = layout

        def key_shards(self):
            return []

        def require_leader(self):
            return None

        def move_leader(self, number):
            pass

        def drive(self, load, numbers=()):
            is_hot = load.transaction and load.keys == 10 and self.name == published.PAXOS
            rate = next(hot_rates) if is_hot else RATES.get(self.name, 1)
            if rate is None:
                raise LoadFailed("a node crashed")
            figures = dict.fromkeys(("p50_ms", "ops_per_busiest_cpu_s", "server_cpu_us"), 1)
            return figures | {"ops_per_s": rate, "errors": {}, "total": {"correct": True}}

    return Prepared


def record_fault(self, trial, fault, inject, after_s=0.0):
    data = dict.fromkeys(("nobody_ms", "slowest_ms", "errors_count"), OUTAGES[trial.system.name])
    trial.record({"fault": fault}, data | {"fault_s": 1.0, "timeline": {"errors": [0] * 1200 + [1] if after_s else []}})


def record_wanted(self, trial):
    """Record the wanted samples among those that the scenario declares."""
    figures = [table.columns[0].figure for table in self.tables(None)]
    for column in self.tables(None)[-1].columns:
        if trial.wants(column.point):
            trial.record(column.point, dict.fromkeys(figures, RATES.get(trial.system.name, 1)))


def record_regions(trial, kind, leader):
    trial.record({"kind": kind, "best": True}, {f"p50_ms_{node}": 50 for node in (1, 2, 3)})


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(Failure, "measure", record_fault)
    monkeypatch.setattr(Throttled, "run", record_wanted)
    monkeypatch.setattr(LargeValues, "run", record_wanted)
    monkeypatch.setattr(Trial, "start_linked", lambda *_: None)
    monkeypatch.setattr(wide_area, "_measure", record_regions)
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


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A copy of the pages, for which `run` writes the default results."""
    root = tmp_path / "checkout"
    (root / "docs").mkdir(parents=True)
    for page in PAGES:
        shutil.copy(REPOSITORY / page, root / page)
    monkeypatch.setattr(command, "HERE", root / "comparison")
    monkeypatch.setattr(command, "RESULTS", tmp_path / "out.json")
    return root


def test_the_published_run_measures_every_figure_and_updates_both_pages(run, checkout):
    code, results = run([50] * 3)
    assert code == 0
    for figure in published.FIGURES:
        assert {figure.cell(results, system).rounds for system in figure.systems} == {figure.rounds}
    readme, benchmarks = pages = [(checkout / page).read_text() for page in PAGES]
    assert "| Killed: outage, ms | 0 | 500 | 1,500 | 10 |\n" in readme
    assert all("| Reads/s | 200 | 150 | 1.00, ties | 2.00, wins |" in text for text in pages)
    assert "ten hot keys | 50 |  | 0.25, loses | 0.50, loses |" in benchmarks
    assert "| 10 | 0 against 500, wins |" in benchmarks
    assert "> The machine was busy" in benchmarks
    run([], "--render")
    assert [(checkout / page).read_text() for page in PAGES] == pages


def test_a_failed_trial_is_published_and_leaves_its_row_undecided(run, checkout):
    assert run([50, None, 50], "--minutes", "0")[0] == command.NOTHING
    assert run([50, None, 50], "--resume", "--scenario", "transfer")[0] == command.PARTIAL
    text = (checkout / headline.BENCHMARKS).read_text()
    assert "round 2 failed: a node crashed" in text
    assert "| 0.25, undecided |" in text


def test_a_resumed_run_keeps_the_published_plan(run, tmp_path):
    assert run([], "--minutes", "0")[0] == command.NOTHING
    code, results = run([50] * 3, "--resume")
    samples = Counter((each["scenario"], each["system"], str(each["point"])) for each in results.records)
    assert (code, set(samples.values())) == (0, {3, 5})
    assert "| 0.25, loses | 0.50, loses |" in (tmp_path / "README.md").read_text(), "another --out has its own report"


def test_a_long_pause_shows_when_keepalive_ends_the_errors(run, monkeypatch):
    monkeypatch.setitem(OUTAGES, "etcd-keepalive", 1400)
    monkeypatch.setattr(published, "PARTS", [Part("failure", ["etcd-keepalive"], 1, {"fault": LONG_PAUSE})])
    monkeypatch.setattr(command, "_PUBLISHED", command._PUBLISHED._replace(systems=["etcd-keepalive"]))
    notes = command.SCENARIOS["failure"].notes(run([])[1])
    assert "'etcd, keepalive' failed after 11 s" in " ".join(notes)


def test_only_changes_to_the_code_make_the_tree_dirty(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_run, "REPOSITORY", tmp_path)
    for arguments in ("init", "-c user.name=a -c user.email=a@example.com commit --allow-empty -m first"):
        subprocess.run(["git", *arguments.split()], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "comparison").mkdir()
    (tmp_path / "README.md").write_text("a report")
    assert saved_run._checkout()["clean"]
    (tmp_path / "comparison" / "new.py").write_text("")
    found = saved_run._checkout()
    assert (found["clean"], found["commit"].endswith("-dirty")) == (False, True)
