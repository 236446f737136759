"""The order of trials, and what survives a failure, an interrupt and a resumed run."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from comparison import saved_run
from comparison.__main__ import main, new_defaults
from comparison.systems import ALL as SYSTEMS
from paxoskv.tools.compare import interference, machine, runner
from paxoskv.tools.compare.load import Load, LoadFailed
from paxoskv.tools.compare.processes import Missing
from paxoskv.tools.compare.report import content
from paxoskv.tools.compare.results import Results
from paxoskv.tools.compare.scenario import Pace, Scenario
from paxoskv.tools.compare.system import System

PRINT_RESULT = """echo '{"ops_per_s": 1.0, "operations": 1}'"""


class Idle(System):
    name = title = "idle"
    durability = reads = client = "none"

    def install(self):
        return {}

    def configuration(self):
        return {}

    def prepare(self, layout):
        pass

    def command(self, number):
        return ["sleep", "60"], {}

    def is_serving(self, number):
        return True

    def load_command(self, load, numbers):
        return ["sh", "-c", PRINT_RESULT]


class Other(Idle):
    name = "other"


class Probe(Scenario):
    """Records one sample, then raises `error` on the system Other."""

    name = title = method = "probe"
    samples, other_s = (1, 1), (1.0, 1.0)

    def __init__(self, error=None):
        self.error, self.pids = error, []

    def run(self, trial):
        trial.start_warm(Load())
        self.pids.append(trial.system.nodes[1].process.pid)
        trial.sample({}, Load())
        if self.error and isinstance(trial.system, Other):
            raise self.error

    def tables(self, results):
        return []


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(machine, "fixed_work_ms", lambda: 4.0)

    def run(scenario, systems=(Idle, Other), repeats=1, seconds=0.1, resume=False, again=False, **options):
        plan = runner.Plan(systems, [scenario], repeats, Pace(seconds), tmp_path / "data", **options)
        try:
            return saved_run.run(plan, tmp_path / "out.json", print, resume=resume, again=again)
        finally:
            assert not any(Path(f"/proc/{pid}").exists() for pid in scenario.pids)
            assert not list(plan.folder.iterdir())

    return run


def test_systems_rotate_and_every_scenario_runs_before_any_repeats(tmp_path):
    first, second = Probe(), Probe()
    steps = runner.schedule(runner.Plan([Idle, Other], [first, second], 2, Pace(), tmp_path), Results())
    assert [step.scenario for step in steps] == [first, first, second, second] * 2
    assert [step.system for step in steps] == [Idle, Other] * 2 + [Other, Idle] * 2


@pytest.mark.parametrize(
    ("times", "trials", "words"),
    [
        ([4, 4, 4, 4.9], 2, "took 4 ms (each round's median)."),
        ([4, 4, 4, 8, 4, 4], 3, "caused 1 of 2 trials to be repeated."),
        ([4, 4] + [8, 8] * 4, 5, "caused 2 of 2 trials to be repeated."),
        (
            [4, 4] + [8, 8] * 2 + [4, 4, 4, 8],
            5,
            "1 trial whose speed differed from the round's by a factor of over 1.25.",
        ),
    ],
)
def test_a_trial_is_repeated_if_the_machine_changed_its_speed(run, monkeypatch, times, trials, words):
    monkeypatch.setattr(machine, "fixed_work_ms", iter(times).__next__)
    monkeypatch.setattr(interference, "share_since", lambda *_: 0.0)
    scenario = Probe()
    found = run(scenario)
    assert (len(scenario.pids), len(found.records), len(found.done), found.complete) == (trials, 2, 2, True)
    assert content.describe_drift(found).strip().endswith(words)


def test_a_round_that_other_programs_disturbed_throughout_is_not_repeated(run, monkeypatch):
    monkeypatch.setattr(machine, "fixed_work_ms", iter([4, 4, 4, 8]).__next__)
    monkeypatch.setattr(interference, "share_since", lambda *_: 0.7)
    assert [each["attempt"] for each in run(Probe()).done] == [1, 1]


def test_a_base_port_reaches_the_clusters_of_the_command(tmp_path, monkeypatch):
    ranges = []
    monkeypatch.setattr(Idle, "prepare", lambda _, layout: ranges.append(layout.ports))
    monkeypatch.setitem(SYSTEMS, "etcd", Idle)
    assert invoke(tmp_path, "--only etcd --scenario hot-key --quick --base-port 9000").exit_code == 0
    assert ranges == [range(9001, 9051)]


def test_a_failed_trial_is_reported_and_resume_repeats_only_that(run):
    found = run(Probe(LoadFailed("broken")), (Other, Idle))
    assert ([each["text"] for each in found.failures], len(found.records), found.complete) == (["broken"], 2, False)
    scenario = Probe()
    found = run(scenario, resume=True)
    assert (len(scenario.pids), len(found.records), found.complete) == (1, 2, True)


def test_an_interrupted_run_is_saved_and_resumed(run, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        run(Probe(KeyboardInterrupt()))
    saved = Results.load(tmp_path / "out.json")
    assert (len(saved.records), saved.skipped, saved.complete) == (2, ["probe, other, round 1"], False)
    assert not run(Probe(), [Idle], resume=True).complete
    found = run(Probe(), resume=True)
    assert (len(found.records), found.complete) == (2, True)


def test_saved_results_stay_until_a_new_run_has_a_sample(run, tmp_path):
    run(Probe())
    run(Probe(), minutes=0.0)
    assert Results.load(tmp_path / "out.json").complete


def test_a_sample_is_discarded_if_a_node_exits(run):
    class Crashing(Idle):
        def load_command(self, load, numbers):
            self.kill(2)
            return super().load_command(load, numbers)

    found = run(Probe(), [Crashing])
    assert (found.records, found.failures[0]["text"]) == ([], "idle: node 2 ended under load with exit code -9")


def test_missing_and_skipped_systems_are_named(run):
    class Absent(Idle):
        name = "absent"

        def install(self):
            raise Missing("not installed")

    class Optional(Other):
        scenarios = frozenset({"another"})

    found = run(Probe(), [Absent, Optional, Idle])
    assert (found.left_out, found.unfit) == ({"absent": "not installed"}, {"probe": {"other": "skipped by default"}})
    assert found.complete
    assert run(Probe(), [Optional], exhaustive=True).systems("probe") == ["other"]


def test_a_long_warm_up_runs_once_and_its_cluster_is_reused(run):
    loads = []

    class Jit(Idle):
        warmup_s = 45.0

        def load_command(self, load, numbers):
            loads.append(load.seconds)
            return super().load_command(load, numbers)

    scenario = Probe()
    run(scenario, [Jit], repeats=2)
    assert (loads, len(set(scenario.pids))) == ([45.0, 0.1, 0.1], 1)


def test_the_again_option_keeps_old_records_until_it_replaces_them(run):
    run(Probe())
    found = run(Probe(), resume=True, again=True, minutes=0.0)
    assert (len(found.records), len(found.skipped)) == (2, 2)
    scenario = Probe()
    assert len(run(scenario, resume=True).records) == len(scenario.pids) == 2


def test_resume_refuses_another_pace_or_machine(run, tmp_path):
    found = run(Probe(), minutes=0.0)
    with pytest.raises(ValueError, match="seconds is 9"):
        run(Probe(), seconds=9, resume=True)
    found.about["machine"]["kernel"] = "other"
    found.save(tmp_path / "out.json")
    with pytest.raises(ValueError, match="add --again --scenario probe"):
        run(Probe(), resume=True)
    assert run(Probe(), resume=True, again=True).complete


def invoke(tmp_path, arguments):
    return CliRunner().invoke(main, ["--dir", str(tmp_path), "--out", str(tmp_path / "out.json"), *arguments.split()])


def test_resume_remembers_the_options_and_writes_the_report(tmp_path):
    options = "--only leaderless-threaded --scenario offered-load --quick --seconds 0.3"
    assert invoke(tmp_path, f"{options} --minutes 0").exit_code == 3
    assert invoke(tmp_path, "--resume").exit_code == 0
    assert Results.load(tmp_path / "out.json").records[0]["data"]["max_ms"], "a call succeeded, however late"
    assert "## Latency by offered load" in (tmp_path / "README.md").read_text()


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ("--only mysql", "'mysql' is not one of"),
        ("--scenario weather", "'weather' is not one of"),
        ("--render", "holds no results"),
        ("--again --scenario ycsb", "--again needs --resume and --scenario"),
        ("--again --resume --scenario ycsb --only etcd", "cannot be combined with --only"),
    ],
)
def test_invalid_options_are_refused(tmp_path, arguments, error):
    result = invoke(tmp_path, arguments)
    assert result.exit_code == 2
    assert error in result.output


def test_a_quick_run_compiles_nothing():
    assert not any("compiled" in name for name in new_defaults(quick=True).systems)
