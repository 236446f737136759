"""Event loop selection: uvloop if it is available."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any


def run(main: Callable[[], Coroutine[Any, Any, int]]) -> int:
    """Run a coroutine on uvloop, falling back to asyncio's own loop."""
    try:
        import uvloop
    except ImportError:
        return asyncio.run(main())
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(main())


def fallback_reason() -> str:
    """Return why uvloop is not in use, or an empty string if it is."""
    try:
        import uvloop
    except ImportError as error:
        return str(error)
    return "" if isinstance(asyncio.get_running_loop(), uvloop.Loop) else "another loop was requested"
