"""Runs the checks of single keys until they are done or stopped."""

import time
from collections.abc import Callable, Iterable, Iterator
from typing import Final, NamedTuple, Protocol

from paxoskv.check.key_value.normal import Tick
from paxoskv.check.running.stopping import Stopped, interruptible
from paxoskv.check.verdict import KeyVerdict, Verdict, Way


class Task(Protocol):
    """Everything needed to check one key. Its length is the number of operations."""

    @property
    def key(self) -> bytes: ...

    def __len__(self) -> int: ...

    def decide(self, budget: int, tick: Tick) -> KeyVerdict: ...


class SearchJob(NamedTuple):
    """A task and the number of states that its search may visit."""

    task: Task
    budget: int


Runner = Callable[[Iterable[SearchJob], Callable[[], bool], Tick], Iterator[KeyVerdict]]
"""Takes attempts, a `should_stop` predicate and a progress callback. Yields one verdict per attempt, in any order."""

STOPPED: Final = "the check was stopped"
"""The `why` of a verdict whose attempt was interrupted or never started."""


def undecided(task: Task, why: str, sentence: str = "") -> KeyVerdict:
    """The verdict for a task that did not run to its end."""
    return KeyVerdict(task.key, Verdict.UNKNOWN, Way.SEARCH, why, len(task), sentence)


def run_here(attempts: Iterable[SearchJob], should_stop: Callable[[], bool], tick: Tick) -> Iterator[KeyVerdict]:
    """The `Runner` that uses the calling thread."""
    for task, budget in attempts:
        yield undecided(task, STOPPED) if should_stop() else _run(task, budget, should_stop, tick)


def _run(task: Task, budget: int, should_stop: Callable[[], bool], tick: Tick) -> KeyVerdict:
    began = time.perf_counter()
    # Allocated in advance, because the handler below may have no memory to do so.
    verdict = undecided(task, STOPPED)

    def on_progress(states: int) -> None:
        verdict.states += states
        tick(states)
        if should_stop():
            raise Stopped

    try:
        verdict = interruptible(task.decide, budget, on_progress)
    except Stopped:
        pass
    except MemoryError:
        verdict.why = "there was no memory left"
        verdict.sentence = "Memory ran out before an order was found or excluded; --budget limits it."
    verdict.seconds = time.perf_counter() - began
    return verdict
