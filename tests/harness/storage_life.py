"""A workload for `power_cut`: writes through SqliteStorage and reports each acknowledgement.

Row n starts with n, and each record with the number of a row committed before it was written. Durability thus means
that none of the reported numbers decreases.
"""

import asyncio
import json
import os
import random
import sys
from pathlib import Path

from paxoskv.core.cluster.membership import Identity
from paxoskv.storage import sqlite
from paxoskv.storage.database import write_queue
from paxoskv.storage.database.connection import Connection
from paxoskv.storage.journal import journal
from paxoskv.storage.sqlite import SqliteStorage

NODE = Identity("cluster-1", 1, "paxos", (1, 2, 3))
KEYS = [b"key %d" % number for number in range(20)]
CHECKPOINTED = b"checkpointed"
"""Key of the record that holds the last row that may have been trimmed from the journal."""
KILLED = 9
EXTENT_BYTES = 1 << 17
"""Small, so that the journal reuses extents and grows."""


class Unsynced(SqliteStorage):
    """Commits to SQLite without an fsync."""

    synchronous = "NORMAL"

    async def _connect(self, timeout_s: float, cache_kib: int, **options: int) -> Connection:
        connection = await super()._connect(timeout_s, cache_kib, **options)
        await connection.run(f"PRAGMA synchronous = {self.synchronous}")
        return connection


class NeverSynced(Unsynced):
    """Skips all of SQLite's fsyncs, for inspecting files quickly."""

    synchronous = "OFF"


def number_of(row: bytes | None) -> int:
    return int(row.partition(b" ")[0]) if row else 0


async def read(storage: SqliteStorage) -> dict[str, int]:
    """Return the numbers found after a start, and assert that the journal has no gap."""
    found = {key.decode(): number_of(record) for key, record in (await storage.load([*KEYS, CHECKPOINTED])).items()}
    rows = [number_of(row) async for chunk in storage.replay() for row in chunk]
    checkpointed = found[CHECKPOINTED.decode()]
    assert rows == list(range(rows[0], rows[-1] + 1) if rows else ()), f"rows are missing: {rows}"
    assert not rows or rows[0] <= checkpointed + 1, f"rows from {checkpointed + 1} to {rows[0] - 1} are missing"
    last = max(checkpointed, rows[-1] if rows else 0)
    return found | {"row": last, "boundary": storage.boundary(), "incarnation": storage.incarnation}


async def run_workload(
    folder: Path, acknowledged: int, seed: int, rounds: int, end: str, storage_type: type[SqliteStorage]
) -> None:
    """Open the storage, write for `rounds` rounds, then close, compact and close, or crash."""

    def acknowledge(**facts: int) -> None:
        os.pwrite(acknowledged, json.dumps(facts).encode(), 0)

    rng = random.Random(seed)
    storage = await storage_type.open(folder, NODE)
    found = await read(storage)
    # Recovered data is acted on, so it must stay. The incarnation must never repeat.
    acknowledge(**found | {"incarnation": storage.incarnation + 1})
    row = committed = found["row"]
    progress = asyncio.Event()

    def on_committed(sequence: int) -> None:
        nonlocal committed
        committed = sequence
        acknowledge(row=committed, boundary=storage.boundary())
        progress.set()

    async def checkpoint() -> None:
        boundary, number = storage.boundary(), committed
        keys = rng.sample(KEYS, 3)
        await storage.write_records([(key, b"%d " % number + rng.randbytes(rng.choice((10, 5000)))) for key in keys])
        await storage.write_records([(CHECKPOINTED, b"%d" % number)])
        acknowledge(**{key.decode(): number for key in (*keys, CHECKPOINTED)})
        await storage.trim(boundary)

    storage.on_committed = on_committed
    checkpointing = asyncio.create_task(checkpoint())
    for _ in range(rounds):
        for _ in range(rng.randint(1, 4)):
            row += 1
            storage.append(row, b"%d " % row + rng.randbytes(rng.choice((10, 100, 3000, 20_000))))
        while committed < row:
            progress.clear()
            await progress.wait()
        if checkpointing.done() and rng.random() < 0.2:
            await checkpointing
            checkpointing = asyncio.create_task(checkpoint())
    if end == "killed":
        # Crash with a commit in flight. If the next start finds it, it must stay.
        storage.append(row + 1, b"%d " % (row + 1))
        os._exit(KILLED)
    await checkpointing
    if end == "compacted":
        # Grow all three files.
        await storage.write_records([(b"deleted", bytes(600_000))])
        await storage.write_records([(b"deleted", None)])
        for _ in range(8):
            progress.clear()
            storage.append(committed + 1, b"%d " % (committed + 1) + bytes(100_000))
            await progress.wait()
    # This empties the journal, which must still keep its position.
    await checkpoint()
    if end == "compacted":
        await storage.compact(checkpoint)
    await storage.close()


if __name__ == "__main__":
    # Small, so that a short run has many checkpoints.
    write_queue.CHECKPOINT_FRAMES = 60
    journal.EXTENT_BYTES = EXTENT_BYTES
    sqlite.WAL_EXTENT_BYTES = 1 << 18
    sqlite.WAL_BYTES_KEPT = 1 << 20
    data, acknowledged_path, seed_text, rounds_text, how, kind = sys.argv[1:]
    descriptor = os.open(acknowledged_path, os.O_WRONLY | os.O_CREAT, 0o644)
    chosen = Unsynced if kind == "unsynced changes" else SqliteStorage
    if kind == "unsynced commits":
        os.O_DSYNC = 0
    asyncio.run(run_workload(Path(data), descriptor, int(seed_text), int(rounds_text), how, chosen))
