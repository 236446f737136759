"""The published run, with its real scenarios on systems that return prepared figures."""

import itertools
import shutil
import subprocess
from xml.etree import ElementTree

import click
import pytest
from click.testing import CliRunner
from harness.manual import REPOSITORY

from comparison import __main__ as command
from comparison import charts, headline, published, saved_run
from comparison.fault_figures import FaultFigures
from comparison.scenarios import host_faults
from comparison.scenarios.hung_disk import LONG_PAUSE
from comparison.scenarios.large_values import LargeValues
from comparison.systems import ALL
from paxoskv.tools.compare import drift, interference, machine, runner
from paxoskv.tools.compare.load import LoadFailed
from paxoskv.tools.compare.report import conclusion
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.runner import Part
from paxoskv.tools.compare.scenario import Trial
from paxoskv.tools.compare.scenarios import wide_area
from paxoskv.tools.compare.scenarios.failure import Failure

RATES = {published.PAXOS: 200, published.INTERPRETED: 150, published.RAFT: 200, "etcd": 80, "etcd-leader": 100}
OUTAGES = {published.PAXOS: 30, published.FAST_RAFT: 150, published.FAST_ETCD: 120}
TIMELINE = {"slowest_ms": [2, 0, 2], "failed": [0, 5, 0]}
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
            return getattr(self, "moved_to", None) if self.election_s else None

        def move_leader(self, number):
            self.moved_to = number

        def drive(self, load, numbers=()):
            is_hot = load.through_all_nodes and self.name == published.PAXOS
            rate = next(hot_rates) if is_hot else RATES.get(self.name, 1)
            if rate is None:
                raise LoadFailed("a node crashed")
            figures = dict.fromkeys(("p50_ms", "ops_per_busiest_cpu_s", "server_cpu_us"), 1)
            if load.driver == "workers":
                figures |= {"p99_ms": load.clients, "client_cpu_us": 70 + 1000 * load.pause_s}
            return figures | {"ops_per_s": rate, "errors": {}, "total": {"correct": True}}

    return Prepared


def record_fault(self, trial, fault, inject, after_s=0.0):
    data = dict.fromkeys(("nobody_ms", "slowest_ms", "errors_count"), 1400)
    trial.record({"fault": fault}, data | {"fault_s": 1.0, "timeline": {"errors": [0] * 1200 + [1] if after_s else []}})


def record_host_fault(self, trial):
    is_etcd = trial.system.name.startswith("etcd")
    data = dict.fromkeys(("nobody_ms", "p99_ms", "max_ms"), OUTAGES.get(trial.system.name, 500))
    data |= {"errors_count": 500 * is_etcd, "calls": 2000, "fault_s": 0.0, "timeline": TIMELINE}
    trial.record({"fault": self.fault.name}, data | ({"elections": 1} if trial.system.election_s else {}))


def record_wanted(self, trial):
    """Record the wanted samples among those that the scenario declares."""
    figures = [table.columns[0].figure for table in self.tables(None)]
    for column in self.tables(None)[-1].columns:
        if trial.wants(column.point):
            trial.record(column.point, dict.fromkeys(figures, RATES.get(trial.system.name, 1)))


def record_regions(trial, kind, leader):
    trial.record({"kind": kind, "best": leader in (None, 1)}, {f"p50_ms_{node}": 50 for node in (1, 2, 3)})


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(Failure, "measure", record_fault)
    monkeypatch.setattr(host_faults.HostFault, "run", record_host_fault)
    monkeypatch.setattr(host_faults, "_missing_requirement", lambda: None)
    monkeypatch.setattr(LargeValues, "run", record_wanted)
    monkeypatch.setattr(Trial, "start_linked", lambda *_: None)
    monkeypatch.setattr(wide_area, "_measure", record_regions)
    monkeypatch.setattr(interference, "other_cpu_s", lambda: None)
    monkeypatch.setattr(interference, "share_before_run", lambda: 0.5)
    monkeypatch.setattr(machine, "usable_cores", lambda: 2)
    monkeypatch.setattr(machine, "fixed_work_ms", lambda: 4.0)
    monkeypatch.setattr(Results, "save", save_at_the_end(Results.save))

    def run(hot_rates, *arguments):
        rates = iter(hot_rates)
        monkeypatch.setattr(command, "SYSTEMS", {name: prepared(kind, rates) for name, kind in ALL.items()})
        places = ["--dir", str(tmp_path), "--out", str(tmp_path / "out.json")]
        code = CliRunner().invoke(command.main, [*places, *arguments], catch_exceptions=False).exit_code
        return code, Results.load(tmp_path / "out.json")

    return run


