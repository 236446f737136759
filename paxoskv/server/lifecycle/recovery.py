"""Journal replay at startup."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import msgpack
import msgspec

from paxoskv.core.engine import Persistence
from paxoskv.core.errors import ProtocolError
from paxoskv.server.context import NodeContext
from paxoskv.server.key_filter import restore_filter
from paxoskv.storage.contract import Storage
from paxoskv.storage.directory import datafile
from paxoskv.storage.errors import PROBABLY_A_BUG
from paxoskv.wire.peer import Codec

_BATCH_ROWS: Final = 64
_ROW: Final = msgspec.msgpack.Decoder(list[bytes])


async def replay_journal(context: NodeContext, storage: Storage, engine: Persistence[Any]) -> int:
    """Restore the key filter, replay the journal and return the number of rows. Raises StorageError on damage."""
    await restore_filter(context, storage, engine)
    return await replay_rows(storage, engine, context.codec, context.now, context.data_path)


async def replay_rows(
    storage: Storage, engine: Persistence[Any], codec: Codec[Any], now: Callable[[], float], directory: Path
) -> int:
    """Like `replay_journal`, without a running node or a key filter."""

    async def replay(rows: list[bytes]) -> None:
        messages = [codec.decode(encoded) for row in rows for encoded in _ROW.decode(row)]
        while missing := engine.recover(messages):
            engine.loaded(await storage.load(missing), now())

    count = 0
    try:
        await replay([])  # The engine loads its own records even if the journal is empty.
        async for rows in storage.replay():
            for start in range(0, len(rows), _BATCH_ROWS):
                await replay(rows[start : start + _BATCH_ROWS])
            count += len(rows)
    except (ProtocolError, ValueError, TypeError, msgspec.DecodeError, msgpack.UnpackException) as error:
        # Rows have checksums, so this one was written by a bug or by another version.
        problem = f"is damaged (its journal or its records cannot be read: {str(error) or type(error).__name__})"
        raise datafile.refusal(directory / datafile.FILE, problem, PROBABLY_A_BUG) from error
    return count
