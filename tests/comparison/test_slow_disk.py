"""The comparison's simulated slow disk."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from harness.processes import started

import paxoskv.sync
from comparison import disks
from paxoskv.tools.local.launcher import free_base_port, prepare

SLOW_MS = 20


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_the_slow_disk_delays_the_paxoskv_journal(tmp_path: Path) -> None:
    """strace cannot delay io_uring operations, so the slow disk must make the journal fall back to fdatasync."""
    found = prepare(tmp_path, 1, free_base_port(1), None)
    serve = [sys.executable, "-m", "paxoskv", "serve", "--config", str(found.path), "--node", "1"]
    with started([*disks.slowed(SLOW_MS), *serve], stderr=subprocess.DEVNULL) as node:
        with paxoskv.sync.connect(str(found.node(1).client), timeout=60) as kv:
            kv.put("k", "v")
            [status] = kv.status()
        node.terminate()
    assert status["storage"]["commit_p50_ms"] >= SLOW_MS
