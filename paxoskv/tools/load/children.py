"""Divides a load among child processes, starts and stops them together, and merges their results.

Each child has a pipe to the parent. It connects, reports that it is ready, and receives the common start time once all
are ready: rates can be summed only if all children measure the same interval. Its last message is its outcome or error.

The children also share a pipe on which nothing is ever written. Its closing stops the load, so a child ends in the same
way whether the parent was interrupted or killed. No lock is shared, so a child that dies cannot block the others.
"""

import contextlib
import dataclasses
import multiprocessing
import select
import signal
import time
from collections.abc import Callable, Iterator, MutableSequence, Sequence
from multiprocessing.connection import Connection as Pipe
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any, Final, Literal

from paxoskv.core.errors import PaxosKVError
from paxoskv.tools.load.plan import Outcome, Plan

PROGRESS_S: Final = 0.25
REPORT_S: Final = 0.1
"""How often a busy child reports its progress and asks whether to stop."""
ENDING_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)
_READY: Final = "ready"
_TERMINATED: Final = "terminated"

Show = Callable[[int], None]
"""Called when the load begins, and then about four times a second, with the number of operations measured so far."""


class ChildFailed(PaxosKVError):
    """A process of the load could not start, or ended without a result."""

    code = "load-failed"


@dataclasses.dataclass(frozen=True, slots=True)
class Parent:
    """A child's view of its parent."""

    pipe: Pipe
    stop: Pipe
    progress: MutableSequence[int]
    """Shared memory with each child's count of operations."""
    part: int

    def wait_for_start(self) -> float:
        """Wait until all children are ready. Returns the start on `time.perf_counter`, which processes share."""
        self.pipe.send(_READY)
        return float(self.pipe.recv())

    def wait_for_stop(self, seconds: float) -> bool:
        """Sleep until the load is stopped, for at most this time, and return whether it is."""
        # `Pipe.poll` would build a selector each time, which adds to the CPU time that a worker measures.
        return bool(select.select((self.stop,), (), (), seconds)[0])

    def report_progress(self, operations: int) -> None:
        """Publish the number of operations that this child has measured."""
        self.progress[self.part] = operations


Work = Callable[[Plan, Parent], Outcome]


def run(plan: Plan, count: int, work: Work, show: Show, *, start_method: Literal["fork", "spawn"]) -> Outcome:
    """Run `work` in `count` children, each with its part of the plan. None of them outlives this call.

    The first SIGINT or SIGTERM ends the measurement. Raises ChildFailed, or the first PaxosKVError of a child.
    """
    context: Any = multiprocessing.get_context(start_method)
    progress = context.RawArray("Q", count)
    children: dict[Pipe, BaseProcess] = {}
    stopped, stop = context.Pipe(duplex=False)
    with stopped, stop, _stopping_on_interrupt(stop.close), contextlib.ExitStack() as stack:
        stack.callback(_kill, children)
        try:
            with _signals_blocked():
                for each in _divide(plan, count):
                    ours, theirs = context.Pipe()
                    inherited = [stop, ours, *children] if start_method == "fork" else []
                    arguments = (work, each, Parent(theirs, stopped, progress, each.part), inherited)
                    child = context.Process(target=_serve, args=arguments, name=f"{each.part + 1} of {count}")
                    with theirs:
                        child.start()
                    children[ours] = child
        except OSError as error:
            raise ChildFailed(f"load process {len(children) + 1} of {count} could not start: {error}") from None
        return _collect(children, stop, lambda: show(sum(progress)))


def _divide(plan: Plan, count: int) -> list[Plan]:
    return [
        dataclasses.replace(
            plan,
            clients=plan.clients // count + (part < plan.clients % count),
            rate=plan.rate / count,
            seed=plan.seed * 1000 + part,
            load=False,
            part=part,
            parts=count,
        )
        for part in range(count)
    ]


def _collect(children: dict[Pipe, BaseProcess], stop: Pipe, show_progress: Callable[[], None]) -> Outcome:
    """Handle the children's messages until each has sent its outcome."""
    merged, running, ready = Outcome(), list(children), 0
    while running:
        readable = wait(running, PROGRESS_S)
        if not readable and ready == len(children):
            show_progress()
        for pipe in [each for each in running if each in readable]:
            message = _receive(pipe, children[pipe])
            if isinstance(message, PaxosKVError):
                raise message
            if isinstance(message, Outcome):
                merged.merge(message)
                running.remove(pipe)
            elif message == _TERMINATED:
                stop.close()
            elif (ready := ready + 1) == len(children):
                # Announce the start first, because `paxoskv compare` counts the nodes' CPU time from then on.
                show_progress()
                _start(running)
    return merged


def _start(pipes: Sequence[Pipe]) -> None:
    now = time.perf_counter()
    for pipe in pipes:
        with contextlib.suppress(ConnectionError):  # The next read reports the child's death.
            pipe.send(now)


def _receive(pipe: Pipe, child: BaseProcess) -> object:
    try:
        return pipe.recv()
    except EOFError, OSError:
        child.join()
        code = child.exitcode or 0
        ending = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
        raise ChildFailed(f"load process {child.name} (pid {child.pid}) {ending}, so there is no result") from None


def _kill(children: dict[Pipe, BaseProcess]) -> None:
    for child in children.values():
        child.kill()
    for pipe, child in children.items():
        child.join()
        child.close()
        pipe.close()


@contextlib.contextmanager
def _stopping_on_interrupt(stop: Callable[[], None]) -> Iterator[None]:
    def on_interrupt(number: int, frame: FrameType | None) -> None:
        stop()
        restore()

    def restore() -> None:
        for number, handler in before.items():
            signal.signal(number, handler)

    before = {number: signal.signal(number, on_interrupt) for number in ENDING_SIGNALS}
    try:
        yield
    finally:
        restore()


@contextlib.contextmanager
def _signals_blocked() -> Iterator[None]:
    """Children inherit the blocked signals, so that a signal to the process group cannot interrupt their start."""
    before = signal.pthread_sigmask(signal.SIG_BLOCK, ENDING_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)


def _serve(work: Work, plan: Plan, parent: Parent, inherited: Sequence[Pipe]) -> None:
    """Run in a child. `inherited` has the parent's ends of the pipes, which would otherwise outlast the parent."""
    for pipe in inherited:
        pipe.close()
    # SIGINT stays blocked, because the terminal sends it to the parent too. SIGTERM to a child stops the whole load.
    signal.signal(signal.SIGTERM, lambda *_: parent.pipe.send(_TERMINATED))
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM})
    with contextlib.suppress(EOFError, ConnectionError):  # The parent has died.
        try:
            result: Outcome | PaxosKVError = work(plan, parent)
        except PaxosKVError as error:
            result = error
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The handler must not write into the middle of the result.
        parent.pipe.send(result)
