"""A workload for `power_cut`: does what a start does with a marked directory, optionally with a mutant."""

import asyncio
import contextlib
import sys
from pathlib import Path
from unittest import mock

from paxoskv.server.lifecycle import marks
from paxoskv.server.lifecycle.data_directory import DataDirectory
from paxoskv.storage.directory import rebuilds
from paxoskv.storage.journal import journal

EXTENT_BYTES = 1 << 17


async def review(path: Path) -> None:
    directory, log = DataDirectory(path), mock.Mock()
    await marks.clear_if_disproved(directory, log)
    await marks.clear_by_rebuilding(directory, log)
    assert directory.read_lost_votes() is None, log.mock_calls


if __name__ == "__main__":
    journal.EXTENT_BYTES = EXTENT_BYTES
    sync_path, unsynced = rebuilds.fsync.sync_path, sys.argv[2:]
    skipping = mock.patch.object(rebuilds.fsync, "sync_path", lambda path: path.name in unsynced or sync_path(path))
    with skipping if unsynced else contextlib.nullcontext():
        asyncio.run(review(Path(sys.argv[1])))
