"""The slow disk of the comparison."""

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
@pytest.mark.extended
def test_it_is_slow_for_our_journal_too(tmp_path: Path) -> None:
    """An io_uring makes no call that strace could delay, so ours was the only disk that stayed quick."""
    found = prepare(tmp_path, 1, free_base_port(1), None)
    serve = [sys.executable, "-m", "paxoskv", "serve", "--config", str(found.path), "--node", "1"]
    with started([*disks.slowed(SLOW_MS), *serve], stderr=subprocess.DEVNULL) as node:
        with paxoskv.sync.connect(str(found.node(1).client), timeout=60) as kv:
            kv.put("k", "v")
            [status] = kv.status()
        node.terminate()
    assert status["storage"]["commit_p50_ms"] >= SLOW_MS
