"""Takes a backup of a serving cluster with an ordinary scan, which nodes of every release support."""

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

from paxoskv.client.calls import call
from paxoskv.client.client import Client
from paxoskv.client.connection import CallsUnsupported
from paxoskv.client.pages import read_page
from paxoskv.core.cluster.quorum import is_majority
from paxoskv.core.errors import NotReached
from paxoskv.tools.backup import file, versions
from paxoskv.tools.backup.retrying import TRANSIENT, with_retries
from paxoskv.wire import backup as wire


async def export(kv: Client, path: Path, report: Callable[[str], None]) -> int:
    """Write every key to `path` and return their number. On any error, `path` is unchanged."""
    await _check_source(kv)
    header = await with_retries(partial(_make_header, kv))
    with file.replace_atomically(path) as stream:
        writer = file.Writer(stream, header)
        cursor = None
        while True:
            entries, cursor = await with_retries(partial(read_page, kv, cursor))
            writer.add(entries)
            report(f"saved {writer.keys:,} keys")
            if cursor is None:
                break
        # Check again: a scan silently omits keys once the read right for them is revoked.
        source = await _check_source(kv)
        writer.finish(await with_retries(partial(_version_bound, kv, source, report)))
    return writer.keys


async def _make_header(kv: Client) -> file.Header:
    statuses = await kv.status()
    for status in statuses:
        if "mode" in status:
            return file.Header(status["cluster"], status["mode"], versions.current_time_ms(statuses))
    raise NotReached("no node reported its status; check the endpoints")


async def _check_source(kv: Client) -> wire.Source:
    """Raise unless the user may read every key and no restore is in progress."""
    try:
        return await call(kv, wire.SOURCE, None, wire.Source)
    except CallsUnsupported:
        # A cluster with a node of version 0.1 has no users and has never been restored.
        return wire.Source((), 0)


async def _version_bound(kv: Client, source: wire.Source, report: Callable[[str], None]) -> int:
    """Bound the versions of deleted keys, which a scan does not show. The nodes that answer must meet every quorum."""
    bounds: dict[int, int] = {}

    async def ask(node: int) -> None:
        with contextlib.suppress(*TRANSIENT):
            bounds[node] = await _highest_version(kv, node, report)

    await asyncio.gather(*[ask(node) for node in {node for nodes in source.replica_sets for node in nodes}])
    for nodes in source.replica_sets:
        silent = [node for node in nodes if node not in bounds]
        if is_majority(nodes, silent):
            raise NotReached(f"a backup must reach at least half of nodes {list(nodes)}, but {silent} did not answer")
    return max([source.version_floor, *bounds.values()])


async def _highest_version(kv: Client, node: int, report: Callable[[str], None]) -> int:
    highest = 0
    start: bytes | None = b""
    with contextlib.suppress(CallsUnsupported):
        while start is not None:
            report("reading the versions of deleted keys")
            part: wire.Versions = await call(kv, wire.VERSIONS, start, wire.Versions, node=node)
            highest, start = max(highest, part.highest), part.next_key
    return highest
