"""Virtual time, and one asyncio event loop for each simulated process.

All loops share a `Scheduler`, which jumps from one event to the next. A loop runs its ready callbacks in batches, as a
real one does, and each batch takes a little time, so input that arrives meanwhile joins the next batch. Having its own
loop lets a process be paused or killed alone.
"""

import asyncio
import contextvars
import random
import warnings
from collections.abc import Callable, Coroutine
from heapq import heappop, heappush
from typing import Any, Final, NoReturn, Protocol

import msgspec

from paxoskv.core.build import COMPILED
from paxoskv.wire.net.machine import Machine

_START_UNIX_MS: Final = 1_800_000_000_000
_DRIFT_MAX: Final = 1e-4
_EXACT_TIMER_S_MAX: Final = 0.005
_THREAD_S_MAX: Final = 0.002
# Batches in which a killed process's tasks are cancelled, in case some catch the cancellation.
_UNWIND_BATCHES_MAX: Final = 100


class Scheduler:
    """The true time in seconds, and the queue of future events. Simultaneous events run in the order of creation."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self.is_stopped = False
        self.running: ProcessLoop | None = None
        """The loop that asyncio takes for the running one. It stays set between batches."""
        self.events: list[tuple[float, int, Callable[[], None]]] = []

    def at(self, when: float, event: Callable[[], None]) -> None:
        """Queue an event. One in the past runs next."""
        self.steps += 1
        heappush(self.events, (when if when > self.now else self.now, self.steps, event))

    def run(self) -> None:
        """Run events until `is_stopped` is set or none is left."""
        if COMPILED:  # mypyc's coroutines cause this warning when they are cancelled. As an error, it would end a node.
            warnings.filterwarnings("ignore", ".* signature of throw", DeprecationWarning)
        events, outer = self.events, asyncio._get_running_loop()
        try:
            while events and not self.is_stopped:
                self.now, _, event = heappop(events)
                event()
        finally:
            self.running = None
            asyncio._set_running_loop(outer)


class Host(Machine):
    """A simulated machine. Its monotonic clock restarts at each boot, and its wall clock may be wrong.

    All its clocks and timers follow one oscillator, which runs at `clock_rate` times the true speed.
    """

    clients_max = 100_000

    def __init__(self, scheduler: Scheduler, name: str, address: str, rng: random.Random) -> None:
        self.scheduler = scheduler
        self.name = name
        self.address = address
        self.rng = rng
        self.has_power = False
        self.wall_error_s = 0.0
        self.timer_slack_s = 0.0
        """All but the shortest timers expire at multiples of this, as when a kernel coalesces them."""
        self.cpu_s_per_byte: dict[str, float] = {}
        """By the sender's address: how long a process is busy with each byte that it reads."""
        self.has_drifted = False
        self.clock_rate = 1.0
        self.clock_offset_s = 0.0
        """The oscillator reads `clock_rate` times the true time, plus this."""
        self._monotonic_rate = 1 + rng.uniform(-_DRIFT_MAX, _DRIFT_MAX)
        self._booted_at = 0.0
        self.power_on()

    def power_on(self) -> None:
        """Boot the machine, unless it is running."""
        if not self.has_power:
            self.has_power, self._booted_at = True, self.oscillator_s() - self.rng.uniform(1, 10_000)

    def set_clock_rate(self, rate: float) -> None:
        """Let the clocks run at this rate from now on, without a step. 1.08 is 8% fast."""
        self.clock_offset_s += self.scheduler.now * (self.clock_rate - rate)
        self.clock_rate, self.has_drifted = rate, True

    def oscillator_s(self) -> float:
        """Return the time that the machine has counted since the run began."""
        return self.scheduler.now * self.clock_rate + self.clock_offset_s

    def monotonic(self) -> float:
        return (self.scheduler.now * self.clock_rate + self.clock_offset_s - self._booted_at) * self._monotonic_rate

    def cpu_s(self) -> float:
        return 0.0

    def process_name(self) -> str:
        return f"{self.name} pid 1"

    def wall_ms(self) -> int:
        return _START_UNIX_MS + int(1000 * (self.oscillator_s() + self.wall_error_s))


class DeviceDelay(float):
    """A delay that stands for the work of a device rather than for a timer. Timer slack does not apply."""


class ProcessExit(BaseException):
    """Unwinds the callback in which a process has ended itself."""


class Sockets(Protocol):
    """Opens the sockets of a process. `network.Network` implements it."""

    def listen(self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int) -> Any: ...

    async def connect(
        self, loop: ProcessLoop, factory: Callable[[], Any], host: str, port: int
    ) -> tuple[asyncio.Transport, Any]: ...


