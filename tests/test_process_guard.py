"""The plugin that keeps processes out of the quick tests."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

SAMPLE = """
import multiprocessing, os, subprocess
import pytest

def start(): subprocess.run(["true"], check=True)

@pytest.fixture(scope="session")
def per_session(): start()
@pytest.fixture(scope="module")
def lazily_shared(request): request.getfixturevalue("per_session")
@pytest.fixture(scope="module")
def per_module(): start()

def test_allowed_without_a_process(): pass
def test_allowed_session_fixture(lazily_shared): pass
@pytest.mark.extended
def test_allowed_extended(): start()
@pytest.mark.slow
def test_allowed_slow(): start()
@pytest.mark.smoke
def test_allowed_smoke(per_module): pass

def test_refused_fixture_of_an_earlier_test(per_module): pass
def test_refused_subprocess(): start()
def test_refused_system(): os.system("true")
def test_refused_spawn():
    worker = multiprocessing.get_context("spawn").Process(target=int)
    worker.start()
    worker.join()

def test_allowed_after_a_refusal(): pass
"""


@pytest.mark.extended
def test_only_unmarked_tests_that_start_a_process_fail(tmp_path: Path) -> None:
    (tmp_path / "test_sample.py").write_text(SAMPLE)
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "harness.process_guard", "-rA"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(Path(__file__).parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    passed = re.findall(r"^PASSED \S+::(\w+)", done.stdout, re.M)
    failed = re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", done.stdout, re.M)
    assert passed == re.findall(r"test_allowed\w+", SAMPLE), done.stdout
    assert sorted(failed) == sorted(re.findall(r"test_refused\w+", SAMPLE))
    assert "this quick test started a process: ['true']" in done.stdout
