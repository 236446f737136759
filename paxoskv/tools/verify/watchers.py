"""Watches some keys during a run, and records what they report as reads, for the checker to judge."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

import paxoskv
from paxoskv.sim.history.calls import CallRecorder

_KEYS_MAX: Final = 4
_THINK_S: Final = 0.01
_CATCH_UP_S: Final = 20.0


@contextlib.asynccontextmanager
async def watching(kv: paxoskv.Client, keys: Sequence[bytes], recorder: CallRecorder) -> AsyncIterator[None]:
    """Watch during the block, then require each watch to reach its key's final state. Closes the client."""
    latest: dict[bytes, paxoskv.Event] = {}
    tasks = [asyncio.create_task(_follow(kv, key, recorder, latest)) for key in keys[:_KEYS_MAX]]
    try:
        yield
        await asyncio.gather(*[_catch_up(kv, key, recorder, latest) for key in list(latest)])
    finally:
        for task in tasks:
            task.cancel()
        await kv.close()
    for task in tasks:
        with contextlib.suppress(asyncio.CancelledError):
            await task


def _new_watcher(recorder: CallRecorder) -> str:
    """A client name that tells a report's reader why these reads are slow: each lasts until its key changes."""
    return f"watcher {recorder.new_client()}"


async def _follow(kv: paxoskv.Client, key: bytes, recorder: CallRecorder, latest: dict[bytes, paxoskv.Event]) -> None:
    # A key is read only after its next event is requested, so these reads do not overlap, and must be in order.
    client, asked_at = _new_watcher(recorder), recorder.now()
    async for event in kv.watch(key):
        latest[key] = event
        recorder.record_read(client, event.key, asked_at, event.value, event.version)
        await asyncio.sleep(_THINK_S)
        asked_at = recorder.now()


async def _catch_up(kv: paxoskv.Client, key: bytes, recorder: CallRecorder, latest: dict[bytes, paxoskv.Event]) -> None:
    """Wait for the final state. A watch that stays behind is recorded as a stale read, which is a violation."""
    deadline = recorder.now() + _CATCH_UP_S
    with contextlib.suppress(paxoskv.PaxosKVError):  # The final reads report an unavailable key.
        while (await kv.get(key)).version != latest[key].version:
            if recorder.now() > deadline:
                recorder.record_read(
                    _new_watcher(recorder), key, recorder.now(), latest[key].value, latest[key].version
                )
                return
            await asyncio.sleep(_THINK_S)
