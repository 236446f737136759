"""No failed system call ends the supervisor or stops a node, and the supervisor still does its work afterwards.

The calls are not listed. A profile hook makes every function of Python's operating-system modules fail when it is first
reached by each chain of calls, so new code is covered too. The nodes are small scripts that speak the real protocol.
"""

import contextlib
import errno
import os
import signal
import socket
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
import tomlkit
from host.test_plan import edited, file_with, store_node
from host.test_steps import Lines

from paxoskv.host import supervisor
from paxoskv.host.children import Children
from paxoskv.host.directories import Host
from paxoskv.server.lifecycle.exits import EXIT_WITHDRAWN

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
SYSTEM_MODULES = ("posix", "io", "_io", "_socket")
PURE = ("fspath", "waitstatus_to_exitcode", "fileno", "detach", "__enter__")
# Logs each start, and ends when its socket does. SIGUSR2 makes it withdraw.
NODE = f"""
import os, select, signal
if os.path.exists(os.environ["PAXOSKV_DATA"] + "/removed"):
    os._exit(3)
signal.signal(signal.SIGUSR2, lambda *_: os._exit({EXIT_WITHDRAWN}))
with open(os.environ["STARTS"], "a") as starts:
    starts.write(f"{{os.path.basename(os.environ['PAXOSKV_DATA'])}} {{os.getpid()}}\\n")
os.write(0, b"READY=1\\n")
while not select.select([0], [], [], 0.01)[0]:
    os.write(0, b"WATCHDOG=1\\n")
"""


class Saboteur:
    """Fails each call `repeats` times."""

    def __init__(self, error, repeats):
        self.error, self.repeats, self.failures = error, repeats, Counter()

    def __call__(self, frame, event, function):
        if event == "c_call" and function.__name__ not in PURE:
            owner = type(function.__self__).__mro__ if function.__module__ is None else [function]
            if any(each.__module__ in SYSTEM_MODULES for each in owner):
                site = [function.__name__]
                while frame.f_code.co_filename != __file__:
                    site.append((frame.f_code, frame.f_lasti))
                    frame = frame.f_back
                if self.failures[tuple(site)] < self.repeats:
                    self.failures[tuple(site)] += 1
                    if function.__name__ in ("close", "__exit__"):
                        function.__self__.close()  # The kernel releases the descriptor in any case.
                    raise OSError(self.error, os.strerror(self.error))

    @contextlib.contextmanager
    def installed(self):
        def reinstall(frame, event, argument):  # Python removes a profile hook that has raised an exception.
            frame.f_trace_lines = False
            if sys.getprofile() is None:
                sys.setprofile(self)
            return reinstall

        sys.settrace(reinstall)
        try:
            yield
        finally:
            sys.settrace(None)
            sys.setprofile(None)


@pytest.fixture
def systemd(monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")  # The kernel chooses an abstract name.
        manager.setblocking(False)
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + manager.getsockname()[1:].decode())
        yield manager


@pytest.fixture(autouse=True)
def _only_own_children(monkeypatch):
    """The test's process has other children, which the supervisor must not collect."""
    started, spawn, wait = [], os.posix_spawn, os.waitpid

    def spawn_recorded(*arguments, **options):
        started.append(spawn(*arguments, **options))
        return started[-1]

    def wait_for_started(_, flags):
        for pid in started:
            if (ended := wait(pid, flags))[0]:
                started.remove(pid)
                return ended
        return 0, 0

    for name, function in (("posix_spawn", spawn_recorded), ("waitpid", wait_for_started)):
        monkeypatch.setattr(os, name, function)
    yield
    for pid in started:
        os.kill(pid, signal.SIGKILL)
        wait(pid, 0)


@pytest.mark.parametrize(("error", "repeats"), [(errno.EIO, 1), (errno.EMFILE, 3), (errno.EACCES, 2)])
def test_a_failure_at_any_system_call_stops_no_node(tmp_path, monkeypatch, systemd, error, repeats):
    def write(file):
        file.path.write_text(tomlkit.dumps(file.document))

    def pids(name):
        return [int(line.split()[1]) for line in starts.read_text().splitlines() if line.split()[0] == name]

    def run_until(condition):
        """Return the supervisor's exit code, if it ends first."""
        deadline = time.monotonic() + 60
        while not condition():
            assert time.monotonic() < deadline, "\n".join(log)
            with saboteur.installed():
                code = running.step(0.2)
            if code is not None:
                return code
            time.sleep(0.002)
        return None

    starts, log, saboteur = tmp_path / "starts", Lines(), Saboteur(error, repeats)
    starts.touch()
    write(first := file_with(tmp_path, 1))
    store_node(tmp_path / "data", first, 1)
    store_node(tmp_path / "7402", file_with(tmp_path, 2), 4, departed=(4,))
    (tmp_path / "7402/removed").touch()  # Like a real node, the script refuses this directory.
    variables = {"PAXOSKV_DATA": str(tmp_path / "data"), "STARTS": str(starts)}
    monkeypatch.setattr(supervisor, "STARTING_SILENCE_S_MAX", float("inf"))
    monkeypatch.setattr(supervisor, "SILENCE_S_MAX", float("inf"))
    running = supervisor.Supervisor(Host(first.path, "a", variables), Children([sys.executable, "-S", "-c", NODE]), log)
    assert run_until(lambda: log.count_of("host ready")) is None
    assert systemd.recv(100).startswith(b"READY=1")

    # An edit adds a node in the directory of a removed one. It is killed while the file is invalid, and then withdraws.
    tables = [each | {"id": each["id"] + 3 * (each["id"] > 3)} for each in file_with(tmp_path, 2).document["nodes"]]
    write(second := edited(first, epoch=2, nodes=tables))
    assert run_until(lambda: pids("7402")) is None
    store_node(tmp_path / "7402", second, 7)
    first.path.write_text("[[")
    os.kill(pids("7402")[-1], signal.SIGKILL)
    assert run_until(lambda: len(pids("7402")) == 2) is None
    write(edited(first, epoch=3))
    os.kill(pids("7402")[-1], signal.SIGUSR2)
    assert run_until(lambda: list(tmp_path.glob("7402.unused-*"))) is None

    [serving] = pids("data")
    assert Path(f"/proc/{serving}/stat").read_text().split()[2] != "Z"
    running.request_stop(signal.SIGTERM)
    assert run_until(lambda: False) == 0
    failed = {site[0] for site in saboteur.failures}
    assert failed >= {"socketpair", "posix_spawn", "waitpid", "recv", "close", "kill", "open", "rename", "sendto"}
