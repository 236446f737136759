"""Runs a command in a process group that is stopped as a whole when this process is cancelled, signalled or killed."""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

_FORWARDED: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_CHILDREN_EXIT_S: Final = 10.0
_POLL_S: Final = 0.01
_STDIN: Final = 0


async def run_in_group(command: Sequence[str], environment: Mapping[str, str], grace_s: float) -> int:
    """Return the command's status. If cancelled, send SIGTERM, and SIGKILL after `grace_s`. Raises OSError."""
    # Inherited by the command. Ctrl-Z would suspend only one of the two groups.
    signal.signal(signal.SIGTSTP, signal.SIG_IGN)
    process = await asyncio.create_subprocess_exec(*command, env=environment, process_group=0)
    group = process.pid
    forwarded: list[int] = []

    def forward(number: int) -> None:
        forwarded.append(number)
        _send(group, number)

    for number in _FORWARDED:
        if signal.getsignal(number) is not signal.SIG_IGN:
            asyncio.get_running_loop().add_signal_handler(number, forward, number)
    with _watchdog(group), _foreground(group):
        try:
            status = await process.wait()
            if forwarded or status < 0:
                await _kill_after(group, _CHILDREN_EXIT_S)
        except asyncio.CancelledError:
            _send(group, signal.SIGTERM)
            await _kill_after(group, grace_s)
            await process.wait()
            raise
    return status


def _send(group: int, number: int) -> bool:
    """Signal the group, and return whether it still exists."""
    try:
        os.killpg(group, number)
    except (ProcessLookupError, PermissionError):
        return False
    return True


async def _kill_after(group: int, seconds: float) -> None:
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while _send(group, 0):
        if loop.time() >= deadline:
            _send(group, signal.SIGKILL)
            return
        await asyncio.sleep(_POLL_S)


@contextlib.contextmanager
def _watchdog(group: int) -> Iterator[None]:
    """Kill the group if this process dies inside the block, which closes the watchdog's input."""
    command = ["/bin/sh", "-c", f"read line; kill -s KILL -- -{group} 2>/dev/null"]
    try:
        watchdog = subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True)
    except OSError:
        _send(group, signal.SIGKILL)
        raise
    with watchdog:
        try:
            yield
        finally:
            watchdog.kill()


@contextlib.contextmanager
def _foreground(group: int) -> Iterator[None]:
    """Let the group read the terminal, if this process is in its foreground."""
    for number in (signal.SIGTTIN, signal.SIGTTOU):
        signal.signal(number, signal.SIG_IGN)
    has_terminal = False
    with contextlib.suppress(OSError):
        if os.tcgetpgrp(_STDIN) == os.getpgrp():
            os.tcsetpgrp(_STDIN, group)
            has_terminal = True
            _send(group, signal.SIGCONT)  # It was stopped if it has already tried to read.
    try:
        yield
    finally:
        if has_terminal:
            with contextlib.suppress(OSError):
                os.tcsetpgrp(_STDIN, os.getpgrp())
