"""Several `celery beat` processes with the example's scheduler, one worker, and Redis as the broker."""

import shlex
import time
from itertools import pairwise

import pytest
from harness.manual import example
from harness.waiting import eventually

from paxoskv.tools.local.launcher import free_ports

# The first two hosts race for every run. The third finds each run due 45 s later, if it has not been recorded.
SKEWS_S = (0, 0, -45)


def read_runs(programs, entry):
    """Return the times of the previous claim and of its own for each run, and fail if one is a repeat."""
    lines = [line.split() for line in programs.read_lines("runs")]
    runs = sorted((float(previous), float(claimed)) for name, previous, claimed in lines if name == entry)
    for (_, first), (_, second) in pairwise(runs):
        if second - first < 30 - 1e-3 if entry == "interval" else second // 60 <= first // 60:
            pytest.fail(f"{entry} ran twice, at {first} and {second}")
    return runs


def test_each_run_is_sent_once_unless_its_host_dies_between_claiming_and_sending(nodes, programs):
    def start_beats():
        command = shlex.split(example("docs/guides/applications.md", "celery --app"))
        return [programs.start(f"beat{n}", *command, SKEW=str(skew)) for n, skew in enumerate(SKEWS_S)]

    def wait_for_runs(count):
        goals = {entry: len(read_runs(programs, entry)) + count for entry in ("interval", "crontab")}
        eventually(lambda: all(len(read_runs(programs, entry)) >= goal for entry, goal in goals.items()))

    def count_lost_runs():
        chains = [pairwise(read_runs(programs, entry)) for entry in ("interval", "crontab")]
        return sum(claimed != previous for chain in chains for (_, claimed), (previous, _) in chain)

    [port] = free_ports(1)
    programs.environment |= {"BROKER": f"redis://127.0.0.1:{port}", "ORIGIN": str(time.time())}
    programs.start("redis", "redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "")
    programs.start("worker", "celery", "--app", "tasks", "worker", "--pool", "solo", "--without-mingle", SKEW="0")
    beats = start_beats()
    wait_for_runs(5)

    nodes.kill(1)
    nodes.pause(2)
    wait_for_runs(8)
    nodes.resume(2)
    nodes.pause(3)
    wait_for_runs(8)
    eventually(lambda: count_lost_runs() == 0)

    # Each host dies with a claim. The slow one is the last, and sends alone for a while.
    for survivors in (2, 1, 0):
        wait_for_runs(3)
        (programs.folder / "die").touch()
        eventually(lambda survivors=survivors: sum(beat.poll() is None for beat in beats) == survivors)
    start_beats()
    wait_for_runs(5)
    eventually(lambda: count_lost_runs() == len(beats))

    # The runs that an outage has delayed are not sent in a burst, which `read_runs` would find.
    nodes.kill(2)
    time.sleep(3)
    nodes.restart(2)
    wait_for_runs(3)
    eventually(lambda: count_lost_runs() == len(beats))
