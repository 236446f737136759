"""Data directories with blanks, as a node leaves them if it stops before their repair."""

import asyncio

from paxoskv.core import blanks
from paxoskv.storage.directory import datafile
from paxoskv.storage.sqlite import SqliteStorage


def store_blank(directory, key, margin=0):
    """Replace a stopped node's record with a blank whose bound is `margin` above the record's promise."""

    async def replace():
        storage = await SqliteStorage.open(directory, datafile.read_identity(directory / datafile.FILE))
        try:
            bound = blanks.promise_of((await storage.load([key]))[key]) + margin
            await storage.write_records([(key, blanks.encode_blank(bound))])
        finally:
            await storage.close()
        return bound

    return asyncio.run(replace())
