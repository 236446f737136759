"""The load process of `bench.watchers`. comparison/drivers/go/watches.go is its counterpart for etcd.

It fills a prefix, starts the watchers, and prints a line once all have read it. For each line on its standard input, it
then writes one key, waits until all watchers have that value and are current, and prints the seconds that this took.
"""

import asyncio
import contextlib
import sys
import time
from collections import Counter
from typing import Final

import click

import paxoskv
from bench.measuring import tune_collector
from paxoskv.runtime import loops

_LOOK_S: Final = 0.005


async def _follow(endpoints: str, clients: int, watchers: int, keys: int, value_size: int, prefix: str) -> int:
    seen: Counter[bytes | None] = Counter()

    async def count_events(watch: paxoskv.Watch) -> None:
        async for event in watch:
            seen[event.value] += 1

    async def wait_for(value: bytes, events: int) -> None:
        while seen[value] < events or not all(watch.is_current for watch in watches):  # noqa: ASYNC110
            await asyncio.sleep(_LOOK_S)

    async with contextlib.AsyncExitStack() as stack:
        writer, *connected = [await stack.enter_async_context(paxoskv.connect(endpoints)) for _ in range(1 + clients)]
        await writer.put_many({f"{prefix}{number}": b"v" * value_size for number in range(keys)})
        watches = [connected[number % clients].watch(prefix=prefix) for number in range(watchers)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(count_events(watch)) for watch in watches]
            await wait_for(b"v" * value_size, keys * watchers)
            print("ready", flush=True)
            while line := await asyncio.to_thread(sys.stdin.readline):
                began, value = time.monotonic(), line.strip().ljust(value_size).encode()
                await writer.put(f"{prefix}{int(line) % keys}", value)
                await wait_for(value, watchers)
                print(time.monotonic() - began, flush=True)
            for task in tasks:
                task.cancel()
    return 0


@click.command(help=__doc__)
@click.option("--endpoints", required=True, help="Client addresses, separated by commas.")
@click.option("--clients", type=int, required=True, help="Number of clients that the watchers share.")
@click.option("--watchers", type=int, required=True, help="Number of watches of the prefix.")
@click.option("--keys", type=int, required=True, help="Number of keys under the prefix.")
@click.option("--value-size", type=int, required=True, help="Bytes in each value.")
@click.option("--prefix", required=True, help="The prefix to watch.")
def main(endpoints: str, clients: int, watchers: int, keys: int, value_size: int, prefix: str) -> None:
    tune_collector()
    sys.exit(loops.run(lambda: _follow(endpoints, clients, watchers, keys, value_size, prefix)))


if __name__ == "__main__":
    main()
