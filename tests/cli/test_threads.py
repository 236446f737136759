"""Commands that a Python program calls outside its main thread."""

import json
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import pytest
from click.testing import CliRunner

from paxoskv.cli import main, questions
from paxoskv.tools.local import launcher

pytestmark = pytest.mark.cluster("paxos")
HANDLE_SIGNALS = [
    "serve --config cluster.toml --node 1",
    "host --config cluster.toml",
    "gateway",
    "cluster --dir new",
    "lock name -- true",
    "watch key -- true",
    "delete --prefix a/",
    "export a/ --out new",
    "import input",
    "member list",
    "user list",
    "config set-nodes-per-host 2 --config cluster.toml",
    "backup new",
    "restore input",
    "restore --abandon",
    "salvage . --out new",
    "compact",
    "demo",
    "bench",
    "compare --quick --dir new",
    "verify",
    "simulate",
]


def in_thread(function, *arguments, **options):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments, **options).result()


@pytest.mark.parametrize("line", HANDLE_SIGNALS)
def test_a_command_that_handles_signals_is_a_usage_error_and_leaves_no_file(line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node = launcher.prepare(tmp_path, 1, launcher.free_base_port(1), None).nodes[1]
    Path("input").touch()
    before = set(os.listdir())
    variables = {"PAXOSKV_ENDPOINTS": str(node.client), "PAXOSKV_JSON": "1"}
    result = in_thread(CliRunner().invoke, main, line.split(), env=variables)
    assert result.exit_code == 2, result.output
    assert json.loads(result.stdout)["error"] == "bad-usage"
    assert result.stderr.count("main thread") == 1
    assert "paxoskv.testing.start_cluster" in result.stderr
    assert set(os.listdir()) == before


def test_a_question_is_a_usage_error():
    with pytest.raises(click.UsageError, match="main thread"):
        in_thread(questions.require_consent, "Continue?", "nothing was changed")


def test_other_commands_work(paxoskv):
    assert in_thread(paxoskv, "put", "from-a-thread", "v").exit_code == 0
    assert in_thread(paxoskv, "get", "from-a-thread").stdout.strip() == "v"
