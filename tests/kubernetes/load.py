"""Writers that note every acknowledged write, and a reader that checks them all. They run on the clients' host."""

import asyncio
import itertools
import os
import subprocess
import sys
from pathlib import Path

from harness.waiting import eventually

import paxoskv

_WRITERS = 4
_PAUSE_S = 0.05


class Load:
    """The writers use the Python client with its defaults, so they notice an outage of five seconds."""

    def __init__(self, host, endpoints):
        self.variables = {"PAXOSKV_ENDPOINTS": endpoints}
        self._host, self._writers = host, None
        self._acknowledged, self._failures = host.directory / "acknowledged", host.directory / "failures"
        self._acknowledged.touch()
        self._failures.touch()

    def _command(self, *arguments):
        settings = [f"{name}={text}" for name, text in self.variables.items()]
        return ["env", *settings, sys.executable, "-m", "kubernetes.load", *arguments]

    def count(self):
        return self._acknowledged.read_text().count("\n")

    def failures(self):
        return self._failures.read_text().splitlines()

    def start(self):
        self._writers = self._host.start(*self._command("write"), stdin=subprocess.PIPE)
        self.wait_for_writes()

    def wait_for_writes(self, count=100):
        target = self.count() + count
        eventually(lambda: self._writers.poll() is not None or self.count() >= target)
        assert self._writers.poll() is None, "the writers have ended"

    def stop(self):
        self._writers.stdin.close()
        assert self._writers.wait(60) == 0

    def check(self, count=None):
        """Read back the first `count` acknowledged writes, or all."""
        print(self._host.check(*self._command("check", count or self.count())), end="")

    def finish(self):
        """Check that the cluster still serves, that no call has failed, and that no acknowledged write is lost."""
        self.wait_for_writes()
        self.stop()
        assert self.failures() == []
        self.check()


async def write(acknowledged, failures):
    """Put new keys and raise counters until standard input ends. A counter must rise by exactly one."""
    ended = asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)

    async def keep_writing(name):
        total = 0
        for number in itertools.count():
            if ended.done():
                return
            try:
                await kv.put(f"{name}/{number}", str(number))
                print(f"{name}/{number} {number}", file=acknowledged)
                total, previous = (await kv.incr(name)).value, total
                assert previous is None or total == previous + 1, f"{name} went from {previous} to {total}"
                print(f"{name} {total}", file=acknowledged)
            except paxoskv.PaxosKVError as error:
                total = None
                print(repr(error), file=failures)
            await asyncio.sleep(_PAUSE_S)

    async with paxoskv.connect() as kv:
        await asyncio.gather(*[keep_writing(os.urandom(4).hex()) for _ in range(_WRITERS)])


async def check(writes):
    expected = dict(line.split() for line in writes)
    async with paxoskv.connect(timeout=60) as kv:
        entries = await kv.get_many(expected)
    # Only a counter is written again, and it can only have risen.
    lost = [key for key, entry in zip(expected, entries, strict=True) if int(entry.value or -1) < int(expected[key])]
    assert not lost, f"{len(lost)} acknowledged writes are lost, such as {lost[0]}"
    print(f"all {len(writes)} acknowledged writes are there")


if __name__ == "__main__":
    if sys.argv[1] == "write":
        with open("acknowledged", "a", buffering=1) as writes, open("failures", "a", buffering=1) as errors:
            asyncio.run(write(writes, errors))
    else:
        asyncio.run(check(Path("acknowledged").read_text().splitlines()[: int(sys.argv[2])]))
