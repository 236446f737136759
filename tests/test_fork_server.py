"""A node is forked only where that cannot change what its test checks."""

import os
import signal
import sys
from pathlib import Path

import pytest
from harness.processes import running_cluster

from paxoskv.tools.local import launcher

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the fork server needs Linux")


def is_forked(folder):
    with running_cluster(folder, 1) as cluster:
        process = cluster.nodes[1].process
        program = Path(f"/proc/{process.pid}/cmdline").read_bytes()
        assert os.getsid(process.pid) == process.pid
        cluster.kill(1)
        assert process.returncode == -signal.SIGKILL
    return b"harness/fork_server.py" in program


def test_a_plain_node_is_forked(tmp_path, pytestconfig):
    assert is_forked(tmp_path) != pytestconfig.getoption("real_start")


@pytest.mark.real_start
def test_the_marker_gives_a_real_start(tmp_path):
    assert not is_forked(tmp_path)


def test_another_environment_gives_a_real_start(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "1234")
    assert not is_forked(tmp_path)


def test_another_interpreter_command_gives_a_real_start(tmp_path, monkeypatch):
    monkeypatch.setattr(launcher, "own_python", lambda: [sys.executable, "-u"])
    assert not is_forked(tmp_path)
