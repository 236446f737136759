"""Runs one call for each of many keys, through a `window`."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from paxoskv.client.arguments import Data, Value, value_of
from paxoskv.client.window import Job, Window, Windows
from paxoskv.core.errors import BadRequest, PaxosKVError

Pairs = Mapping[Any, Value] | Iterable[tuple[Data, Value]]


def keys_of(keys: Iterable[Data]) -> Iterator[Data]:
    """Iterate over keys. A single key is refused, since it would be iterated character by character."""
    if isinstance(keys, str | bytes | bytearray | memoryview):
        raise BadRequest("give an iterable of keys, such as a list, not a single key")
    return iter(keys)


def pairs_of(items: Pairs) -> Iterator[tuple[Data, Value]]:
    """Iterate over a mapping's items, or over pairs."""
    return iter(items.items() if isinstance(items, Mapping) else items)


def encoded(data: Any) -> Any:
    """Convert a key or value to bytes, because the caller's iterator may reuse its buffer before the call is sent.

    Anything else is left for the call to convert or refuse.
    """
    if type(data) is not bytes and isinstance(data, Data):
        with contextlib.suppress(BadRequest):
            return value_of(data)
    return data


def size_of(item: object) -> int:
    """Return the size of a key, a value or a tuple of them, counting only what is `bytes`."""
    size = 0
    for each in item if isinstance(item, tuple) else (item,):
        if type(each) is bytes:
            size += len(each)
    return size


async def run_each[ItemT, ResultT](
    items: Iterable[ItemT],
    run: Callable[[ItemT], Awaitable[ResultT]],
    opening: contextlib.AbstractAsyncContextManager[Window] | None = None,
) -> list[ResultT | PaxosKVError]:
    """Return each item's result or error, in order. Items are consumed only as the window admits them.

    The default window suits reads of unknown size with a timeout of about a second.
    """
    results: list[Any] = []

    def jobs() -> Iterator[Job]:
        for index, item in enumerate(items):
            results.append(None)
            yield partial(run, item), size_of(item), partial(results.__setitem__, index)

    async with opening or Windows().open(1.0, size_of) as window:
        await window.feed(jobs())
    return results
