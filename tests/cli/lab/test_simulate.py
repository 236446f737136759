"""`paxoskv simulate`: options, output and signals. The simulations themselves are tested in tests/sim."""

import contextlib
import json
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from harness.processes import started

from paxoskv.cli import INTERRUPTED, main

LINUX = sys.platform == "linux"
PROGRAM = [sys.executable, "-m", "paxoskv", "simulate"]


def simulate(*arguments: str) -> Result:
    return CliRunner().invoke(main, ["simulate", *arguments], prog_name="paxoskv")


def test_a_passing_run_exits_with_0_and_reports_its_outcomes() -> None:
    result = simulate("--seeds", "0:3", "--ops", "20", "--jobs", "1", "--json")
    found = json.loads(result.stdout)
    assert (result.exit_code, found["universes"], found["failures"], found["interrupted"]) == (0, 3, [], False)
    assert sum(found["outcomes"].values()) > 0


@pytest.mark.parametrize(
    ("seeds", "message"),
    [
        ("x", "'x' is neither"),
        ("3:3", "empty range"),
        ("0:1000000000000", "names more than 1,000,000,000 seeds"),
    ],
)
def test_invalid_seeds_are_refused(seeds: str, message: str) -> None:
    result = simulate("--seeds", seeds)
    assert result.exit_code == 2
    assert message in " ".join(result.stderr.split())


@pytest.mark.parametrize("change", ["nodes=0", "operations=-1", "loss=2", "loss=nan", "turn_s=-1", "turn_s=inf"])
def test_invalid_changes_are_refused(change: str) -> None:
    result = simulate("--seeds", "1", "--change", change)
    assert result.exit_code == 2
    assert f"'{change}' is out of range" in result.stderr


def test_changes_invalid_for_any_seed_are_refused() -> None:
    result = simulate("--seeds", "0:1000", "--ops", "5", "--jobs", "1", "--change", "faults=4")
    assert result.exit_code == 2
    assert "faults='4': seed " in result.stderr


def test_a_fault_index_outside_the_seeds_faults_is_refused() -> None:
    """Covers a seed without faults, and a negative index, which Python would count from the end."""
    result = simulate("--seeds", "7", "--change", "faults=0")
    assert result.exit_code == 2
    assert "seed 7 has 0" in " ".join(result.stderr.split())
    result = simulate("--seeds", "17", "--change", "faults=-1")
    assert result.exit_code == 2
    assert "faults='-1': seed 17 has " in result.stderr


def test_the_examples_in_the_help_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = CliRunner().invoke(main, ["simulate", "--help"]).stdout
    examples = re.findall(r"^ +paxoskv (simulate .*)$", text, re.MULTILINE)
    assert len(examples) == 6
    for example in examples:
        result = CliRunner().invoke(
            main, [*shlex.split(re.sub("0:1000?", "0:2", example)), "--ops", "10", "--jobs", "1"]
        )
        assert result.exit_code == 0, (example, result.stderr)


def children(pid: int) -> list[str]:
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def handles_interrupts(pid: str) -> bool:
    """Return whether the process exists and has installed its SIGINT handler."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return False
    caught = next(line for line in lines if line.startswith("SigCgt:"))
    return bool(int(caught.split()[1], 16) >> (signal.SIGINT - 1) & 1)


def expect_interrupted_summary(process: subprocess.Popen[str], terminal: int) -> bytes:
    """Check that an interrupted run printed its summary, and return its remaining terminal output."""
    output, _ = process.communicate(timeout=60)
    seen = b""
    with contextlib.suppress(OSError):  # Linux reports a closed terminal as EIO.
        while more := os.read(terminal, 4096):
            seen += more
    os.close(terminal)
    assert process.returncode == INTERRUPTED
    assert "interrupted;" in output
    return seen


@pytest.mark.parametrize("jobs", ["1", pytest.param("2", marks=pytest.mark.skipif(not LINUX, reason="reads /proc"))])
def test_ctrl_c_reports_completed_runs(jobs: str) -> None:
    """The seed range would take days, so simulations must be generated lazily."""
    ours, theirs = pty.openpty()
    with started(
        [*PROGRAM, "--seeds", "0:1000000000", "--ops", "5", "--jobs", jobs],
        stdout=subprocess.PIPE,
        stderr=theirs,
        start_new_session=True,
    ) as process:
        os.close(theirs)
        seen = b""
        while b"runs" not in seen:
            seen += os.read(ours, 4096)
        while jobs == "2" and sum(map(handles_interrupts, children(process.pid))) < 2:
            assert process.poll() is None
        os.killpg(process.pid, signal.SIGINT)  # Signal the workers too, as a terminal does.
        seen += expect_interrupted_summary(process, ours)
    assert b"KeyboardInterrupt" not in seen


@pytest.mark.parametrize("jobs", ["1", "2"])
def test_sigterm_reports_completed_runs(jobs: str) -> None:
    """`timeout` sends SIGTERM. Orphaned workers would each print a broken-pipe traceback."""
    command = [*PROGRAM, "--seeds", "0:1000000000", "--ops", "5", "--jobs", jobs]
    ours, theirs = pty.openpty()
    with started(command, stdout=subprocess.PIPE, stderr=theirs) as process:
        os.close(theirs)
        seen = b""
        while b"runs" not in seen:
            seen += os.read(ours, 4096)
        process.send_signal(signal.SIGTERM)
        seen += expect_interrupted_summary(process, ours)
    assert b"Traceback" not in seen


@pytest.mark.parametrize("mode", ["paxos", "raft"])
def test_the_summary_shows_the_reference_check_in_paxos_mode(mode: str) -> None:
    output = simulate("--mode", mode, "--seeds", "0", "--change", "operations=20", "--jobs", "1").stdout
    checked = re.search(r"^checked against the reference: .*votes checked \d+", output, re.M)
    assert bool(checked) is (mode == "paxos"), output
