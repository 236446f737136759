"""The released version: its source from the git history, and the data directories that it wrote."""

import json
import os
import subprocess
import sys
import tarfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from paxoskv.local.launcher import LocalCluster

COMMIT = "2b23b98"
DATA = Path(__file__).with_name("data")
PROGRAMS = Path(__file__).with_name("programs")
MODES = ("paxos", "raft")
ENDINGS = ("clean", "killed")


def command(program: str, *arguments: object) -> list[str]:
    """Return the command line for one of `PROGRAMS`. The environment decides which paxoskv it imports."""
    return [sys.executable, str(PROGRAMS / f"{program}.py"), *map(str, arguments)]


def unpack_data(mode: str, ending: str, directory: Path) -> dict[str, Any]:
    """Add the directories node-1 to node-3 to `directory`, and return what `programs/write_data.py` stored there."""
    with tarfile.open(DATA / f"{mode}-{ending}.tar.xz") as archive:
        for member in archive:
            path = directory / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return json.loads((directory / "expected.json").read_text())


@dataclass(frozen=True)
class Release:
    """Runs the released source in subprocesses."""

    source: Path

    @classmethod
    def export(cls, directory: Path) -> "Release":
        """Raises CalledProcessError without the history, and FileNotFoundError without git."""
        root = Path(__file__).parents[2]
        archive = subprocess.run(["git", "archive", COMMIT, "paxoskv"], cwd=root, capture_output=True, check=True)
        subprocess.run(["tar", "-xf", "-"], cwd=directory, input=archive.stdout, check=True)
        release = cls(directory)
        imported = release.run([sys.executable, "-c", "import paxoskv; print(paxoskv.__file__)"])
        assert imported.startswith(str(directory)), f"the release is shadowed by {imported}"
        return release

    @property
    def environment(self) -> dict[str, str]:
        return os.environ | {"PYTHONPATH": str(self.source), "PYTHONSAFEPATH": "1"}

    def run(self, arguments: list[str]) -> str:
        """Run a command that must succeed, and return its output."""
        return subprocess.check_output(arguments, env=self.environment, text=True)

    def start_node(self, cluster: LocalCluster, node: int) -> None:
        with mock.patch.dict(os.environ, self.environment):
            cluster.start(node)
