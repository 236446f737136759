"""Risk and recorded times decide the tiers, and each tier keeps what CONTRIBUTING.md promises."""

import json
import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from harness import long_cases, tiers
from harness.cpu_time import Cost

ROOT = Path(__file__).parents[1]
SAMPLE = """
import multiprocessing, os, subprocess, time
import pytest

def start(): subprocess.run(["true"], check=True)
def work():
    end = time.process_time() + 0.4
    while time.process_time() < end: pass

@pytest.fixture(scope="module")
def process(): start()
@pytest.fixture(scope="module")
def costly(): work()

def test_long_first_user(process, costly): pass
def test_long_later_user_of_a_process(process): pass
def test_long_later_user_of_work(costly): pass
def test_long_computation(): work()
def test_long_subprocess(): start()
def test_long_system(): os.system("true")
def test_long_spawn():
    worker = multiprocessing.get_context("spawn").Process(target=int)
    worker.start()
    worker.join()
@pytest.mark.skip
def test_long_where_it_is_not_skipped(): pass
def test_long_where_it_does_not_skip_itself(): pytest.skip()
def test_short(): pass
"""


@pytest.fixture
def run_pytest(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "pytest.ini").touch()
    long_cases.save(tmp_path, {"tests/test_sample.py::test_renamed": 1.0, "tests/test_deleted.py::test": 1.0})

    def run(source, *arguments, code=0):
        (tmp_path / "tests/test_sample.py").write_text(source)
        plugins = ["-pxdist.plugin", *[f"-pharness.{name}" for name in ("cpu_time", "tiers", "failed_seed")]]
        environment = os.environ | {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", *plugins, *arguments]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout

    return run


def test_a_new_case_is_quick_until_its_time_is_recorded(run_pytest, tmp_path):
    output = run_pytest(SAMPLE, "-m", "quick")
    assert "8 passed" in output
    assert re.search(r"not listed .*test_long_subprocess", output)
    run_pytest(SAMPLE, "--record-times", "-n1")
    recorded = json.loads((tmp_path / long_cases.FILE).read_text())
    assert {file: [*cases] for file, cases in recorded.items()} == {
        "tests/test_sample.py": sorted(re.findall(r"test_long\w+", SAMPLE))
    }
    run_pytest(SAMPLE, "--record-times", "tests/test_sample.py::test_short")
    assert "1 passed, 9 deselected" in run_pytest(SAMPLE, "-m", "quick")


def test_a_run_over_its_budget_says_so_and_passes(run_pytest):
    source = "from harness import tiers\ndef test(): tiers.QUICK_BUDGET_S = 0"
    assert "over their budget" in run_pytest(source, "-m", "quick")


def test_a_tier_cannot_be_set_by_hand(run_pytest):
    assert "remove the marker" in run_pytest("import pytest\n@pytest.mark.slow\ndef test(): pass", "-mquick", code=1)


def test_a_search_that_crashes_prints_its_seed(run_pytest):
    source = "def test():\n    for seed in range(99): 1 / (seed - 6 * 7)"
    assert "test: seed = 42" in run_pytest(source, "-n1", code=1)


@pytest.mark.parametrize(
    ("old", "cost", "new"),
    [
        (None, Cost(0.09, has_passed=True), None),
        (None, Cost(0.01, wall_s=2, has_passed=True), 0.1),
        (0.1, Cost(0.09, has_passed=True), 0.1),
        (0.1, Cost(0.02, has_passed=True), None),
        (2.0, Cost(2.8, has_passed=True), 2.0),
        (2.0, Cost(4.0, has_passed=True), 4.0),
        (2.0, Cost(0.0), 2.0),
        (2.0, Cost(was_skipped=True), 2.0),
    ],
)
def test_only_a_clear_change_in_a_passing_case_changes_the_list(old, cost, new):
    assert long_cases.merge({"case": old} if old else {}, {"case": cost}).get("case") == new


def test_every_pattern_matches_a_case():
    """A renamed test would otherwise leave its tier unnoticed."""
    names = [name.removeprefix("tests/") for name in long_cases.load(ROOT)]
    selecting = (*tiers.ALWAYS_QUICK, *tiers.ALWAYS_IN_CI, *tiers.SAFETY_CRITICAL, *tiers.MUTANTS)
    assert not [pattern for pattern in selecting if "|" in pattern]
    patterns = (*selecting, *tiers.NOT_SAFETY_CRITICAL, *tiers.OUTSIDE_THE_BUDGET)
    assert not [pattern for pattern in patterns if not any(map(re.compile(pattern).match, names))]


def test_ci_collects_a_case_of_every_test_that_a_guarantee_cites():
    """This asks pytest, because the cheapest case in the list may no longer exist."""
    cited = tiers.cited_tests()
    files = sorted({name.partition("::")[0] for name in cited})
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-pno:cacheprovider", "-mnot slow", *files]
    collected = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    assert not cited - {name.partition("[")[0] for name in collected}


def test_a_budget_drops_no_ordinary_case_of_a_safety_critical_test():
    def assign(file):
        costs = {"partition": tiers.CI_TEST_S, "restart": tiers.CI_TEST_S, "search": 60.0}
        return [*tiers.assign({f"tests/{file}::test[{case}]": cost for case, cost in costs.items()}).values()]

    assert assign("sim/system/test_newly_named.py") == [tiers.EXTENDED, tiers.EXTENDED, tiers.SLOW]
    assert assign("cli/test_output.py") == [tiers.EXTENDED, tiers.SLOW, tiers.SLOW]


def test_every_test_with_a_case_of_up_to_five_seconds_has_one_in_ci():
    listed = long_cases.load(ROOT)
    in_ci = {name.partition("[")[0] for name, tier in tiers.assign(listed).items() if tier != tiers.SLOW}
    omitted = [name for name, seconds in listed.items() if seconds <= 5 and name.partition("[")[0] not in in_ci]
    assert omitted
    assert not [name for name in omitted if not re.search(r"^tests/(bench|comparison)/|/test_benchmark", name)]


def test_a_skipped_case_is_not_quick_until_it_is_measured():
    name = "tests/sim/system/test_no_stall.py::test"
    listed = long_cases.merge({}, {name: Cost(was_skipped=True)})
    assert tiers.assign(listed) == {name: tiers.EXTENDED}
    assert long_cases.merge(listed, {name: Cost(0.01, has_passed=True)}) == {}
    assert long_cases.merge(listed, {name: Cost(0.01, is_heavy=True, has_passed=True)}) == {name: 0.1}


def test_ci_has_a_raft_case_of_each_front_end():
    assigned = tiers.assign(long_cases.load(ROOT))
    raft = [name for name, tier in assigned.items() if tier != tiers.SLOW and tiers.is_raft_variant(name)]
    for front_end in tiers.FRONT_ENDS:
        assert any(tiers.matches(name, front_end) for name in raft), front_end


def test_the_workflow_and_the_image_use_the_python_that_the_package_requires():
    version = (ROOT / ".python-version").read_text().strip()
    assert tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"] == f">={version}"
    for name in (".github/workflows/ci.yml", "deploy/Dockerfile"):
        assert set(re.findall(r"python:([0-9.]+)", (ROOT / name).read_text())) == {version}
