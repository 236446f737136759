"""Runs the manual's examples in Celery, APScheduler and Patroni. Only `make test-applications` and a release do so."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from harness.downloads import cached_environment
from harness.manual import REPOSITORY

from paxoskv.testing import start_cluster

FOLDER = Path(__file__).parent
COMMANDS = {"python": "", "celery": "-m celery", "patronictl": "-c 'from patroni.ctl import ctl; ctl()'"}


class Programs:
    """Starts programs in `folder`, which has the examples, the pinned packages, and none of the server's packages."""

    def __init__(self, folder, endpoints):
        self.folder = folder
        self.environment = {
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "PYTHONPATH": f"{folder}:{folder / 'packages'}",
            "LANG": "C.UTF-8",
            "PAXOSKV_ENDPOINTS": ",".join(endpoints),
        }
        self._started = []

    def start(self, name, *command, user=None, **variables):
        """Start a program whose output goes to NAME.log."""
        with (self.folder / f"{name}.log").open("a") as log:
            options = {"stdout": log, "stderr": log, "user": user, "start_new_session": True}
            self._started.append(
                subprocess.Popen(command, cwd=self.folder, env=self.environment | variables, **options)
            )
        return self._started[-1]

    def run(self, *command):
        """Run a program to its successful end, and return its standard output."""
        options = {"capture_output": True, "text": True, "timeout": 120}
        done = subprocess.run(command, cwd=self.folder, env=self.environment, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def read_lines(self, name):
        """Return the complete lines of a file that the programs append to."""
        path = self.folder / name
        return path.read_text().split("\n")[:-1] if path.exists() else []

    def close(self):
        for process in self._started:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        for log in sorted(self.folder.glob("*.log")):
            print(f"--- {log.name}", *self.read_lines(log.name)[-60:], sep="\n")


@pytest.fixture
def nodes():
    """Five nodes, which keep their quorum while one is killed and another is frozen."""
    with start_cluster(nodes=5) as cluster:
        yield cluster


@pytest.fixture
def programs(nodes):
    installed = cached_environment(REPOSITORY / ".build" / "applications", FOLDER / "requirements.txt")
    # PostgreSQL refuses to run as root, and its user may be unable to enter the checkout or pytest's folders.
    with tempfile.TemporaryDirectory(prefix="applications-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        shutil.copytree(next(installed.glob("lib/*/site-packages")), folder / "packages")
        shutil.copytree(REPOSITORY / "paxoskv", folder / "packages" / "paxoskv")
        for source in (*REPOSITORY.glob("docs/examples/*/paxoskv_*.py"), *FOLDER.glob("programs/*.py")):
            shutil.copy(source, folder)
        (folder / "bin").mkdir()
        for program, arguments in COMMANDS.items():
            script = folder / "bin" / program
            script.write_text(f'#!/bin/sh\nexec "{Path(sys.executable).resolve()}" -S {arguments} "$@"\n')
            script.chmod(0o755)
        with contextlib.closing(Programs(folder, nodes.endpoints)) as programs:
            yield programs
