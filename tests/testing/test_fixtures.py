"""The pytest fixtures work in a user's project, whichever plugin runs its async tests."""

import os
import subprocess
import sys

import pytest

TESTS = """
import pytest, paxoskv

pytestmark = pytest.mark.paxoskv(nodes=1)

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.parametrize("repeat", range(2))
{marker}
async def test_async(paxoskv_client, repeat):
    assert (await paxoskv_client.incr("count")).value == 1

def test_blocking(paxoskv_sync_client):
    assert paxoskv_sync_client.incr("count").value == 1
    with paxoskv.sync.connect() as kv:
        assert kv.incr("count").value == 2

def test_wrong_client(paxoskv_client):
    pass

def test_failing(paxoskv_cluster):
    paxoskv_cluster.restart(1)
    assert False
"""


@pytest.mark.parametrize(
    ("marker", "options"),
    [
        ("@pytest.mark.asyncio", "--asyncio-mode=strict -n 1"),
        ("", "--asyncio-mode=auto"),
        ("@pytest.mark.anyio", "--asyncio-mode=strict"),
        ("@pytest.mark.anyio", "-p no:asyncio"),
    ],
)
def test_each_test_gets_an_empty_cluster_and_a_failure_shows_the_logs(marker, options, tmp_path):
    (tmp_path / "test_app.py").write_text(TESTS.format(marker=marker))
    settings = "" if "no:asyncio" in options else "asyncio_default_fixture_loop_scope = function\n"
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nfilterwarnings = error\naddopts = --strict-markers\n{settings}")
    (temporary := tmp_path / "tmp").mkdir()
    command = [sys.executable, "-m", "pytest", "-p", "paxoskv.pytest_plugin", *options.split()]
    environment = os.environ | {"TMPDIR": str(temporary)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200)
    output = done.stdout + done.stderr
    assert "1 failed, 3 passed, 1 error" in output, output
    assert "or use paxoskv_sync_client" in output
    assert "event=ready" in output.partition("paxoskv node logs")[2]
    assert not list(temporary.glob("paxoskv-*"))
