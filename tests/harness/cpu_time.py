"""A pytest plugin that records each test's CPU time, which depends far less on the machine's load than its duration.

A test is charged for its fixtures, and for the processes that end during it. A shared cluster is therefore charged to
the test that stops it.
"""

import json
import resource
from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

_FILES_SHOWN = 10
_charged_s = 0.0


def _used_s() -> float:
    usages = map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--cpu-times", type=Path, metavar="FILE", help="Write each test's CPU seconds to this JSON file.")


def pytest_configure(config: pytest.Config) -> None:
    if (path := config.getoption("cpu_times")) and not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Summary(path))


def pytest_collection_finish() -> None:
    global _charged_s
    _charged_s = _used_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Put the time on the report, which pytest-xdist sends from the worker to the controller."""
    global _charged_s
    report = yield
    before, _charged_s = _charged_s, _used_s()
    report.cpu_s = _charged_s - before
    return report


class _Summary:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._tests: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._tests[report.nodeid] += getattr(report, "cpu_s", 0.0)  # The report of a crashed worker has none.

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        self._path.write_text(json.dumps({name: round(each, 3) for name, each in self._tests.most_common()}, indent=0))
        files: Counter[str] = Counter()
        for name, seconds in self._tests.items():
            files[name.partition("::")[0]] += seconds
        terminalreporter.section(f"{files.total():.0f} CPU seconds; each test's share is in {self._path}")
        for name, seconds in files.most_common(_FILES_SHOWN):
            terminalreporter.line(f"{seconds:6.1f} {name}")
