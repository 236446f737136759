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
SEEDS = 20

pytestmark = pytest.mark.extended


def start_compiled(code: str, *arguments: str) -> "subprocess.Popen[str]":
    """Start the code on the compiled build, with the source tree as working directory."""
    return subprocess.Popen([COMPILED, "-P", "-c", code, *arguments], stdout=PIPE, text=True, cwd=TESTS.parent)


def output_words(process: "subprocess.Popen[str]") -> list[str]:
    """Wait for the process to succeed, and return its output split into words."""
    printed, _ = process.communicate()
    assert process.returncode == 0
    return printed.split()


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_both_builds_produce_the_same_traces(mode: str) -> None:
    code = "import sys; from paxoskv.core.build import COMPILED; sys.path.insert(0, sys.argv[1])\n"
    code += f"from harness.digests import digest; print(COMPILED, *[digest(seed, {mode!r}) for seed in range({SEEDS})])"
    # Run both builds in parallel, since most machines have two cores.
    other = start_compiled(code, str(TESTS))
    own = [digest(seed, mode) for seed in range(SEEDS)]
    assert output_words(other) == ["True", *own]


def test_a_failure_can_be_pickled_between_processes() -> None:
    """A run hangs if a worker's failure cannot be unpickled."""
    code = """
import multiprocessing
from paxoskv.sim.engine.simulation import Failure
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(Failure, ("liveness", "stuck")))
"""
    assert output_words(start_compiled(code)) == ["Failure(kind='liveness',", "message='stuck')"]


def test_a_child_of_a_compiled_process_is_compiled_too() -> None:
    """A plain ``python -m paxoskv`` would import the sources from the working directory."""
    code = "import subprocess; from paxoskv.tools.local.launcher import own_python\n"
    code += "subprocess.run([*own_python(), '-m', 'paxoskv', '--version'], check=True)"
    assert output_words(start_compiled(code))[-1] == "(compiled)"
    command = [sys.executable, "-c", code]
    own = subprocess.run(command, capture_output=True, text=True, check=True, cwd=TESTS.parent).stdout
    assert "(compiled)" not in own


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_compiled_build_passes_system_simulations_with_watchers(mode: str) -> None:
    options = f"simulate --system --mode {mode} --seeds 0:3 --jobs 1 --change watchers=2 --change duration_s=2 --json"
    printed = output_words(start_compiled("from paxoskv.cli import main; main()", *options.split()))
    assert json.loads(" ".join(printed))["marks"]["watch event"] > 0
