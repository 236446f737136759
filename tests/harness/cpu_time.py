"""A pytest plugin that measures what each case costs. CPU time depends far less on the machine's load than duration.

A case's cost must not depend on which other cases run. It therefore excludes the fixtures that cases share, and says
only whether the case needs a costly one. The total of a run includes everything but collection.
"""

import contextlib
import json
import multiprocessing.util
import os
import resource
import sys
import time
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass
from pathlib import Path

import pytest

_FILES_SHOWN = 5
_COSTLY_FIXTURE_S = 0.3
_PROCESS_EVENTS = {"subprocess.Popen", "os.posix_spawn", "os.system", "os.fork", "os.forkpty"}
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")


@dataclass
class Cost:
    cpu_s: float = 0.0
    """Of the case and its processes, without shared fixtures."""
    wall_s: float = 0.0
    is_heavy: bool = False
    """Whether it starts a process, or needs a shared fixture that is costly or has processes."""
    total_cpu_s: float = 0.0
    """All that was used during the case."""
    has_passed: bool = False
    was_skipped: bool = False


COSTS = pytest.StashKey[dict[str, Cost]]()


def _children_s():
    """Return the CPU time of the children that have ended and, on Linux, of the main thread's running ones."""
    usage, ticks = resource.getrusage(resource.RUSAGE_CHILDREN), 0
    with contextlib.suppress(OSError), open(f"/proc/self/task/{os.getpid()}/children") as children:
        for pid in children.read().split():
            with contextlib.suppress(OSError), open(f"/proc/{pid}/stat") as stat:
                ticks += sum(map(int, stat.read().rpartition(")")[2].split()[11:15]))
    return usage.ru_utime + usage.ru_stime + ticks / _TICKS_PER_S


def _read_clocks():
    return Counter(own=time.process_time(), children=_children_s(), wall=time.monotonic())


class _Meter:
    """Runs in the process that runs the tests, and puts the measurements on their reports."""

    def __init__(self):
        self.processes = 0
        self._heavy_fixtures = set()

    def count_process(self, event, _arguments):
        if event in _PROCESS_EVENTS:
            self.processes += 1

    def pytest_collection_finish(self):
        self._ended = _read_clocks()

    def pytest_runtest_logstart(self):
        self.processes, self._shared = 0, Counter()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        began, processes, shared = _read_clocks(), self.processes, self._shared
        try:
            return (yield)
        finally:
            used = _read_clocks() - began
            self._shared = shared + used  # This includes the fixtures that it has requested.
            if self.processes > processes or used["own"] > _COSTLY_FIXTURE_S:
                self._heavy_fixtures.add(fixturedef)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item, call):
        report = yield
        if call.when == "call":
            # Teardown does not count, because the last case of a file also tears down the shared fixtures.
            used = _read_clocks() - self._ended - self._shared
            needs_heavy = not self._heavy_fixtures.isdisjoint(item._request._fixture_defs.values())
            is_heavy = bool(self.processes) or needs_heavy or "shared_cluster" in item.fixturenames
            cpu_s = used["own"] + (used["children"] if is_heavy else 0)
            report.cost = {"cpu_s": round(cpu_s, 3), "wall_s": round(used["wall"], 3), "is_heavy": is_heavy}
        elif call.when == "teardown":
            began, self._ended = self._ended, _read_clocks()
            report.cost = {
                "total_cpu_s": round(sum(self._ended[name] - began[name] for name in ("own", "children")), 4)
            }
        return report


class _Summary:
    """Runs in pytest-xdist's controller, which gets the reports of all workers."""

    def __init__(self, config):
        self._path = config.getoption("cpu_times")
        self._costs = config.stash[COSTS] = defaultdict(Cost)

    def pytest_runtest_logreport(self, report):
        cost = self._costs[report.nodeid]
        vars(cost).update(getattr(report, "cost", {}))
        cost.has_passed = report.passed and (report.when == "call" or cost.has_passed)
        cost.was_skipped |= report.skipped and not hasattr(report, "wasxfail")

    def pytest_terminal_summary(self, terminalreporter):
        if not self._path:
            return
        self._path.write_text(json.dumps({name: asdict(cost) for name, cost in self._costs.items()}, indent=1))
        files = Counter()
        for name, cost in self._costs.items():
            files[name.partition("::")[0]] += cost.total_cpu_s
        terminalreporter.section(f"{files.total():.0f} CPU seconds; each case's share is in {self._path}")
        for name, seconds in files.most_common(_FILES_SHOWN):
            terminalreporter.line(f"{seconds:6.1f} {name}")


def pytest_addoption(parser):
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help="Write each case's cost to this JSON file.")


def pytest_configure(config):
    config.pluginmanager.register(meter := _Meter())
    sys.addaudithook(meter.count_process)
    # The "spawn" start method of multiprocessing raises no audit event.
    spawn = multiprocessing.util.spawnv_passfds

    def count_and_spawn(*arguments):
        meter.processes += 1
        return spawn(*arguments)

    multiprocessing.util.spawnv_passfds = count_and_spawn
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Summary(config))
