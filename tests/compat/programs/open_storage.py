"""Opens node 1's data directory, which migrates it, saves metadata and exits without closing."""

import asyncio
import os
import sys
from pathlib import Path

from paxoskv.core.cluster.membership import Identity
from paxoskv.storage import sqlite


async def main(directory, cluster, mode):
    storage = await sqlite.SqliteStorage.open(Path(directory), Identity(cluster, 1, mode, (1, 2, 3)))
    await storage.save_metadata({"first": "1", "second": "2"})
    os._exit(0)


if __name__ == "__main__":
    sqlite.WAL_EXTENT_BYTES = 0  # Preallocation would add thousands of equivalent crash points.
    asyncio.run(main(*sys.argv[1:]))