def save_at_the_end(save):
    """Saving before each of hundreds of trials would take most of a test's time."""

    def save_if_needed(results, path):
        has_one_scenario_at_most = len({each["scenario"] for each in results.done}) <= 1
        if not results.skipped or has_one_scenario_at_most or "all_failures" in results.about:
            save(results, path)

    return save_if_needed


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


def run_separately(name, folder, *arguments):
    """Take a separate run into its default file. The fixture `run` must have been called, to prepare the systems."""
    options = ["--dir", str(folder), "--scenario", name, *arguments]
    return CliRunner().invoke(command.main, options, catch_exceptions=False).exit_code


def only_hot_key(run, hot_rates):
    assert run([], "--minutes", "0")[0] == command.NOTHING
    return run(hot_rates, "--resume", "--scenario", "hot-key")


def test_the_published_run_measures_every_figure_and_updates_both_pages(run, checkout, tmp_path):
    code, results = run([50] * published.ROUNDS)
    assert (code, run_separately("faults", tmp_path)) == (0, 0)
    faults = Results.load(tmp_path / "faults.json")
    for found, rows in ((results, published.ROWS), (faults, published.FAULTS_CONCLUSION)):
        for row in rows:
            assert all(len(row.figure.series(found, [system]).by_round) >= row.rounds for system in row.systems), row
    assert not {each["scenario"] for each in results.records} & {each["scenario"] for each in faults.records}
    readme, benchmarks = pages = [(checkout / page).read_text() for page in PAGES]
    assert "when a node freezes | asyncio, 500 writes/s | ahead of both | 30 ms | 150 ms | 120 ms |" in readme
    reads = "| Reads per second | asyncio, 256 tasks in 4 processes |"
    assert f"{reads} level with Raft mode, ahead of etcd | 200 | 200 | 100 |" in readme
    assert "| **wins** | A node freezes: outage, ms | 30 | 150 | 120 | 5.00 | 4.00 |" in benchmarks
    assert "|  | All nodes write one key: writes/s | 50 | 200 | 80 | 0.25 | 0.62 |" in benchmarks
    assert "reads/s | 200 | 200 | 100 | 1.00 | 2.00, wins |" in benchmarks, "etcd has its better routing"
    assert "| Reads/s | 200 | 150 | 200 | 100\N{DAGGER} | 1.00, ties | 2.00, wins |" in benchmarks
    assert "| etcd, 100 ms | 120 | 25% fail; 5 elections |" in benchmarks, "failed calls leave no p99"
    assert "| Vanished | 30 (30) | 500 (500) | 150 (150) | 500 (500) | 25% fail |" in benchmarks
    assert "> The machine was busy" in benchmarks
    assert "which Raft mode has too |  | 200 | 100 |  | Raft mode: 2.00 |" in benchmarks
    for name in ("freeze", "timeouts", "faults"):
        assert "Raft mode" in "".join(ElementTree.parse(checkout / charts.FOLDER / f"{name}.svg").getroot().itertext())
    run([], "--render")
    assert [(checkout / page).read_text() for page in PAGES] == pages


def test_workers_are_published_from_their_own_run_and_change_no_other_figure(run, checkout, tmp_path, monkeypatch):
    shutil.copy(REPOSITORY / "comparison/results/results.json", tmp_path / "out.json")
    main_run = run([], "--render")[1]
    before = [(checkout / page).read_text() for page in PAGES]
    assert "pre-fork workers |" not in before[0]
    describe = machine.describe
    monkeypatch.setattr(machine, "describe", lambda folder: describe(folder) | {"model": "another processor"})
    assert run_separately("workers", tmp_path, "--minutes", "0") == command.NOTHING
    assert run_separately("workers", tmp_path, "--resume") == 0

    assert len(Results.load(tmp_path / "workers.json").records) == 12 * 5 * published.OTHER_ROUNDS
    assert Results.load(tmp_path / "out.json") == main_run
    readme, benchmarks = after = [(checkout / page).read_text() for page in PAGES]
    for old, new in zip(before, after, strict=True):
        assert set(old.splitlines()) - set(new.splitlines()) <= {"Not measured."}
    assert "workers | blocking, 64 processes | level with Raft mode, ahead of etcd | 200 | 200 | 100 |" in readme
    assert "| 64 workers, gets | 200 | 200 | 100 | 1 | 1 | 2.00, wins |" in benchmarks
    assert "| 8 workers, puts, with pauses | 120 | 120 | 120 | 120 | 120 | 1.00, ties |" in benchmarks
    assert all("another processor; medians of 3 rounds" in page for page in after)
    assert "> The machine was busy" in benchmarks
    run([], "--render")
    assert [(checkout / page).read_text() for page in PAGES] == after


