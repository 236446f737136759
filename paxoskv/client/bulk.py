"""Runs one call for each of many keys, a bounded number at a time."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any, Final, TypeVar

from paxoskv.client.arguments import Data, Value
from paxoskv.client.direct_writes import helper_context
from paxoskv.core.errors import BadRequest, PaxosKVError

ItemT = TypeVar("ItemT")
ResultT = TypeVar("ResultT")

CALLS_MAX: Final = 256

Pairs = Mapping[Any, Value] | Iterable[tuple[Data, Value]]


def keys_of(keys: Iterable[Data]) -> Iterator[Data]:
    """Iterate over keys. A single key is refused, since it would be iterated character by character."""
    if isinstance(keys, str | bytes | bytearray | memoryview):
        raise BadRequest("give an iterable of keys, such as a list, not a single key")
    return iter(keys)


def pairs_of(items: Pairs) -> Iterator[tuple[Data, Value]]:
    """Iterate over a mapping's items, or over pairs."""
    return iter(items.items() if isinstance(items, Mapping) else items)


async def run_each(items: Iterator[ItemT], run: Callable[[ItemT], Awaitable[ResultT]]) -> list[ResultT | PaxosKVError]:
    """Return each item's result or error, in order. Items are consumed only as calls finish."""
    results: list[Any] = []

    async def work() -> None:
        for item in items:
            index = len(results)
            results.append(None)
            if index + 1 < CALLS_MAX:
                workers.create_task(work())
            try:
                results[index] = await run(item)
            except PaxosKVError as error:
                results[index] = error.with_traceback(None)

    try:
        async with asyncio.TaskGroup() as workers:
            workers.create_task(work(), context=helper_context())
    except ExceptionGroup as group:
        raise group.exceptions[0] from None  # The caller's iterator has failed.
    return results
