"""Static types of both clients, as mypy sees them."""

import subprocess
import sys
from pathlib import Path

import pytest

SCANS = """
from typing import assert_type
import paxoskv.sync

async def scan(kv: paxoskv.Client, keys_only: bool) -> None:
    async for key, value, version in kv.scan("user/"):
        value.decode()
    async for found in kv.scan("user/", keys_only=keys_only):
        assert_type(found.value, bytes | None)

def scan_blocking(kv: paxoskv.sync.BlockingClient, keys_only: bool) -> None:
    for key, value, version in kv.scan("user/", limit=10):
        value.decode()
    for found in kv.scan("user/", keys_only=keys_only):
        assert_type(found.value, bytes | None)
"""


@pytest.mark.slow
def test_scan_values_are_optional_only_with_keys_only(tmp_path: Path) -> None:
    """Otherwise callers would need an assert before decoding any value."""
    (tmp_path / "scans.py").write_text(SCANS)
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path / "cache"), "scans.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