def test_faults_from_another_machine_get_their_own_captions(run, checkout, tmp_path, monkeypatch):
    shutil.copy(REPOSITORY / "comparison/results/results.json", tmp_path / "out.json")
    run([], "--render")
    before = [(checkout / page).read_text() for page in PAGES]
    describe = machine.describe
    monkeypatch.setattr(machine, "describe", lambda folder: describe(folder) | {"model": "another processor"})
    assert run_separately("faults", tmp_path, "--minutes", "0") == command.NOTHING
    assert run_separately("hosts-frozen", tmp_path, "--resume") == command.PARTIAL
    assert run_separately("faults", tmp_path, "--resume") == 0

    for page, old in zip(PAGES, before, strict=True):
        new = (checkout / page).read_text()
        assert "another processor" not in old
        assert {line for line in old.splitlines() if line.startswith("*paxoskv")} <= set(new.splitlines())
        [caption] = [line for line in new.splitlines() if line.startswith("*The rows for a faulty node")]
        assert "etcd 3.5; election timeouts of 100 ms" in caption
        assert "another processor; medians of 5 rounds" in caption


@pytest.mark.parametrize("source", ["comparison/results/workers.json", "tests/comparison/recorded.json"])
def test_other_results_in_the_file_of_the_faults_leave_the_pages_alone(checkout, tmp_path, source):
    shutil.copy(REPOSITORY / "comparison/results/results.json", tmp_path / "out.json")
    shutil.copy(REPOSITORY / source, tmp_path / "faults.json")
    result = CliRunner().invoke(command.main, ["--render"], catch_exceptions=False)
    assert (result.exit_code, "faults.json is not from its published run" in result.output) == (1, True)
    assert all((checkout / page).read_text() == (REPOSITORY / page).read_text() for page in PAGES)


@pytest.mark.parametrize("name", published.SEPARATE_RUNS)
def test_the_main_run_does_not_take_a_separate_run_into_its_own_results(run, name):
    before = only_hot_key(run, [50] * 5)[1]
    code, after = run([], "--resume", "--scenario", name)
    assert (code, after.about) == (click.UsageError.exit_code, before.about)


def test_a_failed_trial_is_repeated_and_the_page_says_so(run, checkout):
    results = only_hot_key(run, [50, None, 50, 50, 50, 50])[1]
    assert (results.failures, results.values("hot-key", published.PAXOS, "ops_per_s")) == ([], [50] * 5)
    text = (checkout / headline.BENCHMARKS).read_text()
    assert f"Repeated after a failure: hot-key, {published.PAXOS}, round 2." in text


def test_a_failure_is_reported_even_if_its_whole_round_is_repeated_because_of_drift(run, checkout, monkeypatch):
    # Raft mode's trial, the second of the round, is disturbed in its first two attempts.
    times = itertools.chain([4.0], [9.0, 9.0], [4.0, 4.0], [9.0, 9.0], itertools.repeat(4.0))
    monkeypatch.setattr(machine, "fixed_work_ms", lambda: next(times))
    monkeypatch.setattr(drift, "_typical_ms", lambda _: 4.0)
    results = only_hot_key(run, [None, *[50] * 5])[1]
    assert [each["attempt"] for each in results.done if each["repeat"] == 0] == [3, 3, 3]
    text = (checkout / headline.BENCHMARKS).read_text()
    assert f"Repeated after a failure: hot-key, {published.PAXOS}, round 1." in text


def test_further_rounds_are_refused_on_another_machine(run, monkeypatch):
    only_hot_key(run, [50] * 5)
    describe = machine.describe
    monkeypatch.setattr(machine, "describe", lambda folder: describe(folder) | {"model": "another processor"})
    assert run([], "--resume", "--scenario", "hot-key")[0] == click.UsageError.exit_code


