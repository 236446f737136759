"""The compiled and interpreted builds produce identical simulation traces for the same seed."""

import json
import os
import subprocess
import sys
from pathlib import Path
from subprocess import PIPE

import pytest
from harness.digests import digest

COMPILED = os.environ["PAXOSKV_COMPILED"]
TESTS = Path(__file__).parents[1]
SEEDS = 40

pytestmark = pytest.mark.extended


def begun(code: str, *arguments: str) -> "subprocess.Popen[str]":
    """A program that the compiled build runs, started in the folder of the sources."""
    return subprocess.Popen([COMPILED, "-P", "-c", code, *arguments], stdout=PIPE, text=True, cwd=TESTS.parent)


def words(process: "subprocess.Popen[str]") -> list[str]:
    """What it prints until it has ended well."""
    printed, _ = process.communicate()
    assert process.returncode == 0
    return printed.split()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_both_builds_produce_the_same_traces(mode: str) -> None:
    code = "import sys; from paxoskv.core.build import COMPILED; sys.path.insert(0, sys.argv[1])\n"
    code += f"from harness.digests import digest; print(COMPILED, *[digest(seed, {mode!r}) for seed in range({SEEDS})])"
    # Side by side: there are two cores nearly everywhere.
    other = begun(code, str(TESTS))
    own = [digest(seed, mode) for seed in range(SEEDS)]
    assert words(other) == ["True", *own]


def test_what_failed_comes_back_from_another_process() -> None:
    """It could not be unpickled there, and the run never ended."""
    code = """
import multiprocessing
from paxoskv.sim.engine.simulation import Failure
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(Failure, ("liveness", "stuck")))
"""
    assert words(begun(code)) == ["Failure(kind='liveness',", "message='stuck')"]


def test_a_process_that_a_compiled_one_starts_is_compiled_too() -> None:
    """Though ``python -m paxoskv`` would find the sources in this folder."""
    code = "import subprocess; from paxoskv.tools.local.launcher import own_python\n"
    code += "subprocess.run([*own_python(), '-m', 'paxoskv', '--version'], check=True)"
    assert words(begun(code))[-1] == "(compiled)"
    command = [sys.executable, "-c", code]
    own = subprocess.run(command, capture_output=True, text=True, check=True, cwd=TESTS.parent).stdout
    assert "(compiled)" not in own


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_compiled_build_passes_system_simulations_with_watchers(mode: str) -> None:
    options = f"simulate --system --mode {mode} --seeds 0:3 --jobs 1 --change watchers=2 --change duration_s=2 --json"
    printed = words(begun("from paxoskv.cli import main; main()", *options.split()))
    assert json.loads(" ".join(printed))["marks"]["watch event"] > 0
