"""Static types of both clients, as mypy sees them."""

import subprocess
import sys
from pathlib import Path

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

async def view(kv: paxoskv.Client, blocking: paxoskv.sync.BlockingClient) -> None:
    lists = kv.view("a/", paxoskv.JsonCodec(list[int]))
    assert_type((await lists.get("k")).value, list[int] | None)
    await lists.put("k", "text")  # type: ignore[arg-type]
    async for item in lists.scan():
        assert_type(item.value, list[int])
    async for event in lists.watch(prefix=""):
        assert_type(event.value, list[int] | None)
    async def read(tx: paxoskv.ViewTransaction[list[int]]) -> str | None:
        return await kv.view("b/", paxoskv.TextCodec()).within(tx).get("k")
    assert_type(await lists.transact(read), str | None)
    assert_type(blocking.view("c/").get("k").value, bytes | None)
    blocking.view("d/", paxoskv.MsgpackCodec()).atomic().put("k", {"any": 1}).commit()
"""


def test_values_have_precise_types(tmp_path: Path) -> None:
    """Otherwise callers would need an assert before decoding any value."""
    (tmp_path / "scans.py").write_text(SCANS)
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path / "cache"), "scans.py"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
