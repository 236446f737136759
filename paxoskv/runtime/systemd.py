"""The service's side of systemd's `Type=notify`; see sd_notify(3).

`paxoskv host` takes the same messages from its nodes. Under any other supervisor, all of this is inert.
"""

import asyncio
import faulthandler
import os
import signal
import socket
from typing import Final

STATE_DIRECTORY: Final = "/var/lib/paxoskv"
"""The only directory in which the units let a node write."""
EXIT_HANGUP: Final = 128 + signal.SIGHUP
"""The units restart a service that exits with this code."""
STANDARD_INPUT: Final = "stdin"
"""In NOTIFY_SOCKET: standard input is a socket, whose other end `paxoskv host` holds."""
REFUSED: Final = "X_REFUSED"
"""The field by which a node says that its peers refuse it. systemd ignores it."""
PRINT_STACK: Final = signal.SIGUSR1
"""Makes a node of `paxoskv host` print what its threads are doing, even if its event loop hangs."""
EXTEND_INTERVAL_S: Final = 5.0
_EXTENSION_S: Final = 60
_WATCHDOG_INTERVAL_S: Final = 1.0


def is_supervising() -> bool:
    """Whether systemd waits for this process's notifications."""
    return bool(os.environ.get("NOTIFY_SOCKET"))


def report_ready(status: str) -> bool:
    """Let `systemctl start` return. `systemctl status` shows the text. Return False if the message was lost."""
    return _notify(f"READY=1\nSTATUS={' '.join(status.split())}")


def report_refusal() -> None:
    """Tell `paxoskv host` not to wait for this node's start."""
    if _is_under_host():
        _notify(f"{REFUSED}=1")


def extend_start() -> bool:
    """Keep the start from timing out for another minute. Return False if the message was lost."""
    return _notify(f"EXTEND_TIMEOUT_USEC={_EXTENSION_S * 1_000_000}")


async def keep_reporting_life() -> None:
    """Show the watchdog of `paxoskv host` that the event loop runs, until cancelled. This depends on nothing else."""
    if _is_under_host():
        faulthandler.register(PRINT_STACK, 2)
    while _is_under_host():
        _notify("WATCHDOG=1")
        await asyncio.sleep(_WATCHDOG_INTERVAL_S)


async def keep_extending_start() -> None:
    """Keep the start from timing out until cancelled. The time that a recovery takes grows with the store."""
    while is_supervising():
        extend_start()
        await asyncio.sleep(EXTEND_INTERVAL_S)


def exit_code_after(number: int) -> int:
    """Return the exit code of a clean shutdown that this signal has requested.

    Other servers reload on SIGHUP, so a script that sends it does not mean to stop the service for good. The unit
    cannot simply restart after code 0, with which a node also exits once it has been removed from its cluster.
    """
    return EXIT_HANGUP if number == signal.SIGHUP and is_supervising() else 0


def _is_under_host() -> bool:
    return os.environ.get("NOTIFY_SOCKET") == STANDARD_INPUT


def _notify(message: str) -> bool:
    try:
        if _is_under_host():
            os.write(0, f"{message}\n".encode(errors="replace"))
        elif address := os.environ.get("NOTIFY_SOCKET"):
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
                manager.settimeout(1.0)
                # A leading @ stands for the abstract namespace.
                manager.sendto(message.encode(), "\0" + address[1:] if address.startswith("@") else address)
    except OSError:
        return False
    return True
