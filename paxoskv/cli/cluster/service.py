"""What the commands that run a service, `serve` and `gateway`, share."""

import os
import signal
from collections.abc import Sequence
from types import FrameType
from typing import NoReturn

import click

from paxoskv.cli.ending import require_main_thread
from paxoskv.runtime.journald import prefix_standard_streams
from paxoskv.runtime.signals import shutdown_signals
from paxoskv.runtime.systemd import exit_code_after


class ServiceCommand(click.Command):
    """Gives output to systemd's journal a priority. This precedes parsing, because a bad option is a fatal error."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        prefix_standard_streams()
        return super().parse_args(ctx, args)


def api_hosts_of(given: Sequence[str]) -> tuple[str, ...]:
    """Return the names in the values of --api-host."""
    if any([":" in name or "*" in name for name in given]):
        raise click.UsageError("--api-host takes a whole host name, without a scheme, port or wildcard")
    return tuple([name for text in given for name in text.replace(",", " ").split()])


def exit_on_shutdown_signals() -> None:
    """Handle the shutdown signals until the service installs its own handlers. There is nothing to clean up yet."""
    require_main_thread()
    for each in shutdown_signals():
        signal.signal(each, _exit_now)


def _exit_now(number: int, frame: FrameType | None) -> NoReturn:
    # SystemExit could be swallowed during an import, for example in a weakref callback, and the service would keep
    # running.
    os._exit(exit_code_after(number))
