"""The two ways to call the command line: in this process, and as a program."""

import os

import pytest
from cli.calling import Call
from click.testing import CliRunner, Result

from paxoskv.cli import main
from paxoskv.tools.local.launcher import LocalCluster


@pytest.fixture
def paxoskv(cluster: LocalCluster) -> Call:
    """The command line, with the cluster's endpoints in its environment."""

    def call(*arguments: str, stdin: bytes | None = None, **environment: str) -> Result:
        variables = {"PAXOSKV_ENDPOINTS": ",".join(cluster.endpoints), "COLUMNS": "80"} | environment
        return CliRunner().invoke(main, arguments, input=stdin, env=variables, prog_name="paxoskv")

    return call


@pytest.fixture
def environment(cluster: LocalCluster) -> dict[str, str]:
    """Environment variables that point a subprocess at the cluster."""
    return os.environ | {"PAXOSKV_ENDPOINTS": ",".join(cluster.endpoints), "COLUMNS": "80"}
