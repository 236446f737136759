"""Smoke-test paxoskv with the lowest declared version of every dependency: python tests/lowest_versions.py VENV"""

import subprocess
import sys
import tempfile
import tomllib
import venv
from pathlib import Path

from packaging.requirements import Requirement

from paxoskv.tools.local.launcher import free_base_port

ROOT = Path(__file__).resolve().parents[1]
# Every pytest run loads our plugins, so they are tested without the other development tools.
TOOLS = ("pytest", "pytest-asyncio")
APPLICATION_TESTS = """
import pytest

def test_unrelated():
    assert 1 + 1 == 2

def test_checker(history, assert_linearizable):
    assert callable(assert_linearizable)

@pytest.mark.asyncio
async def test_client(paxoskv_client):
    assert (await paxoskv_client.incr("count")).value == 1

def test_failing(paxoskv_cluster):
    paxoskv_cluster.restart(1)
    assert False
"""


def lowest_pins():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    tools = [each for each in map(Requirement, project["optional-dependencies"]["dev"]) if each.name in TOOLS]
    for requirement in [*map(Requirement, project["dependencies"]), *tools]:
        if requirement.marker is None or requirement.marker.evaluate():
            [lowest] = [each.version for each in requirement.specifier if each.operator == ">="]
            yield f"{requirement.name}=={lowest}"


def check_clean_shutdown(command, folder):
    port = free_base_port(1)
    Path(folder, "cluster.toml").write_text(
        f'cluster = "lowest"\n[[nodes]]\nid = 1\ndata = "node"\n'
        f'client = "127.0.0.1:{port + 1}"\npeer = "127.0.0.1:{port + 101}"\n'
    )
    serve = [command, "serve", "--config", "cluster.toml", "--node", "1"]
    with subprocess.Popen(serve, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as node:
        try:
            assert any("ready" in line for line in node.stdout), "the node did not start"
            node.terminate()
            output, _ = node.communicate(timeout=60)
        finally:
            node.kill()
    assert node.returncode == 0, output


def check_pytest_plugins(command, folder):
    Path(folder, "test_application.py").write_text(APPLICATION_TESTS)
    done = subprocess.run([command], cwd=folder, capture_output=True, text=True, timeout=300)
    assert "1 failed, 3 passed" in done.stdout, done.stdout + done.stderr
    assert "paxoskv node logs" in done.stdout, done.stdout


def main(environment):
    pins = list(lowest_pins())
    print("testing with", *pins, flush=True)
    venv.create(environment, clear=True)
    pip = [sys.executable, "-m", "pip", "--python", environment / "bin/python", "--disable-pip-version-check"]
    subprocess.run([*pip, "install", "--quiet", "--editable", ROOT, *pins], check=True)
    command = environment / "bin/paxoskv"
    with tempfile.TemporaryDirectory() as folder:
        check_clean_shutdown(command, folder)
        check_pytest_plugins(environment / "bin/pytest", folder)
        for mode in ("paxos", "raft"):
            subprocess.run([command, "demo", "--mode", mode], cwd=folder, check=True, timeout=300)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