class _Handle(msgspec.Struct, eq=False):
    """A scheduled callback, with the interface of `asyncio.TimerHandle`. A struct is the cheapest object to create."""

    loop: ProcessLoop
    due: float
    callback: Callable[..., object] | None
    arguments: tuple[Any, ...]
    context: contextvars.Context | None

    def cancel(self) -> None:
        self.callback, self.arguments = None, ()

    def cancelled(self) -> bool:
        return self.callback is None

    def when(self) -> float:
        return self.due

    def expire(self) -> None:
        loop = self.loop
        if self.callback is None or not loop.is_alive:
            return
        if loop.machine.has_drifted and loop.time() + 1e-6 < self.due:  # The clock has slowed since the timer was set.
            loop.arm(self)
        else:
            loop.enqueue(self)


class ProcessLoop:
    """The event loop of one process. It has the methods of `asyncio.AbstractEventLoop` that paxoskv uses.

    `on_error` gets the exceptions that the process does not handle. A batch takes up to `batch_s`.
    """

    retrieval_s = 0.1
    """How long a task's exception may stay unretrieved before the process ends, without counting as ignored."""
    task_class: type[asyncio.Task[Any]] = asyncio.Task

    def __init__(
        self, machine: Host, network: Sockets, batch_s: float, on_error: Callable[[BaseException], None]
    ) -> None:
        self.machine = machine
        self.is_alive = True
        self.on_exit: list[Callable[[], None]] = []
        """Callbacks that release the process's sockets and files."""
        self._scheduler = machine.scheduler
        self._origin_s = machine.rng.uniform(1, 10_000)
        """As in uvloop, the loop's clock is not the machine's monotonic clock."""
        self._network = network
        self._batch_s = batch_s
        self._batch = self._run_batch
        self._random = machine.rng.random
        self._on_error = on_error
        self._handler: Callable[[Any, dict[str, Any]], object] | None = None
        self._ready: list[_Handle] = []
        self._input: list[_Handle] = []
        """Timers and I/O that have come due since the last batch."""
        self._polls_first = machine.rng.random() < 0.7
        """uvloop handles input before the callbacks that were already waiting, and asyncio's own loop after them."""
        self._is_running = False
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._failed_tasks: list[tuple[float, asyncio.Task[Any]]] = []
        self._is_scheduled = False
        self._resumes_at = 0.0
        self._batches = 0
        self._interruptions: dict[int, Callable[[], object]] = {}

    # Control from outside the process.

    def pause(self, seconds: float) -> None:
        """Run nothing for this long, or resume at once if it is 0. Timers and input queue up meanwhile."""
        self._resumes_at = self._scheduler.now + seconds
        if not seconds:
            self._scheduler.at(self._resumes_at, self._run_batch)

    def charge_input(self, sender: str, size: int) -> None:
        """Delay the next batch by the CPU time for this many bytes."""
        if byte_s := self.machine.cpu_s_per_byte.get(sender):
            self._resumes_at = max(self._resumes_at, self._scheduler.now) + size * byte_s

    def after_batches(self, count: int, action: Callable[[], object]) -> None:
        """Call `action` after `count` more batches, which is a point at which every task is at an await."""
        self._interruptions[self._batches + count] = action

    def kill(self) -> None:
        """End the process. Its sockets and files close, and its tasks unwind next rather than at garbage collection."""
        if self.is_alive:
            self._report_ignored_failures()
            self.is_alive, self._resumes_at, self._batches, self._interruptions = False, 0.0, 0, {}
            for release in self.on_exit:
                release()
            self._scheduler.at(self._scheduler.now, self._unwind)

    def exit(self) -> NoReturn:
        """Kill the process from one of its own callbacks."""
        self.kill()
        raise ProcessExit

    def _report_ignored_failures(self) -> None:
        """Report exceptions that no one has retrieved. asyncio does so only when the task is garbage collected."""
        just_ended = [(self._scheduler.now, task) for task in self._tasks if task.done()]
        for failed_at, task in self._failed_tasks + just_ended:
            is_overdue = max(failed_at, self._resumes_at) + self.retrieval_s < self._scheduler.now
            if is_overdue and task._log_traceback and (error := task.exception()) is not None:
                self._on_error(error)

    def _unwind(self) -> None:
        # aiohttp builds tasks without `create_task`. Their default names count up, which gives an order that replays.
        built = asyncio.all_tasks(self).difference(self._tasks)  # type: ignore[arg-type]
        for task in sorted(built, key=lambda each: (len(each.get_name()), each.get_name())):
            self._track_task(task)
        while (self._tasks or self._ready or self._input) and self._batches < _UNWIND_BATCHES_MAX:
            for task in list(self._tasks):
                task.cancel()
            self._run_ready()

    # Running.

    def enqueue(self, handle: _Handle) -> None:
        """Add a callback to the next batch."""
        (self._ready if self._is_running or not self._polls_first else self._input).append(handle)
        if not self._is_scheduled:
            self._is_scheduled = True
            scheduler = self._scheduler
            scheduler.steps += 1
            heappush(scheduler.events, (scheduler.now + self._batch_s * self._random(), scheduler.steps, self._batch))

    def arm(self, timer: _Handle, is_exact: bool = False) -> None:
        """Let a timer expire when the machine's clock reaches its time."""
        machine, scheduler = self.machine, self._scheduler
        # The extra nanosecond outweighs rounding, which could otherwise fire a timer before its time.
        due = (timer.due - self._origin_s - machine.clock_offset_s) / machine.clock_rate + 1e-9
        if machine.timer_slack_s and not is_exact and due - scheduler.now > _EXACT_TIMER_S_MAX:
            due += (self._origin_s - due) % machine.timer_slack_s
        scheduler.at(due, timer.expire)

    def _run_batch(self) -> None:
        if self._resumes_at > self._scheduler.now:
            self._scheduler.at(self._resumes_at, self._batch)
        elif self.is_alive:
            self._run_ready()
            if self._interruptions and (action := self._interruptions.pop(self._batches, None)):
                action()

    def _run_ready(self) -> None:
        self._batches += 1
        self._is_running = True
        if self._scheduler.running is not self:  # Setting the loop costs a system call.
            self._scheduler.running = self
            asyncio._set_running_loop(self)  # type: ignore[arg-type]
        if self._input:
            due, self._input = self._input, []
            self._run_each(due)
        self._is_scheduled = False
        if self._ready:
            ready, self._ready = self._ready, []
            self._run_each(ready)
        self._is_running = False

    def _run_each(self, handles: list[_Handle]) -> None:
        for handle in handles:
            if handle.callback is None:
                continue
            try:
                if handle.context is None:
                    handle.callback(*handle.arguments)
                else:
                    handle.context.run(handle.callback, *handle.arguments)
            except ProcessExit:
                pass
            except (Exception, asyncio.CancelledError) as error:
                self.call_exception_handler({"message": "a callback failed", "exception": error})

    # The asyncio interface.

    def time(self) -> float:
        machine = self.machine
        return self._scheduler.now * machine.clock_rate + machine.clock_offset_s + self._origin_s

    def call_soon(
        self, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        handle = _Handle(self, 0.0, callback, arguments, context)
        self.enqueue(handle)
        return handle

    call_soon_threadsafe = call_soon

    def call_at(
        self, when: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        handle = _Handle(self, when, callback, arguments, context)
        self.arm(handle)
        return handle

    def call_later(
        self, delay: float, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None
    ) -> _Handle:
        handle = _Handle(self, self.time() + delay, callback, arguments, context)
        self.arm(handle, type(delay) is DeviceDelay)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)  # type: ignore[arg-type]

    def create_task(self, coroutine: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        task = self.task_class(coroutine, loop=self, **options)  # type: ignore[arg-type]
        self._track_task(task)
        return task

    def _track_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks[task] = None
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if task._log_traceback:
            self._failed_tasks.append((self._scheduler.now, task))

    def run_in_executor(self, executor: None, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        """Run the function a little later. Like a thread, it runs even if its caller is cancelled."""
        future = self.create_future()

        def run() -> None:
            try:
                result = function(*arguments)
            except Exception as error:
                if not future.done():
                    future.set_exception(error)
            else:
                if not future.done():
                    future.set_result(result)

        self.call_later(_THREAD_S_MAX * self.machine.rng.random(), run)
        return future

    async def create_connection(
        self, factory: Callable[[], Any], host: str, port: int, ssl: None = None, server_hostname: None = None
    ) -> tuple[asyncio.Transport, Any]:
        return await self._network.connect(self, factory, host, port)

    async def create_server(self, factory: Callable[[], Any], host: str, port: int, backlog: int = 0) -> Any:
        return self._network.listen(self, factory, host, port)

    def set_exception_handler(self, handler: Callable[[Any, dict[str, Any]], object]) -> None:
        self._handler = handler

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if not self.is_alive:
            return
        if self._handler is None:
            self._on_error(context.get("exception") or RuntimeError(context["message"]))
            return
        try:
            self._handler(self, context)
        except ProcessExit:
            return

    get_debug = staticmethod(bool)
    """Returns False. Every future calls it, and a method would be slower."""

    def is_running(self) -> bool:
        return self.is_alive

    def is_closed(self) -> bool:
        return not self.is_alive
