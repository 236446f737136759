"""A pytest plugin that keeps `make test` quick by failing unmarked tests that start a process.

Session-scoped fixtures are exempt, because they run once per worker. So is a node's Lua worker: it starts with the
first script, so the test that starts it depends on which tests run.
"""

import multiprocessing.util
import sys
from collections.abc import Generator
from pathlib import Path
from typing import Any

import pytest

_MARKERS = ("extended", "slow", "smoke")
# The audit events that start a process, and the position of the command among their arguments.
_EVENTS = {"subprocess.Popen": 1, "os.posix_spawn": 1, "os.system": 0, "os.fork": None, "os.forkpty": None}
_LUA_WORKER = "paxoskv.server.redis.atomic.worker"

_started: list[str] = []
"""The commands started since the last test report."""
_process_fixtures: dict[tuple[Path, str | None], str] = {}
"""A command started by each module-scoped fixture, by the fixture's file and name."""


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in _EVENTS:
        position = _EVENTS[event]
        command = event if position is None else str(arguments[position])
        if _LUA_WORKER not in command:
            _started.append(command)


def pytest_configure(config: pytest.Config) -> None:
    sys.addaudithook(_audit)
    # The "spawn" start method of multiprocessing raises none of these events.
    spawn = multiprocessing.util.spawnv_passfds

    def record_spawn(*arguments: Any) -> int:
        _started.append("a multiprocessing worker")
        return spawn(*arguments)

    patch = pytest.MonkeyPatch()
    patch.setattr(multiprocessing.util, "spawnv_passfds", record_spawn)
    config.add_cleanup(patch.undo)


def pytest_runtest_logstart() -> None:
    _started.clear()


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, object, object]:
    before = len(_started)
    try:
        return (yield)
    finally:
        if request.scope == "session":
            del _started[before:]
        elif request.scope == "module" and _started[before:]:
            _process_fixtures[request.path, request.fixturename] = _started[before]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail the report rather than the call that starts the process, whose caller may catch the error or hang."""
    report = yield
    # A fixture counts even if an earlier test set it up, so that the result does not depend on which tests run.
    commands = (_process_fixtures.get((item.path, name)) for name in getattr(item, "fixturenames", ()))
    _started.extend(filter(None, commands))
    # Teardown is exempt, because the last test of a file or session also tears down the fixtures of other tests.
    if _started and report.passed and report.when != "teardown" and not any(map(item.get_closest_marker, _MARKERS)):
        report.outcome = "failed"
        report.longrepr = (
            f"this quick test started a process: {_started[0][:300]}\n"
            "Add @pytest.mark.extended, or use the cluster fixture and click's CliRunner (see CONTRIBUTING.md)."
        )
    _started.clear()
    return report
