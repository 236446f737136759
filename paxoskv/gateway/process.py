"""The operating system's process around a gateway: signals, the log and the garbage collector."""

import asyncio
import gc
import logging
import os
import sys
from typing import Any, Final

from paxoskv.client.client import Client
from paxoskv.gateway.service import Gateway, Settings
from paxoskv.runtime import systemd
from paxoskv.runtime.logs import Log, NodeLog
from paxoskv.runtime.signals import shutdown_signals

_YOUNG_OBJECTS: Final = 50_000
"""Objects between collections. Python's 700 would scan the operations in flight several times each."""


class _ClientLog(logging.Handler):
    """Writes the client's messages about lost and regained nodes to the gateway's log."""

    def __init__(self, log: Log) -> None:
        super().__init__()
        self._log = log

    def emit(self, record: logging.LogRecord) -> None:
        write = self._log.warning if record.levelno >= logging.WARNING else self._log.info
        write("client", message=record.getMessage())


async def serve(client: Client, settings: Settings, log_level: str, stop_with_stdin: bool) -> int:
    """Run one gateway in this process, and return the exit code. Raises ConfigurationError."""
    loop, stop_wanted, log = asyncio.get_running_loop(), asyncio.Event(), NodeLog("gateway", log_level)
    exit_code = 0

    def on_stdin() -> None:
        if not os.read(sys.stdin.fileno(), 4096):
            loop.remove_reader(sys.stdin.fileno())
            stop_wanted.set()

    def on_defect(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        log.error("internal error", message=context["message"])
        log.traceback(context.get("exception"))

    def on_ready() -> None:
        gc.collect()
        gc.freeze()
        gc.set_threshold(_YOUNG_OBJECTS)
        log.info("ready", pid=os.getpid())
        systemd.report_ready("started")

    def on_signal(number: int) -> None:
        nonlocal exit_code
        exit_code = systemd.exit_code_after(number)
        stop_wanted.set()

    for number in shutdown_signals():
        loop.add_signal_handler(number, on_signal, number)
    if stop_with_stdin:
        loop.add_reader(sys.stdin.fileno(), on_stdin)
    loop.set_exception_handler(on_defect)
    client_log = logging.getLogger("paxoskv")
    client_log.setLevel(logging.INFO)
    client_log.addHandler(_ClientLog(log))
    try:
        await Gateway(client, settings, log).run(stop_wanted, on_ready)
    finally:
        log.flush()
    return exit_code
