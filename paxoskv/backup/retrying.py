"""Retries for idempotent steps, so that a node failure or an election does not end a long transfer."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from paxoskv.client.window import until_admitted
from paxoskv.core import errors

TRANSIENT: Final = (
    errors.NotReached,
    errors.OutcomeUnknown,
    errors.Overloaded,
    errors.ShuttingDown,
    errors.Unavailable,
)
_PAUSES_S: Final = (0.2, 1.0)
# A refusal arrives at once, so it uses up an attempt only after it has lasted this long.
_REFUSED_S_MAX: Final = 15.0


async def with_retries[T](step: Callable[[], Awaitable[T]], last: Callable[[], Awaitable[T]] | None = None) -> T:
    """Run `step`, and repeat it a few times after transient errors. `last` replaces it in the last attempt."""
    for pause_s in _PAUSES_S:
        try:
            return await until_admitted(step, _REFUSED_S_MAX)
        except TRANSIENT:
            await asyncio.sleep(pause_s)
    return await until_admitted(last or step, _REFUSED_S_MAX)
