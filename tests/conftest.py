"""What the processes that share the tests (pytest-xdist) must not share, and what they must not inherit."""

import gc
import os
import shutil
import signal
import tempfile
from collections.abc import Iterator

import pytest

from paxoskv.local import launcher

_SLOW_FOLDERS = ("bench", "cli", "comparison", "compat", "server", "sim", "storage", "verify")

# A shell has what it runs in the background ignore Ctrl-C, and that is inherited: `make test &` would find commands
# that Ctrl-C does not end.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _ignore(_number: int, _frame: object) -> None:
    """What is handled, and not ignored, is as ever in the processes that are started from here."""


def pytest_configure(config: pytest.Config) -> None:
    _give_each_its_ports()
    # nohup has SIGHUP ignored, and that is inherited, too: `nohup make test` would find nodes that SIGHUP does not end.
    # With a handler in its place this process still survives its terminal, and what it starts does not. The one that
    # only hands out tests leaves all as it is, for the others to see.
    runs_tests = "PYTEST_XDIST_WORKER" in os.environ or not config.getoption("numprocesses", None)
    if runs_tests and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _ignore)


def pytest_report_header() -> str:
    """A full disk fails hundreds of tests, each in a way of its own."""
    folder = tempfile.gettempdir()
    free_gb = shutil.disk_usage(folder).free / 1e9
    return f"room in {folder}: {free_gb:.1f} GB (all tests together need 2; TMPDIR names another place)"


def pytest_xdist_auto_num_workers() -> int:
    """One more than there are cores: many tests mostly wait for a node."""
    return (os.cpu_count() or 1) + 1


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Slow files first, so that no process is left alone with one at the end."""
    items.sort(key=lambda item: item.path.parent.name not in _SLOW_FOLDERS)


def pytest_collection_finish() -> None:
    """Thousands of tests and all that they import stay: no collection need look at them again."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _collector_stays_on() -> Iterator[None]:
    """A node turns it off in its process. Here, the tests after that would take 2 GB, and nobody would be warned of
    what they leave open."""
    yield
    if not gc.isenabled():
        gc.enable()
        pytest.fail("this test has left the garbage collector off; a node belongs in a process of its own")


def _give_each_its_ports() -> None:
    """Base ports: between the choice of free ones and a node's taking them another process would choose them, too, once
    in some dozen runs."""
    count = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    number = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    ports = launcher.FREE_BASE_PORTS
    share = len(ports) // count
    launcher.FREE_BASE_PORTS = ports[number * share : (number + 1) * share]
