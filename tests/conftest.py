"""Loads the shared fixtures, and isolates the tests from inherited signal settings."""

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator

import hypothesis
import pytest

pytest_plugins = [
    f"harness.{name}"
    for name in ("cpu_time", "failed_seed", "fork_server", "logins", "shared", "steady_clock", "tiers", "scheduling")
]
# These need root or large installations, so they run only when they are named, as by `make test-hosts`.
collect_ignore = ["applications", "hosts", "kubernetes", "libraries", "machine"]

# The same examples in every run, and no deadline that a busy machine could miss.
hypothesis.settings.register_profile(
    "seeded", derandomize=True, database=None, deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("seeded")

# Many containers set PYTHONDONTWRITEBYTECODE. Every worker of every run would then spend 20 s rewriting assertions.
sys.dont_write_bytecode = False

# Nodes that a test starts by hand skip the founder's wait too, and the fork server has the launcher's environment.
os.environ["PAXOSKV_FOUND_AT_ONCE"] = "1"

# Background jobs (`make test &`) ignore SIGINT. Child processes would inherit that and fail the Ctrl-C tests.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _ignore(_number: int, _frame: object) -> None:
    """Ignore a signal in this process only. Unlike SIG_IGN, a handler is not inherited across exec."""


def pytest_configure(config: pytest.Config) -> None:
    # Under nohup, nodes would inherit an ignored SIGHUP. A no-op handler protects only this process. The xdist
    # controller keeps SIG_IGN so that its workers can detect it.
    runs_tests = "PYTEST_XDIST_WORKER" in os.environ or not config.getoption("numprocesses", None)
    if runs_tests and signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, _ignore)


def pytest_report_header() -> str:
    """Report free space, because a full disk causes many unrelated-looking failures."""
    folder = tempfile.gettempdir()
    free_gb = shutil.disk_usage(folder).free / 1e9
    return f"free space in {folder}: {free_gb:.1f} GB (the tests need 2 GB; set TMPDIR to use another disk)"


def pytest_collection_finish() -> None:
    """Exclude the long-lived test items and modules from garbage collection."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True, scope="session")
def _skip_machine_wide_syncs() -> Iterator[None]:
    """A benchmark that runs in this process would otherwise wait for the files of all other tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("os.sync", lambda: None)
        yield


@pytest.fixture(autouse=True)
def _check_gc_enabled() -> Iterator[None]:
    """Fail a test that leaves the garbage collector off, which would leak memory and hide ResourceWarnings."""
    yield
    if not gc.isenabled():
        gc.enable()
        pytest.fail("this test left the garbage collector disabled; run the node in a separate process")


@pytest.fixture
def without_garbage_collector() -> Iterator[None]:
    """Leave reference cycles in memory. A node does so for a long time, because a full collection would pause it."""
    gc.disable()
    yield
    gc.enable()
