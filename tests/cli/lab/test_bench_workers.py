"""`paxoskv bench --workers`. It forks, so it runs in its own process and not among the threads of pytest."""

import contextlib
import json
import os
import signal
import subprocess
from pathlib import Path

import pytest
from cli.calling import PROGRAM, program, rows
from click.testing import CliRunner
from client.fake_node import threaded_nodes
from harness.processes import is_running, started
from harness.waiting import eventually

from paxoskv.cli import main


@contextlib.contextmanager
def running_workers(*options, calls=100):
    """Yield a long run and the pids of its two workers, once they have made some calls."""
    command = [*PROGRAM, "bench", "--workers", "2", "--duration", "7200", "--keys", "20", "--no-load", *options]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "start_new_session": True}
    with threaded_nodes(1) as nodes, started([*command, "--endpoints", nodes.endpoints], **pipes) as process:
        nodes.until(lambda node: len(node.seen) >= calls)
        workers = list(map(int, Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()))
        assert len(workers) == 2
        yield process, workers


def test_the_increments_of_all_workers_add_up_and_their_cpu_time_is_reported(environment):
    options = ["--workers", "3", "--op", "incr", "--distribution", "one-key", "--timeline", "--json"]
    for duration in ("0.3", "2", "20"):  # A stalled machine may complete no call in a short run.
        found = json.loads(program("bench", *options, "--duration", duration, env=environment).stdout)
        if found["operations"]:
            break
    assert (found["driver"], found["clients"], found["processes"], len(found["gaps_ms"])) == ("workers", 3, 3, 3)
    assert found["counter"]["final"] == found["counter"]["acknowledged"] >= found["operations"] > 0
    assert sum(found["timeline"]["ok"]) == found["operations"]
    assert found["client_cpu_us"] > 0


def test_ctrl_c_ends_a_long_pause_and_prints_what_was_measured():
    with running_workers("--pause", "1h", calls=1) as (process, workers):
        os.killpg(process.pid, signal.SIGINT)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, errors) == (0, "")
    table = rows(output)
    assert table["load"][0].startswith("2 workers with pauses of 3,600,000 ms")
    assert table["operations"][0].startswith("1 in "), "the second worker's first call is due after half a pause"
    assert "client CPU per call (µs)" in table
    assert not any(map(is_running, workers))


def test_sigterm_to_one_worker_ends_the_measurement_of_all():
    with running_workers("--json") as (process, workers):
        os.kill(workers[1], signal.SIGTERM)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, errors) == (0, "")
    assert json.loads(output)["duration_s"] < 600


def test_a_dead_worker_is_named_and_ends_the_others():
    with running_workers("--json") as (process, workers):
        os.kill(workers[1], signal.SIGKILL)
        output, errors = process.communicate(timeout=60)
    assert (process.returncode, json.loads(output)["error"]) == (3, "load-failed")
    assert f"(pid {workers[1]}) was killed by signal 9" in errors
    assert not any(map(is_running, workers))


@pytest.mark.parametrize(("pause", "calls"), [("0", 100), ("1h", 1)])
def test_forked_workers_exit_silently_with_their_parent(pause, calls):
    with running_workers("--pause", pause, calls=calls) as (process, workers):
        process.kill()
        assert process.communicate(timeout=60) == ("", "")
        eventually(lambda: not any(map(is_running, workers)))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--pause 50ms", "add --workers"),
        ("--workers 2 --clients 4", "--workers sets"),
        ("--workers 2 --driver client", "--workers sets"),
        ("--workers 4 --processes 2", "omit --processes"),
        ("--workers 2 --route any", "--route applies only"),
        ("--workers 257", "--workers"),
        ("--driver workers --clients 257", "lower --clients"),
    ],
)
def test_options_that_do_not_fit_workers_are_refused(arguments, message):
    result = CliRunner().invoke(main, ["bench", *arguments.split()])
    assert result.exit_code == 2
    assert message in result.stderr
