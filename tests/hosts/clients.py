"""Programs that run on the clients' host: `python clients.py FUNCTION [INTEGER ...]`. An exception fails the test."""

import asyncio
import json
import os
import random
import sys
import time

from harness.features import FEATURES, slowest_s

import paxoskv.sync
from paxoskv.client.admin import members

VALUE_BYTES = 1_000_000


def large_value(number):
    """Return a value that cannot be compressed."""
    return random.Random(number).randbytes(VALUE_BYTES)


def connect(**options):
    return paxoskv.sync.connect(os.environ["PAXOSKV_ENDPOINTS"], **options)


def wait_for_fault():
    print("ready", flush=True)
    input()


def count_under_lock():
    """Outlast the lock's TTL, so that it is lost unless it is renewed after the fault."""
    with connect() as kv, kv.lock("lock", ttl=10) as lock:
        count = kv.incr("count").value
        wait_for_fault()
        end = time.monotonic() + 12
        while time.monotonic() < end:
            count += 1
            assert kv.incr("count").value == count
            time.sleep(0.1)
        assert lock.held


def write_after_idling():
    with connect() as kv:
        kv.put("key", "before")
        wait_for_fault()
        time.sleep(2)
        kv.put("key", "after")
        assert kv.get("key").value == b"after"


def write_on_new_connections():
    wait_for_fault()
    with connect(timeout=4) as kv:
        for number in range(10):
            kv.put(f"key{number}", "value")


def put_large_values(count):
    with connect(timeout=30) as kv:
        for number in range(count):
            kv.put(f"large{number}", large_value(number))


def get_large_values(count):
    with connect(timeout=30) as kv:
        for number in range(count):
            assert kv.get(f"large{number}").value == large_value(number)


async def fetch_map():
    async with paxoskv.connect(os.environ["PAXOSKV_ENDPOINTS"]) as kv:
        return await members.fetch_map(kv)


def print_map():
    print(asyncio.run(fetch_map()).encode().hex())


def count_until_end_of_input():
    """Answer each line of input, three seconds later, with the slowest call since the previous answer."""
    durations, pending = [], {}

    async def timed(call):
        pending[call] = time.monotonic()
        result = await call
        durations.append(time.monotonic() - pending.pop(call))
        return result

    async def count(kv, key):
        expected = 0
        while True:
            expected += 1
            assert (await timed(kv.incr(key))).value == expected
            assert (await timed(kv.get(key))).value == b"%d" % expected
            await asyncio.sleep(0.05)

    async def main():
        async with paxoskv.connect(os.environ["PAXOSKV_ENDPOINTS"]) as kv, asyncio.TaskGroup() as group:
            tasks = [group.create_task(count(kv, f"counter/{number}")) for number in range(24)]
            lines = asyncio.StreamReader()
            await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
            while await lines.readline():
                await asyncio.sleep(3)
                unfinished = [time.monotonic() - began for began in pending.values()]
                print(json.dumps({"slowest_s": max(durations + unfinished)}), flush=True)
                durations.clear()
            for task in tasks:
                task.cancel()

    asyncio.run(main())


def use_every_feature(fault_s, commit_delay_ms):
    """Print each feature's slowest duration during a fault, in milliseconds.

    With `commit_delay_ms`, the program itself keeps holding back node 1's commits for that long.
    """
    endpoints, are_warm = os.environ["PAXOSKV_ENDPOINTS"], asyncio.Barrier(len(FEATURES) + 1)

    async def delay_commits():
        async with paxoskv.connect(endpoints.split(",")[0], discover=False) as kv:
            connection = kv._router.links[0].connection
            while True:
                await connection.inject_fault("disk-stall", True)
                await asyncio.sleep(commit_delay_ms / 1000)
                await connection.inject_fault("disk-stall", False)

    async def measure(name):
        return round(1000 * await slowest_s(name, lambda: paxoskv.connect(endpoints), are_warm.wait, fault_s, 0.07))

    async def begin_fault():
        await are_warm.wait()
        print("ready", flush=True)
        if commit_delay_ms:
            await delay_commits()

    async def main():
        async with asyncio.TaskGroup() as group:
            fault = group.create_task(begin_fault())
            print(json.dumps(dict(zip(FEATURES, await asyncio.gather(*map(measure, FEATURES)), strict=True))))
            fault.cancel()

    asyncio.run(main())


if __name__ == "__main__":
    globals()[sys.argv[1]](*map(int, sys.argv[2:]))