@pytest.mark.parametrize("option", [("--repeat", "1"), ("--only", "etcd")])
def test_the_published_run_takes_no_samples_outside_its_plan(run, option):
    before = only_hot_key(run, [50] * 5)[1]
    code, after = run([], "--resume", "--scenario", "hot-key", *option)
    assert (code, after.about) == (click.UsageError.exit_code, before.about)


def test_a_trial_that_keeps_failing_is_published(run, checkout):
    assert only_hot_key(run, [50, None, 50, 50, 50, None, None])[0] == command.PARTIAL
    assert "round 2 failed: a node crashed" in (checkout / headline.BENCHMARKS).read_text()


def test_an_undecided_headline_figure_gets_further_rounds_even_after_one_fails(run, tmp_path):
    assert run([50, 50, 50, 50, 900, 50, None, None, None])[0] == command.PARTIAL
    code, results = run([50, 50], "--resume")
    assert (code, results.values("hot-key", published.PAXOS, "ops_per_s")) == (0, [50] * 4 + [900] + [50] * 3)
    assert max(each["repeat"] for each in results.select("large-values")) == published.ROUNDS - 1
    assert "| 0.25, loses | 0.62, loses |" in (tmp_path / "README.md").read_text(), "another --out has its own report"


@pytest.mark.parametrize(
    ("arguments", "rows"),
    [
        ((), published.ROWS),
        (("--scenario", "faults"), published.FAULTS_CONCLUSION),
        (("--scenario", "workers"), published.WORKERS_OVERVIEW),
    ],
    ids=["main", "faults", "workers"],
)
def test_a_disturbed_round_is_replaced_where_it_would_cost_a_verdict(run, monkeypatch, arguments, rows):
    last_disturbed = 1 + min(row.rounds for row in rows) - published.OTHER_ROUNDS
    run_trial = runner._run_trial

    def disturb_early_rounds(plan, results, step, *rest):
        run_trial(plan, results, step, *rest)
        results.done[-1]["other_cpu_share"] = 0.7 * (1 <= step.repeat <= last_disturbed)

    monkeypatch.setattr(runner, "_run_trial", disturb_early_rounds)
    results = run([50] * published.ROUNDS, *arguments)[1]
    assert min(each.undisturbed_rounds for row in rows for each in row.comparisons(results)) == 3


def test_a_figure_that_stays_undecided_ends_the_run_at_the_limit(run, monkeypatch):
    monkeypatch.setattr(published, "ROUNDS_MAX", 7)
    code, results = run(itertools.cycle([50, 900]))
    assert (code, len(results.values("hot-key", published.PAXOS, "ops_per_s"))) == (0, 7)


def test_further_rounds_add_no_elections_to_the_totals():
    results = Results({})
    for repeat in range(published.ROUNDS + 2):
        data = {"nobody_ms": 1, "p99_ms": 1, "max_ms": 1, "errors_count": 0, "calls": 1, "elections": 1}
        trial = {"scenario": host_faults.FROZEN.scenario, "system": "etcd", "repeat": repeat}
        results.records.append(trial | {"point": {}, "data": data})
    assert FaultFigures.of(results, host_faults.FROZEN, "etcd").elections == published.ROUNDS


def test_a_round_with_many_failed_calls_does_not_put_the_slowest_call_below_the_p99():
    results = Results({})
    for repeat, (p99_ms, max_ms, errors) in enumerate([(818, 988, 0), (564, 658, 72), (550, 646, 0)]):
        data = {"nobody_ms": 1, "p99_ms": p99_ms, "max_ms": max_ms, "errors_count": errors, "calls": 3150}
        trial = {"scenario": host_faults.FROZEN.scenario, "system": "etcd", "repeat": repeat}
        results.records.append(trial | {"point": {}, "data": data})
    figures = FaultFigures.of(results, host_faults.FROZEN, "etcd")
    assert (figures.p99_ms.median, figures.slowest_ms.median) == (818, 988)


def test_the_page_names_a_slow_round_that_the_median_hides():
    results = Results({})
    for fault, times_ms in ((host_faults.HEAVY_LOSS, [48, 409, 62]), (host_faults.BUSY, [2000])):
        for repeat, max_ms in enumerate(times_ms):
            trial = {"scenario": fault.scenario, "system": published.GATEWAY, "repeat": repeat}
            results.records.append(trial | {"point": {}, "data": {"max_ms": max_ms}})
    assert headline._describe_worst_rounds(results).endswith('took 409 ms through a gateway ("20% loss").')


