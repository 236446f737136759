"""`paxoskv lock`: runs a command while holding a lock."""

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from typing import Any, Final

import click

import paxoskv
from paxoskv.cli import Interrupted, Seconds
from paxoskv.cli.data.keys import DURATION, connection_options
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.job.job import CannotRun, Job, exit_code_of, handle_signals
from paxoskv.cli.job.keeper import ENDING_SIGNALS, USER_SIGNALS
from paxoskv.cli.streams import say, warn
from paxoskv.client.locks.lock import LIMIT_MAX
from paxoskv.core.errors import BadRequest, LockLost, PaxosKVError, Unavailable

# A holder gives up a tenth of the TTL before the key expires. The command gets half of that to exit.
_GRACE_SHARE: Final = 0.05
# A shorter --wait would not leave the time to connect to a healthy cluster.
_CONNECT_S_MIN: Final = 1.0
_NOTICE_AFTER_S: Final = 1.0
_EXTEND_S_MIN: Final = 0.005
_CAUSE_S: Final = 0.05


@click.command(short_help="Run a command while holding a lock.")
@click.argument("name")
@click.argument("command", nargs=-1, required=True)
@click.option(
    "--ttl",
    type=DURATION,
    default="10s",
    show_default=True,
    metavar="TIME",
    help="Time to live of the lock, which is renewed while the command runs. If the holder dies, the lock is free "
    "after this long.",
)
@click.option(
    "--wait",
    type=Seconds(min=0),
    metavar="TIME",
    help="Give up after this long, including the time to connect. 0 connects and tries once.  [default: no limit]",
)
@click.option(
    "--limit",
    type=click.IntRange(1, LIMIT_MAX),
    default=1,
    show_default=True,
    metavar="N",
    help="Let up to N commands hold the lock at once, as a semaphore. If callers give different limits, the highest "
    "applies.",
)
@connection_options
def lock(name: str, command: tuple[str, ...], ttl: float, wait: float | None, limit: int, **options: Any) -> None:
    """Wait for the lock NAME, run COMMAND, release the lock, and exit with the command's code.

    Put -- before COMMAND, so that its options are not taken for those of paxoskv.

    The command finds its fencing token in PAXOSKV_LOCK_TOKEN. With --limit N, PAXOSKV_LOCK_SLOT says which of the N
    slots it holds, from 0 to N-1, and tokens increase within each slot.

    If the lock is lost, the command and its descendants get SIGTERM, and SIGKILL a twentieth of the TTL later. They are
    also stopped before the lock is free if paxoskv is interrupted, killed or suspended. SIGUSR1 and SIGUSR2 are passed
    on to the command alone. If the command exits by itself, its background processes keep running.

    \b
    Exit codes, besides the command's own:
        3    the lock was not acquired, and nothing ran
        4    the lock was lost after the command had started
        126  the command could not be run
        127  the command was not found

    \b
    Examples:
        paxoskv lock locks/migrate -- ./manage.py migrate
        paxoskv lock locks/report --wait 0 -- ./report.sh
        paxoskv lock locks/builds --limit 4 -- make
    """
    if wait:  # A single try has no time limit of its own, so --timeout applies in full.
        options["timeout"] = min(options["timeout"], max(wait, _CONNECT_S_MIN))
    job = Job(command)
    try:
        code = run_until_sigterm(_lock_and_run(os.fsencode(name), job, ttl, wait, limit, options))
    except KeyboardInterrupt:
        if job.has_started:
            raise
        raise Interrupted("the command was not run") from None
    except CannotRun as error:
        code = error.report()
    raise SystemExit(code)


async def _lock_and_run(
    name: bytes, job: Job, ttl: float, wait: float | None, limit: int, options: dict[str, Any]
) -> int:
    began = time.monotonic()
    handle_signals(USER_SIGNALS, job.forward)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(job)  # The keeper starts now, so that the lock is not held idle meanwhile.
        with _notice(f"waiting for a connection to {options['endpoints']}"):
            kv = await stack.enter_async_context(
                paxoskv.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"])
            )
        left_s = None if wait is None else max(0.0, wait - round(time.monotonic() - began, 1))
        held = kv.lock(name, ttl, timeout=left_s) if limit == 1 else kv.semaphore(name, limit, ttl, timeout=left_s)
        try:
            async with contextlib.AsyncExitStack() as holding:
                with _notice(f"waiting for {held._shown}"):
                    await holding.enter_async_context(held)
                return await _run(job, held, ttl)
        except PaxosKVError as error:
            # The arguments have been checked, so a BadRequest means that the endpoints now lead to another cluster.
            if not job.has_started and (not error.definite or type(error) is BadRequest):
                raise Unavailable(f"the command was not run: {error}") from error
            raise
        finally:
            if held._acquisition is not None and held._acquisition.is_left_behind and held.loss is None:
                warn(f"{held._shown} could not be released, and may stay taken for up to {ttl:g} s")


async def _run(job: Job, held: paxoskv.Lock, ttl: float) -> int:
    handle_signals(ENDING_SIGNALS, job.forward)
    for number in (signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):  # A suspended holder would lose the lock.
        signal.signal(number, signal.SIG_IGN)
    job.expire_at(_valid_until(held))
    extending = asyncio.create_task(_pass_on_renewals(job, held, ttl))
    variables = {"PAXOSKV_LOCK_TOKEN": str(held.token), "PAXOSKV_LOCK_SLOT": str(held.slot)}
    try:
        status = await job.run(variables, _GRACE_SHARE * ttl)
    finally:
        extending.cancel()
    if status is None or job.has_expired:
        # The keeper may be a moment ahead of the lock, which knows the cause.
        if await held.wait_lost(_CAUSE_S):
            raise held.lost_error()
        raise LockLost(f"{held._shown} was given up: its renewal came too late")
    return exit_code_of(status)


async def _pass_on_renewals(job: Job, held: paxoskv.Lock, ttl: float) -> None:
    """Tell the keeper when the lock's validity period ends, checking more often as that end comes closer."""
    while held.held:
        job.expire_at(_valid_until(held))
        await asyncio.sleep(max(min(ttl / 20, (_valid_until(held) - time.monotonic()) / 2), _EXTEND_S_MIN))


def _valid_until(held: paxoskv.Lock) -> float:
    """Return the monotonic time at which `held.held` turns false without another renewal."""
    assert held._acquisition is not None
    return held._acquisition._valid_until


@contextlib.contextmanager
def _notice(text: str) -> Iterator[None]:
    """Tell a user at a terminal what the block is waiting for, if it takes long."""
    timer = asyncio.get_running_loop().call_later(_NOTICE_AFTER_S, lambda: say(text, err=True))
    if not sys.stderr.isatty():
        timer.cancel()
    try:
        yield
    finally:
        timer.cancel()
