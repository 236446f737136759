"""The released versions: their source from the git history, and the data directories that they wrote."""

import contextlib
import functools
import itertools
import json
import os
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from paxoskv.tools.local.launcher import LocalCluster

FIRST = "2b23b98"
"""Version 0.1.0."""
SECOND = "e889a799"
"""Also version 0.1.0. It has no transactions."""
THIRD = "a4344804"
"""Version 0.2.0."""
FOURTH = "48a5a3c1"
"""Version 0.3.0."""
FIFTH = "88b8b88a"
"""Version 0.4.0."""
SIXTH = "f28f7cd0"
"""Version 0.5.0."""
SEVENTH = "5e432809"
"""Version 0.6.0."""
PREVIOUS = SEVENTH
"""The release whose nodes, clients and tools work with the current ones. Of the others, only the data must open."""
DATA = Path(__file__).with_name("data")
PROGRAMS = Path(__file__).with_name("programs")
MODES = ("paxos", "raft")
SCENARIOS = {
    FIRST: [*itertools.product(MODES, ("clean", "killed"))],
    SECOND: [*itertools.product(MODES, ("killed", "secure", "moving", "replacing")), ("paxos", "sharded")],
    THIRD: [*itertools.product(MODES, ("locked", "moving"))],
    FOURTH: [*itertools.product(MODES, ("locked", "moving"))],
    FIFTH: [*itertools.product(MODES, ("locked", "moving"))],
    SIXTH: [*itertools.product(MODES, ("locked", "moving"))],
    SEVENTH: [*itertools.product(MODES, ("locked", "moving", "secure"))],
}
"""By commit: the mode and name of each archive. `programs/write_data.py` describes them."""


def command(program: str, *arguments: object) -> list[str]:
    """Return the command line for one of `PROGRAMS`. The environment decides which paxoskv it imports."""
    return [sys.executable, str(PROGRAMS / f"{program}.py"), *map(str, arguments)]


def unpack_data(mode: str, scenario: str, directory: Path, commit: str = FIRST) -> dict[str, Any]:
    """Add a cluster's files to `directory`, and return what `programs/write_data.py` stored there."""
    with tarfile.open(DATA / commit / f"{mode}-{scenario}.tar.xz") as archive:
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
    def export(cls, commit: str, directory: Path) -> Release:
        """Raises CalledProcessError without the history, and FileNotFoundError without git."""
        root = Path(__file__).parents[2]
        paths = ["paxoskv", "docs", "pyproject.toml"]
        archive = subprocess.run(["git", "archive", commit, *paths], cwd=root, capture_output=True, check=True)
        subprocess.run(["tar", "-xf", "-"], cwd=directory, input=archive.stdout, check=True)
        # A node reads its release from the package's metadata.
        version = tomllib.loads((directory / "pyproject.toml").read_text())["project"]["version"]
        (metadata := directory / f"paxoskv-{version}.dist-info").mkdir()
        (metadata / "METADATA").write_text(f"Metadata-Version: 2.1\nName: paxoskv\nVersion: {version}\n")
        release = cls(directory)
        imported = release.run([sys.executable, "-c", "import paxoskv; print(paxoskv.__file__)"])
        assert imported.startswith(str(directory)), f"the release is shadowed by {imported}"
        return release

    @property
    def environment(self) -> dict[str, str]:
        # Without cached bytecode, every process would compile the release again.
        return os.environ | {"PYTHONPATH": str(self.source), "PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": ""}

    def run(self, arguments: list[str]) -> str:
        """Run a command that must succeed, and return its output."""
        return subprocess.check_output(arguments, env=self.environment, text=True)

    def start_node(self, cluster: LocalCluster, node: int) -> None:
        with mock.patch.dict(os.environ, self.environment):
            cluster.start(node)

    @contextlib.contextmanager
    def running(self, cluster: LocalCluster) -> Iterator[LocalCluster]:
        """Run all nodes of a new cluster on this release."""
        try:
            for node in cluster.config.nodes:
                self.start_node(cluster, node)
            self.run(command("wait_until_ready", *cluster.endpoints))
            yield cluster
        finally:
            cluster.stop_all()


@pytest.fixture(scope="session")
def export_release(tmp_path_factory):
    @functools.cache
    def export(commit: str) -> Release:
        try:
            return Release.export(commit, tmp_path_factory.mktemp("release"))
        except FileNotFoundError, subprocess.CalledProcessError:
            if os.environ.get("CI"):
                raise
            pytest.skip(f"needs commit {commit} in the git history")

    return export