def test_an_unfinished_round_does_not_make_the_speed_table_differ_from_the_conclusion():
    row = published.OVERWRITES
    results = Results({})
    rates = {published.PAXOS: [100, 200, 300, 900], published.RAFT: [400, 500, 600], "etcd": [10, 20, 30, 40, 90]}
    for system, by_round in rates.items():
        for repeat, rate in enumerate(by_round):
            trial = {"scenario": row.figure.scenario, "system": system, "repeat": repeat}
            results.records.append(trial | {"point": row.figure.point, "data": {"ops_per_s": rate}})
    in_conclusion = conclusion.rows([row.line(results)])[0][2:5]
    assert headline._medians(results, row, (row.paxos, row.raft, row.etcd)) == in_conclusion == ["200", "500", "25"]


def overwrites(rates, busy):
    """Return results in which other programs disturbed the rounds that `busy` lists for each system."""
    results, figure = Results({}), published.OVERWRITES.figure
    for system, by_round in rates.items():
        for repeat, rate in enumerate(by_round):
            trial = {"scenario": figure.scenario, "system": system, "repeat": repeat}
            results.records.append(trial | {"point": figure.point, "data": {"ops_per_s": rate}})
            results.done.append(trial | {"other_cpu_share": 0.5 * (repeat in busy.get(system, ()))})
    return results


def test_the_readme_names_no_winner_against_a_disturbed_rival():
    results = overwrites({published.PAXOS: [200] * 3, published.RAFT: [100] * 3, "etcd": [50] * 3}, {"etcd": [0]})
    [cells], _ = headline._overview_rows(results, [published.OVERWRITES])
    assert cells[2:] == ["ahead of Raft mode, undecided against etcd (disturbed rounds)", "200", "100", "50"]


def test_disturbed_rounds_choose_neither_the_published_figures_nor_the_best_variant():
    row = published.OVERWRITES
    rates = {published.PAXOS: [200] * 7, published.RAFT: [1] * 4 + [200] * 3, "etcd": [100] * 7}
    rates["etcd-leader"] = [1] * 4 + [400] * 3
    results = overwrites(rates, dict.fromkeys((published.RAFT, "etcd-leader"), range(4)))
    assert [each.outcome for each in row.line(results).against] == ["ties", "loses"]
    assert headline._medians(results, row, (row.paxos, row.raft, row.etcd)) == ["200", "200", "400\N{DAGGER}"]


def test_each_failed_trial_is_named_once_and_with_what_became_of_it():
    repeated, dropped = ({"scenario": "hot-key", "system": "etcd", "repeat": repeat} for repeat in (0, 7))
    failures = [repeated | {"text": "crashed"}, repeated | {"text": "timed out"}, dropped | {"text": "crashed"}]
    results = Results({"all_failures": failures})
    results.done.append(repeated)
    assert headline._describe_past_failures(results) == [
        "Repeated after a failure: hot-key, etcd, round 1.",
        "Left out after a failure: hot-key, etcd, round 8.",
    ]


def test_a_fault_that_comes_late_fails_its_trial():
    found = {"timeline": {"ok": [5] * 330}, "errors": {}}
    with pytest.raises(LoadFailed, match=r"2\.9 s late"):
        host_faults._summarize(found, 3.2, host_faults.LOAD)


def test_the_published_run_does_not_resume_on_other_code(run, monkeypatch):
    assert run([], "--minutes", "0")[0] == command.NOTHING
    monkeypatch.setattr(saved_run, "_checkout", lambda: {"commit": "a", "package": "other", "clean": True})
    code, results = run([], "--resume")
    assert (code, results.records) == (2, [])


def test_a_long_pause_shows_when_keepalive_ends_the_errors(run, monkeypatch):
    part = Part("failure", ["etcd-keepalive"], 1, {"fault": LONG_PAUSE})
    monkeypatch.setattr(published, "MAIN_RUN", published.Run("main", (part,)))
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
    assert (found["clean"], found["commit"].endswith("-dirty"), found["package"]) == (False, True, "")
    (tmp_path / "paxoskv").mkdir()
    (tmp_path / "paxoskv" / "new.py").write_text("")
    assert saved_run._checkout()["package"].endswith("-dirty")
