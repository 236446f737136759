"""Builds a backup from the data directories of a cluster that has lost its quorum. The directories are only read."""

import contextlib
import heapq
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Sequence
from itertools import combinations, groupby
from pathlib import Path
from typing import NamedTuple

import msgspec

from paxoskv.core.errors import ConfigurationError, StorageError
from paxoskv.core.slots import SLOTS
from paxoskv.core.system_keys import RESTORE_KEY
from paxoskv.storage import datafile, locking
from paxoskv.tools.backup import file
from paxoskv.tools.backup.survivor import Record, Survivor, open_copy
from paxoskv.wire.backup import RestoreProgress


class Salvaged(NamedTuple):
    """The outcome of a salvage."""

    header: file.Header
    keys: int
    nodes: list[int]
    missing_nodes: list[int]
    unfinished_restore: bool


async def salvage(directories: Sequence[Path], path: Path, report: Callable[[str], None]) -> Salvaged:
    """Write the newest surviving value of every key to `path`. Temporary copies are made beside it."""
    _check_paths(directories, path)
    async with contextlib.AsyncExitStack() as stack:
        for directory in directories:
            stack.enter_context(locking.lock_for_reading(directory))
        scratch = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=".paxoskv-salvage-", dir=path.parent)))
        survivors = []
        for index, directory in enumerate(directories):
            report(f"copying {directory}")
            survivors.append(await stack.enter_async_context(open_copy(directory, scratch / str(index))))
        for first, second in combinations(survivors, 2):
            _check_same_cluster(first, second)
        for survivor in survivors:
            report(f"replaying the journal of {survivor.directory}")
            await survivor.recover()
        return await _write_backup(survivors, path, report)


def _check_paths(directories: Sequence[Path], path: Path) -> None:
    for directory in directories:
        if not (directory / datafile.FILE).is_file():
            raise ConfigurationError(f"{directory} is not a node's data directory: it has no {datafile.FILE}")
        if path.resolve().is_relative_to(directory.resolve()):
            raise ConfigurationError(f"{path} is inside {directory}, which must stay unchanged; write it elsewhere")
    # Storage waits on a full disk instead of failing. The copies grow by their journals, and the backup needs room too.
    needed = 2 * sum(each.stat().st_size for directory in directories for each in directory.glob("paxoskv.*"))
    if shutil.disk_usage(path.parent).free < needed:
        raise StorageError(f"salvage needs {needed / 1e6:,.0f} MB of free space beside {path}; write it elsewhere")


def _check_same_cluster(first: Survivor, second: Survivor) -> None:
    ours, theirs = _cluster_facts(first), _cluster_facts(second)
    for name, value in ours.items():
        if value and theirs.get(name) and value != theirs[name]:
            raise ConfigurationError(
                f"{first.directory} and {second.directory} belong to different clusters: the {name} differs"
            )
    if first.node == second.node:
        raise ConfigurationError(
            f"{first.directory} and {second.directory} are both node {first.node}; give only the newer one"
        )


def _cluster_facts(survivor: Survivor) -> dict[str, str]:
    """Return what all members agree on. Version 0.1 has no cluster id, but its nodes know each other's disks."""
    storage = survivor.storage
    disks = {**storage.peers, survivor.node: storage.uuid}
    return {
        "cluster name": storage.identity.cluster,
        "mode": storage.identity.mode,
        "cluster id": storage.metadata.get("cluster_id", ""),
        **{f"disk of node {node}": uuid for node, uuid in disks.items()},
    }


async def _write_backup(survivors: Sequence[Survivor], path: Path, report: Callable[[str], None]) -> Salvaged:
    newest = max(survivors, key=lambda survivor: survivor.recency)
    usable = {survivor: survivor.usable_slots(newest) for survivor in survivors}
    covered = {slot for survivor, slots in usable.items() for slot in slots if survivor.has_synced(slot)}
    identity, now_ms = newest.storage.identity, time.time_ns() // 1_000_000
    header = file.Header(identity.cluster, identity.mode, now_ms, salvaged=True, missing_slots=_gaps(covered))
    unfinished_restore = False
    with file.replace_atomically(path) as stream:
        writer = file.Writer(stream, header)
        sources = [survivor.records(slots) for survivor, slots in usable.items()]
        async for key, _, (value, version, expires_at) in _merge_newest(sources):
            # Expired values are kept: the restoring cluster's clock decides, not this machine's.
            if value is not None:
                if key == RESTORE_KEY:
                    unfinished_restore = not msgspec.msgpack.decode(value, type=RestoreProgress).finished
                writer.add([(key, value, version, expires_at)])
                report(f"saved {writer.keys:,} keys")
        writer.finish(max([await survivor.highest_version() for survivor in survivors]))
    nodes = sorted(survivor.node for survivor in survivors)
    missing_nodes = [node for node in newest.cluster_map.ids if node not in nodes]
    return Salvaged(header, writer.keys, nodes, missing_nodes, unfinished_restore)


async def _merge_newest(sources: Sequence[AsyncIterator[Record]]) -> AsyncIterator[Record]:
    """Merge sorted sources, keeping the record with the highest rank for each key."""
    heap: list[tuple[bytes, int, int, Record]] = []

    async def advance(index: int) -> None:
        if record := await anext(sources[index], None):
            key, rank, _ = record
            heapq.heappush(heap, (key, -rank, index, record))

    for index in range(len(sources)):
        await advance(index)
    last_key = None
    while heap:
        key, _, index, record = heapq.heappop(heap)
        if key != last_key:
            last_key = key
            yield record
        await advance(index)


def _gaps(covered: set[int]) -> tuple[tuple[int, int], ...]:
    """Return the other slots as inclusive ranges."""
    runs = [list(run) for is_covered, run in groupby(range(SLOTS), covered.__contains__) if not is_covered]
    return tuple((run[0], run[-1]) for run in runs)
