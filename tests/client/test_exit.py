"""Objects that are still open when the interpreter exits, and has already cleared the package's modules."""

import importlib
import subprocess
import sys
from pathlib import Path
from types import FunctionType

import pytest
from harness.imports import module_name

pytestmark = pytest.mark.cluster("paxos")
ROOT = Path(__file__).parents[2]
# Python clears the modules that are still referenced in reverse order of import, so `framework` outlives paxoskv's.
PROGRAM = """
import sys, types
framework = sys.modules["framework"] = types.ModuleType("framework")
import asyncio, paxoskv.sync
sys.outlives_the_modules = list(sys.modules.values())
{}
"""
BLOCKING = """
framework.kv = kv = paxoskv.sync.connect(sys.argv[1], timeout=60)
for number in range(50):  # A lone caller borrows the connection.
    kv.put(f"exit/{number}", "v")
framework.open = lock, lease, election, watch, scan, keys = (
    kv.lock("exit-lock"), kv.lease(), kv.election("exit-leader"), kv.watch("exit/0"), kv.scan("exit/"),
    kv.view("exit/").scan_keys(),
)
lock.acquire(), lease.put("exit-lease", "v"), election.campaign(), next(watch), next(scan), next(keys)
del kv, lock, lease, election, watch, scan, keys
"""
ASYNCIO = """
async def main():
    framework.kv = kv = await paxoskv.connect(sys.argv[1], timeout=60)
    framework.open = lock, lease, watch = kv.lock("exit-async-lock"), kv.lease(), kv.watch("exit/0")
    await lock.acquire(), await lease.put("exit-async-lease", "v"), await watch.next()

sys.loop = asyncio.new_event_loop()
sys.loop.set_exception_handler(lambda *_: None)  # asyncio itself reports the tasks of a loop that was left open.
sys.loop.run_until_complete(main())
"""


@pytest.mark.parametrize("body", [BLOCKING, ASYNCIO], ids=["blocking", "asyncio"])
def test_a_program_that_closes_nothing_exits_quietly(endpoints, body):
    command = [sys.executable, "-c", PROGRAM.format(body), endpoints]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stderr) == (0, "")


def test_every_finalizer_returns_at_exit_before_it_uses_a_global_or_its_object():
    """Each takes `sys.is_finalizing` as a default argument, which stays when globals and builtins are cleared."""
    paths = [path for path in ROOT.glob("paxoskv/**/*.py") if b"def __del__" in path.read_bytes()]
    assert paths
    for path in paths:
        module = importlib.import_module(module_name(path, ROOT))
        classes = [each for each in vars(module).values() if getattr(each, "__module__", "") == module.__name__]
        finalizers = [vars(each)["__del__"] for each in classes if "__del__" in vars(each)]
        assert len(finalizers) == path.read_bytes().count(b"def __del__"), path
        for finalizer in finalizers:
            assert finalizer.__defaults__ == (sys.is_finalizing,), finalizer
            FunctionType(finalizer.__code__, {"__builtins__": {}})(None, lambda: True)
