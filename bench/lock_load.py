"""The load process of `bench.locks`. comparison/drivers/go/locks.go is its counterpart for etcd.

Each waiter takes one lock, holds it, releases it and asks again. The process prints "ready" once all have started, runs
until its standard input closes, and then prints every turn as JSON. Times are Unix seconds.
"""

import asyncio
import contextlib
import json
import sys
import time
from typing import Final, TypedDict

import click

import paxoskv

_TTL_S: Final = 10
_ARRIVAL_GAP_S: Final = 0.002
"""Waiters start this far apart, so that their first arrivals have an order."""


class Turn(TypedDict):
    """One request for the lock. `served` is None if the run ended first."""

    waiter: int
    arrived: float
    served: float | None


async def _contend(endpoints: str, clients: int, waiters: int, hold_s: float, name: str) -> list[Turn]:
    turns: list[Turn] = []

    async def take_turns(kv: paxoskv.Client, waiter: int) -> None:
        await asyncio.sleep(waiter * _ARRIVAL_GAP_S)
        while True:
            turn = Turn(waiter=waiter, arrived=time.time(), served=None)
            turns.append(turn)
            async with kv.lock(name, ttl=_TTL_S):
                turn["served"] = time.time()
                if hold_s:
                    await asyncio.sleep(hold_s)

    async with contextlib.AsyncExitStack() as stack:
        connected = [await stack.enter_async_context(paxoskv.connect(endpoints)) for _ in range(clients)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(take_turns(connected[waiter % clients], waiter)) for waiter in range(waiters)]
            await asyncio.sleep(waiters * _ARRIVAL_GAP_S)
            print("ready", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            for task in tasks:
                task.cancel()
    return turns


@click.command(help=__doc__)
@click.option("--endpoints", required=True, help="Client addresses, separated by commas.")
@click.option("--clients", type=int, required=True, help="Number of clients that the waiters share.")
@click.option("--waiters", type=int, required=True, help="Number of tasks that compete for the lock.")
@click.option("--hold", type=float, required=True, help="Seconds for which the lock is held.")
@click.option("--prefix", required=True, help="Name of the lock.")
def main(endpoints: str, clients: int, waiters: int, hold: float, prefix: str) -> None:
    print(json.dumps(asyncio.run(_contend(endpoints, clients, waiters, hold, prefix))))


if __name__ == "__main__":
    main()
