"""`paxoskv lock`: runs a command while holding a lock."""

import asyncio
import contextlib
import errno
import json
import os
import shutil
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import click
import msgspec

import paxoskv
from paxoskv.cli import Interrupted, Seconds
from paxoskv.cli.data.keys import DURATION, connection_options
from paxoskv.cli.ending import run_until_sigterm
from paxoskv.cli.job.job import CannotRun, Job, exit_code_of, handle_signals
from paxoskv.cli.job.keeper import ENDING_SIGNALS, USER_SIGNALS
from paxoskv.cli.streams import say, warn
from paxoskv.client.locks.lock import LIMIT_MAX
from paxoskv.client.locks.once import PERIOD_S_MIN, PeriodicJob
from paxoskv.core.errors import BadRequest, ConfigurationError, LockLost, LockNotHeld, PaxosKVError, Unavailable
from paxoskv.wire.net.machine import current_machine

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
@click.option(
    "--once-per",
    "period",
    type=DURATION,
    metavar="TIME",
    help="Run the command at most once in each period of this length, such as 1h, and otherwise exit with 0. Periods "
    "are aligned to UTC.",
)
@click.option(
    "--retry-failed",
    is_flag=True,
    help="With --once-per, run the command unless a run of this period has succeeded. It must be safe to repeat.",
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

    With --once-per, the key NAME#last records when, where and with what result the command last ran. A run uses up its
    period even if it fails or its machine dies, unless the next caller gives --retry-failed.

    \b
    Exit codes, besides the command's own:
        3    nothing ran, usually because the lock was not acquired
        4    the lock was lost after the command had started
        126  the command could not be run
        127  the command was not found

    \b
    Examples:
        paxoskv lock locks/migrate -- ./manage.py migrate
        paxoskv lock locks/report --wait 0 -- ./report.sh
        paxoskv lock locks/builds --limit 4 -- make
        paxoskv lock jobs/report --once-per 1h -- ./report.sh
        paxoskv get 'jobs/report#last'
    """
    if (period := options["period"]) is None:
        if options["retry_failed"]:
            raise click.UsageError("--retry-failed needs --once-per")
    elif limit != 1:
        raise click.UsageError("--once-per runs one command at a time, so it cannot be combined with --limit")
    elif period < PERIOD_S_MIN:
        raise click.UsageError(f"--once-per needs a period of at least {PERIOD_S_MIN} s")
    if wait:  # A single try has no time limit of its own, so --timeout applies in full.
        options["timeout"] = min(options["timeout"], max(wait, _CONNECT_S_MIN))
    job = Job(command)
    try:
        if period is not None and shutil.which(command[0]) is None:  # Leave the period to a host that has the program.
            raise CannotRun(command[0], errno.EACCES if os.path.exists(command[0]) else errno.ENOENT)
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
    began, called_at_ms = time.monotonic(), current_machine().wall_ms()
    handle_signals(USER_SIGNALS, job.forward)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(job)  # The keeper starts now, so that the lock is not held idle meanwhile.
        with _notice(lambda: f"waiting for a connection to {options['endpoints']}"):
            kv = await stack.enter_async_context(
                paxoskv.connect(options["endpoints"], prefer=options["prefer"], timeout=options["timeout"])
            )
        left_s = None if wait is None else max(0.0, wait - round(time.monotonic() - began, 1))
        held = kv.lock(name, ttl, timeout=left_s) if limit == 1 else kv.semaphore(name, limit, ttl, timeout=left_s)
        try:
            with _notice(lambda: f"waiting for {held._shown}{held._describe_holder()}") as notice:
                run = partial(_run, job, held, ttl, notice)
                if options["period"] is None:
                    async with held:
                        return await run()
                periodic = PeriodicJob(kv, name, options["period"], options["retry_failed"], called_at_ms)
                return await _run_once(periodic, held, run, options["as_json"])
        except PaxosKVError as error:
            # The arguments have been checked, so a BadRequest means another cluster, or a foreign record.
            if not job.has_started and (
                not error.definite or type(error) in (BadRequest, ConfigurationError, LockNotHeld)
            ):
                raise Unavailable(f"the command was not run: {error}") from error
            raise
        finally:
            if held._acquisition is not None and held._acquisition.is_left_behind and held.loss is None:
                warn(f"{held._shown} could not be released, and may stay taken for up to {ttl:g} s")


async def _run_once(periodic: PeriodicJob, held: paxoskv.Lock, run: Callable[[], Awaitable[int]], as_json: bool) -> int:
    """Run the command unless its period has had a run. Skipping is silent under cron, which mails any output."""
    code = 0

    async def run_command(lock: paxoskv.Lock) -> None:
        nonlocal code
        if code := await run():
            periodic.failure = f"exit code {code}"

    if await periodic.run(held, run_command):
        return code
    last = periodic.last
    assert last is not None
    if as_json:
        say(json.dumps({"ran": False, "last_run": msgspec.to_builtins(last)}))
    elif sys.stderr.isatty():
        origin = f"{last.started_at:%Y-%m-%d %H:%M:%S} UTC on {last.holder!r}"
        say(f"the command was not run, because this period has a run from {origin} (result: {last.result})", err=True)
    return 0


async def _run(job: Job, held: paxoskv.Lock, ttl: float, notice: asyncio.TimerHandle) -> int:
    notice.cancel()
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
def _notice(describe: Callable[[], str]) -> Iterator[asyncio.TimerHandle]:
    """Tell a user at a terminal what the block is waiting for, if it takes long."""
    timer = asyncio.get_running_loop().call_later(_NOTICE_AFTER_S, lambda: say(describe(), err=True))
    if not sys.stderr.isatty():
        timer.cancel()
    try:
        yield timer
    finally:
        timer.cancel()
